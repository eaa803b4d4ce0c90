//! A group of replicas with any consensus core and state machine: recovery, snapshots and invariants.

pub mod consensus;
mod invariants;
mod memory_worker;
mod snapshots;

use std::{fmt::Debug, time::Duration};

use paxosrsm::{
    ConsensusEngine, Metered, MultiPaxos, Slot, StateMachine,
    consensus::{Consensus, Level, Role},
    core::{Replica, Stopwatch},
    message::{Output, Reply, Request},
    snapshot::{Job, JobResult, Restored},
};
use protocol::{Action, NodeId, Rng};
use simulator::{CheckResult, ClusterView, CodeProbes, Hosts, Io, Payload, Record, Timers};

use crate::saved_state::SavedState;
use consensus::{CoreOf, Protocol};
use invariants::ReplicaChecker;
use snapshots::{QueueId, SimSnapshots};

/// The base of the request ids with which the worker reports the end of a write, so that
/// `check_action` recognizes the reply. It adds the index of the new snapshot, if there is one.
const WRITE_REQUEST_ID_BASE: u64 = 1 << 40;

type Node<E> = Replica<CoreOf<E>>;

/// The parameters of a replica group. Those without a comment are options of Multi-Paxos.
#[derive(Clone, Debug)]
pub struct GroupParams {
    /// The number of replicas.
    pub replicas: u16,
    /// The number of further nodes, which wait to join.
    pub spares: u16,
    /// Overrides the default election timeout. A short one causes frequent leader changes.
    pub election_timeout: Option<Duration>,
    /// The bytes that a replica applies between two snapshots.
    pub snapshot_bytes: u64,
    pub leader_lease: bool,
    pub trailing_slots: u64,
    pub max_in_flight_batches: usize,
    pub max_batch_commands: usize,
    pub max_queue_commands: usize,
    pub max_page_bytes: usize,
    /// The size of a snapshot chunk.
    pub chunk_bytes: usize,
    /// The maximum time to write a snapshot.
    pub max_write_time: Duration,
    /// The share of snapshot writes that fail, per mille.
    pub write_failure_rate: u64,
    /// The share of the state machine's calls that use up a time slice, per mille.
    pub slow_call_rate: u64,
}

impl GroupParams {
    /// Returns the production defaults.
    pub fn new(replicas: u16) -> Self {
        Self {
            replicas,
            spares: 0,
            election_timeout: None,
            snapshot_bytes: 64 << 20,
            leader_lease: false,
            trailing_slots: 1024,
            max_in_flight_batches: 4,
            max_batch_commands: 1024,
            max_queue_commands: 16_384,
            max_page_bytes: 1 << 20,
            chunk_bytes: paxosrsm::message::MAX_CHUNK_BYTES,
            max_write_time: Duration::from_millis(1),
            write_failure_rate: 0,
            slow_call_rate: 0,
        }
    }

    /// Returns the production defaults for a run on slow hardware. Half of the seeds take frequent snapshots.
    pub fn for_slow_hardware(seed: u64, replicas: u16) -> Self {
        let defaults = Self { max_in_flight_batches: 2, ..Self::new(replicas) };
        if seed.is_multiple_of(2) {
            return defaults;
        }
        Self { snapshot_bytes: 4 << 20, trailing_slots: 2, ..defaults }
    }
}

/// Reports a random share of the state machine's calls as slow.
#[derive(Debug)]
struct RandomStopwatch {
    rng: Rng,
    rate: u64,
}

impl Stopwatch for RandomStopwatch {
    fn restart(&mut self) {}

    fn elapsed(&mut self) -> Duration {
        if self.rng.chance(self.rate) {
            Duration::from_millis(20 << self.rng.below(4))
        } else {
            Duration::ZERO
        }
    }
}

/// The snapshot storage and invariant checkers of one group. The simulator owns the replicas.
pub struct ReplicaGroup<E = MultiPaxos> {
    pub params: GroupParams,
    founders: Vec<NodeId>,
    /// The nodes of the newest membership that any replica has had.
    pub members: Vec<NodeId>,
    /// The number of that membership.
    membership: u64,
    pub protocol: Box<dyn Protocol<E>>,
    pub snapshots: SimSnapshots,
    pub checker: ReplicaChecker,
    timers: Timers<QueueId>,
}

impl<E: ConsensusEngine> ReplicaGroup<E> {
    pub fn new(params: &GroupParams, members: Vec<NodeId>, protocol: Box<dyn Protocol<E>>) -> Self {
        Self {
            params: params.clone(),
            founders: members.clone(),
            // No other group has this node, so the tokens of the timers are unique.
            timers: Timers::new(members[0].0.into()),
            members,
            membership: 0,
            protocol,
            snapshots: SimSnapshots::default(),
            checker: ReplicaChecker::default(),
        }
    }

    /// Recovers a replica from its log and its newest snapshot, or from `empty` if it has none.
    pub fn recover<M: Metered>(
        &self,
        me: NodeId,
        seed: u64,
        records: Vec<Record<Node<E>>>,
        empty: M,
    ) -> Node<E> {
        let restored = match self.snapshots.newest(me) {
            Some((_, snapshot)) => {
                Restored::from_snapshot(snapshot).expect("a durable snapshot can be opened")
            }
            None => Restored::initial(empty),
        };

        // A spare node starts without knowing any member.
        let founders = if self.founders.contains(&me) { &self.founders[..] } else { &[] };
        let engine = self.protocol.engine(me, founders);
        let mut all_records = self.protocol.earlier_records(me, founders);
        all_records.extend(records);
        let core = engine
            .recover(seed, restored.applied, all_records)
            .unwrap_or_else(|error| panic!("progress: {me} cannot restart: {error}"));

        let config = paxosrsm::core::Config { me, snapshot_bytes: self.params.snapshot_bytes };
        let stopwatch = RandomStopwatch { rng: Rng::new(seed), rate: self.params.slow_call_rate };
        Replica::new(config, core, restored).with_stopwatch(stopwatch)
    }

    pub fn on_start(&mut self, node: NodeId, core: &Node<E>) {
        self.protocol.on_start(node);
        self.checker.on_start(node, core.applied());
    }

    pub fn on_output(
        &mut self,
        node: NodeId,
        output: Output,
        hosts: &Hosts,
        probes: &mut CodeProbes,
        io: &mut Io<Node<E>>,
    ) {
        match output {
            Output::Job(job) => {
                if matches!(job, Job::Save { .. } | Job::Verify { .. } | Job::Decode(..)) {
                    self.checker.on_write_started(node);
                }
                let queue = QueueId::of(&job, node, hosts.incarnations[&node]);
                let delay = self.snapshots.submit(queue, job, &self.params, &mut io.rng);
                self.timers.schedule(io, delay, queue);
            }
            Output::Applied { index, commands, applied_hash } => {
                self.checker.on_applied(node, index, commands, applied_hash);
            }
            Output::SnapshotInstalled(upto) => {
                probes.hit("snapshot installed from a peer");
                self.checker.on_installed(node, upto);
            }
            Output::Stopped(reason) => panic!("durability: {node} has stopped: {reason:?}"),
            Output::Membership { membership, .. } => {
                if membership.number > self.membership {
                    self.members = membership.members().map(|(node, _)| node).collect();
                    self.membership = membership.number;
                }
            }
            Output::Notice(Level::ERROR, text) => panic!("agreement: {node} reports that {text}"),
            Output::Notification(_)
            | Output::Notice(..)
            | Output::Leader(_)
            | Output::Executed { .. } => {}
        }
    }

    /// Runs a job of the snapshot worker, unless the node has crashed since it submitted the job.
    /// Ignores timers that do not belong to this group.
    pub fn on_timer<M: StateMachine + Debug>(
        &mut self,
        token: u64,
        hosts: &Hosts,
        probes: &mut CodeProbes,
        io: &mut Io<Node<E>>,
    ) {
        let Some(queue) = self.timers.pending.remove(&token) else { return };
        let node = queue.node;
        if hosts.incarnations[&node] != queue.incarnation || hosts.down.contains(&node) {
            return;
        }

        // Wait out a pause here: the simulator would deliver a queued request even if the node
        // crashed and restarted in the meantime.
        if let Some(pause) = hosts.remaining_pause(node, io.now) {
            self.timers.schedule(io, pause, queue);
            return;
        }

        let Some(result) = self.snapshots.run_next::<M>(queue, &self.params, probes, &mut io.rng)
        else {
            return;
        };
        let request_id = match result {
            JobResult::Saved { upto, .. } | JobResult::Restored(upto, _) => {
                WRITE_REQUEST_ID_BASE + upto.0
            }
            JobResult::Verified { .. } | JobResult::Damaged(_) | JobResult::Failed(_) => {
                WRITE_REQUEST_ID_BASE
            }
            _ => 0,
        };
        io.request(Duration::ZERO, node, request_id, Request::JobDone(result));
    }

    /// Checks that a message reveals nothing that is not durable at its sender.
    pub fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node<E>>,
        durable: &[Record<Node<E>>],
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match action {
            Action::Send { request: Request::Consensus(request), .. } => {
                self.protocol.check_message(node, Payload::Request(request), durable, probes)?;
            }
            Action::Reply { reply: Reply::Consensus(reply), .. } => {
                self.protocol.check_message(node, Payload::Reply(reply), durable, probes)?;
            }
            Action::Send { request: Request::Client(_), .. } => {
                probes.hit("forwarded to the leader");
            }
            Action::Send { to, request: Request::Chunk(chunk), .. } => {
                self.checker.on_chunk_request(node, *to, *chunk, probes);
            }
            Action::Reply { reply: Reply::Chunk(chunk), .. } => {
                self.checker.on_chunk_served(node, chunk.total);
            }
            Action::Reply { request_id, .. } if request_id / WRITE_REQUEST_ID_BASE == 1 => {
                let new_snapshot = match request_id - WRITE_REQUEST_ID_BASE {
                    0 => None,
                    upto => Some(Slot(upto)),
                };
                self.checker.on_write_ended(node, new_snapshot);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the invariants after an event at `node`. If `node` has just become the leader,
    /// returns the previous one.
    pub fn check(
        &mut self,
        node: NodeId,
        view: &ClusterView<'_, Node<E>>,
        probes: &mut CodeProbes,
    ) -> Result<Option<NodeId>, String> {
        let Some(replica) = view.core(node) else { return Ok(None) };
        let core = replica.consensus();
        let applied = replica.applied();
        if applied < replica.delivered() {
            probes.hit("entry waited for a slow state machine");
        }

        self.protocol.check_core(node, core, replica.delivered(), view.durable(node), probes)?;
        let status = core.status();
        self.checker.check(node, applied, status.floor, &self.params, &self.snapshots, probes)?;
        Ok(self.checker.track_leader(node, &status))
    }

    /// Returns the leader with the highest term among the running replicas.
    pub fn leader(&self, view: &ClusterView<'_, Node<E>>) -> Option<NodeId> {
        let claims = self.members.iter().filter_map(|node| {
            let status = view.core(*node)?.consensus().status();
            (status.role == Role::Leader).then_some((status.term, *node))
        });
        claims.max().map(|(_, node)| node)
    }

    /// Checks that all replicas follow one leader, have its state, and have nothing left to do.
    pub fn check_quiescent<M: StateMachine + Debug>(
        &self,
        view: &ClusterView<'_, Node<E>>,
    ) -> CheckResult {
        let leader_id = self.leader(view);
        let leader = leader_id.and_then(|id| view.core(id)).ok_or("a group has no leader")?;
        let state = |core: &Node<E>| match core.machine::<M>() {
            Some(machine) => Ok((SavedState::of(machine), core.applied_hash())),
            None => Err("a replica is applying an entry or decoding a snapshot"),
        };

        for node in &self.members {
            let core = view.core(*node).ok_or("a replica is down")?;
            if self.protocol.has_pending_commands(core.consensus()) {
                return Err(format!("{node} has pending commands"));
            }

            let applied = core.applied().0;
            let end = self.checker.log.len() as u64;
            if core.consensus().leader() != leader_id || applied != end || core.delivered().0 != end
            {
                return Err(format!("{node} has {applied} of {end} entries, or follows no leader"));
            }

            self.checker.check_quiescent(*node, &self.params)?;
            if leader.applied() == core.applied() {
                simulator::assert_same!(
                    state(core)?,
                    state(leader)?,
                    "deterministic apply: the state of {node} differs from the leader's"
                );
            }
        }
        Ok(())
    }
}
