//! The task that tells a node's replicas how much space is left.

use std::{io, sync::Arc};

use net::Inbox;
use wal::{
    Wal,
    space::{GRACE_INTERVALS, SPACE_INTERVAL, Space},
};

use crate::{
    memory::{MemoryLimit, Overhead},
    message::{Reply, Request},
};

/// A replica whose space is measured.
pub(crate) struct MonitoredReplica<Q, R> {
    pub(crate) handle: Inbox<Request<Q>, Reply<R>>,
    pub(crate) wal: Arc<Wal>,
    pub(crate) quota_bytes: u64,
}

/// What a node has run out of.
#[derive(Clone, Copy)]
enum Limit {
    Memory,
    Disk,
    Quota,
}

impl Limit {
    fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Quota => "quota",
        }
    }
}

/// See [`Builder::overfill_while`](crate::Builder::overfill_while).
pub(crate) type MayOverfill = Box<dyn Fn() -> bool + Send + Sync>;

/// Returns the bytes left on a disk whose replicas have `state_bytes` of state in total.
///
/// Space is reserved for three snapshots, because two are kept while a third is written. A further
/// quarter of the state's size is reserved for the log records of deletes, which free no disk space
/// until the next snapshot.
fn disk_headroom(space: Space, state_bytes: u64) -> u64 {
    let snapshots = (3 * state_bytes).saturating_sub(space.snapshot_bytes).max(state_bytes);
    space.available_bytes.saturating_sub(snapshots + state_bytes / 4)
}

/// Reports the headroom to `replicas`, which share a disk and `memory`, until they stop.
pub(crate) async fn run<Q, R>(
    mut replicas: Vec<MonitoredReplica<Q, R>>,
    memory: Option<MemoryLimit>,
    may_overfill: MayOverfill,
) -> io::Result<()> {
    let mut full_intervals = 0_u8;
    while !replicas.is_empty() {
        let limit = report(&mut replicas, memory.as_ref(), may_overfill()).await;

        if limit.is_none() && full_intervals >= GRACE_INTERVALS {
            tracing::info!("this node has space again");
        }
        full_intervals = if limit.is_some() { full_intervals.saturating_add(1) } else { 0 };
        if full_intervals == GRACE_INTERVALS {
            let limit = limit.map(Limit::name);
            tracing::warn!(limit, "this node is out of space: delete data, or add space");
        }

        tokio::time::sleep(SPACE_INTERVAL).await;
    }
    Ok(())
}

/// Sends each replica its headroom, and forgets those that have stopped. Returns a limit that has been reached.
async fn report<Q, R>(
    replicas: &mut Vec<MonitoredReplica<Q, R>>,
    memory: Option<&MemoryLimit>,
    may_overfill: bool,
) -> Option<Limit> {
    let mut sizes = Vec::new();
    let mut data_bytes = 0;
    let mut overhead = Overhead::default();
    for replica in std::mem::take(replicas) {
        if let Ok(Reply::Status(status)) = replica.handle.request(None, Request::Status).await {
            sizes.push(status.replica.state_bytes);
            data_bytes += status.replica.state_memory_bytes;
            overhead = overhead + status.replica.state_overhead;
            replicas.push(replica);
        }
    }

    let total_bytes = sizes.iter().sum();
    let mut memory = memory.map(|limit| limit.measure(data_bytes, overhead));
    if may_overfill && let Some(memory) = &mut memory {
        memory.data_limit_bytes = memory.resident_limit_bytes();
    }
    let is_memory_full = memory.is_some_and(|memory| memory.headroom() == 0);
    let mut limit = is_memory_full.then_some(Limit::Memory);

    let spaces: Vec<Space> = replicas.iter().map(|replica| replica.wal.space()).collect();
    let all_on_disk = disk_headroom(Space::of_shared_disk(&spaces), total_bytes);

    // Each replica gets an equal share of the disk, as far as its own quota allows.
    for (replica, state_bytes) in replicas.iter().zip(sizes) {
        let on_disk = all_on_disk.div_ceil(replicas.len() as u64);
        let quota_bytes = if may_overfill { u64::MAX } else { replica.quota_bytes };
        let headroom = on_disk.min(quota_bytes.saturating_sub(state_bytes));
        if headroom == 0 {
            limit = Some(if on_disk == 0 { Limit::Disk } else { Limit::Quota });
        }
        // The next report forgets a replica that has stopped.
        let _ = replica.handle.request(None, Request::Headroom { disk: headroom, memory }).await;
    }
    limit
}
