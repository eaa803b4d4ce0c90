//! The simulated replicated store: one replica group and its clients.

pub(crate) mod clients;
pub mod present;
pub mod random_run;
pub mod script;

use std::{collections::BTreeSet, time::Duration};

use group_simulation::{
    GroupParams, ReplicaGroup, SavedState,
    consensus::{CheckedPaxos, Protocol},
};
use kvpaxos::{Command, Store};
use paxos::core::Paxos;
use paxosrsm::{
    Codec, ConsensusEngine, MultiPaxos, StateMachine,
    clerk::Clerk,
    consensus::Consensus,
    core::Replica,
    message::{Output, Request},
    sessions::{self, Sessions},
    snapshot::Restored,
};
use protocol::{Action, Core, NodeId, Rng, Time};
use simulator::{
    CheckResult, ClusterView, CodeProbes, FaultPlan, Hosts, Io, Record, Reply, SystemUnderTest,
    World, observation::Presenter,
};

use crate::{
    clients::Clients,
    history::{assert_appended_once, assert_linearizable},
    present::Groups,
    sim_cluster::{SimStore, StoreParams},
    workload::{Workload, WorkloadParams},
};

/// A replica on the consensus core `C`.
pub type Node<C = Paxos> = Replica<C>;

#[derive(Clone, Debug)]
pub struct Params {
    pub group: GroupParams,
    pub workload: WorkloadParams,
    /// The capacity of the session table.
    pub max_sessions: usize,
    /// The share of clients that contact only one server, per mille.
    pub pinned_rate: u64,
    /// Whether every other client reads at a random replica, as a program that embeds that replica does.
    pub has_local_reads: bool,
}

impl Params {
    /// Returns the defaults, with scripted clients only.
    pub fn new(replicas: u16) -> Self {
        Self {
            group: GroupParams::new(replicas),
            workload: WorkloadParams::SCRIPTED,
            max_sessions: 131_072,
            pinned_rate: 0,
            has_local_reads: false,
        }
    }

    fn new_machine(&self) -> Sessions<Store> {
        Sessions::with_limit(Store::default(), self.max_sessions)
    }
}

impl StoreParams for Params {
    type Store = KvStore;

    fn nodes(&self) -> Vec<NodeId> {
        (1..=self.group.replicas + self.group.spares).map(NodeId).collect()
    }

    fn store(&self, plan: &FaultPlan) -> KvStore {
        KvStore::new(self.clone(), CheckedPaxos::boxed(&self.group), plan)
    }

    fn presenter(&self) -> Option<Box<dyn Presenter<Self::Store>>> {
        Some(Box::new(Groups::WithPaxos))
    }
}

pub struct KvStore<E: ConsensusEngine = MultiPaxos> {
    params: Params,
    pub group: ReplicaGroup<E>,
    pub probes: CodeProbes,
    clients: Clients<Node<E::Consensus>>,
    hosts: Hosts,
}

impl<E: ConsensusEngine> KvStore<E> {
    pub fn new(params: Params, protocol: Box<dyn Protocol<E>>, plan: &FaultPlan) -> Self {
        let nodes: Vec<_> = (1..=params.group.replicas).map(NodeId).collect();
        let group = ReplicaGroup::new(&params.group, nodes.clone(), protocol);
        let clients = Clients::new(params.workload, plan);
        let hosts = Hosts::new(plan);
        let mut kv = Self { params, group, probes: CodeProbes::default(), clients, hosts };

        for _ in 0..kv.params.workload.clients {
            let rng = &mut kv.clients.rng;
            let pinned_to = rng.pick(&nodes);
            let servers =
                if rng.chance(kv.params.pinned_rate) { vec![pinned_to] } else { nodes.clone() };
            kv.add_client(servers);
        }
        kv
    }

    fn add_client(&mut self, servers: Vec<NodeId>) -> usize {
        let nonce = self.clients.all.len() as u64;
        let clerk = Clerk::new(servers, self.clients.rng.next_u64(), nonce);
        if self.params.has_local_reads && nonce.is_multiple_of(2) {
            let replicas = self.params.nodes();
            let rng = Rng::new(self.clients.rng.next_u64());
            return self.clients.add(Box::new(clients::LocalReader { clerk, replicas, rng }));
        }
        self.clients.add(Box::new(clerk))
    }
}

impl<E: ConsensusEngine> AsMut<Clients<Node<E::Consensus>>> for KvStore<E> {
    fn as_mut(&mut self) -> &mut Clients<Node<E::Consensus>> {
        &mut self.clients
    }
}

impl<E: ConsensusEngine> SimStore for KvStore<E> {
    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn on_submit(&mut self, client: usize, io: &mut Io<Self::Core>) {
        self.clients.begin(client, io);
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        let (probes, machine) = replay(&world.system);
        let operations = world.system.workload().history.operations();
        let final_value = |key: &[u8]| machine.service().get(key).map(|(value, _)| value.clone());
        assert_appended_once(&operations, &final_value);
        assert_linearizable(&operations);
        probes
    }
}

/// Applies the committed commands to a new machine, and asserts that every snapshot agrees with it.
pub fn replay<E: ConsensusEngine>(kv: &KvStore<E>) -> (CodeProbes, Sessions<Store>) {
    let mut probes = kv.probes.clone();
    let mut machine = kv.params.new_machine();
    let mut answered = BTreeSet::new();
    let mut snapshots = kv.group.snapshots.all_snapshots().peekable();

    for (end, entry) in (1..).zip(&kv.group.checker.log) {
        if entry.commands.is_empty() {
            probes.hit("gap filled with a no-op");
        }
        for bytes in &entry.commands {
            probes.add("command byte", bytes.len() as u64);
            let command = sessions::Command::<Command>::decode(bytes)
                .expect("validity: a committed command was proposed");
            let id = match &command {
                sessions::Command::Execute { client, seq, .. } => Some((*client, *seq)),
                _ => None,
            };
            let is_done = matches!(machine.apply(command), sessions::Response::Done(_));
            if is_done
                && let Some(id) = id
                && !answered.insert(id)
            {
                probes.hit("retry answered from the session");
            }
        }

        if let Some((_, snapshot)) = snapshots.next_if(|(upto, _)| upto.0 == end) {
            let restored = Restored::<Sessions<Store>>::from_snapshot(snapshot);
            let saved = SavedState::of(&restored.expect("a valid snapshot").machine);
            let replayed = SavedState::of(&machine);
            simulator::assert_same!(
                saved,
                replayed,
                "deterministic apply: the snapshot of {end} entries differs"
            );
        }
    }

    assert!(snapshots.next().is_none(), "apply order: a snapshot covers entries that do not exist");
    (probes, machine)
}

impl<E: ConsensusEngine> SystemUnderTest for KvStore<E> {
    type Core = Node<E::Consensus>;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Self::Core>>) -> Self::Core {
        let core = self.group.recover(node, seed, records, self.params.new_machine());
        self.hosts.on_start(node, &mut self.probes);
        self.group.on_start(node, &core);
        core
    }

    fn recover_twin(
        &self,
        node: NodeId,
        seed: u64,
        records: Vec<Record<Self::Core>>,
    ) -> Option<Self::Core> {
        Some(self.group.recover(node, seed, records, self.params.new_machine()))
    }

    fn full_state(&self, core: &Self::Core) -> String {
        let state = self.group.protocol.full_state(core.consensus());
        format!("{state} {:?}", core.machine::<Sessions<Store>>())
    }

    fn idempotent_state(&self, core: &Self::Core) -> String {
        let state = self.group.protocol.idempotent_state(core.consensus());
        format!("{state} {:?} {}", core.applied(), core.applied_hash())
    }

    fn is_idempotent(&self, request: &<Self::Core as Core>::Request) -> bool {
        matches!(request, Request::Consensus(request) if self.group.protocol.is_idempotent(request))
    }

    fn size(&self, payload: simulator::Payload<'_, Self::Core>) -> u64 {
        payload.encoded_size()
    }

    fn call_timeout(&self, request: &<Self::Core as Core>::Request) -> Option<Duration> {
        Some(paxosrsm::server::call_timeout::<E>(request))
    }

    fn describe(&self, _: NodeId, core: &Self::Core) -> String {
        format!("{:?}, applied {}", core.consensus().status(), core.applied().0)
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        self.clients.workload.describe_pending()
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io<Self::Core>) {
        self.group.on_output(node, output, &self.hosts, &mut self.probes, io);
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply<Self::Core>, io: &mut Io<Self::Core>) {
        self.clients.on_reply(request_id, reply, io);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Self::Core>) {
        self.group.on_timer::<Sessions<Store>>(token, &self.hosts, &mut self.probes, io);
        if let Some(delivered) = self.clients.on_timer(token, &self.hosts, &mut self.probes, io)
            && matches!(&delivered.request, Request::Client(request) if !request.is_command)
        {
            self.group.protocol.on_read(delivered.to);
        }
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Self::Core>,
        durable: &[Record<Self::Core>],
    ) -> CheckResult {
        self.group.check_action(node, action, durable, &mut self.probes)
    }

    fn check_invariants(
        &mut self,
        node: NodeId,
        view: &ClusterView<'_, Self::Core>,
    ) -> CheckResult {
        let deposed = self.group.check(node, view, &mut self.probes)?;
        if let Some(old) = deposed
            && view.core(old).is_some()
            && self.hosts.has_slow_disk(old, view.now)
        {
            self.probes.hit("leader with a slow disk replaced");
        }
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Self::Core>) -> CheckResult {
        self.clients.workload.check_quiescent()?;
        self.group.check_quiescent::<Sessions<Store>>(view)
    }
}
