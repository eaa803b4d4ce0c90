//! How a world gets to where a search begins, and how it is told to people.

use protocol::NodeId;
use viewservice::{PING_INTERVAL, View};

use super::{
    actors::{Endpoint, Process},
    sim_cluster::SimCluster,
};

/// The number of fault-free ping intervals within which the cluster must make progress.
const MAX_INTERVALS: usize = 50;

impl SimCluster {
    /// Runs without faults until `condition` holds.
    pub(crate) fn run_until(mut self, condition: impl Fn(&Self) -> bool) -> Self {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            if condition(&self) {
                return self;
            }
            self.tick_all();
        }
        panic!("condition not reached: {}", self.describe());
    }

    /// Runs without faults while clients retry at the primary. Returns whether all of them finish.
    pub(crate) fn run_to_completion(&mut self) -> bool {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            for client in 0..self.clients.len() {
                let primary = self.primary().map(|node| self.newest_process(node));
                let (primary, state) =
                    (primary.expect("the view has a primary"), &self.clients[client]);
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

    /// Delivers messages until none is in flight.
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

    /// Advances all clocks by one ping interval.
    fn tick_all(&mut self) {
        for process in 0..self.processes.len() {
            if self.processes[process].is_up {
                self.tick(process);
            }
        }
        self.advance_service(PING_INTERVAL);
    }

    /// Returns the index of the newest process with this node id.
    fn newest_process(&self, node: NodeId) -> usize {
        let runs_node = |it: &Process| it.node == node;
        self.processes.iter().rposition(runs_node).expect("every server has run")
    }

    /// Runs until a view with a backup is acknowledged, then opens the clients' sessions.
    pub(crate) fn paired(self) -> Self {
        let mut cluster = self.run_until(|it| it.view().backup.is_some() && it.is_acknowledged());
        cluster.open_sessions(0);
        cluster.run_until(|_| true)
    }

    /// Runs until the only server is primary, then opens the clients' sessions.
    pub(crate) fn alone(self) -> Self {
        let mut cluster = self.run_until(Self::is_acknowledged);
        cluster.open_sessions(0);
        cluster.run_until(|_| true)
    }

    /// Returns the view service's current view.
    pub(crate) fn view(&self) -> &View {
        self.service.view()
    }

    /// Returns whether the current view is acknowledged.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.service.state().is_acknowledged
    }

    /// Returns the primary of the current view.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.view().primary.as_ref().map(|it| it.member.node)
    }

    /// Returns whether every client has finished its program.
    pub(crate) fn is_done(&self) -> bool {
        self.clients.iter().all(|client| client.is_done())
    }

    /// Returns a one-line summary for failure messages.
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
