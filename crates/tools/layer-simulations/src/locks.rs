//! The simulated lock service: one replica group, and a session for each client.
//!
//! The clients use the operations of the stores' workload, with a key as the name of a lock. An
//! append acquires it in shared mode, another write in exclusive mode, and a delete releases it. A
//! get renews the session's lease.
//!
//! **Mutual exclusion** is checked after every event: an exclusive holder is the only holder.

mod present;

use std::time::Duration;

use group_simulation::{GroupParams, ReplicaGroup, consensus::CheckedPaxos};
use history_checker::{Completion, Invocation, ReturnValue};
use lockmgr::{
    Acquire, Command, LockMode, LockRequestId, LockSpec, LockStateMachine, Locker, LockerOptions,
    Name, Refusal, Release, SeqNum, WaitPolicy,
    internals::{LockServiceReply, LogEntry, Query},
};
use paxos::core::Paxos;
use paxosrsm::{
    Codec,
    clerk::{Attempt, AttemptResult, NextStep},
    core::Replica,
    message::{Output, Request},
};
use protocol::{Action, NodeId, Time};
use simulator::{
    CheckResult, ClusterView, CodeProbes, FaultPlan, Hosts, Io, Record, Reply, SystemUnderTest,
    World, observation::Presenter,
};

use crate::{
    clients::{Clerk, Clients, RpcResult, Step},
    history::OperationResult,
    present::Groups,
    sim_cluster::{SimStore, StoreParams},
    workload::{Workload, WorkloadParams},
};

pub type Node = Replica<Paxos>;

#[derive(Clone, Debug)]
pub struct Params {
    pub group: GroupParams,
    pub workload: WorkloadParams,
    /// The lease of each session, and its longest wait for a lock.
    pub lease: Duration,
}

pub struct LockService {
    params: Params,
    group: ReplicaGroup,
    clients: Clients<Node>,
    probes: CodeProbes,
    hosts: Hosts,
}

impl LockService {
    pub fn add_client(&mut self) -> usize {
        let clerk =
            paxosrsm::clerk::Clerk::new(self.params.nodes(), self.clients.rng.next_u64(), 0);
        let session = Session { clerk, locker: None, seq: SeqNum(0), lease: self.params.lease };
        self.clients.add(Box::new(session))
    }
}

impl StoreParams for Params {
    type Store = LockService;

    fn nodes(&self) -> Vec<NodeId> {
        (1..=self.group.replicas).map(NodeId).collect()
    }

    fn store(&self, plan: &FaultPlan) -> LockService {
        let mut service = LockService {
            params: self.clone(),
            group: ReplicaGroup::new(&self.group, self.nodes(), CheckedPaxos::boxed(&self.group)),
            clients: Clients::new(self.workload, plan),
            probes: CodeProbes::default(),
            hosts: Hosts::new(plan),
        };
        for _ in 0..self.workload.clients {
            service.add_client();
        }
        service
    }

    fn presenter(&self) -> Option<Box<dyn Presenter<LockService>>> {
        Some(Box::new(Groups::WithoutPaxos))
    }
}

impl SimStore for LockService {
    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn on_submit(&mut self, client: usize, io: &mut Io<Node>) {
        self.clients.begin(client, io);
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        world.system.probes.clone()
    }
}

impl SystemUnderTest for LockService {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let core = self.group.recover(node, seed, records, LockStateMachine::default());
        self.hosts.on_start(node, &mut self.probes);
        self.group.on_start(node, &core);
        core
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        self.clients.workload.describe_pending()
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        match output {
            // The server submits the entries of the leader's timers in the same way.
            Output::Notification(entry) => {
                io.request(Duration::ZERO, node, 0, Request::command(entry));
            }
            output => self.group.on_output(node, output, &self.hosts, &mut self.probes, io),
        }
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply<Node>, io: &mut Io<Node>) {
        self.clients.on_reply(request_id, reply, io);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Node>) {
        self.group.on_timer::<LockStateMachine>(token, &self.hosts, &mut self.probes, io);
        self.clients.on_timer(token, &self.hosts, &mut self.probes, io);
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node>,
        durable: &[Record<Node>],
    ) -> CheckResult {
        self.group.check_action(node, action, durable, &mut self.probes)
    }

    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Node>) -> CheckResult {
        self.group.check(node, view, &mut self.probes)?;

        let Some(machine) = view.core(node).and_then(Replica::machine::<LockStateMachine>) else {
            return Ok(());
        };
        for lock in machine.state().view().locks {
            let holders: Vec<_> =
                lock.holders.iter().map(|holder| (holder.locker, holder.mode)).collect();
            if holders.len() > 1 && holders.iter().any(|(_, mode)| *mode == LockMode::X) {
                return Err(format!("mutual exclusion: {} is held by {holders:?}", lock.name));
            }
        }
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Node>) -> CheckResult {
        self.clients.workload.check_quiescent()?;
        self.group.check_quiescent::<LockStateMachine>(view)
    }
}

/// Sends the requests of a [`lockmgr::Session`], which has no I/O-free part of its own.
struct Session {
    clerk: paxosrsm::clerk::Clerk,
    /// `None` until the session is open, and after it has expired.
    locker: Option<Locker>,
    seq: SeqNum,
    lease: Duration,
}

impl Session {
    /// Begins the request for `action`, or opens the session if that must come first.
    fn request(&mut self, action: &Invocation) -> Attempt {
        let Some(locker) = self.locker else {
            return self
                .submit(Command::Open { options: LockerOptions::session(self.lease), nonce: 0 });
        };
        if let Invocation::Get { .. } = action {
            return self.clerk.query(Query::Renew(locker).to_bytes());
        }

        self.seq.0 += 1;
        let request_id = LockRequestId { locker, seq: self.seq };
        let name = Name(lock_name(action).to_vec().into());
        let command = match mode_of(action) {
            Some(mode) => Command::Acquire(Acquire {
                request_id,
                specs: vec![LockSpec { name, mode }],
                wait_policy: WaitPolicy::Timeout(self.lease),
            }),
            None => Command::Release(Release { request_id, name, token: None }),
        };
        self.submit(command)
    }

    fn submit(&mut self, command: Command) -> Attempt {
        self.clerk.submit_without_session(LogEntry::Client(command).to_bytes())
    }
}

fn lock_name(action: &Invocation) -> &[u8] {
    match action {
        Invocation::Get { key }
        | Invocation::Put { key, .. }
        | Invocation::Append { key, .. }
        | Invocation::Delete { key }
        | Invocation::Cas { key, .. } => key,
        Invocation::Txn { .. } => unreachable!("this service has no transactions"),
    }
}

/// Returns the mode in which `action` acquires its lock, if it does.
fn mode_of(action: &Invocation) -> Option<LockMode> {
    match action {
        Invocation::Get { .. } | Invocation::Delete { .. } => None,
        Invocation::Append { .. } => Some(LockMode::S),
        _ => Some(LockMode::X),
    }
}

impl Clerk<Node> for Session {
    fn begin(&mut self, action: Invocation) -> Step<Node> {
        send(self.request(&action))
    }

    fn on_result(
        &mut self,
        action: &Invocation,
        result: RpcResult<Node>,
        probes: &mut CodeProbes,
    ) -> Step<Node> {
        let attempt_result = match result {
            RpcResult::Reply(reply) => reply.into(),
            RpcResult::Unreachable => AttemptResult::Unreachable,
            RpcResult::Timeout => AttemptResult::NoReply,
        };
        let reply = match self.clerk.on_result(attempt_result) {
            NextStep::Retry(next) => return send(next),
            NextStep::Done(bytes) => LockServiceReply::decode(&bytes).expect("a reply"),
            NextStep::Error(_) => return Step::End(OperationResult::FAILED),
            NextStep::OutcomeUnknown => return Step::End(OperationResult::UNKNOWN),
        };

        let done = Completion::Ok(ReturnValue::Done);
        let LockServiceReply::Outcome(reply) = reply else {
            return Step::End(OperationResult::unversioned(done));
        };
        match (reply, self.locker) {
            (lockmgr::Reply::Opened(locker), _) => {
                self.locker = Some(locker);
                send(self.request(action))
            }
            (lockmgr::Reply::Waiting, Some(locker)) => {
                probes.hit("waited for a lock");
                let query = Query::AwaitOutcome(LockRequestId { locker, seq: self.seq });
                send(self.clerk.query(query.to_bytes()))
            }
            (lockmgr::Reply::Refused(refusal), _) => {
                match refusal {
                    Refusal::Deadlock(_) => probes.hit("deadlock broken"),
                    Refusal::UnknownLocker(_) => {
                        probes.hit("lease expired");
                        self.locker = None;
                    }
                    _ => {}
                }
                Step::End(OperationResult::FAILED)
            }
            _ => Step::End(OperationResult::unversioned(done)),
        }
    }

    fn give_up(&mut self) {
        self.clerk.abandon();
    }
}

fn send(next: Attempt) -> Step<Node> {
    Step::Send { delay: next.delay, to: next.to, request: Request::Client(next.request) }
}
