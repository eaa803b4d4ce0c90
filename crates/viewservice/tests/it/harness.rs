//! A harness that drives the view service's core in virtual time.

use std::{collections::BTreeMap, time::Duration};

use protocol::{DurableCore, Lsn, NodeId, Time};
use simulator::Driver;
use viewservice::{
    Incarnation, Join, JoinReply, Member, MemberAddr, PING_INTERVAL, Ping, Record, Reply, Request,
    RequestError, SERVICE_NODE, Status, View, ViewNum, ViewService,
};

/// The time after its last ping at which a node id may join again.
const REJOIN_DELAY: Duration = Duration::from_millis(150);

/// A view service whose records are durable immediately. The test plays the servers.
pub struct Harness {
    driver: Driver<ViewService>,
    disk: Vec<(Lsn, Record)>,
    pub now: Time,
    /// The current incarnation (run number) of each server.
    incarnations: BTreeMap<u16, Incarnation>,
}

/// A view as plain numbers. A server is its node id, and a vacant role is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub view: u64,
    pub primary: u16,
    pub backup: u16,
}

impl Summary {
    pub fn of(view: &View) -> Self {
        let id_of =
            |server: &Option<MemberAddr>| server.as_ref().map_or(0, |server| server.member.node.0);
        Self { view: view.number.0, primary: id_of(&view.primary), backup: id_of(&view.backup) }
    }
}

pub fn node(id: u16) -> NodeId {
    NodeId(id)
}

impl Harness {
    pub fn new() -> Self {
        simulator::begin_run();
        Self {
            driver: Self::recover(&[]),
            disk: Vec::new(),
            now: Time::ZERO,
            incarnations: BTreeMap::new(),
        }
    }

    fn recover(disk: &[(Lsn, Record)]) -> Driver<ViewService> {
        let core = ViewService::recover(disk.to_vec()).expect("the log is consistent");
        let mut durable_core =
            DurableCore::new(SERVICE_NODE, core, disk.last().map_or(Lsn(0), |(lsn, _)| *lsn));
        durable_core.wake(Time::ZERO);
        Driver::new(durable_core)
    }

    /// Restarts the service from its log and resets the clock.
    pub fn restart_service(&mut self) {
        self.driver = Self::recover(&self.disk);
        self.now = Time::ZERO;
    }

    /// Returns the retained log records.
    pub fn disk(&self) -> &[(Lsn, Record)] {
        &self.disk
    }

    pub fn core(&self) -> &ViewService {
        self.driver.core()
    }

    /// Sends `request` from the server `peer`, or from a client if `None`.
    pub fn call(&mut self, peer: Option<NodeId>, request: Request) -> Reply {
        self.driver.now = self.now;
        let next = self.driver.durable_core.saved_lsn().0 + 1;
        let reply = self.driver.call(peer, request).expect("every request is answered");
        self.disk.extend((next..).map(Lsn).zip(self.driver.records.drain(..)));
        self.disk.retain(|(lsn, _)| *lsn >= self.driver.first_needed);
        reply
    }

    pub fn try_join(&mut self, id: u16) -> Result<Incarnation, RequestError> {
        match self.call(Some(node(id)), Request::Join(Join { node: node(id) })) {
            Reply::Join(result) => result.map(|JoinReply { incarnation }| incarnation),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    pub fn try_ping(&mut self, ping: Ping) -> Result<View, RequestError> {
        match self.call(Some(ping.member().node), Request::Ping(ping)) {
            Reply::Ping(result) => result.map(|reply| reply.view),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    /// Builds a ping without flags from the current incarnation of server `id`.
    pub fn make_ping(&self, id: u16, view: u64) -> Ping {
        let incarnation = *self.incarnations.get(&id).expect("the server has joined");
        let member = Member { node: node(id), incarnation };
        let server = MemberAddr { member, addr: format!("host{id}:1") };
        let view = ViewNum(view);
        Ping {
            server,
            view,
            is_backup_initialized: false,
            inherited: Vec::new(),
            is_backup_lost: false,
        }
    }

    /// Starts server `id` without state: waits until the id is free, joins and pings. `Ping(0)` in
    /// the 6.824 lab.
    pub fn start_empty(&mut self, id: u16) -> View {
        let incarnation = match self.try_join(id) {
            Err(RequestError::NodeIdInUse) => {
                self.now = self.now.plus(REJOIN_DELAY);
                self.try_join(id)
            }
            result => result,
        };
        self.incarnations.insert(id, incarnation.expect("join"));
        let ping = self.make_ping(id, 0);
        self.try_ping(ping).expect("ping")
    }

    /// Starts a new incarnation of server `id` that inherits from the previous one.
    pub fn restart_with_disk(&mut self, id: u16) -> View {
        let previous = *self.incarnations.get(&id).expect("the server has joined");
        self.now = self.now.plus(REJOIN_DELAY);
        let incarnation = self.try_join(id).expect("join");
        self.incarnations.insert(id, incarnation);
        let ping = Ping { inherited: vec![previous], ..self.make_ping(id, 0) };
        self.try_ping(ping).expect("ping")
    }

    /// Pings with `view` and reports the backup as initialized. From the primary, this acknowledges
    /// the view, like `Ping(view)` in the 6.824 lab.
    pub fn ping(&mut self, id: u16, view: u64) -> View {
        let ping = Ping { is_backup_initialized: true, ..self.make_ping(id, view) };
        self.try_ping(ping).expect("ping")
    }

    /// Pings with `view` without reporting the backup as initialized.
    pub fn ping_uninitialized(&mut self, id: u16, view: u64) -> View {
        let ping = self.make_ping(id, view);
        self.try_ping(ping).expect("ping")
    }

    /// Advances by `count` ping intervals and sends the `(server, view)` pings in each.
    pub fn run_intervals(&mut self, count: u32, pings: &[(u16, u64)]) {
        for _ in 0..count {
            self.now = self.now.plus(PING_INTERVAL);
            for (id, view) in pings {
                self.ping(*id, *view);
            }
        }
    }

    /// Lets `servers` ping with the current view for three intervals, which is less than a timeout.
    /// Returns the primary and the backup, however many view changes have led to them.
    pub fn settle(&mut self, servers: &[u16]) -> (u16, u16) {
        for _ in 0..3 {
            self.now = self.now.plus(PING_INTERVAL);
            for id in servers {
                self.ping(*id, self.core().view().number.0);
            }
        }
        let Summary { primary, backup, .. } = self.summary();
        (primary, backup)
    }

    pub fn advance_ms(&mut self, millis: u64) {
        self.now = self.now.plus(Duration::from_millis(millis));
    }

    pub fn member(&self, id: u16) -> Member {
        Member { node: node(id), incarnation: self.incarnations[&id] }
    }

    /// Returns the current view.
    pub fn get(&mut self) -> View {
        match simulator::untraced(|| self.call(None, Request::Get)) {
            Reply::View(view) => view,
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    pub fn status(&mut self) -> Status {
        match self.call(None, Request::Status) {
            Reply::Status(status) => status,
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    pub fn summary(&mut self) -> Summary {
        Summary::of(&self.get())
    }

    /// Sets up view 2 with primary n1 and backup n2, not yet acknowledged.
    pub fn unacknowledged_pair() -> Self {
        let mut harness = Self::new();
        harness.start_empty(1);
        harness.ping(1, 1);
        harness.start_empty(2);
        harness.ping(1, 1);
        harness
    }

    /// Sets up the acknowledged view 2 with primary n1 and backup n2.
    pub fn pair() -> Self {
        let mut harness = Self::unacknowledged_pair();
        harness.ping(1, 2);
        harness.ping(2, 2);
        assert_eq!(harness.summary(), Summary { view: 2, primary: 1, backup: 2 });
        harness
    }
}
