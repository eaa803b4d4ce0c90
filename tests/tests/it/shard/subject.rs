//! How the simulator sees a sharded store.

use std::time::Duration;

use paxosrsm::{
    Codec, Consensus,
    message::{Output, Reply},
};
use protocol::{Action, NodeId, Time};
use shardkv::{migrator::Migrator, txn_scheduler::StuckTxn};
use sim::{CheckResult, Fault, FaultPlan, Io, SystemUnderTest, View, World, world::Record};
use txn2pc::RecoveryManager;

use super::{
    Admin, Node, Params, ShardedStore, background::BackgroundTasks, node::gid_of, verdict,
};
use crate::{code_probes::CodeProbes, sim_cluster::SimStore, workload::Workload};

impl SystemUnderTest for ShardedStore {
    type Core = Node;

    fn recover(&mut self, node: NodeId, seed: u64, records: Vec<Record<Node>>) -> Node {
        let gid = gid_of(node);
        self.hosts.on_start(node, &mut self.probes);
        self.leaders.remove(&node);
        let core = self.recover_node(node, seed, records);
        if let Some(group) = core.machine().group()
            && group.owned().any(|(_, owned)| !owned.phase.is_serving() && !owned.shard.is_empty())
        {
            self.probes.hit("snapshot restored with a shard half there");
        }
        self.groups.get_mut(&gid_of(node)).expect("a known group").on_start(node, &core);
        if gid.is_some() {
            let client = self.add_client(Some(node));
            let (migrator, recovery_manager) = (Migrator::new(gid), RecoveryManager::new(gid));
            self.tasks.insert(node, BackgroundTasks { migrator, recovery_manager, client });
        }
        core
    }

    fn describe(&self, _: NodeId, core: &Node) -> String {
        let status = Consensus::status(core.consensus());
        let group = core.machine().group().map(|group| {
            let owned: Vec<String> = group
                .owned()
                .map(|(shard, owned)| format!("{} {:?}", shard.0, owned.phase))
                .collect();
            let retired: Vec<String> = group
                .retired()
                .map(|(shard, at, retired)| format!("{} at {} to {:?}", shard.0, at.0, retired.to))
                .collect();
            format!("; {}: {owned:?}, retired {retired:?}", group.map().num)
        });
        let newest = core.machine().master().map(|master| format!("; {}", master.latest().num));
        let applied = core.applied().0;
        let details = group.or(newest).unwrap_or_default();
        format!("{} in {}, applied {applied}{details}", status.role, status.ballot)
    }

    fn pending_work(&self, _: Time) -> Vec<String> {
        let mut pending = self.workload.describe_pending();
        pending.extend(self.txn_workload.pending.iter().map(|txn| format!("transaction {txn:?}")));
        pending
    }

    fn on_output(&mut self, node: NodeId, output: Output, io: &mut Io<Node>) {
        if let Output::Notification(notification) = &output {
            let stuck = StuckTxn::decode(notification).expect("a stuck transaction");
            self.run_recovery_manager(io, node, |recovery_manager, group_by_owner| {
                recovery_manager.on_stuck(stuck, group_by_owner)
            });
        }
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.on_output(node, output, &self.hosts, &mut self.probes, io);
    }

    fn on_reply(&mut self, request_id: u64, reply: Reply<paxos::Reply>, io: &mut Io<Node>) {
        self.on_reply(io, request_id, reply);
    }

    fn on_timer(&mut self, token: u64, io: &mut Io<Node>) {
        if token == 0 {
            for stream in self.workload.random_clients.clone() {
                self.schedule_within(io, Duration::from_millis(50), move |store, io| {
                    store.begin_operation(io, stream)
                });
            }
            for _ in 0..self.params.txn_clients {
                let client = self.add_client(None);
                self.schedule_txn(io, client, None);
            }
            return self.poll(io);
        }
        match self.timers.pending.remove(&token) {
            Some(callback) => callback(self, io, ()),
            None => {
                for group in self.groups.values_mut() {
                    group.on_timer(token, &self.hosts, &mut self.probes, io);
                }
            }
        }
    }

    fn on_crash(&mut self, node: NodeId) {
        self.hosts.down.insert(node);
        if let Some(tasks) = self.tasks.remove(&node) {
            self.kill_client(tasks.client, |_| false);
        }
    }

    fn check_action(
        &mut self,
        node: NodeId,
        action: &Action<Node>,
        durable: &[Record<Node>],
    ) -> CheckResult {
        let group = self.groups.get_mut(&gid_of(node)).expect("a known group");
        group.check_action(node, action, durable, &self.hosts, &mut self.probes)
    }

    fn check_invariants(&mut self, node: NodeId, view: &View<'_, Node>) -> CheckResult {
        let Some(core) = view.core(node) else { return Ok(()) };
        let gid = gid_of(node);
        let group = self.groups.get_mut(&gid).expect("a known group");
        let deposed = group.check(node, view, &mut self.probes)?;
        if core.consensus().is_leader() {
            self.leaders.insert(node);
            if deposed.is_some_and(|old| old != node) {
                if self.migration_checker.is_receiving(gid) {
                    self.probes.hit("leader replaced while a shard came");
                }
                if self.migration_checker.is_sending(gid) {
                    self.probes.hit("leader replaced while a shard went");
                }
                if core.machine().group().is_some_and(|group| !group.prepared().is_empty()) {
                    self.probes.hit("leader replaced with something prepared");
                }
            }
        } else {
            self.leaders.remove(&node);
        }
        self.check_migration(node, core)
    }

    fn check_quiescent(&self, view: &View<'_, Node>) -> CheckResult {
        self.workload.check_quiescent()?;
        if self.txn_workload.finished_clients < self.params.txn_clients {
            return Err("transactions are still pending".into());
        }
        let must_join = self.params.change_interval.is_some() && !self.absent_groups().is_empty();
        if must_join || !self.admins.iter().all(Admin::is_idle) {
            return Err("configurations are still being changed".into());
        }
        verdict::check_quiescent(view, self.maps.values().next_back())?;
        self.groups.values().try_for_each(|group| group.check_quiescent(view))
    }
}

impl SimStore for ShardedStore {
    type Params = Params;

    fn new_world(params: Params, plan: FaultPlan) -> World<Self> {
        let nodes = params.nodes();
        World::new(Self::new(params, &plan), &nodes, plan)
    }

    fn workload(&self) -> &Workload {
        &self.workload
    }

    fn workload_mut(&mut self) -> &mut Workload {
        &mut self.workload
    }

    fn on_heal_all(&mut self, now: Time) {
        self.hosts.faults.push((now, Fault::Heal));
        (self.params.load.loss, self.link_profile.duplication, self.link_profile.stragglers) =
            (0, 0, 0);
    }

    fn verify(world: &World<Self>) -> CodeProbes {
        verdict::verify(world)
    }
}
