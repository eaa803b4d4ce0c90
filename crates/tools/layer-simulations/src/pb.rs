//! The simulated primary/backup store: a view service, servers, their disks and clients.

mod clients;
mod disks;
mod invariants;
pub mod node;
pub mod params;
mod present;
pub mod random_run;
pub mod script;

use std::time::Duration;

use pbservice::{Replica, Reply, Request, ServerRole};
use protocol::{Action, NodeId, Time};
use simulator::{
    CheckResult, ClusterView, CodeProbes, FaultPlan, Hosts, Io, Record as LogEntry,
    SystemUnderTest, World, observation::Presenter,
};
use viewservice::{RequestError, SERVICE_NODE, ViewService};

pub use disks::ShadowDisks;
pub use invariants::PbChecker;
pub use node::Node;
pub use params::Params;
pub use present::PrimaryBackup;

use crate::{
    clients::Clients,
    history::{assert_appended_once, assert_linearizable},
    sim_cluster::{SimStore, StoreParams},
    workload::Workload,
};
use node::{Output, Record};

/// If the last copy of the data is lost, the run ends once no request has succeeded for this long.
const DATA_LOSS_QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The clients and checkers of the store. The simulator owns the nodes.
pub struct PbStore {
    pub params: Params,
    pub clients: Clients<Node>,
    pub disks: ShadowDisks,
    pub checker: PbChecker,
    pub probes: CodeProbes,
    /// The number of requests that servers and clients have made to the view service.
    pub view_service_requests: u64,
    hosts: Hosts,
}

impl PbStore {
    fn add_client(&mut self) -> usize {
        let clerk = pbservice::Clerk::new(self.clients.rng.next_u64(), 0);
        self.clients.add(Box::new(clerk))
    }

    /// Rebuilds a node from its durable records.
    fn recover_node(&self, node: NodeId, records: Vec<LogEntry<Node>>) -> Node {
        if node == SERVICE_NODE {
            let records = records.into_iter().filter_map(|(lsn, record)| match record {
                Record::Service(record) => Some((lsn, record)),
                Record::Server(_) => None,
            });
            let service = ViewService::recover(records)
                .unwrap_or_else(|error| {
                    panic!("durability: the view service cannot restart: {error}")
                })
                .with_checkpoint_interval(self.params.view_checkpoint_interval);
            return Node::Service(Box::new(service));
        }

        Node::recover_server(self.params.server_config(node), records)
    }

    /// Returns whether the last copy of the data is permanently lost.
    pub fn is_data_lost(&self, nodes: &ClusterView<'_, Node>) -> bool {
        self.checker.is_data_lost(nodes, &self.disks)
    }

    fn check_service_reply(
        &mut self,
        reply: &viewservice::Reply,
        durable: &[LogEntry<Node>],
    ) -> CheckResult {
        match reply {
            viewservice::Reply::Join(Ok(joined)) => {
                self.checker.check_issued_incarnation(joined.incarnation, durable)
            }
            viewservice::Reply::Ping(Ok(reply)) => {
                self.checker.check_announced_view(&reply.view, durable)
            }
            viewservice::Reply::View(view) => self.checker.check_announced_view(view, durable),
            _ => Ok(()),
        }
    }
}

impl AsMut<Clients<Node>> for PbStore {
    fn as_mut(&mut self) -> &mut Clients<Node> {
        &mut self.clients
    }
}

impl StoreParams for Params {
    type Store = PbStore;

    fn nodes(&self) -> Vec<NodeId> {
        Self::nodes(self)
    }

    fn store(&self, plan: &FaultPlan) -> PbStore {
        let mut store = PbStore {
            clients: Clients::new(self.workload, plan),
            disks: ShadowDisks::default(),
            checker: PbChecker::new(self.is_durable),
            probes: CodeProbes::default(),
            view_service_requests: 0,
            hosts: Hosts::new(plan),
            params: self.clone(),
        };
        for _ in 0..self.workload.clients {
            store.add_client();
        }
        store
    }

    fn presenter(&self) -> Option<Box<dyn Presenter<Self::Store>>> {
        Some(Box::new(PrimaryBackup))
    }
}

impl SimStore for PbStore {
    fn workload(&self) -> &Workload {
        &self.clients.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.clients.workload
    }

    fn on_submit(&mut self, client: usize, io: &mut Io<Self::Core>) {
        self.clients.begin(client, io);
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        let store = &world.system;
        let nodes = world.view();
        let operations = store.workload().history.operations();
        let mut probes = store.probes.clone();
        if store.is_data_lost(&nodes) {
            probes.hit("last copy of the data lost");
        } else {
            let primary = quiescent_primary(&nodes).expect("the store is idle");
            assert_appended_once(&operations, &|key| primary.state().get(key).cloned());
        }
        assert_linearizable(&operations);
        probes
    }
}

impl SystemUnderTest for PbStore {
    type Core = Node;

    fn recover(&mut self, node: NodeId, _seed: u64, records: Vec<LogEntry<Node>>) -> Node {
        self.hosts.on_start(node, &mut self.probes);
        let is_restart = self.hosts.incarnations[&node] > 1;
        self.disks.apply_durable(node, &records);

        // A server logs its view at the end of each checkpoint.
        let was_checkpointing = records
            .iter()
            .rev()
            .take_while(|(_, record)| {
                !matches!(record, Record::Server(pbservice::Record::ViewAdopted(_)))
            })
            .any(|(_, record)| matches!(record, Record::Server(pbservice::Record::Checkpoint(_))));

        let core = self.recover_node(node, records);
        match &core {
            Node::Server(server) => {
                if was_checkpointing {
                    self.probes.hit("power lost during a checkpoint");
                }
                self.disks.assert_recovered(node, server.state());
            }
            Node::Service(_) if is_restart => self.probes.hit("view service restarted"),
            Node::Service(_) => {}
        }
        core
    }

    fn recover_twin(&self, node: NodeId, _seed: u64, records: Vec<LogEntry<Node>>) -> Option<Node> {
        Some(self.recover_node(node, records))
    }

    fn full_state(&self, core: &Node) -> String {
        format!("{core:?}")
    }

    fn idempotent_state(&self, core: &Node) -> String {
        match core {
            Node::Service(service) => format!("{:?}", service.state()),
            Node::Server(server) => {
                format!(
                    "{:?} {:?} {:?}",
                    server.view(),
                    (server.last_op_num(), server.confirmed_op_num()),
                    server.state()
                )
            }
        }
    }

    fn is_idempotent(&self, request: &Request) -> bool {
        matches!(
            request,
            Request::Forward(_) | Request::View(viewservice::Request::Get) | Request::Status
        )
    }

    fn size(&self, payload: simulator::Payload<'_, Node>) -> u64 {
        match payload {
            // Messages of the view service are small, and cannot be encoded as this type.
            simulator::Payload::Request(Request::View(_))
            | simulator::Payload::Reply(Reply::View(_)) => 0,
            _ => payload.encoded_size(),
        }
    }

    fn call_timeout(&self, request: &Request) -> Option<Duration> {
        Some(pbservice::server::call_timeout(request))
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        match core {
            Node::Service(service) => format!("{:?}", service.state()),
            Node::Server(server) => {
                let name = server
                    .member()
                    .map_or("an unregistered server".into(), |member| member.to_string());
                let last = server.last_op_num();
                let forwarded = server.confirmed_op_num();
                let completeness =
                    if server.state().is_complete() { "complete" } else { "incomplete" };
                format!(
                    "{name} is {:?} in {}, state {completeness}; stream at {}, backup at {}",
                    server.role(),
                    server.view(),
                    last.0,
                    forwarded.0
                )
            }
        }
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        self.clients.workload.describe_pending()
    }

    fn on_output(&mut self, node: NodeId, output: Output, _: &mut Io<Node>) {
        use pbservice::Output::{MissingState, Rejected, Superseded};
        if let Output::Server(
            Superseded(_)
            | MissingState(_)
            | Rejected(RequestError::NeverIssued | RequestError::NodeMismatch),
        ) = output
        {
            panic!("valid role: {node} reports {output:?}");
        }
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply, io: &mut Io<Node>) {
        if matches!(reply, Reply::Client(Ok(_))) {
            self.checker.last_reply_at = io.now;
        }
        self.clients.on_reply(request_id, reply, io);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Node>) {
        let delivered = self.clients.on_timer(token, &self.hosts, &mut self.probes, io);
        if delivered.is_some_and(|request| request.to == SERVICE_NODE) {
            self.view_service_requests += 1;
        }
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        self.checker.on_crash(node, &mut self.probes);
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node>,
        durable: &[LogEntry<Node>],
    ) -> CheckResult {
        // This action may truncate the log, so read the records first.
        self.disks.apply_durable(node, durable);

        match action {
            Action::Send { request: Request::Forward(forward), .. } => {
                self.checker.check_forward(forward, &mut self.probes)
            }
            Action::Send { request: Request::View(request), .. } => {
                self.view_service_requests += 1;
                if matches!(request, viewservice::Request::Ping(ping) if ping.is_backup_lost) {
                    self.probes.hit("backup reported lost");
                }
                Ok(())
            }
            Action::Reply { reply: Reply::View(reply), .. } => {
                self.check_service_reply(reply, durable)
            }
            Action::Reply { reply: Reply::Forward(result), .. } => {
                self.checker.check_forward_reply(node, result, &self.disks, &mut self.probes)
            }
            Action::Reply { request_id, reply: Reply::Client(result) } => {
                let Some(pending) = self.clients.pending.get(request_id) else { return Ok(()) };
                self.checker.check_client_reply(
                    node,
                    pending,
                    result,
                    &self.disks,
                    &mut self.probes,
                )
            }
            Action::TruncateLog(_) => {
                let is_checkpoint = |(_, record): &LogEntry<Node>| {
                    matches!(record, Record::Server(pbservice::Record::Checkpoint(_)))
                };
                if durable.iter().any(is_checkpoint) {
                    self.probes.hit("log truncated");
                }
                Ok(())
            }
            Action::Output(Output::Service(view)) => {
                self.checker.check_announced_view(view, durable)
            }
            _ => Ok(()),
        }
    }

    fn check_invariants(&mut self, node: NodeId, nodes: &ClusterView<'_, Node>) -> CheckResult {
        self.disks.apply_durable(node, nodes.durable(node));
        self.checker.check(node, nodes, &self.disks, &mut self.probes)
    }

    fn check_quiescent(&self, nodes: &ClusterView<'_, Node>) -> CheckResult {
        if !nodes.are_all_up() {
            return Err("a node is down".into());
        }
        if self.is_data_lost(nodes) {
            // The clients can never finish. Run on for a while to catch a server that replies
            // without the data.
            if nodes.now.since(self.checker.last_reply_at) < DATA_LOSS_QUIET_PERIOD {
                return Err("the last copy of the data is lost".into());
            }
            return Ok(());
        }

        self.clients.workload.check_quiescent()?;
        quiescent_primary(nodes)?;
        Ok(())
    }
}

/// Returns the primary if the store is quiescent.
///
/// All servers must know the current view. Unless there is only one server, the view must have a
/// backup with the same state as the primary.
fn quiescent_primary<'a>(nodes: &'a ClusterView<'_, Node>) -> Result<&'a Replica, String> {
    let Some(Node::Service(service)) = nodes.core(SERVICE_NODE) else {
        return Err("the view service is down".into());
    };
    let state = service.state();
    let servers: Vec<&Replica> = nodes
        .cores()
        .filter_map(|(_, core)| match core {
            Node::Server(server) => Some(&**server),
            Node::Service(_) => None,
        })
        .collect();

    if !state.is_acknowledged || (state.view.backup.is_none() && servers.len() > 1) {
        return Err(format!("{} has no initialized backup", state.view));
    }

    let find = |expected: &Option<viewservice::MemberAddr>| {
        let expected = expected.as_ref().map(|server| server.member)?;
        servers.iter().find(|server| server.member() == Some(expected)).copied()
    };
    let Some(primary) = find(&state.view.primary) else {
        return Err(format!("the primary of {} is not running", state.view));
    };
    if servers.iter().any(|server| server.view() != &state.view) {
        return Err(format!("a server has not adopted {}", state.view));
    }
    let role =
        if state.view.backup.is_some() { ServerRole::PairedPrimary } else { ServerRole::Alone };
    if primary.role() != role {
        return Err(format!("the primary is {:?}", primary.role()));
    }

    if state.view.backup.is_some() {
        let Some(backup) = find(&state.view.backup) else {
            return Err(format!("the backup of {} is not running", state.view));
        };
        check_caught_up(primary, backup)?;
    }
    Ok(primary)
}

/// Checks that `backup` has confirmed the whole stream, and has the state of `primary`.
fn check_caught_up(primary: &Replica, backup: &Replica) -> CheckResult {
    let last = primary.last_op_num();
    if primary.confirmed_op_num() != last || backup.last_op_num() != last {
        return Err("the backup has not caught up".into());
    }
    if backup.state() != primary.state() {
        let difference = simulator::difference(backup.state(), primary.state());
        return Err(format!(
            "stream agreement: primary and backup differ at quiescence\n{difference}"
        ));
    }
    Ok(())
}
