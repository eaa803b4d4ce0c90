//! Real replicas on the core under test, in the simulator, with a state machine that counts commands.
//!
//! The tests see them through the trait [`Simulation`], so the tests are not compiled again for each
//! core.

use std::collections::BTreeMap;

use bytes::Bytes;
use group_simulation::{GroupParams, ReplicaGroup, consensus::Protocol};
use paxosrsm::{
    Codec, ConsensusEngine, LazySnapshot, Metered, RequestError, Slot, SnapshotReader,
    StateMachine,
    core::Replica,
    message::{Consistency, Output, Reply, Request},
    state_machine::read_serde,
};
use protocol::{Action, Core, NodeId, Time};
use simulator::{
    CheckResult, ClusterView, CodeProbes, Fault, FaultPlan, Hosts, Io, Payload, Record,
    SystemUnderTest, World,
};

use crate::{
    observer::observe,
    rules::Failure,
    watched::{Watched, WatchedEngine},
};

/// Starts a group of the core under test. The test itself injects the faults of the plan.
pub(crate) type Start<'a> = &'a dyn Fn(GroupParams, FaultPlan) -> Box<dyn Simulation>;

/// What a client asks of a replica.
pub(crate) enum ClientRequest {
    Command(Bytes),
    /// A read that the leader answers.
    Query(Bytes),
    /// A linearizable read that the replica answers itself, with an index from the leader.
    LocalRead(Bytes),
    /// A snapshot of these entries.
    Snapshot(Slot),
}

/// A running group.
pub(crate) trait Simulation {
    fn now(&self) -> Time;
    /// Returns the number of events so far.
    fn events(&self) -> u64;
    fn fingerprint(&self) -> u64;
    /// Runs until a node has handled an event, and returns that node. Returns `None` at `end`.
    fn step(&mut self, end: Time) -> Option<NodeId>;
    fn inject(&mut self, fault: &Fault);
    /// Ends all faults, and restarts the nodes that are down.
    fn heal_all(&mut self);
    fn submit(&mut self, node: NodeId, request_id: u64, request: ClientRequest);
    /// Returns the result of a client's request, once it has one.
    fn result(&self, request_id: u64) -> Option<Result<(), RequestError>>;
    /// Checks that the replicas have the same state, and have truncated their logs.
    fn check_quiescent(&self) -> CheckResult;
    fn durable_records(&self, node: NodeId) -> usize;
    /// Sets whether replicas never learn that their snapshots are durable, as before a crash.
    fn set_loses_snapshot_reports(&mut self, loses_reports: bool);
    /// Keeps replicas from taking snapshots after their next start.
    fn stop_snapshots(&mut self);
    /// Returns whether the core of `node` would start from its records without a snapshot.
    fn starts_without_snapshot(&self, node: NodeId) -> bool;
    /// Deletes the snapshots of `node`, which must be down.
    fn lose_snapshots(&mut self, node: NodeId);
}

/// Returns the [`Start`] of the cores from `new_engine`.
pub(crate) fn starter<E: ConsensusEngine>(
    new_engine: fn(NodeId, &[NodeId]) -> E,
) -> impl Fn(GroupParams, FaultPlan) -> Box<dyn Simulation> {
    move |params, plan| {
        let nodes: Vec<_> = (1..=params.replicas).map(NodeId).collect();
        let system = System {
            group: ReplicaGroup::new(&params, nodes.clone(), Box::new(NewEngine(new_engine))),
            hosts: Hosts::new(&plan),
            probes: CodeProbes::default(),
            results: BTreeMap::new(),
        };
        let mut world = World::new(system, &nodes, FaultPlan { faults: Vec::new(), ..plan });
        world.start();
        Box::new(Replicas(world))
    }
}

struct NewEngine<E>(fn(NodeId, &[NodeId]) -> E);

impl<E: ConsensusEngine> Protocol<WatchedEngine<E>> for NewEngine<E> {
    fn engine(&self, me: NodeId, members: &[NodeId]) -> WatchedEngine<E> {
        WatchedEngine { engine: self.0(me, members), node: me }
    }
}

/// A command or a query. Its encoding is its name, so that it can be read in a core's messages.
struct Named(Bytes);

impl Codec for Named {
    fn encode(&self, buf: &mut Vec<u8>) {
        buf.extend_from_slice(&self.0);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(Self(bytes.clone()))
    }
}

/// Counts its commands. The replica itself keeps a hash of them.
#[derive(Debug)]
struct Counter(u64);

impl Counter {
    const SNAPSHOT_FORMAT: u8 = 1;
}

impl Metered for Counter {}

impl StateMachine for Counter {
    type Command = Named;
    type Response = u64;
    type Query = Named;
    type QueryResult = u64;
    type Scheduler = ();

    fn apply(&mut self, _: Named) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, _: Named) -> u64 {
        self.0
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(Self::SNAPSHOT_FORMAT, self.0)
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(Self::SNAPSHOT_FORMAT, input).map(Self)
    }
}

type Node<E> = Replica<Watched<<E as ConsensusEngine>::Consensus>>;

struct System<E> {
    group: ReplicaGroup<WatchedEngine<E>>,
    hosts: Hosts,
    probes: CodeProbes,
    /// The results of the clients' requests, by request id.
    results: BTreeMap<u64, Result<(), RequestError>>,
}

impl<E: ConsensusEngine> SystemUnderTest for System<E> {
    type Core = Node<E>;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node<E>>>) -> Node<E> {
        let replica = self.group.recover(node, seed, records, Counter(0));
        self.hosts.on_start(node, &mut self.probes);
        self.group.on_start(node, &replica);
        replica
    }

    fn recover_twin(
        &self,
        node: NodeId,
        seed: u64,
        records: Vec<Record<Node<E>>>,
    ) -> Option<Node<E>> {
        observe(|observer| observer.is_twin = true);
        Some(self.group.recover(node, seed, records, Counter(0)))
    }

    /// A copy of a forwarded command would be a second proposal of that command.
    fn may_duplicate(&self, request: &<Node<E> as Core>::Request) -> bool {
        !matches!(request, Request::Client(_))
    }

    fn size(&self, payload: Payload<'_, Node<E>>) -> u64 {
        payload.encoded_size()
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io<Node<E>>) {
        self.group.on_output(node, output, &self.hosts, &mut self.probes, io);
    }

    fn on_reply(&mut self, request_id: u64, reply: simulator::Reply<Node<E>>, _: &mut Io<Node<E>>) {
        let result = if let Reply::Error(error) = reply { Err(error) } else { Ok(()) };
        self.results.insert(request_id, result);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Node<E>>) {
        self.group.on_timer::<Counter>(token, &self.hosts, &mut self.probes, io);
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        observe(|observer| observer.contract.members.remove(&node));
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node<E>>,
        durable: &[Record<Node<E>>],
    ) -> CheckResult {
        self.group.check_action(node, action, durable, &mut self.probes)
    }

    fn check_invariants(&mut self, node: NodeId, view: &ClusterView<'_, Node<E>>) -> CheckResult {
        self.group.check(node, view, &mut self.probes)?;
        Ok(())
    }

    fn check_quiescent(&self, view: &ClusterView<'_, Node<E>>) -> CheckResult {
        self.group.check_quiescent::<Counter>(view)
    }
}

struct Replicas<E: ConsensusEngine>(World<System<E>>);

/// Dates the events of a call that has ended the run.
impl<E: ConsensusEngine> Drop for Replicas<E> {
    fn drop(&mut self) {
        observe(|observer| observer.set_time(self.0.now()));
    }
}

impl<E: ConsensusEngine> Simulation for Replicas<E> {
    fn now(&self) -> Time {
        self.0.now()
    }

    fn events(&self) -> u64 {
        self.0.events
    }

    fn fingerprint(&self) -> u64 {
        self.0.hash()
    }

    fn step(&mut self, end: Time) -> Option<NodeId> {
        let node = self.0.step(end).unwrap_or_else(|violation| {
            let call = observe(|observer| observer.contract.call);
            Failure::from_message(&violation.message).with_calls([call]).raise()
        });
        observe(|observer| observer.set_time(self.0.now()));
        node
    }

    fn inject(&mut self, fault: &Fault) {
        self.0.inject(fault);
        observe(|observer| observer.set_time(self.0.now()));
    }

    fn heal_all(&mut self) {
        self.0.heal_all();
    }

    fn submit(&mut self, node: NodeId, request_id: u64, request: ClientRequest) {
        let request = match request {
            ClientRequest::Command(command) => Request::command(command),
            ClientRequest::Query(query) => Request::query(query),
            ClientRequest::LocalRead(query) => Request::LocalRead(query, Consistency::Linearizable),
            ClientRequest::Snapshot(covering) => Request::Snapshot { covering },
        };
        self.0.submit(node, request_id, request);
    }

    fn result(&self, request_id: u64) -> Option<Result<(), RequestError>> {
        self.0.system.results.get(&request_id).copied()
    }

    fn check_quiescent(&self) -> CheckResult {
        self.0.system.check_quiescent(&self.0.view())
    }

    fn durable_records(&self, node: NodeId) -> usize {
        self.0.durable_count(node)
    }

    fn set_loses_snapshot_reports(&mut self, loses_reports: bool) {
        self.0.system.group.snapshots.loses_reports = loses_reports;
    }

    fn stop_snapshots(&mut self) {
        self.0.system.group.params.snapshot_bytes = u64::MAX;
    }

    fn starts_without_snapshot(&self, node: NodeId) -> bool {
        let group = &self.0.system.group;
        let records = self.0.view().durable(node).to_vec();
        group.protocol.engine(node, &group.members).starts_without_snapshot(records)
    }

    fn lose_snapshots(&mut self, node: NodeId) {
        self.0.system.group.snapshots.lose(node);
    }
}
