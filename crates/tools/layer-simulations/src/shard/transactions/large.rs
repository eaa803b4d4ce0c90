//! Transactions with many operations, which fill the memory. No history checks their keys.

use bytes::Bytes;
use protocol::Rng;
use txn2pc::{MiniTransaction, Op};

/// The number of hash tags, and of the keys under each.
const TAGS: u64 = 32;
const KEYS_PER_TAG: u64 = 64;
const VALUE_BYTES: usize = 200;
/// The most operations of a transaction that may need two-phase commit, which locks each key.
const MAX_SPREAD_OPS: u64 = 64;
/// The most gets of a transaction within one shard.
const MAX_GETS: u64 = 1000;

/// Draws a transaction. It puts in `put_rate` per mille of the cases, and otherwise reads or deletes.
pub(super) fn large_txn(rng: &mut Rng, put_rate: u64) -> MiniTransaction {
    let op = if rng.chance(put_rate) {
        Op::Put(vec![b'v'; VALUE_BYTES].into())
    } else if rng.chance(100) {
        Op::Delete
    } else {
        Op::Get
    };

    // Keys with the same hash tag are in one shard.
    let common_tag = if rng.chance(600) { Some(rng.below(TAGS)) } else { None };
    let is_bulky_read = op == Op::Get && common_tag.is_some();
    let count = 1 + rng.below(if is_bulky_read { MAX_GETS } else { MAX_SPREAD_OPS });

    let mut ops = Vec::new();
    for _ in 0..count {
        let tag = common_tag.unwrap_or_else(|| rng.below(TAGS));
        // Most keys of a bulky read are missing. Their results take memory all the same.
        let number = rng.below(if is_bulky_read { 16 * KEYS_PER_TAG } else { KEYS_PER_TAG });
        ops.push((Bytes::from(format!("{{large {tag}}}{number}")), op.clone()));
    }
    MiniTransaction { compares: Vec::new(), ops }
}
