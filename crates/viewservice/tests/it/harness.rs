//! One view service in virtual time, and servers that say what a scenario wants said.

use std::{collections::BTreeMap, time::Duration};

use protocol::{Lsn, NodeId, RawNode, Time};
use sim::Driver;
use viewservice::{
    Incarnation, Join, JoinReply, Member, PING_INTERVAL, Ping, Record, Reply, Request,
    RequestError, SERVICE_NODE, Server, Status, View, ViewNum, ViewService,
};

/// A service whose disk is quick, and what is told to it.
pub struct Harness {
    driver: Driver<ViewService>,
    disk: Vec<(Lsn, Record)>,
    pub now: Time,
    /// The life each server is in.
    incarnations: BTreeMap<u16, Incarnation>,
}

pub fn node(id: u16) -> NodeId {
    NodeId(id)
}

impl Harness {
    pub fn new() -> Self {
        Self {
            driver: Self::recover(&[]),
            disk: Vec::new(),
            now: Time::ZERO,
            incarnations: BTreeMap::new(),
        }
    }

    fn recover(disk: &[(Lsn, Record)]) -> Driver<ViewService> {
        let core = ViewService::recover(disk.to_vec()).expect("its own records");
        let mut desk =
            RawNode::new(SERVICE_NODE, core, disk.last().map_or(Lsn(0), |(lsn, _)| *lsn));
        desk.wake(Time::ZERO);
        Driver::new(desk)
    }

    /// The service dies and comes back with its disk. Its clock begins anew.
    pub fn restart_service(&mut self) {
        self.driver = Self::recover(&self.disk);
        self.now = Time::ZERO;
    }

    /// What is on its disk.
    pub fn disk(&self) -> &[(Lsn, Record)] {
        &self.disk
    }

    pub fn core(&self) -> &ViewService {
        self.driver.core()
    }

    /// Asks, as the server `peer` proved to be or as a bystander.
    pub fn call(&mut self, peer: Option<NodeId>, request: Request) -> Reply {
        self.driver.now = self.now;
        let next = self.driver.raw_node.saved_lsn().0 + 1;
        let reply = self.driver.call(peer, request).expect("every request is answered");
        self.disk.extend((next..).map(Lsn).zip(self.driver.records.drain(..)));
        self.disk.retain(|(lsn, _)| *lsn >= self.driver.first_needed);
        reply
    }

    pub fn try_join(&mut self, id: u16) -> Result<Incarnation, RequestError> {
        match self.call(Some(node(id)), Request::Join(Join { node: node(id) })) {
            Reply::Join(result) => result.map(|JoinReply { incarnation }| incarnation),
            other => panic!("a join is answered by {other:?}"),
        }
    }

    pub fn try_ping(&mut self, ping: Ping) -> Result<View, RequestError> {
        match self.call(Some(ping.member().node), Request::Ping(ping)) {
            Reply::Ping(result) => result.map(|reply| reply.view),
            other => panic!("a ping is answered by {other:?}"),
        }
    }

    /// What server `number` says in its present life, having adopted `view`, and nothing special.
    pub fn make_ping(&self, id: u16, view: u64) -> Ping {
        let incarnation = *self.incarnations.get(&id).expect("it joined");
        let member = Member { node: node(id), incarnation };
        let server = Server { member, addr: format!("host{id}:1") };
        let view = ViewNum(view);
        Ping { server, view, is_backup_synced: false, inherited: Vec::new(), is_backup_lost: false }
    }

    /// The course's `Ping(0)`: a new life begins and says so. Waits until its name is free.
    pub fn start_empty(&mut self, id: u16) -> View {
        let incarnation = match self.try_join(id) {
            Err(RequestError::NodeIdInUse) => {
                self.now = self.now.plus(Duration::from_millis(150));
                self.try_join(id)
            }
            result => result,
        };
        self.incarnations.insert(id, incarnation.expect("a name"));
        let ping = self.make_ping(id, 0);
        self.try_ping(ping).expect("it is listened to")
    }

    /// A new life that has the disk of all its earlier ones.
    pub fn restart_with_disk(&mut self, id: u16) -> View {
        let previous = *self.incarnations.get(&id).expect("it lived before");
        self.now = self.now.plus(Duration::from_millis(150));
        let incarnation = self.try_join(id).expect("a name");
        self.incarnations.insert(id, incarnation);
        let ping = Ping { inherited: vec![previous], ..self.make_ping(id, 0) };
        self.try_ping(ping).expect("it is listened to")
    }

    /// The course's `Ping(view)`: adopted, and everything installed.
    pub fn ping(&mut self, id: u16, view: u64) -> View {
        let ping = Ping { is_backup_synced: true, ..self.make_ping(id, view) };
        self.try_ping(ping).expect("it is listened to")
    }

    /// Adopted, and the backup has not everything yet.
    pub fn adopt(&mut self, id: u16, view: u64) -> View {
        let ping = self.make_ping(id, view);
        self.try_ping(ping).expect("it is listened to")
    }

    /// So many intervals pass; in each, these servers say that they have adopted those views.
    pub fn run_intervals(&mut self, count: u32, pings: &[(u16, u64)]) {
        for _ in 0..count {
            self.now = self.now.plus(PING_INTERVAL);
            for (id, view) in pings {
                self.ping(*id, *view);
            }
        }
    }

    pub fn advance(&mut self, millis: u64) {
        self.now = self.now.plus(Duration::from_millis(millis));
    }

    pub fn member(&self, id: u16) -> Member {
        Member { node: node(id), incarnation: self.incarnations[&id] }
    }

    /// The view in force, as a bystander sees it.
    pub fn get(&mut self) -> View {
        match self.call(None, Request::Get) {
            Reply::View(view) => view,
            other => panic!("a get is answered by {other:?}"),
        }
    }

    pub fn status(&mut self) -> Status {
        match self.call(None, Request::Status) {
            Reply::Status(status) => status,
            other => panic!("a status is answered by {other:?}"),
        }
    }

    /// The number of the view, its primary and its backup; 0 for nobody.
    pub fn summary(&mut self) -> (u64, u16, u16) {
        let view = self.get();
        let id_of = |server: Option<Server>| server.map_or(0, |it| it.member.node.0);
        (view.number.0, id_of(view.primary), id_of(view.backup))
    }

    /// View 2 with server 1 as primary and server 2 as backup.
    pub fn unacknowledged_pair() -> Self {
        let mut harness = Self::new();
        harness.start_empty(1);
        harness.ping(1, 1);
        harness.start_empty(2);
        harness.ping(1, 1);
        harness
    }

    /// The same, acknowledged.
    pub fn pair() -> Self {
        let mut harness = Self::unacknowledged_pair();
        harness.ping(1, 2);
        harness.ping(2, 2);
        assert_eq!(harness.summary(), (2, 1, 2));
        harness
    }
}
