//! The verdict on a replicated store.
//!
//! A test cannot know which server leads. So it does to each server in turn what it wants to do to the leader.

use std::{process::ExitCode, rc::Rc};

use project::{
    Operation,
    replicated_store::{Design, SERVERS, program},
};
use protocol::NodeId;

use crate::{
    failure::Failure,
    judge::{self, Stage, test_of},
    key_value::{
        CLIENTS, Store, clients_see_the_writes_of_each_other, get, keys,
        one_client_reads_what_it_has_written, put, writes_count_once_on_a_lossy_network,
    },
    token::Draws,
    world::{Load, millis, seconds},
};

/// The size of a large value, in bytes.
const LARGE_VALUE_BYTES: usize = 8 << 10;
/// The number of keys that get large values.
const LARGE_KEYS: usize = 4;
/// The bytes of writes after which each server has been asked to compact its log several times.
const COMPACTING_BYTES: usize = 400 << 10;
/// The most that a server may have on its disk, in bytes, while the store holds less than 64 KiB.
const MAX_DISK_BYTES: u64 = 1 << 20;

const STAGES: &[Stage<Operation>] = &[
    Stage {
        title: "one client",
        tests: &[test_of!(one_client_reads_what_it_has_written, seeds: 2)],
    },
    Stage {
        title: "retries count once",
        tests: &[
            test_of!(clients_see_the_writes_of_each_other, seeds: 2),
            test_of!(append_whose_reply_is_lost_counts_once, seeds: 2),
            test_of!(writes_count_once_on_a_lossy_network, seeds: 10),
        ],
    },
    Stage {
        title: "partitions",
        tests: &[
            test_of!(two_servers_serve_while_the_third_is_cut_off, seeds: 8),
            test_of!(retry_at_another_leader_counts_once, seeds: 3),
            test_of!(server_that_is_cut_off_returns_no_old_value, seeds: 6),
        ],
    },
    Stage {
        title: "restarts of all",
        tests: &[
            test_of!(answered_writes_survive_power_cuts, seeds: 8),
            test_of!(retry_after_a_restart_of_all_counts_once, seeds: 2),
        ],
    },
    Stage {
        title: "a bounded log",
        tests: &[
            test_of!(disks_stay_small, seeds: 1),
            test_of!(snapshots_survive_power_cuts, seeds: 8),
            test_of!(log_is_compacted_only_after_the_snapshot_is_durable, seeds: 6),
            test_of!(server_that_was_down_catches_up, seeds: 8),
            test_of!(snapshot_counts_as_installed_only_once_it_is_durable, seeds: 6),
        ],
    },
    Stage { title: "random faults", tests: &[test_of!(store_survives_random_faults, seeds: 40)] },
];

/// The `main` of the judge of a replicated store.
pub fn judge<D: Design>() -> ExitCode {
    judge::main(program::<D>(), STAGES)
}

fn append_whose_reply_is_lost_counts_once(world: &mut Store) {
    world.append_without_reply(&SERVERS, "k0");
    world.finish();
}

fn two_servers_serve_while_the_third_is_cut_off(world: &mut Store) {
    let clients = world.start_clients();
    for server in world.draws.shuffled(&SERVERS) {
        world.cut_off(&[server]);
        world.expect_progress(&clients);
        world.pass(seconds(1));

        // The clients still reach this server, but it cannot help them.
        world.heal();
        world.pass(seconds(1));
        world.separate(&[server], &others(server));
        world.expect_progress(&clients);
        world.heal();
        world.pass(seconds(1));
    }
    world.finish();
}

fn retry_at_another_leader_counts_once(world: &mut Store) {
    for server in SERVERS {
        let operation = world.append_without_reply(&SERVERS, "k0");
        world.heal();
        world.cut_off(&[server]);
        world.expect_answer(operation);
        world.heal();
        world.pass(seconds(2));
    }
    world.finish();
}

fn server_that_is_cut_off_returns_no_old_value(world: &mut Store) {
    let writer = world.add_client();
    let readers = world.add_clients(CLIENTS);
    for server in [SERVERS, SERVERS].concat() {
        // The readers learn where to send a get.
        world.perform_all(&readers, readers.iter().map(|_| get("k0")));

        // A paused leader cannot notice that it is replaced. It finds the gets waiting when it continues.
        world.pause(&[server]);
        world.cut_off(&[&[server], &readers[..]].concat());
        world.append(writer, "k0");
        for &reader in &readers {
            world.begin(reader, get("k0"));
        }
        world.pass(millis(50));
        world.resume();
        world.pass(seconds(3));

        world.heal();
        world.stop_loads();
        world.pass(seconds(1));
    }
    world.finish();
}

fn answered_writes_survive_power_cuts(world: &mut Store) {
    let clients = world.start_clients();
    for _ in 0..4 {
        world.pass_between(millis(100)..seconds(1));
        world.crash_during_sync(&SERVERS);

        // Any two servers must be enough.
        let late = world.draws.rng.pick(&SERVERS);
        world.restart(&others(late));
        world.expect_progress(&clients);
        world.restart(&[late]);
    }
    world.finish();
}

fn retry_after_a_restart_of_all_counts_once(world: &mut Store) {
    world.append_without_reply(&SERVERS, "k0");
    world.crash(&SERVERS);
    world.finish();
}

fn disks_stay_small(world: &mut Store) {
    let writers = world.add_clients(CLIENTS);
    let bytes = 3 * MAX_DISK_BYTES as usize;
    write_large_values(world, &writers, bytes);
    world.pass(seconds(5));

    for server in SERVERS {
        let used = world.disk_bytes(server);
        if used > MAX_DISK_BYTES {
            let evidence = format!(
                "{server} has {} KiB on its disk. The clients have written {} KiB, but the store holds only {} KiB.",
                used >> 10,
                bytes >> 10,
                (LARGE_KEYS * LARGE_VALUE_BYTES) >> 10
            );
            let rule = "a server of a small store must have at most 1 MiB on its disk";
            world.fail(Failure::now(rule, [evidence]).about(Some(server)));
        }
    }
    world.finish();
}

fn snapshots_survive_power_cuts(world: &mut Store) {
    // Only the snapshots can remember this append, and that it was applied.
    let writers = world.add_clients(CLIENTS);
    world.append_without_reply(&SERVERS, "early");
    write_large_values(world, &writers, COMPACTING_BYTES);
    world.crash(&SERVERS);
    world.finish();

    // These power cuts meet servers that are taking a snapshot.
    let clients = world.start_clients();
    world.start_load(&writers, &large_load());
    for _ in 0..3 {
        world.pass_between(millis(300)..seconds(1));
        world.crash_during_sync(&SERVERS);
        world.restart(&SERVERS);
        world.expect_progress(&clients);
    }
    world.finish();
}

fn log_is_compacted_only_after_the_snapshot_is_durable(world: &mut Store) {
    let writers = world.add_clients(CLIENTS);
    world.start_load(&writers, &large_load());
    for _ in 0..2 {
        world.expect_progress(&writers);
        world.crash_after_own_logs_hang(seconds(2));
        world.restart(&SERVERS);
    }
    world.finish();
}

fn server_that_was_down_catches_up(world: &mut Store) {
    let writers = world.add_clients(CLIENTS);

    // After three rounds, the state of each server comes from the snapshot of another.
    for server in world.draws.shuffled(&SERVERS) {
        world.crash(&[server]);
        if server == SERVERS[0] {
            world.append_without_reply(&SERVERS, "early");
        }
        world.append(writers[0], "k0");
        write_large_values(world, &writers, COMPACTING_BYTES);
        world.restart(&[server]);
        world.pass(seconds(3));

        // The server must have saved what it has installed.
        world.crash(&[server]);
        world.restart(&[server]);
        world.pass(seconds(1));
    }
    world.finish();

    for server in SERVERS {
        world.crash(&[server]);
        world.read_all_keys();
        world.restart(&[server]);
    }
}

fn snapshot_counts_as_installed_only_once_it_is_durable(world: &mut Store) {
    let writers = world.add_clients(CLIENTS);
    for server in world.draws.shuffled(&SERVERS) {
        world.append(writers[0], "k0");
        world.crash(&[server]);
        write_large_values(world, &writers, COMPACTING_BYTES);

        // The server must install a peer's snapshot, but the sync of that snapshot never ends.
        world.restart(&[server]);
        world.crash_after_own_logs_hang(seconds(2));
        world.restart(&SERVERS);
        world.pass(seconds(1));
    }
    world.finish();
}

fn store_survives_random_faults(world: &mut Store) {
    let clients = world.start_clients();
    let writer = world.add_clients(1);
    world.start_load(&writer, &large_load());

    for _ in 0..6 {
        let is_lossy = world.draws.rng.chance(500);
        world.set_lossy(is_lossy);
        for _ in 0..world.draws.rng.range(1, 3) {
            world.random_fault(&SERVERS);
            world.pass_between(millis(100)..seconds(3));
        }
        world.repair();
        if world.draws.rng.chance(600) {
            world.expect_progress(&clients);
        }
    }
    world.finish();
}

/// Returns the servers other than `server`.
fn others(server: NodeId) -> Vec<NodeId> {
    SERVERS.into_iter().filter(|other| *other != server).collect()
}

/// Returns a load that overwrites a few keys with large values. The log grows, but the state does not.
fn large_load() -> Load<Operation> {
    Rc::new(|draws: &mut Draws| {
        let key = format!("large-{}", draws.rng.pick(&keys(LARGE_KEYS)));
        put(&key, draws.padded_token(LARGE_VALUE_BYTES))
    })
}

/// Has the idle `writers` write large values of `bytes` in total.
fn write_large_values(world: &mut Store, writers: &[NodeId], bytes: usize) {
    world.tell(format!("the clients write {} KiB", bytes >> 10));
    let load = large_load();
    let puts: Vec<_> = (0..bytes / LARGE_VALUE_BYTES).map(|_| load(&mut world.draws)).collect();
    world.perform_all(writers, puts);
}
