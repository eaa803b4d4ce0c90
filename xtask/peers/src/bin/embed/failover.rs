//! The time from the SIGKILL of a leader until the next acknowledged write.
//!
//! `paxos::server` has no remote clients, so on both sides each server runs a writer, which prints
//! the times of its writes.

use std::{
    hash::{BuildHasher, RandomState},
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::Result;
use peers::{duration, servers::NODES};
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;
use tokio::time::sleep;

use crate::group::Group;

/// A writer's pause after each attempt.
const WRITE_PAUSE: Duration = Duration::from_millis(1);
/// The time from a group's first write to the kill. Its random part spans a heartbeat interval.
const MIN_KILL_DELAY: Duration = Duration::from_millis(200);
const KILL_JITTER_MICROS: u64 = 75_000;

/// Reads a clock that all processes share.
fn now() -> Duration {
    clock_gettime(ClockId::Monotonic).try_into().expect("the clock is not negative")
}

/// Calls `write` forever. If it returns true, prints when it began and ended, in microseconds.
pub(crate) async fn run_writer(mut write: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    loop {
        let sent_at = now();
        if write().await? {
            println!("{} {}", sent_at.as_micros(), now().as_micros());
        }
        sleep(WRITE_PAUSE).await;
    }
}

/// Parses the complete lines of a node's writer.
fn writes(group: &Group, node: usize) -> Vec<Range<Duration>> {
    let time = |micros: &str| micros.parse().ok().map(Duration::from_micros);
    let parse = |line: &str| {
        let (start, end) = line.strip_suffix('\n')?.split_once(' ')?;
        Some(time(start)?..time(end)?)
    };
    group.output(node).split_inclusive('\n').filter_map(parse).collect()
}

/// Returns the node with the latest write. In `paxos::server`, that is the leader.
pub(crate) async fn last_writer(group: &Group) -> Option<usize> {
    let ends = (0..NODES).filter_map(|node| Some((writes(group, node).pop()?.end, node)));
    ends.max().map(|(_, node)| node)
}

/// Starts one group after the other for `--duration`, and kills the leader of each.
pub(crate) async fn measure(leader: impl AsyncFn(&Group) -> Option<usize>) -> Result<Value> {
    let end = Instant::now() + duration("--duration")?;
    let mut pauses = Vec::new();
    while Instant::now() < end {
        let mut group = Group::start()?;
        group.wait_for("the first write", last_writer).await?;
        let jitter = Duration::from_micros(RandomState::new().hash_one(()) % KILL_JITTER_MICROS);
        sleep(MIN_KILL_DELAY + jitter).await;
        let leader = group.wait_for("a leader", &leader).await?;
        let killed_at = now();
        group.servers.kill(leader)?;
        // The old leader may have acknowledged a write that began before it was gone.
        let gone_at = now();
        let next_write = async |group: &Group| {
            let writes = (0..NODES).flat_map(|node| writes(group, node));
            writes.filter(|write| write.start > gone_at).map(|write| write.end).min()
        };
        pauses.push(group.wait_for("a write after the kill", next_write).await? - killed_at);
    }
    Ok(crate::distribution(pauses))
}
