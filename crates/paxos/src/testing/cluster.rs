//! One simulated run: the clients and the choice of faults.

use std::{collections::BTreeSet, time::Duration};

use protocol::{NodeId, Rng, Time};

use super::{
    Coverage, Members, State,
    history::History,
    operator::{Operator, index},
    replica::{Input, Replica},
    world::{FaultRates, Schedule, Step, World},
};
use crate::{Config, Message, Tuning, core::invariants::InvariantChecker};

/// The time during which faults occur.
const FAULT_PHASE: Duration = Duration::from_secs(5);
/// With an operator, the faults go on until this many lost nodes are replaced, or for at most
/// [`MAX_FAULT_PHASE`].
const REPLACEMENTS: u64 = 3;
const MAX_FAULT_PHASE: Duration = Duration::from_secs(180);
/// The time after the fault phase within which the group must have recovered.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

struct Cluster<'a> {
    world: World<'a>,
    /// The replicas of the nodes 1, 2, and so on.
    replicas: Vec<Replica>,
    operator: Operator,
    has_operator: bool,
    fault_phase: Duration,
    command: fn(&mut Rng) -> Vec<u8>,
    /// Set once the faults have ended.
    progress_at_healing: Option<Progress>,
}

/// How much the group has served.
#[derive(Clone, Copy)]
struct Progress {
    last_index: u64,
    reads: u64,
}

/// Runs one seed and adds its counts to `report`. Panics if an invariant is violated.
pub(super) fn run(
    seed: u64,
    members: Members,
    command: fn(&mut Rng) -> Vec<u8>,
    new_state: &dyn Fn() -> Box<dyn State>,
    report: &mut Coverage,
) {
    let has_operator = members == Members::Changing;
    let mut rng = Rng::new(seed);
    let mut replicas: Vec<_> =
        random_configs(seed, &mut rng).into_iter().map(Replica::new).collect();
    let mut world = World {
        now: Time::ZERO,
        rates: FaultRates {
            loss: rng.pick(&[0, 0, 10, 100]),
            duplication: rng.pick(&[0, 30, 300]),
            long_delay: rng.pick(&[0, 10, 100]),
            true_report: rng.pick(&[0, 1000, 1000]),
            false_report: rng.pick(&[0, 5, 50]),
            disk_stall: rng.pick(&[0, 5]),
            slow_load: rng.pick(&[0, 300]),
            refused_snapshot: rng.pick(&[0, 400]),
            crash: rng.pick(&[0, 1, 3]),
            crash_at_change: if has_operator { rng.pick(&[0, 70, 150]) } else { 0 },
        },
        latency_millis: rng.pick(&[1, 3, 15]),
        rng,
        history: History::default(),
        checker: InvariantChecker::default(),
        operations: 0,
        elections: 0,
        report,
        new_state,
        to_repeat: Vec::new(),
        steps: Schedule::new(),
        cut_links: BTreeSet::new(),
    };

    if replicas[0].config().can_found_with_majority {
        // A minority of the founders starts late.
        let majority = replicas.len() / 2 + 1;
        for replica in &mut replicas[majority..] {
            replica.pause_until(world.within(4000), &world);
        }
    }

    world.steps.insert(Time::ZERO, Step::SendRequests);
    let first_fault = world.within(1000);
    world.steps.insert(first_fault, Step::InjectFault);
    if has_operator {
        world.steps.insert(Time::ZERO, Step::Operate);
    }

    let mut cluster = Cluster {
        world,
        replicas,
        operator: Operator::default(),
        has_operator,
        fault_phase: if has_operator { MAX_FAULT_PHASE } else { FAULT_PHASE },
        command,
        progress_at_healing: None,
    };
    while !cluster.is_quiescent() {
        cluster.step();
    }
    cluster.hang_leader();

    let World { report, history, checker, .. } = cluster.world;
    report.commands += history.committed_count();
    for (slot, value) in checker.decisions() {
        if value.is_membership() && checker.ballots_of_chosen(slot) > 1 {
            report.recovered_memberships += 1;
        }
    }
}

/// Returns the configuration of each member. Small limits make rare paths common.
fn random_configs(seed: u64, rng: &mut Rng) -> Vec<Config> {
    let members = (1..=rng.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5])).map(NodeId);
    let mut config = Config::new(NodeId(1), members.clone())
        .with_addresses(members.clone().map(|node| (node, node)));
    if rng.chance(500) {
        config.tuning.heartbeat_interval /= 3;
        config.tuning.election_timeout /= 4;
        config.tuning.probe_timeout /= 3;
    }
    config.request_timeout = Duration::from_millis(rng.pick(&[100, 1000, 5000]));
    config.compact_after = rng.pick(&[200, 2000, config.compact_after]);
    config.tuning.max_batch_commands = rng.pick(&[2, config.tuning.max_batch_commands]);
    config.tuning.max_queue_commands = rng.pick(&[8, config.tuning.max_queue_commands]);
    config.tuning.max_page_bytes = rng.pick(&[100, config.tuning.max_page_bytes]);
    config.tuning.max_held_bytes = rng.pick(&[500, 3000, config.tuning.max_held_bytes]);
    config.can_found_with_majority = seed % 7 == 6;

    // The members may differ in the remaining options.
    let lease_per_mille = rng.pick(&[0, 700, 1000]);
    let member = |me| Config {
        me,
        can_lead: me != NodeId(2) || seed % 5 != 4,
        tuning: Tuning { trailing_slots: rng.pick(&[0, 0, 3, 50]), ..config.tuning },
        leader_lease: rng.chance(lease_per_mille),
        ..config.clone()
    };
    members.map(member).collect()
}

impl Cluster<'_> {
    /// Advances the clock to the next thing that happens, and carries it out.
    fn step(&mut self) {
        let wake_times = self.replicas.iter().map(Replica::wake_time);
        let next = wake_times.chain(self.world.steps.next_time()).min();
        let now = self.world.now.max(next.expect("the clients' next step is always scheduled"));
        self.world.now = now;
        assert!(
            now.since(Time::ZERO) < self.fault_phase + RECOVERY_LIMIT,
            "progress: the group has not recovered {RECOVERY_LIMIT:?} after the last fault\n\
             the unfinished task of the operator: {:?}\n{}",
            self.operator.task,
            self.describe_replicas(),
        );

        let has_faults = now.since(Time::ZERO) < self.fault_phase;
        match self.world.steps.pop_due(now) {
            Some(Step::Deliver(message)) => self.deliver(message),
            Some(Step::SendRequests) => self.send_requests(),
            Some(Step::Operate) => self.operate(has_faults),
            Some(Step::RestoreDisk(node)) => {
                self.replicas[index(node)].restore_disk(&mut self.world);
            }
            Some(Step::InjectFault) if has_faults => self.inject_fault(),
            Some(Step::InjectFault) => self.end_faults(),
            None => {}
        }

        for replica in &mut self.replicas {
            if replica.wake_time() <= now {
                replica.wake(&mut self.world);
            }
        }
    }

    /// Lets the program of the settled group's leader hang, until another node has served.
    fn hang_leader(&mut self) {
        let Some(newest) = self.world.checker.memberships().newest() else { return };
        let can_lead = |voter: &&NodeId| self.replicas[index(**voter)].config().can_lead;
        let candidates: Vec<_> =
            newest.voters.keys().filter(can_lead).map(|voter| index(*voter)).collect();
        let leader = candidates.iter().copied().find(|i| self.replicas[*i].is_leader());
        let (Some(leader), 2..) = (leader, candidates.len()) else { return };

        self.world.report.hung_leaders += 1;
        self.fault_phase = self.world.now.since(Time::ZERO);
        self.replicas[leader].push(self.world.now, Input::Hang);
        self.end_faults();
        while !self.has_recovered() {
            self.step();
        }

        self.replicas[leader].push(self.world.now, Input::Resume);
        while !self.is_quiescent() {
            self.step();
        }
    }

    fn describe_replicas(&self) -> String {
        let lines: Vec<_> = self.running().map(|i| self.replicas[i].describe()).collect();
        lines.join("\n")
    }

    fn end_faults(&mut self) {
        let world = &mut self.world;
        world.trace(format_args!("the faults end"));
        world.rates = FaultRates::default();
        world.cut_links.clear();
        self.progress_at_healing =
            Some(Progress { last_index: world.history.last_index(), reads: world.report.reads });
    }

    /// Passes `message` to its recipient, and may tell its sender that the connection broke.
    fn deliver(&mut self, message: Message) {
        let world = &mut self.world;
        let from = message.from();
        let to = message.to();

        let is_running = self.replicas[index(to)].is_running();
        let rate = if is_running { world.rates.false_report } else { world.rates.true_report };
        if world.rng.chance(rate) {
            if is_running {
                world.report.false_unreachable_reports += 1;
            } else {
                world.report.unreachable_reports += 1;
            }
            self.replicas[index(from)].push(world.now, Input::Unreachable(to));
        }

        self.replicas[index(to)].push(world.now, Input::Message(message));
    }

    /// Lets the operator go on with a task. New ones begin only during the faults.
    fn operate(&mut self, has_faults: bool) {
        let next = self.world.within(100);
        let target = self.pick_replica(950);
        self.world.steps.insert(next, Step::Operate);

        self.operator.advance(target, &mut self.replicas, &mut self.world);
        if self.operator.replaced_lost_nodes >= REPLACEMENTS {
            self.fault_phase = self.fault_phase.min(self.world.now.since(Time::ZERO));
        } else if has_faults {
            self.operator.start_task(&mut self.replicas, &mut self.world);
        }
    }

    /// Returns whether the group has committed a command and answered a read since the faults ended,
    /// and the operator's last task is done.
    fn has_recovered(&self) -> bool {
        let Some(at_healing) = self.progress_at_healing else { return false };
        self.operator.is_idle()
            && self.world.history.last_index() > at_healing.last_index
            && self.world.report.reads > at_healing.reads
    }

    fn is_quiescent(&self) -> bool {
        self.has_recovered() && self.running().all(|i| self.replicas[i].is_settled(&self.world))
    }

    /// Returns the indexes of the replicas that are neither lost nor stopped for good.
    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.replicas.len()).filter(|i| !self.replicas[*i].is_gone())
    }

    /// Returns the index of a random replica. Prefers those that consider themselves the leader,
    /// which includes deposed leaders.
    fn pick_replica(&mut self, leader_per_mille: u64) -> usize {
        let running: Vec<_> = self.running().collect();
        let leaders: Vec<_> =
            running.iter().copied().filter(|i| self.replicas[*i].is_leader()).collect();
        let rng = &mut self.world.rng;
        let is_leader = !leaders.is_empty() && rng.chance(leader_per_mille);
        rng.pick(if is_leader { &leaders } else { &running })
    }

    /// Sends a few commands and reads to one node.
    fn send_requests(&mut self) {
        let next = self.world.within(40);
        self.world.steps.insert(next, Step::SendRequests);
        if self.has_recovered() {
            return;
        }

        let target = self.pick_replica(850);
        let world = &mut self.world;
        for _ in 0..world.rng.range(1, 6) {
            let input = if world.rng.chance(400) {
                Input::Read { must_see: world.history.last_index() }
            } else if let Some(id) = world.to_repeat.pop_if(|_| world.rng.chance(500)) {
                world.report.repeated_commands += 1;
                Input::Propose(world.history.command(id).to_vec())
            } else {
                Input::Propose((self.command)(&mut world.rng))
            };
            self.replicas[target].push(world.now, input);
        }
    }

    /// Returns whether the group would refuse `replica` on an empty disk.
    fn can_empty_disk(&self, replica: &Replica) -> bool {
        // A peer can refuse an empty disk only if the group was founded, and it has its own disk. The
        // only founder would found a new group, and a node that is not added yet is simply new.
        let newest = self.world.checker.memberships().newest();
        self.world.history.last_index() > 0
            && !replica.config().can_found_with_majority
            && replica.config().members.len() != 1
            && newest.is_some_and(|membership| membership.member(replica.id()).is_some())
            && self.replicas.iter().all(Replica::has_own_disk)
    }

    /// Returns whether `replica` could get its state back from a peer.
    fn can_damage_state(&self, replica: &Replica) -> bool {
        // A state that is at least as new must remain, and an operator might remove its node.
        let mut peers = self.replicas.iter().filter(|peer| peer.id() != replica.id());
        !self.has_operator && peers.any(|peer| peer.saved_index() >= replica.saved_index())
    }

    /// Causes one random fault, or mends the network, and schedules the next fault.
    fn inject_fault(&mut self) {
        let target = self.pick_replica(500);
        let other = self.pick_replica(0);
        let next = self.world.within(600);
        self.world.steps.insert(next, Step::InjectFault);

        let node = self.replicas[target].id();
        let peer = self.replicas[other].id();
        let can_empty_disk = self.can_empty_disk(&self.replicas[target]);
        let can_damage_state = self.can_damage_state(&self.replicas[target]);
        let world = &mut self.world;
        match world.rng.below(20) {
            0 => {
                for replica in &mut self.replicas {
                    replica.crash(world);
                }
            }
            1 | 2 if can_damage_state => self.replicas[target].restart_without_state(world),
            1..=3 => self.replicas[target].crash(world),
            4 if can_empty_disk => self.replicas[target].restart_on_empty_disk(world),
            5 | 6 => self.replicas[target].pause_until(world.within(1500), world),
            7..=9 => {
                // Either the node alone, or the node and the peer, are cut off from the others.
                let side = [node, world.rng.pick(&[node, peer])];
                let others = self.replicas.iter().map(Replica::id).filter(|id| !side.contains(id));
                world.cut_links.clear();
                for far in others {
                    for near in side {
                        world.cut_links.extend([(near, far), (far, near)]);
                    }
                }
            }
            10 => {
                let one_way = world.rng.pick(&[(node, peer), (peer, node)]);
                world.cut_links.insert(one_way);
            }
            11 | 12 => self.replicas[target].push(world.now, Input::TransferLeadership(peer)),
            13 | 14 => {
                world.report.hangs += 1;
                self.replicas[target].push(world.now, Input::Hang);
                self.replicas[target].push(world.within(3000), Input::Resume);
            }
            _ => world.cut_links.clear(),
        }
    }
}
