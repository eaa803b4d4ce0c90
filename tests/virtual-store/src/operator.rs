//! An operator who reads `synod status`, and does only what its sentences say.

use std::{rc::Rc, time::Duration};

use cluster::{
    health::{HealthLevel, Report},
    inspect,
};
use protocol::{Gid, NodeId};
use tokio::time::{Instant, sleep};
use virtual_time::event_log::tell;

use crate::{
    machine::Machine,
    storage::open_stopped,
    world::{TIMEOUT, World},
};

/// The time in which the store must get healthy, with the operator's help.
const CONVERGENCE_TIME: Duration = Duration::from_secs(90);
/// How long `status` must keep naming a step before the operator takes it.
const PATIENCE: Duration = Duration::from_secs(3);
/// The time between two runs of `status`.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// Parts of the sentences about a placement that survives less than was asked for.
const PLACEMENT_ADVICE: [&str; 2] = ["survive the loss of", "it takes five nodes"];
/// The most steps that a machine can need: it is given a zone, another is added, and it is removed.
const MENDING_STEPS_PER_MACHINE: usize = 3;

enum Step {
    Start(Rc<Machine>),
    /// Adds a node in none of these zones.
    AddNode(Vec<String>),
    GiveZone(Rc<Machine>),
    Remove(NodeId),
    Recover(Gid),
}

impl World {
    pub async fn status(&self) -> Report {
        inspect::cluster(&self.network, &self.addrs(), None, TIMEOUT).await
    }

    /// Follows `status` until it says healthy, and has no change under way and no step to suggest.
    /// Returns that report.
    pub async fn converge(&self) -> Report {
        let mut start = Instant::now();
        let mut last = String::new();
        let mut named_since = None;
        let mut mending_steps = 0;
        loop {
            let report = self.status().await;
            if report.summary() != last {
                last = report.summary();
                tell(&format!("status: {last}"));
            }

            let (advice, others): (Vec<&str>, Vec<&str>) = last
                .split("; ")
                .partition(|sentence| PLACEMENT_ADVICE.iter().any(|key| sentence.contains(key)));
            let repair = self.named_step(&others);
            let mending = self.named_step(&advice);
            let is_settled = repair.is_none() && self.is_at_rest(&report);
            let step = if is_settled {
                self.check_placement(&report, mending.is_some());
                // Even a careless operator wants to survive one failure.
                let is_fragile = report.tolerance.is_some_and(|tolerance| tolerance.nodes == 0);
                let wants_to_mend = self.placement.is_mended || is_fragile;
                if mending.is_none() || !wants_to_mend {
                    return report;
                }
                mending
            } else {
                repair
            };
            assert!(start.elapsed() < CONVERGENCE_TIME, "convergence: the store stays {last}");

            if step.is_none() {
                named_since = None;
            }
            if let Some(step) = step
                && named_since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE
            {
                named_since = None;
                self.take_step(step).await;
                // A poor placement can take many steps, and each is a change of its own.
                if is_settled {
                    self.placement.mending_steps.update(|count| count + 1);
                    start = Instant::now();
                    mending_steps += 1;
                    let limit = MENDING_STEPS_PER_MACHINE * self.machines().len();
                    assert!(mending_steps <= limit, "placement: the steps do not mend it: {last}");
                }
            }
            sleep(STATUS_INTERVAL).await;
        }
    }

    /// Returns whether the store is healthy, and is not about to change by itself.
    fn is_at_rest(&self, report: &Report) -> bool {
        // Enough spares are about to form a set.
        let has_enough_spares = report.idle.len() >= self.placement.replicas;
        if report.health.level != HealthLevel::Healthy || report.is_changing || has_enough_spares {
            return false;
        }

        // A process that is not listed is about to register, or to learn of its removal.
        let members =
            report.groups.iter().flat_map(|(_, group)| &group.nodes).map(|(node, _)| *node);
        let listed: Vec<_> = members.chain(report.idle.iter().map(|idle| idle.node)).collect();
        self.machines()
            .iter()
            .all(|machine| machine.node().is_some_and(|node| listed.contains(&node)))
    }

    /// Returns the first step in `sentences` that is possible.
    fn named_step(&self, sentences: &[&str]) -> Option<Step> {
        // A store that cannot be reached at all needs no advice.
        if sentences.iter().any(|sentence| sentence.contains("cannot reach a node")) {
            return self
                .machines()
                .into_iter()
                .find(|machine| !machine.is_running())
                .map(Step::Start);
        }
        sentences.iter().find_map(|sentence| self.step_in(sentence))
    }

    /// Returns the step that `sentence` names, if that step is possible.
    fn step_in(&self, sentence: &str) -> Option<Step> {
        let to_start = match sentence.split_once(": start ") {
            Some((subject, rest)) if rest.starts_with("it again") => {
                numbers(subject).last().copied().into_iter().collect()
            }
            Some((_, rest)) => numbers(rest),
            None => Vec::new(),
        };
        let stopped = |node| self.machine_of(node).filter(|machine| !machine.is_running());

        if let Some(machine) = to_start.into_iter().map(NodeId).find_map(stopped) {
            Some(Step::Start(machine))
        } else if sentence.contains("are lost for good") {
            let set = Gid(numbers(sentence)[0].into());
            (self.lost_set.get() == Some(set)).then_some(Step::Recover(set))
        } else if sentence.contains("add a node") || sentence.contains("add nodes") {
            let (_, rest) = sentence.split_once("other than ").unwrap_or_default();
            let zones = rest.split(',').next()?.split(" and ");
            Some(Step::AddNode(zones.map(str::to_owned).collect()))
        } else if let Some(text) = sentence.strip_suffix(" with --zone") {
            self.machine_of(NodeId(*numbers(text).last()?)).map(Step::GiveZone)
        } else {
            let (_, rest) = sentence.split_once("`synod node remove ")?;
            Some(Step::Remove(NodeId(numbers(rest)[0])))
        }
    }

    async fn take_step(&self, step: Step) {
        match step {
            Step::Start(machine) => {
                tell(&format!("the operator starts {machine}"));
                self.start(&machine);
            }
            Step::AddNode(zones) => {
                self.add_node(&zones.iter().map(String::as_str).collect::<Vec<_>>());
            }
            Step::GiveZone(machine) => {
                machine.zone.set(self.new_zone(&[]));
                tell(&format!("the operator restarts {machine} in zone {}", machine.zone.get()));
                machine.stop().await;
                machine.crash().await;
                self.start(&machine);
            }
            Step::Remove(node) => {
                let result = self.admin().await.expect("a node").remove(node).await;
                tell(&format!("the operator removes node {}: {result:?}", node.0));
            }
            Step::Recover(set) => self.recover_set(set).await,
        }
    }

    /// Stops the machines of a set that has lost its majority, and recovers the set from a
    /// survivor. Gives the set up if there is no survivor.
    async fn recover_set(&self, set: Gid) {
        self.lost_set.set(None);
        let machines = self.machines_of(Some(set));
        for machine in &machines {
            machine.stop().await;
            machine.crash().await;
        }

        let has_data = |machine: &Machine| open_stopped(machine.volume()).is_ok();
        match machines.iter().find(|machine| has_data(machine)) {
            Some(survivor) => self.recover(survivor).await,
            None => self.give_up(set).await,
        }

        for machine in &machines {
            self.start(machine);
        }
    }

    /// Runs `synod node recover`.
    async fn recover(&self, survivor: &Machine) {
        tell(&format!("the operator recovers {survivor}"));
        survivor.crash().await;
        let node = open_stopped(survivor.volume()).expect("it has data");
        let recovery = node.prepare(&self.network, &self.addrs(), TIMEOUT).await;
        let recovery =
            recovery.unwrap_or_else(|error| panic!("convergence: `recover` refuses: {error}"));
        recovery.save().expect("the disk is sound");
        survivor.crash().await;
    }

    /// Runs `synod shard leave --lost`.
    async fn give_up(&self, set: Gid) {
        tell(&format!("the operator gives {set} up"));
        self.has_lost_keys.set(true);
        let result = self.shardmaster().await.change(shardmaster::Change::DeclareLost(set)).await;
        result.expect("the first set works");
    }

    pub async fn shardmaster(&self) -> shardmaster::Client {
        let location =
            cluster::discover(&self.network, &self.addrs(), None, TIMEOUT).await.expect("a node");
        let connections = location.store(&self.network, 1).master().clone();
        shardmaster::Client::new(connections, self.rng().next_u64())
    }
}

fn numbers(text: &str) -> Vec<u16> {
    text.split(|letter: char| !letter.is_ascii_digit())
        .filter_map(|digits| digits.parse().ok())
        .collect()
}
