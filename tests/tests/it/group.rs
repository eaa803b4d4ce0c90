//! A group of Multi-Paxos replicas with any state machine: recovery, snapshots and invariants.

mod invariants;
mod snapshots;

use std::time::Duration;

use paxos::{
    Slot,
    core::{
        Paxos, PeerRequest,
        invariants::{InvariantChecker, check_reply_is_durable, check_request_is_durable},
    },
};
use paxosrsm::{
    Consensus, Replica, Restored, StateMachine,
    message::{Output, Reply, Request},
    snapshot::{Job, JobResult},
};
use protocol::{Action, NodeId};
use sim::{CheckResult, ClusterView, Io, Record};

use crate::{
    code_probes::CodeProbes,
    hosts::{Hosts, Timers},
};
use invariants::ReplicaChecker;
use snapshots::{QueueId, SimSnapshots};

/// The worker reports a finished snapshot in a request whose id is this base plus the snapshot's
/// index. That lets `check_action` recognize the reply. Clients use lower ids.
const SAVED_REQUEST_ID_BASE: u64 = 1 << 40;

type Node<M> = Replica<Paxos, M>;

/// The parameters of a replica group. Those without a comment are fields of `paxos::Config`.
#[derive(Clone, Debug)]
pub struct GroupParams {
    /// The number of replicas.
    pub replicas: u16,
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
}

impl GroupParams {
    /// Returns the production defaults.
    pub fn new(replicas: u16) -> Self {
        Self {
            replicas,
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
        }
    }

    pub fn paxos_config(&self, me: NodeId, members: Vec<NodeId>) -> paxos::Config {
        let mut config = paxos::Config::new(me, members);
        if let Some(election_timeout) = self.election_timeout {
            config.election_timeout = election_timeout;
            config.heartbeat_interval = election_timeout / 7;
            config.probe_timeout = election_timeout / 4;
        }
        config.leader_lease = self.leader_lease;
        config.trailing_slots = self.trailing_slots;
        config.max_in_flight_batches = self.max_in_flight_batches;
        config.max_batch_commands = self.max_batch_commands;
        config.max_queue_commands = self.max_queue_commands;
        config.max_page_bytes = self.max_page_bytes;
        config
    }

    pub fn replica_config(&self, me: NodeId) -> paxosrsm::Config {
        let mut config = paxosrsm::Config::new(me);
        config.snapshot_bytes = self.snapshot_bytes;
        config
    }
}

/// The snapshot storage and invariant checkers of one group. The simulator owns the replicas.
#[derive(Debug)]
pub struct ReplicaGroup {
    params: GroupParams,
    members: Vec<NodeId>,
    pub paxos_checker: InvariantChecker,
    pub snapshots: SimSnapshots,
    pub checker: ReplicaChecker,
    timers: Timers<QueueId>,
}

impl ReplicaGroup {
    pub fn new(params: &GroupParams, members: Vec<NodeId>) -> Self {
        Self {
            params: params.clone(),
            paxos_checker: InvariantChecker::new(members.len()),
            snapshots: SimSnapshots::default(),
            checker: ReplicaChecker::default(),
            timers: Timers::new(members[0].0.into()),
            members,
        }
    }

    /// Recovers a replica from its log and its newest snapshot, or from `empty` if it has none.
    pub fn recover<M: StateMachine>(
        &self,
        node: NodeId,
        seed: u64,
        records: Vec<Record<Node<M>>>,
        empty: M,
    ) -> Node<M> {
        let restored = match self.snapshots.newest(node) {
            Some((_, snapshot)) => {
                Restored::from_snapshot(snapshot).expect("a durable snapshot can be opened")
            }
            None => Restored::initial(empty),
        };
        let applied = Slot(restored.applied.0);
        let paxos = Paxos::recover(
            self.params.paxos_config(node, self.members.clone()),
            seed,
            applied,
            records,
        )
        .expect("a valid configuration");
        assert!(
            paxos.learner().floor() <= applied,
            "snapshot before truncation: {node} recovered a log that starts at {}, but its \
             snapshot ends at {applied}",
            paxos.learner().floor()
        );
        Replica::new(self.params.replica_config(node), paxos, restored)
    }

    pub fn on_start<M: StateMachine>(&mut self, node: NodeId, core: &Node<M>) {
        self.paxos_checker.on_crash(node);
        self.checker.on_start(node, core.applied());
    }

    pub fn on_output<M: StateMachine>(
        &mut self,
        node: NodeId,
        output: Output,
        hosts: &Hosts,
        probes: &mut CodeProbes,
        io: &mut Io<Node<M>>,
    ) {
        let issuer = (node, hosts.incarnations[&node]);
        let (delay, queue) = match output {
            Output::Job(job) => {
                if matches!(job, Job::Save { .. } | Job::Verify { .. } | Job::Decode(..)) {
                    self.checker.on_save(node);
                }
                self.snapshots.submit(issuer, job, &self.params, &mut io.rng)
            }
            Output::Applied { index, applied_hash } => {
                return self.checker.on_applied(node, index, applied_hash);
            }
            Output::SnapshotInstalled(upto) => {
                probes.hit("snapshot installed from a peer");
                return self.checker.on_installed(node, upto);
            }
            Output::VotesLost => panic!("{node} reports lost votes"),
            Output::Contradiction(index) => panic!("{node} reports two values at {index}"),
            Output::Notification(_) | Output::RoleChanged { .. } => return,
        };
        self.timers.schedule(io, delay, queue);
    }

    /// Runs a job of the snapshot worker, unless the node has crashed since it submitted the job.
    /// Ignores timers that do not belong to this group.
    pub fn on_timer<M: StateMachine>(
        &mut self,
        token: u64,
        hosts: &Hosts,
        probes: &mut CodeProbes,
        io: &mut Io<Node<M>>,
    ) {
        let Some(queue) = self.timers.pending.remove(&token) else { return };
        let (node, incarnation) = queue.issuer;
        if hosts.incarnations[&node] != incarnation || hosts.down.contains(&node) {
            return;
        }
        match hosts.remaining_pause(node, io.now) {
            // Wait out the pause here: the simulator would deliver a queued request even if the
            // node crashed and restarted in the meantime.
            Some(pause) => self.timers.schedule(io, pause, queue),
            None => {
                let result = self.snapshots.run_next::<M>(queue, &self.params, probes, &mut io.rng);
                let Some(result) = result else { return };
                let request_id = match result {
                    JobResult::Saved(upto, _)
                    | JobResult::Verified(upto, _)
                    | JobResult::Restored(upto, _)
                    | JobResult::Damaged(upto)
                    | JobResult::Failed(upto) => SAVED_REQUEST_ID_BASE + upto.0,
                    _ => 0,
                };
                io.request(Duration::ZERO, node, request_id, Request::JobDone(result));
            }
        }
    }

    /// Checks that a message reveals nothing that is not durable at its sender.
    pub fn check_action<M: StateMachine>(
        &mut self,
        node: NodeId,
        action: &Action<Node<M>>,
        durable: &[Record<Node<M>>],
        hosts: &Hosts,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match action {
            Action::Send { to, request, .. } => match request {
                Request::Consensus(request) => {
                    if let paxos::core::Request::Peer(PeerRequest::Prepare(prepare, _)) = request {
                        self.paxos_checker.check_prepare(
                            node,
                            hosts.incarnations[&node],
                            prepare.ballot,
                        )?;
                    }
                    check_request_is_durable(node, request, durable)
                }
                Request::Client(_) => {
                    probes.hit("forwarded to the leader");
                    Ok(())
                }
                Request::Chunk(chunk) => {
                    self.checker.on_chunk_request((node, *to), *chunk, probes);
                    Ok(())
                }
                _ => Ok(()),
            },
            Action::Reply { request_id, reply }
                if (SAVED_REQUEST_ID_BASE..2 * SAVED_REQUEST_ID_BASE).contains(request_id) =>
            {
                // A replica that uses the snapshot passes it on to Paxos, which then replies.
                self.checker.on_saved(
                    node,
                    matches!(reply, Reply::Consensus(_))
                        .then(|| request_id - SAVED_REQUEST_ID_BASE),
                );
                Ok(())
            }
            Action::Reply { reply: Reply::Consensus(reply), .. } => {
                if matches!(reply, paxos::core::Reply::FetchReply(page) if !page.chosen.is_empty())
                {
                    probes.hit("caught up from the log");
                }
                check_reply_is_durable(node, reply, durable)
            }
            _ => Ok(()),
        }
    }

    /// Checks the invariants after an event at `node`. If `node` has just become the leader,
    /// returns the previous one.
    pub fn check<M: StateMachine>(
        &mut self,
        node: NodeId,
        view: &ClusterView<'_, Node<M>>,
        probes: &mut CodeProbes,
    ) -> Result<Option<NodeId>, String> {
        let Some(core) = view.core(node) else { return Ok(None) };
        self.paxos_checker.check_node(node, core.consensus(), view.durable(node))?;
        let deposed =
            self.checker.check(node, core, &self.snapshots, &self.paxos_checker, probes)?;
        // A downloaded snapshot truncates the log only once it is decoded.
        if core.machine().is_some() {
            self.checker.assert_bounded_log(node, &self.params, &self.snapshots);
        }
        Ok(deposed)
    }

    /// Returns the leader with the highest ballot among the running replicas.
    pub fn leader<M: StateMachine>(&self, view: &ClusterView<'_, Node<M>>) -> Option<NodeId> {
        let leaders = view
            .cores()
            .filter(|(node, core)| self.members.contains(node) && core.consensus().is_leader());
        leaders.max_by_key(|(_, core)| core.consensus().role().ballot()).map(|(node, _)| node)
    }

    /// Checks that all replicas follow one leader, have its state, and have nothing queued.
    pub fn check_quiescent<M: StateMachine>(&self, view: &ClusterView<'_, Node<M>>) -> CheckResult {
        let id = self.leader(view);
        let leader = id.and_then(|id| view.core(id)).ok_or("a group has no leader")?;
        let state = |core: &Node<M>| {
            let machine = core.machine().ok_or("a replica is decoding a snapshot");
            machine.map(|machine| (core.applied_hash(), machine.snapshot().into_bytes()))
        };
        for node in &self.members {
            let core = view.core(*node).ok_or("a replica is down")?;
            let status = core.consensus().status();
            if status.undecided + status.queued > 0 {
                return Err(format!("{node} has pending commands"));
            }
            if Consensus::leader(core.consensus()) != id || core.applied() != leader.applied() {
                return Err(format!("{node} has not caught up with the leader"));
            }
            assert!(
                state(core)? == state(leader)?,
                "deterministic apply: the state of {node} differs from the leader's"
            );
        }
        Ok(())
    }
}
