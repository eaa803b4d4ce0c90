//! Runs one seed: founds a store, and takes it through several *episodes*.
//!
//! An episode is one [act](crate::acts) with random [faults](crate::faults). When it is over, the
//! [operator](crate::operator) must get the store healthy, and the [checks](crate::checks) must pass. The
//! [workload](crate::workload) runs throughout, on each node and on one remote client. So do the
//! users of two [gateways](crate::gateway).

use std::{fmt, sync::atomic::Ordering::Relaxed, time::Duration};

use cluster::{Config, registry::FIRST_SET};
use futures_util::future::join_all;
use protocol::Rng;
use tokio::task::LocalSet;
use tracing_subscriber::fmt::format::Writer;
use virtual_hardware::INTERRUPTED_SYNCS;
use virtual_time::{
    event_log::{HASH, IS_TRACING, tell},
    now,
};

use crate::{
    acts::{ACTS, Act},
    checks::{CONSTANT_KEYS, RemoteClient},
    gateway::RandomUsers,
    placement::Placement,
    world::{DOWN_AFTER, World},
};

/// The number of episodes with an act.
const EPISODES: usize = 4;
/// One seed in this many ends with a long outage of a set, which makes its run half as long again.
const SEEDS_PER_LONG_OUTAGE: u64 = 3;
/// The `--quota` of all nodes.
const QUOTA_BYTES: usize = 4 << 20;
/// The longest fault during an act that loses a disk. After [`DOWN_AFTER`] the group would remove a second
/// voter, and the lost disk could be half of those that remain.
const MAX_SHORT_FAULT: Duration = Duration::from_secs(3);
/// The longest fault during any other act.
const MAX_FAULT: Duration = Duration::from_secs(14);

/// What happens to the store that a seed draws.
#[derive(Clone, Copy)]
pub enum Scenario {
    /// Random acts and faults.
    Episodes,
    /// Each sync takes this long, and the store must [keep working](crate::slow_disks).
    SlowDisks(Duration),
}

/// Runs and checks one seed, prints a summary, and ends the process.
pub fn run(seed: u64, scenario: Scenario) -> ! {
    virtual_time::take_over_process(seed);
    if IS_TRACING.load(Relaxed) {
        let time: fn(&mut Writer<'_>) -> fmt::Result =
            |out| write!(out, "{:>8.3}", now().as_secs_f64());
        tracing_subscriber::fmt().with_ansi(false).with_timer(time).init();
    }

    // One runtime runs all machines, so time jumps from event to event.
    LocalSet::new().block_on(&virtual_time::new_runtime(), async move {
        virtual_time::begin_run().await;
        match scenario {
            Scenario::Episodes => run_episodes(seed).await,
            Scenario::SlowDisks(sync_time) => run_with_slow_disks(seed, sync_time).await,
        }
        // The nodes are still running, and the runtime would drop them outside of the simulation.
        std::process::exit(0)
    })
}

async fn run_episodes(seed: u64) {
    let rng = Rng::new(seed).fork(0x51_0D);
    // Successive seeds begin with different acts, each in a store in which most can go wrong.
    let first = ACTS[seed as usize % ACTS.len()];
    let world = found_store(first, rng).await;
    let mut remote = world.remote_client().await;
    let mut users = world.random_users().await;
    let observer = world.add_observer();
    world.check_status_from_afar(&observer).await;

    for episode in 0..EPISODES {
        let act = if episode == 0 { first } else { world.pick(&ACTS) };
        world.episode.set(episode);
        tell(&format!("episode {episode}: {act:?}"));
        tokio::select! {
            biased;
            () = disturb_throughout(&world, act) => {}
            never = world.keep_checking_status(&observer) => never,
        }
        end_episode(&world, &mut remote, &mut users).await;
    }

    // With one set, no group would be left to wait for the other.
    let has_long_outage = (seed + 1).is_multiple_of(SEEDS_PER_LONG_OUTAGE)
        && world.machines().iter().any(|machine| machine.set().is_some_and(|set| set > FIRST_SET));
    if has_long_outage {
        tell("last episode: a long outage");
        world.check_gateway_rules().await;
        world.long_outage(&remote.client, (seed / SEEDS_PER_LONG_OUTAGE) as usize).await;
        end_episode(&world, &mut remote, &mut users).await;
    }

    world.workload.end_history();
    print_summary(seed, &world, has_long_outage);
}

async fn run_with_slow_disks(seed: u64, sync_time: Duration) {
    // Every other store has the six machines of `CutLinks`, and so mostly two groups.
    let shape = if seed.is_multiple_of(2) { Act::Wait } else { Act::CutLinks };
    let world = found_store(shape, Rng::new(seed).fork(0x51_0D)).await;
    world.slow_disks(sync_time, world.check_store_is_only_slow()).await;

    let report = world.converge().await;
    world.check_survives_loss(&report).await;
    world.workload.end_history();

    let has_long_outage = false;
    print_summary(seed, &world, has_long_outage);
}

/// Draws a store that suits the `first` act, starts it, and writes its constant keys.
async fn found_store(first: Act, mut rng: Rng) -> World {
    let nodes = match first {
        Act::Remove | Act::CutLinks | Act::MountLate | Act::LoseMajority => 6,
        Act::MoveAddresses => 4,
        _ => rng.pick(&[3, 3, 4, 4, 6, 7]),
    };
    // With five replicas there is mostly one set, and it would survive a disk that is replaced too
    // early.
    let mut draws = rng.fork(3);
    let has_five = draws.chance(if nodes == 6 { 150 } else { 500 }) && first != Act::ReplaceDisks;
    let replicas = if has_five { 5 } else { 3 };
    let placement = Placement::draw(&mut draws, nodes, replicas);
    let zones = placement.first_zones.clone();
    tell(&format!("{replicas} replicas, on machines in the zones {zones:?}"));

    // The keys of a large store do not fit into one group.
    let is_large =
        zones.len() >= 2 * replicas && rng.chance(if first == Act::Remove { 800 } else { 150 });
    let options = Config {
        replicas: Some(replicas),
        down_after: DOWN_AFTER,
        leader_lease: rng.chance(250),
        quota_bytes: QUOTA_BYTES as u64,
        snapshot_bytes: if is_large { 256 << 10 } else { 16 << 10 },
        ..Config::new("")
    };

    let world = World::new(options, placement, rng);
    let machines: Vec<_> =
        zones.iter().map(|zone| world.add_machine(zone, world.empty_volume())).collect();
    world.update_join();
    for machine in &machines {
        world.start(machine);
    }
    world.found().await;

    let report = world.converge().await;
    let survives_zone = report.tolerance.is_some_and(|tolerance| tolerance.zones > 0);
    let is_spread = world.placement.mending_steps.get() == 0 && survives_zone;
    assert!(
        is_spread || !world.placement.is_balanced,
        "placement: the founding has not used the zones"
    );
    world.update_join();

    let value_bytes = if is_large { QUOTA_BYTES * 11 / 10 / CONSTANT_KEYS } else { 10 };
    world.write_constant_keys(&world.operator_client().await, value_bytes).await;
    world
}

/// Prints the hash of a run, and how often it has reached each rare state.
fn print_summary(seed: u64, world: &World, has_long_outage: bool) {
    let Placement { mending_steps, zone_losses, double_losses, .. } = &world.placement;
    let acknowledged = world.workload.acknowledged.get();
    let unknown = world.workload.unknown.get();
    println!(
        "seed {seed} hash {:016x} seconds {} acknowledged {acknowledged} unknown {unknown} gateway_commits {} interrupted_syncs {} long_outages {} mending_steps {} zone_losses {} double_losses {}",
        HASH.load(Relaxed),
        now().as_secs(),
        world.workload.gateway_commits.get(),
        INTERRUPTED_SYNCS.load(Relaxed),
        u8::from(has_long_outage),
        mending_steps.get(),
        zone_losses.get(),
        double_losses.get(),
    );
}

/// Lets the operator get the store healthy, and checks it.
async fn end_episode(world: &World, remote: &mut RemoteClient, users: &mut RandomUsers) {
    let report = world.converge().await;
    world.update_join();
    world.workload.resume_history();
    world.check_clients_work(remote).await;
    world.keep_users_connected(users).await;
    world.check_survives_loss(&report).await;
    world.converge().await;
}

/// Like [`disturb`], and may add a fault that lasts throughout.
async fn disturb_throughout(world: &World, act: Act) {
    // A lone voter, as after a recovery, uses its own clock.
    if act != Act::LoseMajority && world.chance(250) {
        world.wrong_clock(disturb(world, act)).await;
    } else if world.chance(250) {
        world.dead_addresses(disturb(world, act)).await;
    } else {
        disturb(world, act).await;
    }
}

/// Performs `act`, with up to three faults.
async fn disturb(world: &World, act: Act) {
    let count = match act {
        Act::Wait => 3,
        _ if act.allows_faults() => world.pick(&[0, 0, 1, 2]),
        _ => 0,
    };

    let loses_disk = matches!(act, Act::Remove | Act::Wipe | Act::ReplaceDisks | Act::MountLate);
    let fault = async |_| {
        world.wait_up_to(if act == Act::Add { 14_000 } else { 4000 }).await;
        let longest = if loses_disk { MAX_SHORT_FAULT } else { MAX_FAULT };
        world.random_fault(world.rng().between(Duration::ZERO, longest)).await;
    };
    tokio::join!(world.act(act, count > 0), join_all((0..count).map(fault)));
}
