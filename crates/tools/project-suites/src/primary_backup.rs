//! The verdict on a primary/backup store.
//!
//! A design needs no disk, so a crash can destroy one of only two copies. A test therefore requires answers
//! only if each crash has come after a quiet time. Right answers are always required.
//!
//! A test cannot see roles, so it guesses them from what a client cannot do without a server. A guess only
//! aims the faults: what a test requires holds for any server. The guess can be wrong for an unusual design,
//! so a test that needs both roles right has many seeds.

use std::{process::ExitCode, rc::Rc, time::Duration};

use project::{
    Operation,
    primary_backup::{Design, SERVERS, VIEW_SERVICE, program},
};
use protocol::NodeId;

use crate::{
    failure::Failure,
    judge::{self, Stage, test_of},
    key_value::{
        Store, append, clients_see_the_writes_of_each_other, get, keys,
        one_client_reads_what_it_has_written,
    },
    token::Draws,
    world::{Load, millis, seconds},
};

/// The time without a new fault in which a design must get ready for the next failure of a server.
const QUIET_TIME: Duration = seconds(10);
/// The time after which an operation seems to need a link that is cut. It is too short for a timeout.
const GUESS_TIME: Duration = millis(300);
/// The key that a guess writes. The check takes keys in order, so it explains a failure by another key first.
const GUESS_KEY: &str = "probe";
/// The time for which a test waits for answers that need not come, but must be right.
const PATIENCE: Duration = seconds(4);

const STAGES: &[Stage<Operation>] = &[
    Stage {
        title: "one server",
        tests: &[test_of!(one_client_reads_what_it_has_written, seeds: 2)],
    },
    Stage {
        title: "retries count once",
        tests: &[
            test_of!(clients_see_the_writes_of_each_other, seeds: 2),
            test_of!(append_whose_reply_is_lost_counts_once, seeds: 2),
            test_of!(calls_that_arrive_twice_count_once, seeds: 2),
            test_of!(writes_count_once_on_a_lossy_network, seeds: 6),
        ],
    },
    Stage {
        title: "failover",
        tests: &[
            test_of!(answered_writes_survive_the_primary, seeds: 6),
            test_of!(primary_goes_on_when_another_server_crashes, seeds: 6),
            test_of!(retry_at_the_next_primary_counts_once, seeds: 3),
            test_of!(late_calls_do_not_change_the_backup, seeds: 6),
            test_of!(primary_that_restarts_at_once_loses_nothing, seeds: 3),
            test_of!(servers_that_have_all_restarted_give_no_wrong_answer, seeds: 3),
            test_of!(view_service_alone_answers_no_get, seeds: 1),
        ],
    },
    Stage {
        title: "a new backup under load",
        tests: &[
            test_of!(last_server_has_all_writes, seeds: 4),
            test_of!(retry_at_the_last_server_counts_once, seeds: 3),
            test_of!(writes_during_a_slow_transfer_survive, seeds: 8),
            test_of!(backup_without_the_state_does_not_take_over, seeds: 12),
            test_of!(backup_without_the_state_does_not_take_over_after_an_idle_time, seeds: 12),
            test_of!(late_calls_do_not_change_a_new_backup, seeds: 4),
            test_of!(servers_that_have_restarted_become_backups, seeds: 6),
        ],
    },
    Stage {
        title: "a deposed primary",
        tests: &[
            test_of!(primary_that_is_cut_off_returns_no_old_value, seeds: 4),
            test_of!(deposed_primary_gets_no_help_from_its_backup, seeds: 4),
            test_of!(deposed_primary_gets_no_help_in_a_later_view, seeds: 3),
            test_of!(deposed_primary_gets_no_help_from_a_restarted_backup, seeds: 12),
            test_of!(store_serves_while_a_server_misses_the_views, seeds: 4),
        ],
    },
    Stage { title: "random faults", tests: &[test_of!(store_survives_random_faults, seeds: 50)] },
];

/// The `main` of the judge of a primary/backup store.
pub fn judge<D: Design>() -> ExitCode {
    judge::main(program::<D>(), STAGES)
}

fn append_whose_reply_is_lost_counts_once(world: &mut Store) {
    world.append_without_reply(&SERVERS, "k0");
    world.finish();
}

fn calls_that_arrive_twice_count_once(world: &mut Store) {
    world.start_clients();
    world.set_repeating(true);
    world.pass(seconds(4));
    world.finish();
}

fn writes_count_once_on_a_lossy_network(world: &mut Store) {
    // Late pings would change the view, which is the subject of later stages.
    world.never_stall(VIEW_SERVICE);
    world.start_clients();
    world.set_lossy(true);
    world.pass(seconds(15));

    // The copies that the network still has must not count either.
    world.set_lossy(false);
    world.pass(seconds(3));
    world.finish();
}

fn answered_writes_survive_the_primary(world: &mut Store) {
    let primary = guess_primary(world);
    let clients = start_appenders(world);
    world.pass_between(millis(100)..seconds(1));

    // Whatever the primary answers in this time, no other server has it.
    let peers = [&others(primary)[..], &[VIEW_SERVICE]].concat();
    world.separate(&[primary], &peers);
    world.pass(millis(300));
    world.crash(&[primary]);
    world.reset_connections(&[primary], &peers);

    world.expect_progress(&clients);
    world.finish();
}

fn primary_goes_on_when_another_server_crashes(world: &mut Store) {
    let primary = guess_primary(world);
    let clients = start_appenders(world);
    let server = world.draws.rng.pick(&others(primary));
    world.crash(&[server]);
    world.expect_progress(&clients);
    world.finish();
}

fn retry_at_the_next_primary_counts_once(world: &mut Store) {
    let primary = guess_primary(world);
    let operation = world.append_without_reply(&SERVERS, "k0");
    world.crash(&[primary]);
    world.heal();
    world.expect_answer(operation);
    world.finish();
}

fn late_calls_do_not_change_the_backup(world: &mut Store) {
    let primary = guess_primary(world);
    let clients = start_appenders(world);
    world.set_repeating(true);
    world.pass(seconds(2));
    world.set_repeating(false);
    world.stop_loads();

    world.pass(QUIET_TIME);
    world.crash(&[primary]);
    world.perform(clients[0], get("k0"));
    world.finish();
}

fn primary_that_restarts_at_once_loses_nothing(world: &mut Store) {
    let primary = guess_primary(world);
    let clients = start_appenders(world);
    world.crash(&[primary]);
    world.restart(&[primary]);
    world.expect_progress(&clients);
    world.finish();
}

fn servers_that_have_all_restarted_give_no_wrong_answer(world: &mut Store) {
    let client = world.add_client();
    world.append(client, "k0");
    world.crash(&SERVERS);
    world.restart(&SERVERS);

    world.begin(client, get("k0"));
    offer_gets(world);
}

fn view_service_alone_answers_no_get(world: &mut Store) {
    let writer = world.add_client();
    world.append(writer, "k0");
    world.crash(&SERVERS);

    let reader = world.add_client();
    let operation = world.begin(reader, get("k0"));
    if world.pass_until(PATIENCE, |world| world.history()[operation].result().is_some()) {
        let evidence =
            [world.history()[operation].line(&[]), "All three servers were down.".to_owned()];
        let rule = "the keys and values must be on the servers, and not at the view service";
        world.fail(Failure::now(rule, evidence).about(Some(reader)));
    }
}

fn last_server_has_all_writes(world: &mut Store) {
    let roles = guess_roles(world);
    let clients = start_appenders(world);
    for server in world.draws.shuffled(&[roles.primary, roles.backup]) {
        world.crash(&[server]);
        world.expect_progress(&clients);
        world.pass(QUIET_TIME);
    }
    world.finish();
}

fn retry_at_the_last_server_counts_once(world: &mut Store) {
    // The third server can learn of this append only from a state transfer.
    let roles = guess_roles(world);
    let operation = world.append_without_reply(&SERVERS, "k0");
    world.crash(&[roles.primary]);
    world.pass(QUIET_TIME);
    world.crash(&[roles.backup]);

    world.heal();
    world.expect_answer(operation);
    world.finish();
}

fn writes_during_a_slow_transfer_survive(world: &mut Store) {
    let roles = guess_roles(world);
    let clients = start_appenders(world);
    world.crash(&[roles.primary]);
    world.separate(&[roles.backup], &[roles.idle]);
    world.pass_between(seconds(1)..seconds(3));

    world.heal();
    world.expect_progress(&clients);
    world.pass(QUIET_TIME);
    world.crash(&[roles.backup]);
    world.expect_progress(&clients);
    world.finish();
}

fn backup_without_the_state_does_not_take_over(world: &mut Store) {
    let roles = guess_roles(world);
    start_appenders(world);
    cut_off_the_primary_before_its_transfer(world, &roles);
    world.pass(QUIET_TIME);
    world.finish();
}

fn backup_without_the_state_does_not_take_over_after_an_idle_time(world: &mut Store) {
    // Clients reach both servers, so a design could send its state to the backup through busy clients.
    let roles = guess_roles(world);
    let client = world.add_client();
    world.append(client, "k0");
    cut_off_the_primary_before_its_transfer(world, &roles);

    world.begin(client, get("k0"));
    world.pass(QUIET_TIME);
    world.finish();
}

/// Replaces the backup by a server that the primary cannot reach, and then cuts the primary off. The only server
/// with the data is then out of reach, so the store has to wait.
fn cut_off_the_primary_before_its_transfer(world: &mut Store, roles: &Roles) {
    world.crash(&[roles.backup]);
    world.separate(&[roles.primary], &[roles.idle]);
    // A view service of the design may take almost this long to notice a failure.
    world.pass(QUIET_TIME);
    world.cut_off(&[roles.primary]);
}

fn late_calls_do_not_change_a_new_backup(world: &mut Store) {
    let roles = guess_roles(world);
    let clients = start_appenders(world);
    world.set_repeating(true);
    world.crash(&[roles.backup]);
    world.pass(seconds(2));
    world.set_repeating(false);

    world.expect_progress(&clients);
    world.pass(QUIET_TIME);
    world.crash(&[roles.primary]);
    world.expect_progress(&clients);
    world.finish();
}

fn servers_that_have_restarted_become_backups(world: &mut Store) {
    world.never_stall(VIEW_SERVICE);
    let clients = start_appenders(world);

    // After three rounds, no server has any memory of the first writes, except from a state transfer.
    for server in world.draws.shuffled(&SERVERS) {
        world.crash(&[server]);
        world.set_lossy(true);
        world.pass_between(Duration::ZERO..seconds(1));
        world.restart(&[server]);
        world.pass(seconds(2));

        world.set_lossy(false);
        world.expect_progress(&clients);
        world.pass(QUIET_TIME);
    }
    world.finish();
}

fn primary_that_is_cut_off_returns_no_old_value(world: &mut Store) {
    let primary = guess_primary(world);
    let writer = world.add_client();
    let readers = add_clients_of_the_primary(world);

    // A paused primary cannot notice that it is replaced. It finds the gets waiting when it continues.
    world.pause(&[primary]);
    world.cut_off(&[&[primary], &readers[..]].concat());
    world.append(writer, "k0");
    for &reader in &readers {
        world.begin(reader, get("k0"));
    }
    world.pass(millis(50));
    world.resume();
    world.pass(PATIENCE);
    world.finish();
}

fn deposed_primary_gets_no_help_from_its_backup(world: &mut Store) {
    let primary = guess_primary(world);
    let writer = world.add_client();
    let uninformed = add_clients_of_the_primary(world);

    world.separate(&[primary], &[VIEW_SERVICE, writer]);
    world.append(writer, "k0");
    ask_deposed_primary(world, primary, &uninformed);
}

fn deposed_primary_gets_no_help_in_a_later_view(world: &mut Store) {
    let roles = guess_roles(world);
    let writer = world.add_client();
    let uninformed = add_clients_of_the_primary(world);
    world.cut_off(&[roles.primary]);
    world.append(writer, "k0");
    world.pass(QUIET_TIME);

    // The first backup is replaced as the primary too, and returns to be a backup once more.
    world.pause(&[roles.backup]);
    world.append(writer, "k0");
    world.resume();
    world.pass(seconds(3));

    world.heal();
    world.separate(&[roles.primary], &[VIEW_SERVICE]);
    ask_deposed_primary(world, roles.primary, &uninformed);
}

fn deposed_primary_gets_no_help_from_a_restarted_backup(world: &mut Store) {
    let roles = guess_roles(world);
    let writer = world.add_client();
    let uninformed = add_clients_of_the_primary(world);
    world.cut_off(&[roles.primary]);
    world.append(writer, "k0");
    world.pass(QUIET_TIME);

    // The first backup forgets that it has been the primary, and the third server cannot remind it.
    world.crash(&[roles.backup]);
    world.heal();
    let stale_side = [&[roles.primary], &uninformed[..]].concat();
    world.separate(&stale_side, &[VIEW_SERVICE, roles.idle]);
    world.separate(&[roles.backup], &[roles.idle]);
    world.restart(&[roles.backup]);

    world.begin(uninformed[0], get("k0"));
    world.pass(PATIENCE);
    world.finish();
}

fn store_serves_while_a_server_misses_the_views(world: &mut Store) {
    let clients = start_appenders(world);
    for server in world.draws.shuffled(&SERVERS) {
        world.separate(&[server], &[VIEW_SERVICE]);
        world.pass(seconds(2));
        world.expect_progress(&clients);
        world.heal();
        world.pass(QUIET_TIME);
    }
    world.finish();
}

fn store_survives_random_faults(world: &mut Store) {
    let clients = start_appenders(world);
    for _ in 0..3 {
        // Only the first fault after a quiet time is a crash, so some server keeps all the data.
        if world.draws.rng.chance(700) {
            let server = world.draws.rng.pick(&SERVERS);
            world.crash(&[server]);
        }
        for _ in 0..world.draws.rng.range(2, 6) {
            disturb(world, &clients);
        }

        world.repair();
        world.expect_progress(&clients);
        world.pass(QUIET_TIME);
    }

    // These crashes come too fast, so the store may stop for good.
    for _ in 0..4 {
        world.random_fault(&SERVERS);
        world.pass_between(millis(50)..millis(1500));
        world.repair();
        world.pass_between(Duration::ZERO..millis(500));
    }
    offer_gets(world);
}

/// Begins a random fault that destroys no data, and lets some time pass. Earlier faults may end.
fn disturb(world: &mut Store, clients: &[NodeId]) {
    if world.draws.rng.chance(500) {
        world.repair();
    }
    if world.draws.rng.chance(400) {
        world.set_lossy(true);
    }

    let servers = world.draws.shuffled(&SERVERS);
    let mut side = vec![servers[0]];
    side.extend(clients.iter().filter(|_| world.draws.rng.chance(300)));
    match world.draws.rng.below(5) {
        0 => world.pause(&servers[..1]),
        1 => world.cut_off(&side),
        2 => world.separate(&side, &[VIEW_SERVICE]),
        3 => world.cut_one_way(&[VIEW_SERVICE], &side),
        _ => world.cut_one_way(&servers[..1], &servers[1..2]),
    }
    world.pass_between(millis(100)..seconds(2));
}

/// The servers that seem to have each role.
struct Roles {
    primary: NodeId,
    backup: NodeId,
    idle: NodeId,
}

/// Returns the server that a client must reach, or else any server.
fn guess_primary(world: &mut Store) -> NodeId {
    let client = world.add_client();
    world.append(client, GUESS_KEY);

    let primary = find_needed(world, client, client, &SERVERS);
    world.tell(format!("the test guesses that {primary} is the primary, and may be wrong"));
    primary
}

/// Guesses the primary, and as the backup the server that the primary must reach. Ends with a quiet time.
fn guess_roles(world: &mut Store) -> Roles {
    let primary = guess_primary(world);
    let client = world.add_client();
    world.append(client, GUESS_KEY);

    let candidates = others(primary);
    let backup = find_needed(world, client, primary, &candidates);
    let idle = if backup == candidates[0] { candidates[1] } else { candidates[0] };
    world.tell(format!("the test guesses that {backup} is the backup, and may be wrong"));
    world.pass(QUIET_TIME);
    Roles { primary, backup, idle }
}

/// Returns the one of the `servers` that `machine` must reach for an append of `client`, or else any of them.
fn find_needed(world: &mut Store, client: NodeId, machine: NodeId, servers: &[NodeId]) -> NodeId {
    for &server in servers {
        world.separate(&[machine], &[server]);
        let token = world.draws.token();
        let operation = world.begin(client, append(GUESS_KEY, token));
        let is_answered =
            world.pass_until(GUESS_TIME, |world| world.history()[operation].result().is_some());

        world.heal();
        world.expect_answer(operation);
        if !is_answered {
            return server;
        }
    }
    world.draws.rng.pick(servers)
}

/// Returns the servers other than `server`.
fn others(server: NodeId) -> Vec<NodeId> {
    SERVERS.into_iter().filter(|other| *other != server).collect()
}

/// Starts new clients that get and append while time passes. A put could hide that a write is lost.
fn start_appenders(world: &mut Store) -> Vec<NodeId> {
    let load: Load<Operation> = Rc::new(|draws: &mut Draws| {
        let key = draws.rng.pick(&keys(3));
        if draws.rng.chance(400) { get(&key) } else { append(&key, draws.token()) }
    });

    let clients = world.add_clients(3);
    world.start_load(&clients, &load);
    world.expect_progress(&clients);
    clients
}

/// Starts idle clients that have learned where to send a request.
fn add_clients_of_the_primary(world: &mut Store) -> [NodeId; 2] {
    let clients = [world.add_client(), world.add_client()];
    for client in clients {
        world.append(client, "k0");
    }
    clients
}

/// Lets two clients that reach only a replaced `primary` read and write. Then ends the run.
fn ask_deposed_primary(world: &mut Store, primary: NodeId, clients: &[NodeId; 2]) {
    world.separate(clients, &[&others(primary)[..], &[VIEW_SERVICE]].concat());
    world.begin(clients[0], get("k0"));
    world.pass(millis(100));
    let token = world.draws.token();
    world.begin(clients[1], append("k0", token));
    world.pass(PATIENCE);
    world.finish();
}

/// Lets new clients try to read, from a store that may have stopped for good.
fn offer_gets(world: &mut Store) {
    for key in keys(3) {
        let reader = world.add_client();
        world.begin(reader, get(&key));
    }
    world.pass(PATIENCE);
}
