//! Runs your state machine on a simulated group, under crashes and network faults.
//!
//! ```
//! use paxos::Rng;
//!
//! /// Draws a transfer between two of three accounts.
//! fn random_transfer(rng: &mut Rng) -> Vec<u8> {
//!     let from = rng.below(3) as u8;
//!     let to = rng.below(3) as u8;
//!     let amount = rng.below(100) as u8;
//!     vec![from, to, amount]
//! }
//!
//! fn apply(balances: &mut [i64; 3], transfer: &[u8]) {
//!     let [from, to, amount] = transfer.try_into().expect("three bytes");
//!     balances[usize::from(from)] -= i64::from(amount);
//!     balances[usize::from(to)] += i64::from(amount);
//! }
//!
//! fn check(balances: &[i64; 3]) {
//!     assert_eq!(balances.iter().sum::<i64>(), 0);
//! }
//!
//! paxos::testing::simulate(0..10, random_transfer, apply, check);
//! ```
//!
//! # What a run does
//!
//! Each seed runs a group of one to five [`RawNode`](crate::raw_node::RawNode)s on the calling
//! thread, with a simulated network, disks and clocks. For five simulated seconds, clients send a
//! few hundred commands and reads under these faults:
//!
//! - Messages are lost, duplicated, reordered and delayed by seconds. The network is partitioned.
//! - Crashed nodes are reported as unreachable, and sometimes running ones too.
//! - Nodes pause, and crash between any two calls or during a write. They restart from their last
//!   saved state, or catch up from a peer's snapshot. In [`simulate`], a saved state may be lost.
//! - Disks stall, clocks drift, the leadership moves, and a node starts with empty storage.
//! - A program hangs, loads a snapshot for seconds, or refuses one. The log that is held for its download
//!   reaches [its bound](crate::Tuning::max_held_bytes).
//! - **A client repeats a command whose outcome is unknown**, so `apply` may get it twice.
//!
//! Then the faults end, and all replicas must catch up. At last the leader's program hangs, and another
//! node must take over.
//!
//! With [`simulate_with_replacements`] an operator meanwhile replaces nodes, and lets the group
//! grow and shrink. The faults last until three nodes were lost for good and replaced. So new nodes
//! join with an empty state, and catch up from the log or from a snapshot.
//!
//! # What it finds
//!
//! - A panic in `apply` or `check`.
//! - Replicas that differ after the same commands, because `apply` depends on the order of a
//!   `HashMap`, a clock, random numbers or a global variable.
//! - A violation of this crate's own [guarantees](crate#guarantees).
//!
//! A failure names its seed. Passing only that seed repeats the same events; a state machine that
//! is not deterministic may then fail at another command. To see the events, enable the level `TRACE`
//! of [`tracing`].
//!
//! # Testing client sequence numbers
//!
//! `command` has no state and sees no replies, so it cannot count. Let it draw the client id and the
//! sequence number from small ranges, such as 50 and 10: `apply` then gets repeated and outdated
//! requests, and also gaps. Let the state list the pairs that it has executed, and assert in `check`
//! that none occurs twice.
//!
//! # Limits
//!
//! States are saved and transferred with `clone`, so your encoding of snapshots is not tested.
//! Neither are your loop, transport and storage. A run keeps a clone of the state for each command.

#![deny(clippy::disallowed_methods)]

mod cluster;
mod history;
mod operator;
mod replica;
mod world;

use std::{
    any::Any,
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
};

use protocol::{DiskId, Lsn, Rng};

use crate::{
    Config, Member, Membership, NodeId,
    agreement::GroupIdentity,
    core::{NodeRecord, PeerRequest, Request, Stamp, joining::new_roster},
    founding::Roster,
};

/// How often each situation occurred in all runs of [`simulate`] together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Coverage {
    /// The commands that were committed.
    pub commands: u64,
    /// The commands that a client proposed again, because their outcome was unknown.
    pub repeated_commands: u64,
    /// The reads that were answered.
    pub reads: u64,
    /// The messages that the nodes sent.
    pub messages: u64,
    /// The reports that a crashed node is unreachable.
    pub unreachable_reports: u64,
    /// The reports that a node is unreachable although the message had arrived.
    pub false_unreachable_reports: u64,
    /// The crashes of nodes.
    pub crashes: u64,
    /// The crashes that left records of an unfinished write on the disk.
    pub torn_writes: u64,
    /// The restarts from a state that was saved in the middle of a batch.
    pub restarts_within_batch: u64,
    /// The restarts with a state that ended before the log began.
    pub restarts_without_state: u64,
    /// The snapshots that nodes installed from a peer.
    pub snapshots: u64,
    /// The snapshots that programs refused.
    pub refused_snapshots: u64,
    /// The snapshots that a program took up to 8 s to load or refuse.
    pub slow_loads: u64,
    /// The compactions that waited for a peer which needed a snapshot.
    pub deferred_compactions: u64,
    /// The peers for which the log was no longer kept, because it had reached `max_held_bytes`.
    pub exceeded_holds: u64,
    /// The times that a program hung during the faults.
    pub hangs: u64,
    /// The leaders whose program hung after the faults, until another node had served.
    pub hung_leaders: u64,
    /// The nodes that were refused because they started with empty storage.
    pub refused_nodes: u64,
    /// The nodes that were lost for good and replaced. Like the next three, a replacement counts only
    /// once the group has acknowledged 50 operations after it.
    pub replaced_lost_nodes: u64,
    /// The nodes that were replaced while they ran.
    pub replaced_running_nodes: u64,
    /// The voters that were added without replacing one.
    pub added_voters: u64,
    /// The voters that were removed without a replacement.
    pub removed_voters: u64,
    /// The nodes that were lost for good while they led.
    pub lost_leaders: u64,
    /// The nodes that learned of their removal and stopped.
    pub stopped_nodes: u64,
    /// The memberships that a later leader proposed again.
    pub recovered_memberships: u64,
    /// The learners that were promoted two or more elections after they were added.
    pub promotions_after_two_elections: u64,
    /// The installed snapshots that covered a change of the membership.
    pub snapshots_across_changes: u64,
    /// The restarts with a state from after a change that the node's log lacked.
    pub restarts_ahead_of_membership: u64,
}

/// Simulates a group that replicates the state machine `M`, once for each seed.
///
/// Every replica starts from `M::default()`. `command` draws a random command, and `apply` executes
/// one. `check` asserts the state's invariants after each command.
///
/// # Panics
///
/// At the first [failure](self#what-it-finds), with its seed in the message. Also if `seeds` is
/// empty.
#[track_caller]
pub fn simulate<M: Default + Clone + PartialEq + 'static>(
    seeds: impl IntoIterator<Item = u64>,
    command: fn(&mut Rng) -> Vec<u8>,
    apply: fn(&mut M, &[u8]),
    check: fn(&M),
) -> Coverage {
    let new_state = || Box::new(UserState { machine: M::default(), apply, check }) as _;
    run_seeds(seeds, Members::Fixed, command, &new_state)
}

/// Like [`simulate`], while nodes are [replaced, added and removed](self#what-a-run-does). A seed
/// takes several times as long.
///
/// # Panics
///
/// Like [`simulate`].
#[track_caller]
pub fn simulate_with_replacements<M: Default + Clone + PartialEq + 'static>(
    seeds: impl IntoIterator<Item = u64>,
    command: fn(&mut Rng) -> Vec<u8>,
    apply: fn(&mut M, &[u8]),
    check: fn(&M),
) -> Coverage {
    let new_state = || Box::new(UserState { machine: M::default(), apply, check }) as _;
    run_seeds(seeds, Members::Changing, command, &new_state)
}

/// Whether an operator replaces, adds and removes nodes during a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Members {
    Fixed,
    Changing,
}

#[track_caller]
fn run_seeds(
    seeds: impl IntoIterator<Item = u64>,
    members: Members,
    command: fn(&mut Rng) -> Vec<u8>,
    new_state: &dyn Fn() -> Box<dyn State>,
) -> Coverage {
    let mut report = Coverage::default();
    for seed in seeds {
        let run = || cluster::run(seed, members, command, new_state, &mut report);
        if let Err(panic) = panic::catch_unwind(AssertUnwindSafe(run)) {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let reason = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
            panic!("seed {seed} failed: {reason}\nto repeat the run, pass [{seed}] as the seeds");
        }
    }
    assert!(report.commands > 0, "nothing was simulated: pass at least one seed");
    report
}

/// Returns the records with which a node of `config` has founded its group, for tests of the
/// [`core`](crate::core) that begin after founding. Put them before the node's own records.
///
/// The disk id of each founder is its node id, and the group identity is 0. A node that joins gets no
/// records.
pub fn founded(config: &Config) -> impl Iterator<Item = (Lsn, NodeRecord)> + use<> {
    let founder = |node: &NodeId| {
        let address = config.addresses.get(node).cloned().unwrap_or_default();
        (*node, Member::new(DiskId(node.0.into()), address))
    };
    let list: BTreeMap<_, _> = config.members.iter().map(founder).collect();

    let mut records = Vec::new();
    if let Some(own) = list.get(&config.me) {
        let roster = Roster { list: list.clone(), ..new_roster(config, own.disk) };
        let membership = Membership { voters: list, ..Membership::default() };
        records.push((Lsn(0), roster.into()));
        records.push((Lsn(0), NodeRecord::Membership(membership.into())));
    }
    records.into_iter()
}

/// Returns `request` as a [`founded`] node sends it before the first change of the membership.
pub fn stamped(request: impl Into<PeerRequest>) -> Request {
    Request::Peer(Stamp::Known { group: GroupIdentity(0), number: 0 }, request.into())
}

/// A state machine without its type, so that the simulator is compiled only once.
trait State: Any {
    fn apply_and_check(&mut self, command: &[u8]);
    fn boxed_clone(&self) -> Box<dyn State>;
    fn is_equal(&self, other: &dyn Any) -> bool;
}

#[derive(Clone)]
struct UserState<M> {
    machine: M,
    apply: fn(&mut M, &[u8]),
    check: fn(&M),
}

impl<M: Clone + PartialEq + 'static> State for UserState<M> {
    fn apply_and_check(&mut self, command: &[u8]) {
        (self.apply)(&mut self.machine, command);
        (self.check)(&self.machine);
    }

    fn boxed_clone(&self) -> Box<dyn State> {
        Box::new(self.clone())
    }

    fn is_equal(&self, other: &dyn Any) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| other.machine == self.machine)
    }
}
