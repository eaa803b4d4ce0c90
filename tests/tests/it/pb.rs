//! A view service, a primary, a backup and those who wait, with their disks and their clients, as a
//! subject of the simulator.

mod clients;

pub mod day;

mod disks;

pub mod node;

pub mod scene;

pub mod shape;

mod watch;

use std::time::Duration;

use pbservice::{Duty, Pb, Record as Kept, Reply, Request};
use protocol::{NodeId, Time, Word};
use sim::{Checked, Io, Plan, Subject, View, World, world::Record as Numbered};
use viewservice::{Refused, SERVICE_NODE, ViewService};

pub use disks::Disks;
pub use node::Node;
pub use shape::Shape;
pub use watch::Watch;

use crate::{
    clients::Clients,
    history::{assert_appended_once, assert_linearizable},
    hosts::Hosts,
    rare::Rare,
    scene::System,
    workload::Workload,
};
use node::{Output, Record};

/// Whoever has lost the only data must have been silent for so long.
const SILENCE: Duration = Duration::from_secs(2);

/// The store and everything around it.
pub struct Pair {
    /// What kind of day it is.
    pub shape: Shape,
    /// Who asks.
    pub clients: Clients<Node>,
    /// What is on which disk.
    pub disks: Disks,
    /// Who sees everything.
    pub watch: Watch,
    /// What hardly ever happens.
    pub rare: Rare,
    /// Requests that reached the view service, by servers and by clients.
    pub views_asked: u64,
    hosts: Hosts,
}

impl Pair {
    fn add_client(&mut self) -> usize {
        let clerk = pbservice::Clerk::new(self.clients.rng.next_u64());
        self.clients.add(Box::new(clerk))
    }

    /// A node's next life, from its disk.
    fn born(&self, node: NodeId, records: Vec<Numbered<Node>>) -> Node {
        if node == SERVICE_NODE {
            let records = records.into_iter().filter_map(|(lsn, record)| match record {
                Record::Service(record) => Some((lsn, record)),
                Record::Server(_) => None,
            });
            let service = ViewService::recover(records).expect("its own records");
            return Node::Service(Box::new(service));
        }
        Node::server(self.shape.server(node), records)
    }

    /// Whether the only data is lost for ever, and nobody has answered for a while.
    pub fn lost(&self, view: &View<'_, Node>) -> bool {
        self.watch.lost(view, &self.disks)
    }

    fn witness_service(
        &mut self,
        reply: &viewservice::Reply,
        durable: &[Numbered<Node>],
    ) -> Checked {
        match reply {
            viewservice::Reply::Joined(Ok(joined)) => {
                self.watch.told_incarnation(joined.incarnation, durable)
            }
            viewservice::Reply::Pong(Ok(pong)) => self.watch.told_view(&pong.view, durable),
            viewservice::Reply::View(view) => self.watch.told_view(view, durable),
            _ => Ok(()),
        }
    }
}

impl AsMut<Clients<Node>> for Pair {
    fn as_mut(&mut self) -> &mut Clients<Node> {
        &mut self.clients
    }
}

impl System for Pair {
    type Shape = Shape;

    fn world(shape: Shape, plan: Plan) -> World<Self> {
        let nodes = shape.nodes();
        let mut pair = Self {
            clients: Clients::new(shape.load, &plan),
            disks: Disks::default(),
            watch: Watch::new(shape.durable),
            rare: Rare::default(),
            views_asked: 0,
            hosts: Hosts::new(&plan),
            shape,
        };
        for _ in 0..pair.shape.load.clients {
            pair.add_client();
        }
        World::new(pair, &nodes, plan)
    }

    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn verify(world: &World<Self>) -> Rare {
        let (pair, view) = (&world.subject, world.view());
        let (operations, mut rare) = (pair.workload().history.operations(), pair.rare.clone());
        if pair.lost(&view) {
            rare.saw("only copy of the data lost");
        } else {
            let primary = settled(&view).expect("the store is idle");
            assert_appended_once(&operations, &|key| primary.state().get(key).cloned());
        }
        assert_linearizable(&operations);
        rare
    }
}

impl Subject for Pair {
    type Core = Node;

    fn recover(&mut self, node: NodeId, _seed: u64, records: Vec<Numbered<Node>>) -> Node {
        self.hosts.on_start(node, &mut self.rare);
        let again = self.hosts.lives[&node] > 1;
        self.disks.follow(node, &records);
        let under_way = records
            .iter()
            .skip(1)
            .any(|(_, record)| matches!(record, Record::Server(Kept::Checkpoint(_))));
        let core = self.born(node, records);
        match &core {
            Node::Server(server) => {
                if under_way {
                    self.rare.saw("power lost during a checkpoint of the state");
                }
                self.disks.recovered(node, server.state());
            }
            Node::Service(_) if again => self.rare.saw("view service restarted"),
            Node::Service(_) => {}
        }
        core
    }

    fn twin(&self, node: NodeId, _seed: u64, records: Vec<Numbered<Node>>) -> Option<Node> {
        Some(self.born(node, records))
    }

    fn state(&self, core: &Node) -> String {
        format!("{core:?}")
    }

    fn lasting(&self, core: &Node) -> String {
        match core {
            Node::Service(service) => format!("{:?}", service.safety()),
            Node::Server(server) => {
                format!("{:?} {:?} {:?}", server.view(), server.places(), server.state())
            }
        }
    }

    /// What a primary hands on may come any number of times; so may questions.
    fn harmless(&self, request: &Request) -> bool {
        matches!(
            request,
            Request::Forward(_) | Request::View(viewservice::Request::Get) | Request::Status
        )
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        match core {
            Node::Service(service) => format!("{:?}", service.safety()),
            Node::Server(server) => {
                let name = server.member().map_or("nobody".into(), |member| member.to_string());
                let (last, forwarded) = server.places();
                let whole = if server.state().is_whole() { "whole" } else { "not whole" };
                format!(
                    "{name} is {:?} in {}, {whole}; at {} of its stream, {} with its backup",
                    server.duty(),
                    server.view(),
                    last.0,
                    forwarded.0
                )
            }
        }
    }

    fn waits(&self, _: Time) -> Vec<String> {
        self.clients.workload.waits()
    }

    fn output(&mut self, node: NodeId, output: Output, _: &mut Io<Node>) {
        use pbservice::Output::{Hollow, Superseded, Unwelcome};
        if let Output::Server(
            Superseded(_) | Hollow(_) | Unwelcome(Refused::Unknown | Refused::Unproven),
        ) = output
        {
            panic!("P5 duty: {node} reports {output:?}");
        }
    }

    fn answer(&mut self, ticket: u64, reply: Reply, io: &mut Io<Node>) {
        if matches!(reply, Reply::Client(Ok(_))) {
            self.watch.spoke = io.now;
        }
        self.clients.on_reply(ticket, reply, io);
    }

    fn tick(&mut self, token: u64, io: &mut Io<Node>) {
        let delivered = self.clients.on_timer(token, &self.hosts, &mut self.rare, io);
        self.views_asked += u64::from(delivered.is_some_and(|it| it.to == SERVICE_NODE));
    }

    fn crashed(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        self.watch.crashed(node, &mut self.rare);
    }

    fn witness(&mut self, node: NodeId, word: &Word<Node>, durable: &[Numbered<Node>]) -> Checked {
        // Before anything of it is forgotten.
        self.disks.follow(node, durable);
        match word {
            Word::Send { request: Request::Forward(forward), .. } => {
                self.watch.forwards(forward, &mut self.rare)
            }
            Word::Send { request: Request::View(request), .. } => {
                self.views_asked += 1;
                if matches!(request, viewservice::Request::Ping(ping) if ping.lost_backup) {
                    self.rare.saw("backup reported lost");
                }
                Ok(())
            }
            Word::Answer { reply: Reply::View(reply), .. } => self.witness_service(reply, durable),
            Word::Answer { reply: Reply::Forwarded(answer), .. } => {
                self.watch.has(node, answer, &self.disks, &mut self.rare)
            }
            Word::Answer { ticket, reply: Reply::Client(answer) } => {
                let Some(asked) = self.clients.pending.get(ticket) else { return Ok(()) };
                self.watch.answers(node, asked, answer, &self.disks, &mut self.rare)
            }
            Word::Forget(_) => {
                let checkpoint = |(_, record): &Numbered<Node>| {
                    matches!(record, Record::Server(Kept::Checkpoint(_)))
                };
                if durable.iter().any(checkpoint) {
                    self.rare.saw("log shortened");
                }
                Ok(())
            }
            Word::Output(Output::Service(view)) => self.watch.told_view(view, durable),
            _ => Ok(()),
        }
    }

    fn check(&mut self, node: NodeId, view: &View<'_, Node>) -> Checked {
        self.disks.follow(node, view.durable(node));
        self.watch.look(node, view, &self.disks, &mut self.rare)
    }

    fn at_rest(&self, view: &View<'_, Node>) -> Checked {
        if !view.all_up() {
            return Err("somebody is down".into());
        }
        if self.lost(view) {
            // Whoever still answers has invented the answer; that takes no time.
            let silent = view.now.since(self.watch.spoke) >= SILENCE;
            return if silent { Ok(()) } else { Err("the only data is lost".into()) };
        }
        self.clients.workload.at_rest()?;
        settled(view).map(drop)
    }
}

/// One primary that everybody knows, with a backup that is equal to it if there is anybody for it.
fn settled<'a>(view: &'a View<'_, Node>) -> Result<&'a Pb, String> {
    let Some(Node::Service(service)) = view.core(SERVICE_NODE) else {
        return Err("there is no view service".into());
    };
    let safety = service.safety();
    let servers: Vec<&Pb> = view
        .cores()
        .filter_map(|(_, core)| match core {
            Node::Server(server) => Some(&**server),
            Node::Service(_) => None,
        })
        .collect();
    if !safety.acknowledged || safety.view.backup.is_none() && servers.len() > 1 {
        return Err(format!("{safety:?}"));
    }
    let find = |wanted: &Option<viewservice::Server>| {
        let wanted = wanted.as_ref().map(|server| server.member)?;
        servers.iter().find(|server| server.member() == Some(wanted)).copied()
    };
    let Some(primary) = find(&safety.view.primary) else {
        return Err(format!("the primary of {} is not there", safety.view));
    };
    if servers.iter().any(|server| server.view() != &safety.view) {
        return Err(format!("not everybody knows {}", safety.view));
    }
    let duty = if safety.view.backup.is_some() { Duty::Paired } else { Duty::Alone };
    if primary.duty() != duty {
        return Err(format!("the primary is {:?}", primary.duty()));
    }
    if safety.view.backup.is_some() {
        let Some(backup) = find(&safety.view.backup) else {
            return Err(format!("the backup of {} is not there", safety.view));
        };
        let (last, forwarded) = primary.places();
        if last != forwarded || backup.places().0 != last {
            return Err("the backup has not everything".into());
        }
        if backup.state() != primary.state() {
            return Err("P3 stream: primary and backup differ at rest".into());
        }
    }
    Ok(primary)
}
