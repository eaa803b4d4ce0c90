//! The parameters and the random fault plan of a run of the primary/backup store.

use std::time::Duration;

use protocol::{NodeId, Rng, Time};
use simulator::{DurationRange, Fault, FaultPlan, LONG_DELAY, SLOWDOWN, random_partition};
use viewservice::SERVICE_NODE;

use crate::workload::WorkloadParams;

#[derive(Clone, Debug)]
pub struct Params {
    /// The number of servers, not counting the view service.
    pub servers: u16,
    /// Whether servers log their state. Otherwise they restart empty.
    pub is_durable: bool,
    /// The log size that triggers a checkpoint.
    pub checkpoint_bytes: usize,
    /// The number of records between two checkpoints of the view service.
    pub view_checkpoint_interval: u64,
    pub workload: WorkloadParams,
}

impl Params {
    /// Returns the defaults: in-memory servers and scripted clients only.
    pub fn new(servers: u16) -> Self {
        Self {
            servers,
            is_durable: false,
            checkpoint_bytes: pbservice::internals::CHECKPOINT_BYTES,
            view_checkpoint_interval: viewservice::CHECKPOINT_INTERVAL,
            workload: WorkloadParams::SCRIPTED,
        }
    }

    /// Draws random parameters.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed).fork(0x9A_14_5E);
        let servers = rng.pick(&[1, 2, 2, 3, 3, 3, 4, 5]);
        let mut params =
            Self { workload: WorkloadParams::random(&mut rng, 7, 8), ..Self::new(servers) };
        params.workload.clients += 1;
        params.workload.mix.has_cas = false;

        params.is_durable = rng.chance(600);
        if rng.chance(800) {
            params.checkpoint_bytes = 500 << rng.below(8);
        }

        if rng.chance(300) {
            params.workload.stragglers = 1 << rng.below(7);
        }
        params.workload.timeout = Duration::from_millis(100 << rng.below(6));
        if rng.chance(150) {
            // Pad some values by up to 200 kB, so that a state transfer takes many chunks.
            params.workload.mix.padding_rate = 50 + rng.below(300);
            params.workload.mix.max_padding_bytes = 200_000;
        }

        params.view_checkpoint_interval = 1 << rng.below(8);
        params
    }

    pub fn servers(&self) -> Vec<NodeId> {
        (1..=self.servers).map(NodeId).collect()
    }

    /// Returns the ids of the view service and all servers.
    pub fn nodes(&self) -> Vec<NodeId> {
        [SERVICE_NODE].into_iter().chain(self.servers()).collect()
    }

    pub fn server_config(&self, me: NodeId) -> pbservice::Config {
        let mut config = pbservice::Config::new(me, format!("at {me}"));
        if self.is_durable {
            config = config.durable();
        }
        pbservice::Config { checkpoint_bytes: self.checkpoint_bytes, ..config }
    }
}

pub const FAULT_PHASE: Duration = Duration::from_millis(3000);

/// The longest time from the start of an [`Episode`] to its end.
const MAX_EPISODE: Duration = Duration::from_millis(1200);

/// The faults that are meant to cause view changes.
#[derive(Clone, Copy)]
enum FaultKind {
    CutFromViewService,
    CutBetweenServers,
    CrashServer,
    CrashViewService,
    Pause,
    SlowServer,
    SlowDisk,
    Partition,
    CrashAll,
    LongDelay,
    CutAndCrashPeer,
}

/// A seed picks its faults by their indexes, so another order would change every run.
const FAULT_KINDS: [FaultKind; 11] = [
    FaultKind::CutFromViewService,
    FaultKind::CutBetweenServers,
    FaultKind::CrashServer,
    FaultKind::CrashViewService,
    FaultKind::Pause,
    FaultKind::SlowServer,
    FaultKind::SlowDisk,
    FaultKind::Partition,
    FaultKind::CrashAll,
    FaultKind::LongDelay,
    FaultKind::CutAndCrashPeer,
];

/// One fault, with its time and its victims.
#[derive(Clone, Copy)]
struct Episode {
    kind: FaultKind,
    start: Time,
    end: Time,
    server: NodeId,
    /// The second server, for the kinds that need two.
    peer: NodeId,
    /// Whether a link is cut in both directions.
    is_bidirectional: bool,
}

impl Episode {
    /// Cuts a link for the time of this episode.
    fn cut(&self, from: NodeId, to: NodeId, plan: &mut FaultPlan) {
        plan.faults.push((self.start, Fault::Cut { from, to }));
        plan.faults.push((self.end, Fault::Heal));
        if self.is_bidirectional {
            plan.faults.push((self.start, Fault::Cut { from: to, to: from }));
        }
    }
}

/// Returns whether this seed uses faults that are timed to cause view changes.
pub fn targets_view_changes(seed: u64) -> bool {
    Rng::new(seed).fork(0x0017_7164).chance(650)
}

/// Draws the fault plan for `seed`.
pub fn random_plan(seed: u64, params: &Params) -> FaultPlan {
    let mut plan = FaultPlan::random(seed, &params.nodes(), FAULT_PHASE);
    if targets_view_changes(seed) {
        plan.faults.clear();
        add_view_change_faults(seed, params, &mut plan);
    }
    if !params.is_durable {
        // In-memory servers lose all data when they crash together, and the rest of such a run
        // tests little. Keep this fault for a few seeds only.
        plan.faults.retain(|(_, fault)| *fault != Fault::CrashAll || seed.is_multiple_of(8));
    }
    plan
}

/// Adds faults that last about as long as the failure detector's timeout. A server is then declared
/// dead and returns with a stale view.
fn add_view_change_faults(seed: u64, params: &Params, plan: &mut FaultPlan) {
    let mut rng = Rng::new(seed).fork(0x0017_7165);
    let servers = params.servers();
    let nodes = params.nodes();

    // A random bit set of fault kinds, with at least one bit set.
    let kind_count = FAULT_KINDS.len() as u64;
    let enabled_kinds = rng.next_u64() | (1 << rng.below(kind_count));
    let min_duration = Duration::from_millis(20 << rng.below(5));
    let pause = Duration::from_millis(50 << rng.below(5));
    plan.profile.call_timeout = Duration::from_millis(rng.pick(&[300, 300, 500, 1000]));

    let mut start = Time::ZERO.plus(Duration::from_millis(100 + rng.below(700)));
    while start < plan.fault_phase_end {
        let mut random_server = || rng.pick(&servers);
        let server = random_server();
        let peer = random_server();
        let kind_index = rng.below(kind_count);
        let end = start.plus(rng.between(min_duration, MAX_EPISODE));

        if enabled_kinds & (1 << kind_index) != 0 {
            let kind = FAULT_KINDS[kind_index as usize];
            let is_bidirectional = !rng.chance(300);
            let episode = Episode { kind, start, end, server, peer, is_bidirectional };
            add_fault(&mut rng, episode, &nodes, plan);

            let overlaps_next = rng.chance(300);
            if !overlaps_next {
                start = end;
            }
        }
        start = start.plus(rng.between(Duration::from_millis(10), pause * 2));
    }
    plan.faults.sort_by_key(|(start, _)| *start);
}

/// Adds one fault and its repair.
fn add_fault(rng: &mut Rng, episode: Episode, nodes: &[NodeId], plan: &mut FaultPlan) {
    let Episode { kind, start, end, server, peer, .. } = episode;
    match kind {
        FaultKind::CutFromViewService => {
            let is_outbound = rng.chance(500);
            if is_outbound {
                episode.cut(server, SERVICE_NODE, plan);
            } else {
                episode.cut(SERVICE_NODE, server, plan);
            }
            if rng.chance(500) {
                // Also delay forwards and their replies, so that they may span a view change.
                let max_delay = Duration::from_millis(20 << rng.below(5));
                let range = DurationRange::new(max_delay / 4, max_delay);
                let slow = |from, to| (start, Fault::Delay { from, to, range });
                plan.faults.extend([slow(server, peer), slow(peer, server)]);
            }
        }
        FaultKind::CutBetweenServers => episode.cut(server, peer, plan),
        FaultKind::CrashServer => {
            plan.faults.push((start, Fault::Crash(server)));
            plan.faults.push((end, Fault::Restart(server)));
        }
        FaultKind::CrashViewService => {
            plan.faults.push((start, Fault::Crash(SERVICE_NODE)));
            plan.faults.push((end, Fault::Restart(SERVICE_NODE)));
        }
        FaultKind::Pause => plan.faults.push((start, Fault::Pause(server, end.since(start)))),
        FaultKind::SlowServer => {
            plan.faults.push((start, Fault::Slow { node: server, factor: SLOWDOWN }));
            plan.faults.push((end, Fault::RestoreSpeed(server)));
        }
        FaultKind::SlowDisk => plan.faults.push((start, Fault::SlowDisk(server, end.since(start)))),
        FaultKind::Partition => {
            plan.faults.push((start, Fault::Partition(random_partition(rng, nodes))));
            plan.faults.push((end, Fault::Heal));
        }
        FaultKind::CrashAll => {
            plan.faults.push((start, Fault::CrashAll));
            for node in nodes {
                let restart_at = start.plus(rng.between(Duration::ZERO, end.since(start)));
                plan.faults.push((restart_at, Fault::Restart(*node)));
            }
        }
        FaultKind::LongDelay => {
            // Long enough for `peer` to be dropped from the view. The delayed messages may arrive
            // after it has become the backup again.
            let end =
                start.plus(rng.between(Duration::from_millis(1100), Duration::from_millis(2200)));
            plan.faults.push((start, Fault::Delay { from: server, to: peer, range: LONG_DELAY }));
            plan.faults.push((end, Fault::Heal));
        }
        FaultKind::CutAndCrashPeer => {
            // While `server` is being declared dead, `peer` crashes and restarts quickly.
            episode.cut(server, SERVICE_NODE, plan);
            let crash_at = start.plus(rng.between(Duration::ZERO, Duration::from_millis(400)));
            let restart_at =
                crash_at.plus(rng.between(Duration::from_millis(20), Duration::from_millis(300)));
            plan.faults.push((crash_at, Fault::Crash(peer)));
            plan.faults.push((restart_at, Fault::Restart(peer)));
        }
    }
}
