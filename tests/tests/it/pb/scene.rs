//! A day with a script, for a primary and its backup: who asks what, who is cut off, who loses
//! power, and what must be so afterwards. The invariants are checked all the while.

use std::time::Duration;

use pbservice::{Duty, Pb};
use protocol::NodeId;
use sim::{Fault, Plan};
use viewservice::{SERVICE_NODE, Safety};

use super::{Node, Pair, Shape};
use crate::scene::calm;

pub type Scene = crate::scene::Scene<Pair>;

impl Scene {
    /// So many servers with nothing but memory on a calm day, and all of them up.
    pub fn calm(servers: u16, seed: u64) -> Self {
        Self::new(Shape::plain(servers), calm(seed))
    }

    /// Starts all nodes but the `absent` servers.
    pub fn with(shape: Shape, plan: Plan, absent: &[u16]) -> Self {
        let mut scene = Self::new(shape, plan);
        absent.iter().for_each(|node| scene.crash(*node));
        scene
    }

    /// One more client.
    pub fn client(&mut self) -> usize {
        self.world.subject.add_client()
    }

    /// So many more.
    pub fn clients(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.client()).collect()
    }

    /// These two hear nothing from each other any more.
    pub fn cut(&mut self, one: u16, other: u16) {
        self.fault(Fault::Cut(NodeId(one), NodeId(other)));
        self.fault(Fault::Cut(NodeId(other), NodeId(one)));
    }

    /// What the view service knows, while it is up.
    pub fn safety(&self) -> Option<Safety> {
        match self.world.view().core(SERVICE_NODE) {
            Some(Node::Service(service)) => Some(service.safety().clone()),
            _ => None,
        }
    }

    /// The nodes of the primary and the backup of the view in force; 0 is nobody.
    pub fn members(&self) -> (u16, u16) {
        let Some(safety) = self.safety() else { return (0, 0) };
        let node = |it: Option<viewservice::Server>| it.map_or(0, |it| it.member.node.0);
        (node(safety.view.primary), node(safety.view.backup))
    }

    /// Looks at a server that is up.
    pub fn server<T>(&self, node: u16, look: impl FnOnce(&Pb) -> T) -> Option<T> {
        match self.world.view().core(NodeId(node)) {
            Some(Node::Server(server)) => Some(look(server)),
            _ => None,
        }
    }

    /// What a server holds under `key`, whether it is up to date or not.
    pub fn held(&self, node: u16, key: &str) -> Option<Vec<u8>> {
        self.server(node, |server| server.state().get(key.as_bytes()).map(|it| it.to_vec()))?
    }

    /// Whether the view in force has a backup that may take over at once: the service knows that,
    /// and both servers live.
    pub fn is_paired(&self) -> bool {
        let Some(safety) = self.safety() else { return false };
        let lives = |server: &viewservice::Server, duty: Duty| {
            let member = server.member;
            self.server(member.node.0, |it| it.member() == Some(member) && it.duty() == duty)
        };
        safety.acknowledged
            && safety.view.primary.as_ref().and_then(|it| lives(it, Duty::Paired)) == Some(true)
            && safety.view.backup.as_ref().and_then(|it| lives(it, Duty::Backup)) == Some(true)
    }

    /// Waits until the store has a primary and a backup that has everything. Who they are.
    pub fn paired(&mut self, limit: Duration) -> (u16, u16) {
        self.until(limit, "a pair", Self::is_paired);
        self.members()
    }

    /// Starts the servers so that server 1 is primary and server 2 its backup, with everything.
    pub fn one_and_two(shape: Shape, plan: Plan) -> Self {
        let rest: Vec<u16> = (2..=shape.servers).collect();
        let mut scene = Self::with(shape, plan, &rest);
        let limit = Duration::from_secs(5);
        scene.until(limit, "a primary", |scene| scene.members() == (1, 0));
        scene.restart(2);
        scene.paired(limit);
        for node in rest.into_iter().skip(1) {
            scene.restart(node);
        }
        scene.pass(Duration::from_millis(150));
        scene
    }
}
