//! Gives the replicas of the groups a small limit of memory, and checks that they keep it.
//!
//! - **Bounded memory:** a state exceeds its limit by no more than the reserve, the limit of the bulky
//!   results, and `MAX_OVERSHOOT_BYTES`. Its keys alone exceed it only by the last. That includes the shards that arrive.
//! - **Restart:** a state that is read from its snapshot takes at most [`HEAP_FACTOR`] times the memory that
//!   the running one reports. So a replica that was within its limit can start again.

use std::collections::BTreeMap;

use paxosrsm::{
    Metered, Slot, StateMachine,
    memory::{MemoryUse, Overhead},
    message::Request,
    state_machine::restore,
};
use protocol::{Gid, NodeId, Time};
use simulator::CheckResult;
use wal::space::SPACE_INTERVAL;

use super::{
    Io, Node, ShardedStore,
    node::{Machine, gid_of},
};

/// What the commands may add that are admitted before a measurement shows the limit. Each budget admits at
/// least one in an interval, so this depends on the largest transaction of the workload, not on the limit.
const MAX_OVERSHOOT_BYTES: u64 = 256 << 10;
/// The factor by which the real size of a state may differ from the size that it reports.
pub const HEAP_FACTOR: u64 = 2;
/// The bytes that a copy of a shard may take without reporting them: the first node of each of its trees.
pub const UNREPORTED_BYTES_PER_SHARD: u64 = 16 << 10;
/// The number of log entries from one measurement of a replica's heap to the next.
const ENTRIES_PER_HEAP_CHECK: u64 = 32;
/// More space than any run can use.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// Calls a function, and returns the bytes that it has allocated and not freed.
pub type HeapMeter = fn(&mut dyn FnMut()) -> i64;

/// The memory of each replica of a group.
#[derive(Clone, Debug)]
pub struct MemoryParams {
    /// The size of the state at which writes are refused.
    pub data_limit_bytes: u64,
    /// The limit of group 1 is so many times larger.
    pub first_group_factor: u64,
    /// The time from which there is no limit, so that all migrations can end.
    pub until: Time,
    /// The share of the large transactions that write, per mille. The others read or delete.
    pub put_rate: u64,
    /// Only a test binary whose allocator counts has one. Without it, restarts are not checked.
    pub heap_meter: Option<HeapMeter>,
}

#[derive(Default)]
pub(super) struct Measurements {
    /// What the simulation knows of each running replica.
    pub(super) replicas: BTreeMap<NodeId, Measured>,
}

#[derive(Default)]
pub(super) struct Measured {
    bytes: u64,
    overhead: Overhead,
    applied: Slot,
    /// The index at which the heap is measured next.
    next_heap_check: Slot,
    /// Whether the replica has been told of its space since it started.
    is_told: bool,
}

impl ShardedStore {
    /// Tells the replicas how much space they have, now and at each interval.
    pub(super) fn measure_space(&mut self, io: &mut Io) {
        if self.params.full_disks.is_none() && self.params.memory.is_none() {
            return;
        }
        let nodes: Vec<NodeId> = self.params.gids().flat_map(|gid| self.members(gid)).collect();
        for node in nodes {
            self.tell_space(io, node);
        }
        self.schedule(io, SPACE_INTERVAL, Self::measure_space);
    }

    /// Tells a replica that has just started of its space. A real node does so at once, before it can lead.
    pub(super) fn measure_new_replica(&mut self, io: &mut Io, node: NodeId) {
        if self.memory.replicas.get(&node).is_some_and(|measured| !measured.is_told) {
            self.tell_space(io, node);
        }
    }

    fn tell_space(&mut self, io: &mut Io, node: NodeId) {
        let full_disks = self.params.full_disks.as_ref();
        let is_disk_full = full_disks
            .is_some_and(|full| full.gid == gid_of(node) && full.period.contains(&io.now));
        let disk = if is_disk_full { 0 } else { UNLIMITED_BYTES };

        let mut memory = None;
        if let Some(measured) = self.memory.replicas.get_mut(&node) {
            measured.is_told = true;
            if let Some(params) = &self.params.memory
                && io.now < params.until
            {
                memory = Some(measured.within(params, node));
            }
        }

        self.tell(io, node, Request::Headroom { disk, memory });
    }

    /// Measures the state of a replica after an event, and checks the invariants.
    pub(super) fn check_memory(&mut self, node: NodeId, core: &Node) -> CheckResult {
        let now = self.now();
        if gid_of(node) == Gid::NONE {
            return Ok(());
        }
        let Some(params) = &self.params.memory else { return Ok(()) };
        let Some(machine) = core.machine::<Machine>() else { return Ok(()) };

        let measured = self.memory.replicas.entry(node).or_default();
        if measured.applied == core.applied() {
            return Ok(());
        }
        measured.applied = core.applied();
        measured.bytes = machine.usage().memory_bytes();
        measured.overhead = machine.usage().overhead;

        let memory = measured.within(params, node);
        if now < params.until && memory.data_bytes >= memory.data_limit_bytes {
            self.probes.hit("limit of memory reached");
            let bound = memory.data_limit_bytes
                + memory.reserve_bytes()
                + self.params.limits.max_result_bytes()
                + MAX_OVERSHOOT_BYTES;
            // The clients that fill a store are few and never crash, so only their refused writes could take so much.
            if self.params.is_filled
                && memory.overhead.session_bytes > memory.reserve_bytes() / 4 * 3
            {
                return Err(format!(
                    "way out: sessions and aborts leave {node} no room for deletes: {memory:?}"
                ));
            }
            let keys = machine.usage().data_bytes;
            if keys > memory.data_limit_bytes + MAX_OVERSHOOT_BYTES {
                return Err(format!(
                    "bounded memory: the keys of {node} take {keys} bytes: {memory:?}"
                ));
            }
            // A reservation stays whole while it is being filled, so it would count twice.
            if memory.data_bytes - machine.usage().reserved_bytes > bound {
                return Err(format!("bounded memory: {node} is above {bound} bytes: {memory:?}"));
            }
        }

        if let Some(meter) = params.heap_meter
            && measured.next_heap_check <= core.applied()
        {
            measured.next_heap_check = Slot(core.applied().0 + ENTRIES_PER_HEAP_CHECK);
            check_restart(node, machine, meter)?;
        }
        Ok(())
    }
}

impl Measured {
    fn within(&self, params: &MemoryParams, node: NodeId) -> MemoryUse {
        let factor = if gid_of(node) == Gid(1) { params.first_group_factor } else { 1 };
        MemoryUse {
            resident_bytes: 0,
            limit_bytes: UNLIMITED_BYTES,
            data_bytes: self.bytes,
            overhead: self.overhead,
            data_limit_bytes: factor * params.data_limit_bytes,
        }
    }
}

/// Reads the state's snapshot, as a restart does, and compares the memory that it takes with the report.
fn check_restart(node: NodeId, machine: &Machine, meter: HeapMeter) -> CheckResult {
    let snapshot = machine.snapshot().into_bytes().into();
    let mut restored = None;
    let heap_bytes = meter(&mut || restored = restore::<Machine>(&snapshot));
    let group = restored.as_ref().and_then(Machine::group).ok_or("restart: a bad snapshot")?;

    // The map takes about as much as an empty shard.
    let shards = 1 + group.owned().count() + group.former().count();
    let reported = machine.usage().memory_bytes();
    let counted = group.usage().memory_bytes();
    if counted != reported {
        return Err(format!(
            "restart: the running account of {node} says {reported} bytes, and a new count {counted}"
        ));
    }
    let allowed = HEAP_FACTOR * reported + shards as u64 * UNREPORTED_BYTES_PER_SHARD;
    if heap_bytes > allowed as i64 {
        return Err(format!(
            "restart: {node} reports {reported} bytes with {:?}, but would take {heap_bytes}",
            machine.usage().overhead
        ));
    }
    Ok(())
}
