//! How a world gets to where a search begins, and how it is told to people.

use protocol::NodeId;
use viewservice::{PING_INTERVAL, View};

use super::{
    actors::{Endpoint, Process},
    sim_cluster::SimCluster,
};

/// So many quiet ping intervals are enough for anything.
const MAX_INTERVALS: usize = 50;

impl SimCluster {
    /// Everything goes well until `condition`.
    pub(crate) fn run_until(mut self, condition: impl Fn(&Self) -> bool) -> Self {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            if condition(&self) {
                return self;
            }
            self.tick_all();
        }
        panic!("it never gets there: {}", self.describe());
    }

    /// Everything goes well, and the clients ask whoever leads. Whether they are answered.
    pub(crate) fn run_to_completion(&mut self) -> bool {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            for client in 0..self.clients.len() {
                let primary = self.primary().map(|node| self.newest_process(node));
                let (primary, state) = (primary.expect("there was a view"), &self.clients[client]);
                if !state.is_done() {
                    self.send_request(client, state.completed, primary);
                }
            }
            self.deliver_all();
            if self.is_done() {
                return true;
            }
            self.tick_all();
        }
        false
    }

    /// All that is on its way arrives, and what comes of it.
    fn deliver_all(&mut self) {
        self.canonicalize();
        while !self.messages.is_empty() {
            let message = self.messages.remove(0);
            let process = match message.to {
                Endpoint::Server(to) => self.newest_process(to),
                _ => 0,
            };
            self.deliver(&message, process);
            self.canonicalize();
        }
    }

    /// A ping interval passes for everybody.
    fn tick_all(&mut self) {
        for process in 0..self.processes.len() {
            if self.processes[process].is_up {
                self.tick(process);
            }
        }
        self.advance_service(PING_INTERVAL);
    }

    /// The latest process that runs this server.
    fn newest_process(&self, node: NodeId) -> usize {
        let runs_node = |it: &Process| it.node == node;
        self.processes.iter().rposition(runs_node).expect("every server has run")
    }

    /// The servers are up, the first two are primary and backup of an acknowledged view, and the
    /// clients have their sessions.
    pub(crate) fn paired(self) -> Self {
        let mut cluster = self.run_until(|it| it.view().backup.is_some() && it.is_acknowledged());
        cluster.open_sessions(0);
        cluster.run_until(|_| true)
    }

    /// The one server there is leads alone, and the clients have their sessions.
    pub(crate) fn alone(self) -> Self {
        let mut cluster = self.run_until(Self::is_acknowledged);
        cluster.open_sessions(0);
        cluster.run_until(|_| true)
    }

    /// The view in force.
    pub(crate) fn view(&self) -> &View {
        self.service.view()
    }

    /// Whether the view in force may be replaced.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.service.state().is_acknowledged
    }

    /// The primary of the view in force.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.view().primary.as_ref().map(|it| it.member.node)
    }

    /// Whether every client has done everything.
    pub(crate) fn is_done(&self) -> bool {
        self.clients.iter().all(|client| client.is_done())
    }

    /// The whole in a line.
    pub(crate) fn describe(&self) -> String {
        let servers = self.processes.iter().map(|process| {
            let core = process.core();
            let suffix = if process.is_up { "" } else { ", down" };
            let value = core.state().get(b"k").map_or(&b"-"[..], |value| value);
            let value = String::from_utf8_lossy(value);
            format!("; {}: {:?} of {} has {value}{suffix}", process.node, core.role(), core.view())
        });
        let acknowledged = if self.is_acknowledged() { ", acknowledged" } else { "" };
        let servers: String = servers.collect();
        format!("{}{acknowledged}{servers}", self.view())
    }
}
