//! The consensus protocol of a simulated group: any core from the outside, or Paxos from the inside.

use paxos::core::{
    Paxos, PeerRequest, Reply, Request, Role,
    invariants::{InvariantChecker, check_reply_is_durable},
};
use paxosrsm::{ConsensusEngine, MultiPaxos, Slot};
use protocol::{Core, NodeId};
use simulator::{CheckResult, CodeProbes, Payload, Record};

use super::GroupParams;

/// The consensus core of the engine `E`.
pub type CoreOf<E> = <E as ConsensusEngine>::Consensus;

/// Builds the cores of one group. The other methods are checks that need to know the protocol.
#[allow(unused_variables, reason = "the defaults check nothing")]
pub trait Protocol<E: ConsensusEngine> {
    fn engine(&self, me: NodeId, members: &[NodeId]) -> E;

    /// Returns records that count as saved before the run, so that it can begin after founding.
    fn earlier_records(&self, me: NodeId, members: &[NodeId]) -> Vec<Record<CoreOf<E>>> {
        Vec::new()
    }

    fn on_start(&mut self, node: NodeId) {}

    /// Notes that a client's read is about to arrive at `node`.
    fn on_read(&mut self, node: NodeId) {}

    /// Checks a message against the records that are durable at its sender.
    fn check_message(
        &mut self,
        node: NodeId,
        message: Payload<'_, CoreOf<E>>,
        durable: &[Record<CoreOf<E>>],
        probes: &mut CodeProbes,
    ) -> CheckResult {
        Ok(())
    }

    /// Checks a core after an event. Its replica has received the entries below `received`.
    fn check_core(
        &mut self,
        node: NodeId,
        core: &CoreOf<E>,
        received: Slot,
        durable: &[Record<CoreOf<E>>],
        probes: &mut CodeProbes,
    ) -> CheckResult {
        Ok(())
    }

    fn has_pending_commands(&self, core: &CoreOf<E>) -> bool {
        false
    }

    /// See [`simulator::SystemUnderTest::is_idempotent`].
    fn is_idempotent(&self, request: &<CoreOf<E> as Core>::Request) -> bool {
        false
    }

    /// Returns the state that a repeated request must not change.
    fn idempotent_state(&self, core: &CoreOf<E>) -> String {
        String::new()
    }

    /// Returns all of the core's state.
    fn full_state(&self, core: &CoreOf<E>) -> String {
        String::new()
    }
}

/// Multi-Paxos with the checks of `paxos::core::invariants`.
pub struct CheckedPaxos {
    params: GroupParams,
    checker: InvariantChecker,
    pending_read: Option<NodeId>,
}

impl CheckedPaxos {
    pub fn boxed(params: &GroupParams) -> Box<Self> {
        Box::new(Self {
            params: params.clone(),
            checker: InvariantChecker::default(),
            pending_read: None,
        })
    }
}

impl Protocol<MultiPaxos> for CheckedPaxos {
    fn engine(&self, me: NodeId, members: &[NodeId]) -> MultiPaxos {
        let GroupParams {
            leader_lease,
            trailing_slots,
            max_in_flight_batches,
            max_batch_commands,
            max_queue_commands,
            max_page_bytes,
            ..
        } = self.params;
        let mut tuning = paxos::Tuning {
            trailing_slots,
            max_in_flight_batches,
            max_batch_commands,
            max_queue_commands,
            max_page_bytes,
            ..paxos::Tuning::default()
        };

        if let Some(election_timeout) = self.params.election_timeout {
            tuning.election_timeout = election_timeout;
            tuning.heartbeat_interval = election_timeout / 7;
            tuning.probe_timeout = election_timeout / 4;
        }
        MultiPaxos::new(me, members).leader_lease(leader_lease).tuning(tuning)
    }

    fn earlier_records(&self, me: NodeId, members: &[NodeId]) -> Vec<Record<Paxos>> {
        paxos::testing::founded(&paxos::Config::new(me, members.to_vec())).collect()
    }

    fn on_start(&mut self, node: NodeId) {
        self.checker.on_start(node);
    }

    fn on_read(&mut self, node: NodeId) {
        self.pending_read = Some(node);
    }

    fn check_message(
        &mut self,
        node: NodeId,
        message: Payload<'_, Paxos>,
        durable: &[Record<Paxos>],
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match message {
            Payload::Request(request) => self.checker.check_request(node, request, durable),
            Payload::Reply(reply) => {
                if matches!(reply, Reply::FetchReply(page) if !page.chosen.is_empty()) {
                    probes.hit("caught up from the log");
                }
                check_reply_is_durable(node, reply, durable)
            }
            Payload::Record(_) => Ok(()),
        }
    }

    fn check_core(
        &mut self,
        node: NodeId,
        paxos: &Paxos,
        received: Slot,
        durable: &[Record<Paxos>],
        probes: &mut CodeProbes,
    ) -> CheckResult {
        self.checker.check_node(node, paxos, durable)?;

        let recovered = std::mem::take(&mut self.checker.recovered_slots);
        if recovered > 0 {
            probes.add("value chosen by a second leader", recovered);
        }
        if self.pending_read == Some(node) {
            self.pending_read = None;
            if matches!(paxos.role(), Role::Leader(leader) if received < leader.reproposal_end()) {
                probes.hit("read arrived during leader recovery");
            }
        }

        let delivered = paxos.delivered();
        if delivered != received {
            return Err(format!(
                "apply order: {node} received up to {received}, but Paxos delivered up to \
                 {delivered}"
            ));
        }
        Ok(())
    }

    fn has_pending_commands(&self, paxos: &Paxos) -> bool {
        let status = paxos.status();
        status.undecided + status.queued > 0
    }

    fn is_idempotent(&self, request: &Request) -> bool {
        !matches!(
            request,
            Request::Local(_)
                | Request::Peer(_, PeerRequest::Forward(_) | PeerRequest::TimeoutNow(_))
        )
    }

    fn idempotent_state(&self, paxos: &Paxos) -> String {
        format!("{:?} {:?}", paxos.acceptor(), paxos.chosen_log())
    }

    fn full_state(&self, paxos: &Paxos) -> String {
        format!("{paxos:?}")
    }
}
