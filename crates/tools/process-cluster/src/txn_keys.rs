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
    /// For each group, the numbers of its keys with their cumulative weights.
    groups: Vec<Vec<(u64, f64)>>,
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
            keys.push((number, total_weight(keys) + ((number + 1) as f64).powf(-mix.zipf)));
        }
        let needed = if mix.cross > Some(0) { mix.span } else { 1 };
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
        let mut candidates = Vec::from_iter(&self.groups);
        let draw_group = |_| {
            let mut point =
                fraction(rng) * candidates.iter().map(|it| total_weight(it)).sum::<f64>();
            let index = candidates.iter().position(|keys| {
                point -= total_weight(keys);
                point <= 0.0
            });
            // Rounding may leave a remainder.
            let index = index.unwrap_or(0);
            if cross.is_some() { candidates.swap_remove(index) } else { candidates[index] }
        };
        let groups: Vec<_> = (0..group_count).map(draw_group).collect();
        let draw_key = |keys: &&Vec<(u64, f64)>| {
            let point = fraction(rng) * total_weight(keys);
            let (number, _) = keys[keys.partition_point(|(_, sum)| *sum < point)];
            Bytes::from(format!("{}{number}", self.prefix))
        };
        groups.iter().cycle().take(writes).map(draw_key).collect()
    }
}

fn total_weight(keys: &[(u64, f64)]) -> f64 {
    keys.last().map_or(0.0, |(_, sum)| *sum)
}

/// Draws a number from 0 to 1.
fn fraction(rng: &mut Rng) -> f64 {
    rng.next_u64() as f64 / u64::MAX as f64
}
