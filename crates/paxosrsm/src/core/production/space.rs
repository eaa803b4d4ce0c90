//! Refusing writes and compacting early when space runs out.
//!
//! A replica's *headroom* is the space left before its disk reserve, its quota or its
//! [memory limit](crate::memory). Followers report theirs to the leader, which refuses commands before
//! logging them (`admission.rs`), so that the state machine stays deterministic.
//!
//! While a majority has ample headroom, the leader ignores the other replicas: a full disk counts
//! as one failed node. Otherwise the smallest headroom limits the group, so that replicas that fill
//! up together all keep their reserves. The memory of a replica always counts, because the system would
//! kill its process.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::{DiskHealth, Effects, NodeId, Responder, Time};
use wal::space::GRACE_INTERVALS;

use super::admission::{Admission, Headroom};
use crate::{
    consensus::{Consensus, RequestError, Slot},
    core::Replica,
    memory::{MemoryUse, Priority, Usage},
    message::{ClientReply, PeerHeadroom},
};

/// A headroom is ample if it exceeds the size of the state, or this many bytes.
const AMPLE_HEADROOM_BYTES: u64 = 1 << 30;
/// The number of the leader's own measurements after which a follower's report expires.
const REPORT_INTERVALS: u8 = 10;
/// The number of measurements from one report of an idle follower to the next.
const IDLE_REPORT_INTERVALS: u8 = 4;
/// Low headroom triggers a snapshot only if the state is at most this many times larger than the
/// changes since the last snapshot.
const MAX_WRITE_AMPLIFICATION: u64 = 32;
/// Without headroom, any change triggers a snapshot after this many measurements, plus one for each
/// MiB of state.
const FULL_SNAPSHOT_INTERVALS: u64 = 100;
/// Data that clients cannot delete may take as much as the headroom, or the state's size divided by
/// this. So a full store keeps some, and an empty one does not stay full. Deletes add to such data, and
/// free nothing until it has reached this size.
const SHRINKABLE_DIVISOR: u64 = 64;

/// A follower reports its headroom at once when any of this changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Situation {
    leader: NodeId,
    applied: Slot,
    is_out_of_space: bool,
}

/// A follower's latest report, as its leader keeps it.
#[derive(Debug)]
struct Report {
    headroom: PeerHeadroom,
    /// The number of intervals until the report expires.
    intervals_left: u8,
}

/// The space that a replica uses and has left.
#[derive(Debug, Default)]
pub(in crate::core) struct SpaceState {
    pub(in crate::core) admission: Admission,
    /// Whether the latest measurement was at the disk reserve or the quota.
    is_disk_full: bool,
    pub(in crate::core) memory: Option<MemoryUse>,
    /// The number of consecutive intervals in which this replica had no headroom.
    full_intervals: u8,
    /// The headroom that each follower has reported.
    peers: BTreeMap<NodeId, Report>,
    /// This follower's situation at its latest report.
    reported: Situation,
    intervals_since_report: u8,
    /// The number of consecutive intervals in which this leader lacked the report of a voter.
    unreported_intervals: u8,
    /// Bytes of the commands that this leader has proposed, and that are not yet committed. A failed request
    /// does not tell its size, so the count then starts anew. It may thus be too low, but never stays too high.
    pub(in crate::core) proposed_bytes: usize,
    /// Bytes of commands since the latest snapshot started.
    applied_bytes: u64,
    /// Bytes that these commands have freed.
    freed_bytes: u64,
    /// The state's [`Usage::freed_bytes`] after the previous entry.
    freed_before: u64,
    /// The index of the latest snapshot that was started.
    started_snapshot: Slot,
    /// The bytes of commands between the durable snapshot and `started_snapshot`.
    started_snapshot_bytes: u64,
    /// The consecutive measurements that found no headroom, and changes that are in no snapshot.
    stuck_intervals: u64,
}

impl SpaceState {
    /// Returns whether this replica itself is out of space.
    pub(in crate::core) fn is_full(&self) -> bool {
        self.full_intervals >= GRACE_INTERVALS
    }

    /// Returns whether this replica is out of space, and the disk is a cause.
    pub(in crate::core) fn is_disk_exhausted(&self) -> bool {
        self.is_full() && self.is_disk_full
    }

    /// Counts an interval of a follower, which reports less often while nothing changes.
    fn is_report_due(&mut self, situation: Situation) -> bool {
        if situation == self.reported {
            self.intervals_since_report = (self.intervals_since_report + 1) % IDLE_REPORT_INTERVALS;
        } else {
            self.reported = situation;
            self.intervals_since_report = 0;
        }
        self.intervals_since_report == 0
    }

    /// Counts an interval in which this replica had `headroom` bytes left, and drops expired reports.
    fn count_interval(&mut self, headroom: u64) {
        self.full_intervals = if headroom > 0 { 0 } else { self.full_intervals.saturating_add(1) };
        self.peers.retain(|_, report| {
            report.intervals_left -= 1;
            report.intervals_left > 0
        });
    }

    /// Counts an entry of `bytes` that has left the state with `usage`. Returns the bytes that it has freed.
    pub(in crate::core) fn on_applied(&mut self, bytes: u64, usage: Usage) -> u64 {
        let freed = usage.freed_bytes.saturating_sub(self.freed_before);
        self.freed_before = usage.freed_bytes;
        self.applied_bytes += bytes;
        self.freed_bytes += freed;
        freed
    }

    pub(in crate::core) fn on_snapshot_started(&mut self, upto: Slot, durable: Slot) {
        self.started_snapshot_bytes = self.bytes_after(durable);
        self.started_snapshot = upto;
        self.applied_bytes = 0;
        self.freed_bytes = 0;
        self.stuck_intervals = 0;
    }

    /// Forgets the commands applied so far, because a peer's snapshot includes them.
    pub(in crate::core) fn on_snapshot_installed(&mut self) {
        self.freed_before = 0;
        self.applied_bytes = 0;
        self.freed_bytes = 0;
    }

    /// Returns the bytes of the commands that the durable snapshot lacks.
    fn bytes_after(&self, durable: Slot) -> u64 {
        if durable < self.started_snapshot {
            self.applied_bytes + self.started_snapshot_bytes
        } else {
            self.applied_bytes
        }
    }
}

impl<C: Consensus> Replica<C> {
    /// Estimates the size of the next snapshot, as if no command had overwritten a value.
    pub(in crate::core) fn state_bytes(&self) -> u64 {
        self.snapshots.size
            + self.space.bytes_after(self.snapshots.durable())
            + self.backlog.bytes as u64
    }

    /// Charges `bytes` of data to the leader's budget ahead of their commands, or refuses them.
    pub(in crate::core) fn on_ask_for_space(
        &mut self,
        responder: Responder,
        bytes: u64,
        fx: &mut Effects<Self>,
    ) {
        let result = if self.is_leader() {
            self.space.admission.admit_ahead(usize::try_from(bytes).unwrap_or(usize::MAX))
        } else {
            Err(RequestError::NotLeader(None))
        };
        match result {
            Ok(()) => fx.reply_immediately(responder, ClientReply::local(Bytes::new())),
            Err(error) => fx.reply_immediately(responder, error),
        }
    }

    /// Handles a measurement of this replica's headroom.
    pub(in crate::core) fn on_headroom(
        &mut self,
        now: Time,
        disk: u64,
        memory: Option<MemoryUse>,
        fx: &mut Effects<Self>,
    ) {
        self.space.is_disk_full = disk == 0;
        self.space.memory = memory;
        let memory = memory.map(|memory| self.with_margins(memory));
        let own = PeerHeadroom {
            disk,
            memory: memory.map_or(u64::MAX, MemoryUse::headroom),
            reserve: Priority::ALL.map(|priority| {
                memory.map_or(u64::MAX, |memory| memory.reserve_headroom(priority))
            }),
        };
        let headroom = own.disk.min(own.memory);
        self.space.count_interval(headroom);

        // The headroom of the whole group decides which commands the leader admits.
        let of_group = self.group_headroom(own);
        let reserves = Priority::ALL.map(|priority| self.group_reserve(own, priority));
        self.refill_budgets(of_group, reserves);
        self.shrink(now, of_group.bytes, reserves[Priority::Read as usize].bytes, fx);
        self.report_to_leader(own, fx);

        // The replica's own headroom decides whether it frees its log early.
        if memory.is_some_and(MemoryUse::is_short) || self.space.is_disk_exhausted() {
            self.release_idle_hold(now, fx);
        }
        self.snapshot_if_short(headroom, fx);
    }

    /// Sends a follower's headroom to its leader, if a report is due.
    fn report_to_leader(&mut self, own: PeerHeadroom, fx: &mut Effects<Self>) {
        let Some(leader) = self.consensus.leader() else { return };
        // A replica with a hung disk must not count toward the majority.
        if leader == self.config.me || self.disk == DiskHealth::Hung {
            return;
        }

        let is_out_of_space = own.disk == 0 || own.memory == 0;
        if self.space.is_report_due(Situation { leader, applied: self.applied, is_out_of_space }) {
            fx.send_immediately(leader, own);
        }
    }

    /// Starts a snapshot before its usual time if this replica has little `headroom`.
    fn snapshot_if_short(&mut self, headroom: u64, fx: &mut Effects<Self>) {
        // A snapshot truncates the log, and corrects the estimate of the state's size.
        let changed_bytes = self.space.applied_bytes + self.space.freed_bytes;
        let is_due = changed_bytes > headroom.max(self.state_bytes() / MAX_WRITE_AMPLIFICATION);

        // While writes are refused, that threshold may never be reached, so time counts too.
        let is_stuck = headroom == 0 && self.space.bytes_after(self.snapshots.durable()) > 0;
        self.space.stuck_intervals = if is_stuck { self.space.stuck_intervals + 1 } else { 0 };
        let max_intervals = FULL_SNAPSHOT_INTERVALS + (self.state_bytes() >> 20);

        if is_due || self.space.stuck_intervals >= max_intervals {
            self.start_snapshot(fx);
        }
    }

    /// Starts the next interval of the budgets from which the leader admits commands.
    fn refill_budgets(&mut self, headroom: Headroom, reserves: [Headroom; Priority::ALL.len()]) {
        if self.is_leader() {
            let unapplied_bytes = self.space.proposed_bytes + self.backlog.bytes;
            self.space.admission.refill(headroom, reserves, unapplied_bytes);
            return;
        }

        // A follower's budget never counts as full. If elected, the replica then delays writes
        // until the reports of the others arrive, instead of refusing them.
        let never_full = |headroom: Headroom| Headroom { bytes: headroom.bytes.max(1), ..headroom };
        self.space.admission.refill(never_full(headroom), reserves.map(never_full), 0);
    }

    /// Counts as resident what must stay free because of a backlog, a download, a reservation or an old version
    /// of the state.
    fn with_margins(&self, mut memory: MemoryUse) -> MemoryUse {
        memory.resident_bytes += self.backlog.bytes as u64;
        // The peer applies the held log all at once, and a snapshot of its own may then keep the overwritten
        // values.
        memory.resident_bytes += self.snapshots.held_bytes();
        let usage = self.application.usage();
        memory.resident_bytes += usage.reserved_bytes;
        // The old version is freed in scattered pieces, which stay resident. Writes must resume nevertheless.
        if usage.keeps_old_version {
            memory.resident_bytes += memory.limit_bytes / 16;
        }
        memory
    }

    /// Lets a leader discard the data that clients cannot delete, as far as the group's `headroom`
    /// requires. It waits briefly for missing reports, which may show that a majority has space.
    /// `reserve` is what the lowest priority has left.
    fn shrink(&mut self, now: Time, headroom: u64, reserve: u64, fx: &mut Effects<Self>) {
        let lacks_report = self.is_leader() && self.lacks_report_of_voter();
        let waited =
            if lacks_report { self.space.unreported_intervals.saturating_add(1) } else { 0 };
        self.space.unreported_intervals = waited;

        // Deletes in a full store make such data grow, and it must not use up the reserve. An
        // untouched reserve allows more than the divisor does.
        let when_full = (self.state_bytes() / SHRINKABLE_DIVISOR).min(reserve.saturating_mul(2));
        let max_bytes = headroom.max(when_full);

        if self.is_leader()
            && (!lacks_report || waited >= GRACE_INTERVALS)
            && let Some(command) = self.application.shrink_command(max_bytes)
        {
            self.propose(now, command, Responder::detached(), fx);
        }
    }

    fn lacks_report_of_voter(&self) -> bool {
        let Some(membership) = self.consensus.membership() else { return false };
        let mut voters = membership.voters.keys();
        voters.any(|node| *node != self.config.me && !self.space.peers.contains_key(node))
    }

    /// Returns the headroom by which the leader admits commands, and the replica that has it.
    fn group_headroom(&self, own: PeerHeadroom) -> Headroom {
        let mut smallest = self.group_disk_headroom(own.disk);

        // Unlike a disk, the memory of every replica counts.
        smallest = smallest.min(Headroom { bytes: own.memory, node: self.config.me });
        for (&node, report) in &self.space.peers {
            smallest = smallest.min(Headroom { bytes: report.headroom.memory, node });
        }
        smallest
    }

    /// Returns the disk headroom that a majority has, if that is ample, and otherwise the smallest
    /// of any voter or of this replica.
    fn group_disk_headroom(&self, own_bytes: u64) -> Headroom {
        let me = self.config.me;
        let voters = self.consensus.membership().map(|membership| &membership.voters);
        let mut ascending = vec![Headroom { bytes: own_bytes, node: me }];
        for (&node, report) in &self.space.peers {
            if node == me || voters.is_some_and(|voters| voters.contains_key(&node)) {
                ascending.push(Headroom { bytes: report.headroom.disk, node });
            }
        }
        ascending.sort_unstable();

        let majority = voters.map_or(0, BTreeMap::len) / 2 + 1;
        let ample_bytes = self.state_bytes().min(AMPLE_HEADROOM_BYTES);
        match ascending.iter().nth_back(majority - 1) {
            Some(of_majority) if of_majority.bytes > ample_bytes => *of_majority,
            _ => ascending[0],
        }
    }

    /// Returns the smallest reserve that any replica has left for `priority`, and that replica.
    fn group_reserve(&self, own: PeerHeadroom, priority: Priority) -> Headroom {
        let index = priority as usize;
        let mut smallest = Headroom { bytes: own.reserve[index], node: self.config.me };
        for (&node, report) in &self.space.peers {
            smallest = smallest.min(Headroom { bytes: report.headroom.reserve[index], node });
        }
        smallest
    }

    /// Notes a follower's headroom.
    pub(in crate::core) fn on_peer_headroom(&mut self, peer: NodeId, headroom: PeerHeadroom) {
        self.space.peers.insert(peer, Report { headroom, intervals_left: REPORT_INTERVALS });
    }
}
