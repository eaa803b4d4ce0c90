//! The simulated replicated store: one replica group and its clients.

mod clients;
pub mod random;
pub mod scene;

use std::collections::BTreeSet;

use kvpaxos::{Command, Store};
use paxos::{Paxos, Slot, Value, batch};
use paxosrsm::{
    Clerk, Coded, Replica, Restored, Sessions, StateMachine,
    message::{Output, Reply, Request},
    sessions,
};
use protocol::{NodeId, Time, Word};
use sim::{Checked, Io, Plan, Subject, View, World, world::Record};

use crate::{
    clients::Clients,
    group::{ReplicaGroup, Settings},
    history::{assert_appended_once, assert_linearizable},
    hosts::Hosts,
    rare::Rare,
    scene::System,
    workload::{Load, Workload},
};

pub type Node = Replica<Paxos, Sessions<Store>>;

#[derive(Clone, Debug)]
pub struct Shape {
    pub group: Settings,
    pub load: Load,
    /// The limit of the session table.
    pub sessions: usize,
    /// Clients that use a single server, per mille.
    pub pinned: u64,
}

impl Shape {
    /// Default settings, and scripted clients only.
    pub fn plain(replicas: u16) -> Self {
        Self { group: Settings::plain(replicas), load: Load::NONE, sessions: 131_072, pinned: 0 }
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        (1..=self.group.replicas).map(NodeId).collect()
    }

    fn machine(&self) -> Sessions<Store> {
        Sessions::with_limit(Store::default(), self.sessions)
    }
}

pub struct Kv {
    shape: Shape,
    pub group: ReplicaGroup,
    pub rare: Rare,
    clients: Clients<Node>,
    hosts: Hosts,
}

impl Kv {
    fn add_client(&mut self, servers: Vec<NodeId>) -> usize {
        let clerk = Clerk::new(servers, self.clients.rng.next_u64());
        self.clients.add(Box::new(clerk))
    }
}

impl AsMut<Clients<Node>> for Kv {
    fn as_mut(&mut self) -> &mut Clients<Node> {
        &mut self.clients
    }
}

impl System for Kv {
    type Shape = Shape;

    fn world(shape: Shape, plan: Plan) -> World<Self> {
        let nodes = shape.nodes();
        let group = ReplicaGroup::new(&shape.group, nodes.clone());
        let clients = Clients::new(shape.load, &plan);
        let mut kv =
            Self { shape, group, rare: Rare::default(), clients, hosts: Hosts::new(&plan) };
        for _ in 0..kv.shape.load.clients {
            let rng = &mut kv.clients.rng;
            let one = nodes[rng.below(nodes.len() as u64) as usize];
            let servers = if rng.chance(kv.shape.pinned) { vec![one] } else { nodes.clone() };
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

    fn verify(world: &World<Self>) -> Rare {
        let (rare, machine) = replay(&world.subject);
        let operations = world.subject.workload().history.operations();
        assert_appended_once(&operations, &|key| Some(machine.machine().get(key)?.0.clone()));
        assert_linearizable(&operations);
        rare
    }
}

/// Applies the chosen commands to a new machine, and asserts that every snapshot agrees with it.
pub fn replay(kv: &Kv) -> (Rare, Sessions<Store>) {
    let (mut rare, mut machine) = (kv.rare.clone(), kv.shape.machine());
    rare.add("value chosen by a second leader", kv.group.judge.takeovers);
    let mut answered = BTreeSet::new();
    let mut images = kv.group.disks.images().peekable();
    for (next, (slot, value)) in (0..).map(Slot).zip(kv.group.judge.decisions()) {
        assert!(slot == next, "S12 order: slot {next} is open, but {slot} is chosen");
        if let Value::Data(packed) = value {
            for bytes in batch::unpack(packed).expect("S2 validity: a value is a batch") {
                rare.add("command byte", bytes.len() as u64);
                let command = sessions::Command::<Command>::decode(&bytes).expect("S2 validity");
                let id = match &command {
                    sessions::Command::Do { client, request, .. } => Some((*client, *request)),
                    _ => None,
                };
                let is_done = matches!(machine.apply(command), sessions::Response::Done(_));
                if is_done && id.is_some_and(|id| !answered.insert(id)) {
                    rare.saw("retry answered from the session");
                }
            }
        } else {
            rare.saw("hole filled with a no-op");
        }
        if let Some((_, image)) = images.next_if(|(upto, _)| upto.0 == slot.0 + 1) {
            let saved = Restored::<Sessions<Store>>::open(image).expect("a valid snapshot").machine;
            let is_equal = saved.freeze().write() == machine.freeze().write();
            assert!(is_equal, "S16 apply determinism: the snapshot after {slot} differs");
        }
    }
    assert!(images.next().is_none(), "S12 order: a snapshot covers slots that are not chosen");
    (rare, machine)
}

impl Subject for Kv {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let core = self.group.recover(node, seed, records, self.shape.machine());
        self.hosts.on_start(node, &mut self.rare);
        self.group.on_start(node, &core);
        core
    }

    fn twin(&self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Option<Node> {
        Some(self.group.recover(node, seed, records, self.shape.machine()))
    }

    /// Whoever writes an image tells its replica how long it is.
    fn twin_output(&self, output: Output) {
        if let Output::Save { image, .. } = output {
            drop(image.write());
        }
    }

    fn state(&self, core: &Node) -> String {
        format!("{core:?}")
    }

    fn lasting(&self, core: &Node) -> String {
        format!("{:?} {:?} {}", core.agreement().ledger(), core.applied(), core.chain())
    }

    /// What nodes ask each other about agreement may come any number of times.
    fn harmless(&self, request: &Request<paxos::Request>) -> bool {
        matches!(
            request,
            Request::Engine(
                paxos::Request::Prepare(_)
                    | paxos::Request::Accept(_)
                    | paxos::Request::Heartbeat(_)
                    | paxos::Request::Probe(_)
                    | paxos::Request::Fetch(_)
            )
        )
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        format!("{:?}, applied {}", core.agreement().status(), core.applied().0)
    }

    fn waits(&self, _: Time) -> Vec<String> {
        self.clients.workload.waits()
    }

    fn output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        self.group.on_output(node, output, &self.hosts, &mut self.rare, io);
    }

    fn answer(&mut self, ticket: u64, reply: Reply<paxos::Reply>, io: &mut Io<Node>) {
        self.clients.on_reply(ticket, reply, io);
    }

    fn tick(&mut self, token: u64, io: &mut Io<Node>) {
        self.group.on_timer(token, &self.hosts, &mut self.rare, io);
        if let Some(delivered) = self.clients.on_timer(token, &self.hosts, &mut self.rare, io)
            && matches!(delivered.request, Request::Ask(paxosrsm::Ask { changes: false, .. }))
        {
            self.group.watch.asked(delivered.to);
        }
    }

    fn crashed(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
    }

    fn witness(&mut self, node: NodeId, word: &Word<Node>, durable: &[Record<Node>]) -> Checked {
        self.group.witness(node, word, durable, &self.hosts, &mut self.rare)
    }

    fn check(&mut self, node: NodeId, view: &View<'_, Node>) -> Checked {
        let replaced = self.group.check(node, view, &mut self.rare)?;
        if replaced.is_some_and(|old| view.core(old).is_some() && self.hosts.slow(old, view.now)) {
            self.rare.saw("leader with a slow disk replaced");
        }
        Ok(())
    }

    fn at_rest(&self, view: &View<'_, Node>) -> Checked {
        self.clients.workload.at_rest()?;
        self.group.at_rest(view)
    }
}
