//! Helpers for scripted scenarios on the primary/backup store. Node 0 is the view service.

use std::time::Duration;

use pbservice::{Replica, ServerRole};
use protocol::NodeId;
use simulator::{Fault, FaultPlan, reliable_plan};
use viewservice::{SERVICE_NODE, ViewState};

use super::{Node, Params, PbStore};
use crate::scenarios::Setup;

pub type PbCluster = crate::sim_cluster::SimCluster<PbStore>;

impl PbCluster {
    /// Starts in-memory servers on reliable links.
    pub fn reliable(servers: u16, seed: u64) -> Self {
        Self::new(Params::new(servers), reliable_plan(seed))
    }

    /// Starts all nodes except the servers in `down`.
    pub fn with_servers_down(params: Params, plan: FaultPlan, down: &[u16]) -> Self {
        let mut cluster = Self::new(params, plan);
        for node in down {
            cluster.crash(*node);
        }
        cluster
    }

    pub fn add_client(&mut self) -> usize {
        self.world.system.add_client()
    }

    pub fn add_clients(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.add_client()).collect()
    }

    /// Cuts the link between two nodes in both directions.
    pub fn cut_link(&mut self, a: u16, b: u16) {
        self.inject(Fault::Cut { from: NodeId(a), to: NodeId(b) });
        self.inject(Fault::Cut { from: NodeId(b), to: NodeId(a) });
    }

    /// Returns the state of the view service, or `None` if it is down.
    pub fn view_state(&self) -> Option<ViewState> {
        match self.world.view().core(SERVICE_NODE) {
            Some(Node::Service(service)) => Some(service.state().clone()),
            _ => None,
        }
    }

    /// Returns the node ids of the current primary and backup, with 0 for a vacant role.
    pub fn primary_and_backup(&self) -> (u16, u16) {
        let Some(state) = self.view_state() else { return (0, 0) };
        let node = |server: Option<viewservice::MemberAddr>| {
            server.map_or(0, |server| server.member.node.0)
        };
        (node(state.view.primary), node(state.view.backup))
    }

    /// Calls `inspect` on a server. Returns `None` if the server is down.
    pub fn inspect_server<T>(&self, node: u16, inspect: impl FnOnce(&Replica) -> T) -> Option<T> {
        match self.world.view().core(NodeId(node)) {
            Some(Node::Server(server)) => Some(inspect(server)),
            _ => None,
        }
    }

    /// Returns the value of `key` at a server, which may be stale.
    pub fn local_value(&self, node: u16, key: &str) -> Option<Vec<u8>> {
        self.inspect_server(node, |server| {
            server.state().get(key.as_bytes()).map(|value| value.to_vec())
        })?
    }

    /// Returns whether the backup could take over now: the view is acknowledged and both servers
    /// run.
    pub fn is_paired(&self) -> bool {
        let Some(state) = self.view_state() else { return false };
        let has_role = |server: &Option<viewservice::MemberAddr>, role: ServerRole| {
            let Some(server) = server else { return false };
            let member = server.member;
            let agrees = |core: &Replica| core.member() == Some(member) && core.role() == role;
            self.inspect_server(member.node.0, agrees).unwrap_or(false)
        };
        state.is_acknowledged
            && has_role(&state.view.primary, ServerRole::PairedPrimary)
            && has_role(&state.view.backup, ServerRole::Backup)
    }

    /// Waits until the backup could take over, and returns the primary and the backup.
    pub fn wait_until_paired(&mut self, timeout: Duration) -> (u16, u16) {
        self.wait_until(timeout, "an initialized backup", Self::is_paired);
        self.primary_and_backup()
    }

    /// Starts a cluster in which server 1 is the primary and server 2 is its up-to-date backup.
    pub fn paired(params: Params, plan: FaultPlan) -> Self {
        let others: Vec<u16> = (2..=params.servers).collect();
        let mut cluster = Self::with_servers_down(params, plan, &others);
        let timeout = Duration::from_secs(5);
        cluster.wait_until(timeout, "a primary", |cluster| cluster.primary_and_backup() == (1, 0));

        cluster.restart(2);
        cluster.wait_until_paired(timeout);

        for node in others.into_iter().skip(1) {
            cluster.restart(node);
        }
        cluster.run_for(Duration::from_millis(150));
        cluster
    }
}

/// Sets up servers that have no view yet.
pub fn pb_servers(servers: u16) -> Setup<PbCluster> {
    Box::new(move |seed| PbCluster::reliable(servers, seed))
}

/// Sets up servers with server 1 as the primary and server 2 as the backup.
pub fn pb_pair(servers: u16) -> Setup<PbCluster> {
    Box::new(move |seed| PbCluster::paired(Params::new(servers), reliable_plan(seed)))
}
