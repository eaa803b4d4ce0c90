//! The sentences that several verdicts share.

use std::time::Duration;

use bytesize::ByteSize;
use paxosrsm::memory::{MemoryUse, Overhead};
use protocol::NodeId;

/// Describes a time without locks, rounded up, as in `40 s` or `119 min`.
#[must_use]
pub(crate) fn describe_grace_period(time: Duration) -> String {
    let seconds = time.as_millis().div_ceil(1000);
    match seconds.div_ceil(60) {
        0..=2 => format!("{seconds} s"),
        minutes => format!("{minutes} min"),
    }
}

/// Says what fills a node's memory, if more than a tenth of the limit is not keys and values.
///
/// On a full node, a quarter of the reserve is enough: from then on, it refuses more than new data.
#[must_use]
pub fn describe_overhead(memory: MemoryUse) -> Option<String> {
    let total_bytes = memory.overhead.total_bytes();
    let is_full = memory.data_bytes >= memory.data_limit_bytes;
    let min_bytes = if is_full { memory.reserve_bytes() / 4 } else { memory.data_limit_bytes / 10 };
    if total_bytes <= min_bytes {
        return None;
    }

    // Name the parts that matter, the largest first.
    let Overhead { session_bytes, pending_bytes, cache_bytes } = memory.overhead;
    let mut parts = [
        (session_bytes, "sessions and outcomes of requests, which go when their clients expire"),
        (pending_bytes, "locks, prepared transactions and moves, which go when they end"),
        (cache_bytes, "results for retries and changes for watches, which go when space is short"),
    ];
    parts.sort_unstable();
    let large_parts = parts.iter().rev().filter(|(bytes, _)| *bytes > total_bytes / 10);
    let texts: Vec<String> =
        large_parts.map(|(bytes, what)| format!("{} are {what}", ByteSize(*bytes))).collect();
    Some(format!("of its data, {}", texts.join("; ")))
}

/// Returns the alarm for a node that refuses writes.
#[must_use]
pub fn out_of_space(NodeId(node): NodeId) -> String {
    format!("node {node} is out of space: delete keys, or raise its memory, disk size or quota")
}
