//! Random runs in which replicas lose their disks for good, and are replaced while the store is used.
//!
//! Each group has an operator, and spare nodes that wait to join. The operator takes the steps of
//! [`paxos::replace`]. The other faults go on meanwhile.

use std::time::Duration;

use paxos::{
    core::{NodeRecord, Paxos},
    replace::{Replacement, Step},
};
use paxosrsm::{
    consensus::{Consensus, Membership, Role, Status},
    core::Replica,
    message::Request,
};
use protocol::{NodeId, Rng, Time};
use simulator::{ClusterView, CodeProbes, DurationRange, FaultPlan};

use crate::{
    history::count_acknowledged,
    kv,
    sim_cluster::{SimCluster, SimStore, StoreParams},
    workload::WorkloadParams,
};

const FAULT_PHASE: Duration = Duration::from_secs(20);
/// The range of the time between two lost disks of a group.
const LOSS_INTERVAL: DurationRange =
    DurationRange::new(Duration::from_secs(2), Duration::from_secs(5));
const SPARES: u16 = 6;
/// The time between two steps of an operator.
pub const STEP_INTERVAL: Duration = Duration::from_millis(20);
/// How long a replacement may take once the other faults have ended.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts the replacements of a group after which this many operations were acknowledged before the
/// next one. The probe has the lowest count among the groups.
const SERVED_PROBE: &str = "replacement followed by 50 operations";
const SERVED_OPERATIONS: u64 = 50;

/// Runs `count` seeds, and asserts that the median run has three replacements in each group, with
/// service after each. Some run must reach each of the `required_probes`. In a shallow run, one run
/// with three such replacements is enough.
pub fn run_seeds(count: u64, run: fn(u64) -> CodeProbes, required_probes: &[&str]) {
    let runs = simulator::seeds(count, run);
    if simulator::is_replay() {
        return;
    }

    let runs_reaching = |label, min| runs.iter().filter(|run| run.count(label) >= min).count();
    let served: Vec<_> = runs.iter().map(|run| run.count(SERVED_PROBE)).collect();
    println!("{served:?}: {SERVED_PROBE}");
    let enough = if simulator::is_shallow() { 1 } else { runs.len() / 2 + 1 };
    assert!(runs_reaching(SERVED_PROBE, 3) >= enough, "too few replacements");

    let common =
        ["leader lost its disk", "all founders replaced", "snapshot installed from a peer"];
    for label in common.iter().chain(required_probes) {
        println!("{:>6} runs: {label}", runs_reaching(label, 1));
        let is_reached = simulator::has_few_seeds() || runs_reaching(label, 1) > 0;
        simulator::assert_choice(is_reached, &format!("these seeds reach: {label}"));
    }
}

pub fn run_kv(seed: u64) -> CodeProbes {
    let replicas = [3, 3, 3, 5][seed as usize % 4];
    let (mut params, _) = kv::random_run::setup_with(seed, Some(replicas));
    params.has_local_reads = seed % 3 == 2;
    // A client that knows a single server is lost with it. No session is evicted, so the plan may
    // duplicate messages.
    params.pinned_rate = 0;
    params.max_sessions = 131_072;
    params.group.spares = SPARES;
    params.workload = workload(params.workload);
    params.group.election_timeout = Some(Duration::from_millis(80 << (seed % 3)));

    let plan = FaultPlan::random(seed, &params.nodes(), FAULT_PHASE);
    run(&params, &[params.nodes()], plan)
}

/// Replaces replicas of the shardmaster and of two groups, under transactions and shard moves.
#[cfg(feature = "txn2pc")]
pub fn run_transactions(seed: u64) -> CodeProbes {
    use crate::shard;

    let mut params = shard::Params { groups: 2, ..shard::Params::with_transactions(seed) };
    params.group.replicas = 3;
    params.group.spares = SPARES;
    params.workload = workload(params.workload);
    params.txn_clients = 2;
    params.group.election_timeout = Some(Duration::from_millis(160 << (seed % 2)));
    params.change_interval = Some(Duration::from_millis(400 << (seed % 3)));
    params.limits.shardkv.id_lifetime = shardkv::Limits::DEFAULT.id_lifetime;

    let nodes = params.nodes();
    let group_size = usize::from(params.group.replicas + SPARES);
    let groups: Vec<_> = nodes.chunks(group_size).map(<[_]>::to_vec).collect();
    run(&params, &groups, FaultPlan::random(seed, &nodes, FAULT_PHASE))
}

/// Fixes the load, because these runs are much longer than the others.
fn workload(random: WorkloadParams) -> WorkloadParams {
    WorkloadParams { clients: 4, max_think_time: Duration::from_millis(60), ..random }
}

/// Runs a store whose `groups` have these nodes, the spares last.
fn run<S: SimStore<Core = Replica<Paxos>>>(
    params: &dyn StoreParams<Store = S>,
    groups: &[Vec<NodeId>],
    plan: FaultPlan,
) -> CodeProbes {
    let rng = Rng::new(plan.seed).fork(0x4E_91_AC);
    let end = plan.fault_phase_end;
    let mut operators: Vec<_> =
        groups.iter().map(|nodes| Operator::new(nodes, rng.fork(nodes[0].0.into()), end)).collect();
    let mut cluster = SimCluster::start(params, plan);
    let step = |cluster: &mut SimCluster<S>, operators: &mut [Operator]| {
        cluster.run_for(STEP_INTERVAL);
        for operator in operators.iter_mut() {
            operator.step(cluster);
        }
    };

    while cluster.world.now() < end {
        step(&mut cluster, &mut operators);
    }

    // The replacements that have begun must finish once the other faults have ended.
    cluster.heal_all();
    while let Some(lost) = operators.iter().find_map(|operator| operator.lost) {
        let is_late = cluster.world.now() > end.plus(REPLACE_TIMEOUT);
        assert!(!is_late, "progress: {lost} is not replaced\n{}", cluster.world.report());
        step(&mut cluster, &mut operators);
    }

    // Unused spares are no part of the store that is verified.
    for spare in operators.iter().flat_map(|operator| &operator.spares) {
        cluster.world.destroy(*spare);
    }
    let mut probes = cluster.quiesce_and_verify();

    let total = count_acknowledged(cluster.history());
    let least_served = operators.iter().map(|operator| operator.count_served(total)).min();
    probes.add(SERVED_PROBE, least_served.unwrap_or(0));
    for Operator { members, last_founder, lost_leaders, .. } in operators {
        probes.add("leader lost its disk", lost_leaders);
        if members[0] > last_founder {
            probes.hit("all founders replaced");
        }
    }
    probes
}

/// Destroys one replica of a group at a time, and replaces it by the first spare.
struct Operator {
    /// The voters between two replacements, oldest first.
    members: Vec<NodeId>,
    spares: Vec<NodeId>,
    last_founder: NodeId,
    /// The member that is being replaced.
    lost: Option<NodeId>,
    next_loss: Time,
    fault_phase_end: Time,
    lost_leaders: u64,
    /// The number of acknowledged operations at the end of each replacement.
    acknowledged: Vec<u64>,
    rng: Rng,
}

impl Operator {
    fn new(nodes: &[NodeId], mut rng: Rng, fault_phase_end: Time) -> Self {
        let (members, spares) = nodes.split_at(nodes.len() - usize::from(SPARES));
        Self {
            members: members.to_vec(),
            spares: spares.to_vec(),
            last_founder: members[members.len() - 1],
            lost: None,
            next_loss: Time::ZERO.plus(rng.between(LOSS_INTERVAL.min, LOSS_INTERVAL.max)),
            fault_phase_end,
            lost_leaders: 0,
            acknowledged: Vec::new(),
            rng,
        }
    }

    /// Destroys a member if a loss is due, or takes the next step of replacing the lost member.
    fn step<S: SimStore<Core = Replica<Paxos>>>(&mut self, cluster: &mut SimCluster<S>) {
        let Some(&new) = self.spares.first() else { return };
        let Some(old) = self.lost else {
            let view = cluster.world.view();
            let Some((leader, _)) = leader_among(&view, &self.members) else { return };
            self.lost = self.choose_victim(view.now, leader);
            if let Some(victim) = self.lost {
                cluster.world.destroy(victim);
            }
            return;
        };

        let is_done = replace(cluster, &self.members, old, new)
            .unwrap_or_else(|error| panic!("progress: {new} cannot replace {old}: {error}"));
        if is_done {
            self.members.retain(|node| *node != old);
            self.members.push(self.spares.remove(0));
            self.acknowledged.push(count_acknowledged(cluster.history()));
            self.lost = None;
        }
    }

    /// If a loss is due, returns the leader one time in three, and otherwise the oldest follower.
    fn choose_victim(&mut self, now: Time, leader: NodeId) -> Option<NodeId> {
        if now < self.next_loss || now >= self.fault_phase_end {
            return None;
        }
        self.next_loss = now.plus(self.rng.between(LOSS_INTERVAL.min, LOSS_INTERVAL.max));

        if self.rng.below(3) == 0 {
            self.lost_leaders += 1;
            Some(leader)
        } else {
            self.members.iter().copied().find(|node| *node != leader)
        }
    }

    /// Returns the count for [`SERVED_PROBE`], given the `total` of acknowledged operations.
    fn count_served(&self, total: u64) -> u64 {
        let next = self.acknowledged.iter().skip(1).chain([&total]);
        let served = self.acknowledged.iter().zip(next).map(|(start, end)| end - start);
        served.filter(|served| *served >= SERVED_OPERATIONS).count() as u64
    }
}

/// Takes the next step of replacing `old`, one of `members`, by `new`. Returns whether that is done.
pub fn replace<S: SimStore<Core = Replica<Paxos>>>(
    cluster: &mut SimCluster<S>,
    members: &[NodeId],
    old: NodeId,
    new: NodeId,
) -> Result<bool, String> {
    let view = cluster.world.view();
    let Some(new_core) = view.core(new) else { return Ok(false) };
    let Some(member) = Consensus::status(new_core.consensus()).member else { return Ok(false) };
    let nodes = [members, &[new]].concat();
    let Some((leader, status)) = leader_among(&view, &nodes) else { return Ok(false) };
    let Status { membership: Some(membership), peers, .. } = status else { return Ok(false) };

    let step = Replacement { old, new, member }.next_step(&membership, &peers);
    match step.map_err(|error| error.to_string())? {
        Step::Change(change) => {
            let request = Request::ChangeMembership { expected: membership.number, change };
            // Nobody waits for the reply: the next step follows from the leader's status.
            cluster.world.submit(leader, 0, request);
            Ok(false)
        }
        Step::Done => Ok(is_complete(&view, &membership)),
        Step::Wait { .. } => Ok(false),
    }
}

/// Returns the leader with the highest term among `nodes`, and its status.
fn leader_among(
    view: &ClusterView<'_, Replica<Paxos>>,
    nodes: &[NodeId],
) -> Option<(NodeId, Status)> {
    let status = |node: &NodeId| Some((*node, Consensus::status(view.core(*node)?.consensus())));
    let claims = nodes.iter().filter_map(status).filter(|(_, status)| status.role == Role::Leader);
    claims.max_by_key(|(_, status)| status.term)
}

/// Returns whether a majority has `membership` on disk. Until then the group cannot spare a disk.
fn is_complete(view: &ClusterView<'_, Replica<Paxos>>, membership: &Membership) -> bool {
    membership.is_quorum(|voter| {
        view.durable(voter).iter().rev().any(
            |(_, record)| matches!(record, NodeRecord::Membership(saved) if **saved == *membership),
        )
    })
}
