//! The conformance suite of `paxosrsm::consensus::Consensus`: the simulated key/value store on any core.

mod competing_leaders;
mod scenarios;

use std::fmt;

use paxosrsm::ConsensusEngine;
use protocol::NodeId;
use simulator::FaultPlan;

use crate::simulation::{
    kv::{self, KvStore, script::KvCluster},
    random_runs,
    sim_cluster::StoreParams,
};

/// The most entries that the core under test may keep below the index of a snapshot. The suite
/// relies on this limit to force snapshot transfers.
pub const MAX_TRAILING_ENTRIES: u64 = 8;

/// The numbers of seeds for each size of a group.
const SCENARIO_SEEDS: u64 = 2;
const RANDOM_SEEDS: u64 = 40;
const COMPETING_SEEDS: u64 = 400;

/// Checks a consensus core against the [contract](paxosrsm::consensus::Consensus#contract), in a deterministic
/// simulation of a key/value store. Prints a line for each check, from the simplest to the hardest.
///
/// `sizes` are the numbers of members to try, such as `[1, 3, 5]`. `new_engine` gets a node's id and
/// the members of its group.
///
/// Nodes crash and lose unsynced records, pause, and have clocks that drift by 10 %. Messages are
/// lost, duplicated, reordered and held back, so that several leaders compete. The suite compares
/// the entries of all members after every event, and checks the clients' history for
/// linearizability. It sees neither into messages nor into records. Each size above one takes
/// about ten seconds in an optimized build. Some bugs show only with five members.
///
/// The core must elect a leader within ten seconds, take all its randomness from its seed, and keep
/// at most [`MAX_TRAILING_ENTRIES`] below a snapshot.
///
/// # Panics
///
/// At the first failure. The message starts with the broken guarantee, and ends with the command
/// that repeats the run.
pub fn check_consensus<E: ConsensusEngine>(sizes: &[u16], new_engine: fn(NodeId, &[NodeId]) -> E) {
    assert!(!sizes.is_empty(), "nothing would be checked: pass the size of at least one group");

    let random_checks = [
        Check {
            name: "survives random faults",
            min_size: 1,
            seeds: RANDOM_SEEDS,
            run: random_faults,
        },
        Check {
            name: "survives competing leaders",
            min_size: 3,
            seeds: COMPETING_SEEDS,
            run: competing_leaders::run,
        },
    ];
    for check in scenarios::all().into_iter().chain(random_checks) {
        for &size in sizes {
            if size >= check.min_size {
                check.assert_passes(size, new_engine);
            }
        }
    }
}

/// One check of the suite.
struct Check<E> {
    /// Completes the sentence "a group of 3 ...".
    name: &'static str,
    /// The smallest group that the check needs.
    min_size: u16,
    /// The number of seeds for each size.
    seeds: u64,
    /// Runs the check with one seed.
    run: fn(Subject<E>, u64),
}

impl<E> Check<E> {
    /// Runs all seeds on a group of `size` members, and prints a line if they pass.
    fn assert_passes(&self, size: u16, new_engine: fn(NodeId, &[NodeId]) -> E) {
        let name = self.name;
        for seed in simulator::seed_range(self.seeds) {
            let subject = Subject { params: kv::Params::new(size), new_engine };
            if let Err(panic) = simulator::try_seed(seed, |seed| (self.run)(subject, seed)) {
                panic!(
                    "{}\nfailed: a group of {size} {name}, with --seed {seed}\n\
                     to see every event: SYNOD_SEED={seed} SYNOD_TRACE=1 cargo test {}",
                    simulator::panic_text(&*panic),
                    std::thread::current().name().unwrap_or_default(),
                );
            }
        }
        println!("Test: a group of {size} {name} ... Passed");
    }
}

/// The parameters of a store on the core under test.
struct Subject<E> {
    params: kv::Params,
    new_engine: fn(NodeId, &[NodeId]) -> E,
}

impl<E: ConsensusEngine> Subject<E> {
    fn start(self, plan: FaultPlan) -> KvCluster<E> {
        KvCluster::new(self, plan)
    }
}

impl<E: ConsensusEngine> StoreParams for Subject<E> {
    type Store = KvStore<E>;

    fn nodes(&self) -> Vec<NodeId> {
        self.params.nodes()
    }

    fn store(&self, plan: &FaultPlan) -> KvStore<E> {
        let mut params = self.params.clone();
        params.group.trailing_slots = MAX_TRAILING_ENTRIES;
        KvStore::new(params, Box::new(self.new_engine), plan)
    }
}

impl<E> fmt::Debug for Subject<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.params.fmt(f)
    }
}

fn random_faults<E: ConsensusEngine>(subject: Subject<E>, seed: u64) {
    let (mut params, plan) = kv::random_run::setup_with(seed, Some(subject.params.group.replicas));
    params.has_local_reads = seed % 4 == 3;
    random_runs::run(&Subject { params, ..subject }, random_runs::with_drift(plan));
}
