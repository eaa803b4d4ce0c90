//! The speed of links, disks and CPUs. Unlike faults, these limits apply for a whole run.

use std::time::Duration;

use protocol::{NodeId, Rng, Time};

/// Derives the hardware's random stream from the seed. The number is arbitrary.
const HARDWARE_FORK: u64 = 0x4A_2D;

/// Links and disks that work, but slowly. A system must finish its work on them.
///
/// The delays are added to those of the [`LinkProfile`](crate::LinkProfile).
#[derive(Clone, Debug)]
pub struct Hardware {
    /// The round-trip time between any two nodes.
    pub round_trip: Duration,
    /// The bandwidth of each link in each direction, in bytes per second.
    pub link_rate: u64,
    /// The duration of a sync, without the time to write its bytes.
    pub sync_time: Duration,
    /// The write rate of a disk, in bytes per second.
    pub disk_rate: u64,
    /// The node whose disk has half the write rate of the others.
    pub slowest_disk: Option<NodeId>,
    /// Whether calls to a crashed node time out, as after a power cut, instead of being refused.
    pub has_silent_crashes: bool,
    /// If set, each node has one CPU with these costs, and one link for all that it sends to peers
    /// and clients. Otherwise work takes no time, and each pair of nodes has a link of its own.
    pub machine: Option<CpuCosts>,
}

/// The CPU time that a node needs for its work. The node handles no other input meanwhile.
#[derive(Clone, Copy, Debug)]
pub struct CpuCosts {
    /// To receive a client's request and to answer it.
    pub client_request: Duration,
    /// To answer a peer's call, or to make a call and handle its reply.
    pub peer_message: Duration,
    /// To write and apply 1 KiB of records.
    pub saved_kib: Duration,
    /// To start a sync and to learn of its end.
    pub sync: Duration,
}

/// How long the CPU and the link of a node have been in use.
#[derive(Clone, Copy, Debug)]
pub struct BusyTime {
    /// The time spent on [`CpuCosts`].
    pub cpu: Duration,
    /// The time spent sending.
    pub link: Duration,
}

/// A CPU or a link, which does its work in the order of arrival.
#[derive(Default)]
pub(crate) struct Resource {
    /// The time at which the queued work ends.
    pub(crate) busy_until: Time,
    /// The duration of all work, queued or done.
    total: Duration,
}

impl Resource {
    /// Queues work, and returns the time of its end.
    pub(crate) fn reserve(&mut self, now: Time, work: Duration) -> Time {
        self.total += work;
        self.busy_until = self.busy_until.max(now).plus(work);
        self.busy_until
    }

    /// Returns the duration of the work that is done by `now`.
    pub(crate) fn busy_time(&self, now: Time) -> Duration {
        self.total - self.busy_until.since(now)
    }
}

impl Hardware {
    /// Draws round trips of up to 300 ms, links of 8 Mbit/s or more, and syncs of up to 300 ms.
    #[must_use]
    pub fn random(seed: u64, nodes: &[NodeId]) -> Self {
        let mut rng = Rng::new(seed).fork(HARDWARE_FORK);
        let mut one_of = |values: [u64; 4]| values[rng.below(4) as usize];
        Self {
            round_trip: Duration::from_millis(one_of([0, 20, 175, 300])),
            link_rate: one_of([8, 8, 100, 1000]) * 1_000_000 / 8,
            sync_time: Duration::from_millis(one_of([0, 1, 20, 300])),
            disk_rate: one_of([10, 20, 200, 200]) * 1_000_000,
            // `None` in half of the runs.
            slowest_disk: nodes.get(rng.below(2 * nodes.len() as u64) as usize).copied(),
            has_silent_crashes: rng.chance(500),
            machine: None,
        }
    }

    /// Returns how long a message of `bytes` occupies its link.
    pub(crate) fn transmission_time(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes * 1_000_000 / self.link_rate)
    }

    /// Returns how long `node` takes to write and sync `bytes`.
    pub(crate) fn write_time(&self, node: NodeId, bytes: u64) -> Duration {
        let rate = self.disk_rate / if self.slowest_disk == Some(node) { 2 } else { 1 };
        self.sync_time + Duration::from_micros(bytes * 1_000_000 / rate)
    }
}
