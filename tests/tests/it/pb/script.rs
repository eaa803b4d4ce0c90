//! A day with a script, for a primary and its backup: who asks what, who is cut off, who loses
//! power, and what must be so afterwards. The invariants are checked all the while.

use std::time::Duration;

use pbservice::{Replica, ServerRole};
use protocol::NodeId;
use sim::{Fault, FaultPlan};
use viewservice::{SERVICE_NODE, ViewState};

use super::{Node, Params, PbStore};
use crate::sim_cluster::reliable_plan;

pub type PbCluster = crate::sim_cluster::SimCluster<PbStore>;

impl PbCluster {
    /// So many servers with nothing but memory on a calm day, and all of them up.
    pub fn reliable(servers: u16, seed: u64) -> Self {
        Self::new(Params::new(servers), reliable_plan(seed))
    }

    /// Starts all nodes but the `down` servers.
    pub fn with_servers_down(params: Params, plan: FaultPlan, down: &[u16]) -> Self {
        let mut cluster = Self::new(params, plan);
        down.iter().for_each(|node| cluster.crash(*node));
        cluster
    }

    /// One more client.
    pub fn add_client(&mut self) -> usize {
        self.world.system.add_client()
    }

    /// So many more.
    pub fn add_clients(&mut self, count: usize) -> Vec<usize> {
        (0..count).map(|_| self.add_client()).collect()
    }

    /// These two hear nothing from each other any more.
    pub fn cut_link(&mut self, a: u16, b: u16) {
        self.inject(Fault::Cut(NodeId(a), NodeId(b)));
        self.inject(Fault::Cut(NodeId(b), NodeId(a)));
    }

    /// What the view service knows, while it is up.
    pub fn view_state(&self) -> Option<ViewState> {
        match self.world.view().core(SERVICE_NODE) {
            Some(Node::Service(service)) => Some(service.state().clone()),
            _ => None,
        }
    }

    /// The nodes of the primary and the backup of the view in force; 0 is nobody.
    pub fn primary_and_backup(&self) -> (u16, u16) {
        let Some(state) = self.view_state() else { return (0, 0) };
        let node =
            |server: Option<viewservice::Server>| server.map_or(0, |server| server.member.node.0);
        (node(state.view.primary), node(state.view.backup))
    }

    /// Looks at a server that is up.
    pub fn inspect_server<T>(&self, node: u16, inspect: impl FnOnce(&Replica) -> T) -> Option<T> {
        match self.world.view().core(NodeId(node)) {
            Some(Node::Server(server)) => Some(inspect(server)),
            _ => None,
        }
    }

    /// What a server holds under `key`, whether it is up to date or not.
    pub fn local_value(&self, node: u16, key: &str) -> Option<Vec<u8>> {
        self.inspect_server(node, |server| {
            server.state().get(key.as_bytes()).map(|value| value.to_vec())
        })?
    }

    /// Whether the view in force has a backup that may take over at once: the service knows that,
    /// and both servers live.
    pub fn is_paired(&self) -> bool {
        let Some(state) = self.view_state() else { return false };
        let has_role = |server: &viewservice::Server, role: ServerRole| {
            let member = server.member;
            self.inspect_server(member.node.0, |core| {
                core.member() == Some(member) && core.role() == role
            })
        };
        state.is_acknowledged
            && state.view.primary.as_ref().and_then(|server| has_role(server, ServerRole::Paired))
                == Some(true)
            && state.view.backup.as_ref().and_then(|server| has_role(server, ServerRole::Backup))
                == Some(true)
    }

    /// Waits until the store has a primary and a backup that has everything. Who they are.
    pub fn wait_until_paired(&mut self, timeout: Duration) -> (u16, u16) {
        self.wait_until(timeout, "a pair", Self::is_paired);
        self.primary_and_backup()
    }

    /// Starts the servers so that server 1 is primary and server 2 its backup, with everything.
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
