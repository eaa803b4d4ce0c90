//! Chooses the keys of a benchmark's transactions, for real and for simulated clusters.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::Rng;
use shardkv::ShardMap;

/// The keys that transactions write, and how they are spread over the groups.
#[derive(Clone, Copy, Debug)]
pub struct TxnMix {
    /// The number of keys in the store.
    pub keys: u64,
    /// The exponent of the keys' Zipf distribution. With 0, all keys are equally likely.
    pub zipf: f64,
    /// The number of keys in a transaction. They need not differ.
    pub writes: usize,
    /// The percentage of transactions that span several groups; the others stay within one. With
    /// `None`, the keys are independent.
    pub cross: Option<u64>,
    /// The number of groups that such a transaction spans.
    pub span: usize,
}

/// Draws the keys of transactions. A group gets transactions in proportion to its keys' weight.
pub struct TxnKeys {
    mix: TxnMix,
    prefix: String,
    /// The keys of each group.
    groups: Vec<Vec<WeightedKey>>,
}

struct WeightedKey {
    number: u64,
    /// The sum of the weights of this key and of the group's earlier keys.
    cumulative_weight: f64,
}

impl TxnKeys {
    /// Assigns the keys, each `prefix` and a number, to their groups. Returns `None` if fewer
    /// groups have keys than a transaction may span.
    #[must_use]
    pub fn new(mix: TxnMix, prefix: String, map: &ShardMap) -> Option<Self> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for number in 0..mix.keys {
            let owner = map.owner(map.shard_of(format!("{prefix}{number}").as_bytes()));
            let keys = groups.entry(owner).or_default();
            let weight = ((number + 1) as f64).powf(-mix.zipf);
            keys.push(WeightedKey { number, cumulative_weight: total_weight(keys) + weight });
        }

        let needed = if mix.cross.is_some_and(|percent| percent > 0) { mix.span } else { 1 };
        let groups: Vec<_> = groups.into_values().collect();
        (groups.len() >= needed).then_some(Self { mix, prefix, groups })
    }

    /// Returns the percentage of the keys' weight that the heaviest group has.
    #[must_use]
    pub fn hottest_group_percent(&self) -> f64 {
        let weights = || self.groups.iter().map(|keys| total_weight(keys));
        100.0 * weights().fold(0.0, f64::max) / weights().sum::<f64>()
    }

    /// Draws the keys of one transaction.
    pub fn draw(&self, rng: &mut Rng) -> Vec<Bytes> {
        let TxnMix { writes, cross, span, .. } = self.mix;
        let group_count = match cross {
            Some(percent) if rng.below(100) < percent => span,
            Some(_) => 1,
            None => writes,
        };

        let mut candidates: Vec<&[WeightedKey]> = self.groups.iter().map(Vec::as_slice).collect();
        let mut groups = Vec::new();
        for _ in 0..group_count {
            let index = draw_group(&candidates, rng);
            groups.push(candidates[index]);
            // Only independent keys may draw the same group again.
            if cross.is_some() {
                candidates.swap_remove(index);
            }
        }

        groups.iter().cycle().take(writes).map(|keys| self.draw_key(keys, rng)).collect()
    }

    /// Draws one of `keys`, in proportion to their weights.
    fn draw_key(&self, keys: &[WeightedKey], rng: &mut Rng) -> Bytes {
        let point = fraction(rng) * total_weight(keys);
        let key = &keys[keys.partition_point(|key| key.cumulative_weight < point)];
        Bytes::from(format!("{}{}", self.prefix, key.number))
    }
}

/// Draws the index of one of `groups`, in proportion to their weights.
fn draw_group(groups: &[&[WeightedKey]], rng: &mut Rng) -> usize {
    let mut point = fraction(rng) * groups.iter().map(|keys| total_weight(keys)).sum::<f64>();
    for (index, keys) in groups.iter().enumerate() {
        point -= total_weight(keys);
        if point <= 0.0 {
            return index;
        }
    }
    // Rounding may leave a remainder.
    0
}

fn total_weight(keys: &[WeightedKey]) -> f64 {
    keys.last().map_or(0.0, |key| key.cumulative_weight)
}

/// Draws a number from 0 to 1.
fn fraction(rng: &mut Rng) -> f64 {
    rng.next_u64() as f64 / u64::MAX as f64
}
