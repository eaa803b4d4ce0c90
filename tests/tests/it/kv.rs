//! The simulated replicated store: one replica group and its clients.

mod clients;
pub mod random_run;
pub mod script;

use std::{collections::BTreeSet, time::Duration};

use kvpaxos::{Command, Store};
use paxos::{
    Slot, Value,
    core::{Paxos, PeerRequest},
};
use paxosrsm::{
    Clerk, Codec, Replica, Restored, Sessions, StateMachine,
    message::{Output, Reply, Request},
    sessions,
};
use protocol::{Action, NodeId, Time};
use sim::{CheckResult, ClusterView, FaultPlan, Io, Record, SystemUnderTest, World};

use crate::{
    clients::Clients,
    code_probes::CodeProbes,
    group::{GroupParams, ReplicaGroup},
    history::{assert_appended_once, assert_linearizable},
    hosts::Hosts,
    sim_cluster::SimStore,
    workload::{Workload, WorkloadParams},
};

pub type Node = Replica<Paxos, Sessions<Store>>;

#[derive(Clone, Debug)]
pub struct Params {
    pub group: GroupParams,
    pub workload: WorkloadParams,
    /// The capacity of the session table.
    pub max_sessions: usize,
    /// The share of clients that contact only one server, per mille.
    pub pinned_rate: u64,
}

impl Params {
    /// Returns the defaults, with scripted clients only.
    pub fn new(replicas: u16) -> Self {
        Self {
            group: GroupParams::new(replicas),
            workload: WorkloadParams::SCRIPTED,
            max_sessions: 131_072,
            pinned_rate: 0,
        }
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        (1..=self.group.replicas).map(NodeId).collect()
    }

    fn new_machine(&self) -> Sessions<Store> {
        Sessions::with_limit(Store::default(), self.max_sessions)
    }
}

pub struct KvStore {
    params: Params,
    pub group: ReplicaGroup,
    pub probes: CodeProbes,
    clients: Clients<Node>,
    hosts: Hosts,
}

impl KvStore {
    fn add_client(&mut self, servers: Vec<NodeId>) -> usize {
        let clerk = Clerk::new(servers, self.clients.rng.next_u64(), 0);
        self.clients.add(Box::new(clerk))
    }
}

impl AsMut<Clients<Node>> for KvStore {
    fn as_mut(&mut self) -> &mut Clients<Node> {
        &mut self.clients
    }
}

impl SimStore for KvStore {
    type Params = Params;

    fn new_world(params: Params, plan: FaultPlan) -> World<Self> {
        let nodes = params.nodes();
        let group = ReplicaGroup::new(&params.group, nodes.clone());
        let clients = Clients::new(params.workload, &plan);
        let mut kv = Self {
            params,
            group,
            probes: CodeProbes::default(),
            clients,
            hosts: Hosts::new(&plan),
        };
        for _ in 0..kv.params.workload.clients {
            let rng = &mut kv.clients.rng;
            let pinned_to = nodes[rng.below(nodes.len() as u64) as usize];
            let servers =
                if rng.chance(kv.params.pinned_rate) { vec![pinned_to] } else { nodes.clone() };
            kv.add_client(servers);
        }
        World::new(kv, &nodes, plan)
    }

    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        let (probes, machine) = replay(&world.system);
        let operations = world.system.workload().history.operations();
        assert_appended_once(&operations, &|key| Some(machine.machine().get(key)?.0.clone()));
        assert_linearizable(&operations);
        probes
    }
}

/// Applies the chosen commands to a new machine, and asserts that every snapshot agrees with it.
pub fn replay(kv: &KvStore) -> (CodeProbes, Sessions<Store>) {
    let (mut probes, mut machine) = (kv.probes.clone(), kv.params.new_machine());
    probes.add("value chosen by a second leader", kv.group.paxos_checker.recovered_slots);
    let mut answered = BTreeSet::new();
    let mut snapshots = kv.group.snapshots.all_snapshots().peekable();
    for (next, (slot, value)) in (0..).map(Slot).zip(kv.group.paxos_checker.decisions()) {
        assert!(slot == next, "apply order: slot {next} is undecided, but {slot} is chosen");
        if *value != Value::Noop {
            for bytes in value.commands().expect("validity: a chosen value is a batch") {
                probes.add("command byte", bytes.len() as u64);
                let command =
                    sessions::Command::<Command>::decode(&bytes).expect("a valid command");
                let id = match &command {
                    sessions::Command::Execute { client, seq, .. } => Some((*client, *seq)),
                    _ => None,
                };
                let is_done = matches!(machine.apply(command), sessions::Response::Done(_));
                if is_done && id.is_some_and(|id| !answered.insert(id)) {
                    probes.hit("retry answered from the session");
                }
            }
        } else {
            probes.hit("gap filled with a no-op");
        }
        if let Some((_, snapshot)) = snapshots.next_if(|(upto, _)| upto.0 == slot.0 + 1) {
            let saved = Restored::<Sessions<Store>>::from_snapshot(snapshot)
                .expect("a valid snapshot")
                .machine;
            let is_equal = saved.snapshot().into_bytes() == machine.snapshot().into_bytes();
            assert!(is_equal, "deterministic apply: the snapshot after {slot} differs");
        }
    }
    assert!(snapshots.next().is_none(), "apply order: a snapshot covers slots that are not chosen");
    (probes, machine)
}

impl SystemUnderTest for KvStore {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let core = self.group.recover(node, seed, records, self.params.new_machine());
        self.hosts.on_start(node, &mut self.probes);
        self.group.on_start(node, &core);
        core
    }

    fn recover_twin(&self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Option<Node> {
        Some(self.group.recover(node, seed, records, self.params.new_machine()))
    }

    fn full_state(&self, core: &Node) -> String {
        format!("{core:?}")
    }

    fn idempotent_state(&self, core: &Node) -> String {
        let (acceptor, learner) = (core.consensus().acceptor(), core.consensus().learner());
        format!("{acceptor:?} {learner:?} {:?} {}", core.applied(), core.applied_hash())
    }

    fn is_idempotent(&self, request: &Request<paxos::core::Request>) -> bool {
        matches!(
            request,
            Request::Consensus(paxos::core::Request::Peer(
                PeerRequest::Prepare(..)
                    | PeerRequest::Accept(_)
                    | PeerRequest::Heartbeat(_)
                    | PeerRequest::Probe(_)
                    | PeerRequest::Fetch(_)
            ))
        )
    }

    fn size(&self, payload: sim::Payload<'_, Node>) -> u64 {
        payload.encoded_size()
    }

    fn call_timeout(&self, request: &Request<paxos::core::Request>) -> Option<Duration> {
        Some(paxosrsm::server::call_timeout::<paxos::Config>(request))
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        format!("{:?}, applied {}", core.consensus().status(), core.applied().0)
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        self.clients.workload.describe_pending()
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        self.group.on_output(node, output, &self.hosts, &mut self.probes, io);
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply<paxos::core::Reply>, io: &mut Io<Node>) {
        self.clients.on_reply(request_id, reply, io);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Node>) {
        self.group.on_timer(token, &self.hosts, &mut self.probes, io);
        if let Some(delivered) = self.clients.on_timer(token, &self.hosts, &mut self.probes, io)
            && matches!(
                delivered.request,
                Request::Client(paxosrsm::ClientRequest { is_command: false, .. })
            )
        {
            self.group.checker.on_read(delivered.to);
        }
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
        self.group.check_action(node, action, durable, &self.hosts, &mut self.probes)
    }

    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Node>) -> CheckResult {
        let deposed = self.group.check(node, view, &mut self.probes)?;
        if deposed
            .is_some_and(|old| view.core(old).is_some() && self.hosts.has_slow_disk(old, view.now))
        {
            self.probes.hit("leader with a slow disk replaced");
        }
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Node>) -> CheckResult {
        self.clients.workload.check_quiescent()?;
        self.group.check_quiescent(view)
    }
}
