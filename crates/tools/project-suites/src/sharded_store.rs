//! The verdict on a sharded store.
//!
//! A test cannot see where a shard is. So it takes groups away, and looks at which keys are still served. It
//! cannot see how far a move has come either. So it holds a move up with a cut, or gives the move time to end.

mod operator;

use std::{process::ExitCode, time::Duration};

use project::{
    Operation,
    sharded_store::{Design, GROUPS, SHARDMASTER, SHARDS, members, program},
};
use protocol::{Gid, NodeId};
use shardmaster::ShardId;

use crate::{
    failure::Failure,
    judge::{self, Stage, test_of},
    key_value::{CLIENTS, Store, append, get, mixed_load, put},
    world::{millis, seconds},
};
use operator::{DESCRIBE_GROUP, Operator, Requirement};

/// The time in which a change must be complete, while all groups work.
const CHANGE_TIME: Duration = seconds(10);
/// The time in which most designs notice a change. No test requires that they do.
const NOTICE_TIME: Duration = millis(1500);

/// The size of a large value, in bytes.
const LARGE_VALUE_BYTES: usize = 32 << 10;
/// The number of large values in a large shard.
const LARGE_KEYS: usize = 7;
/// The most that a server may have on its disk, in bytes, while its group owns less than 64 KiB.
const MAX_DISK_BYTES: u64 = 1 << 20;
/// The bytes of writes to a group after which its disks must be that small.
const COMPACTING_BYTES: usize = 6 << 20;

const SERVES_ALONE: Requirement = Requirement {
    rule: "a group must serve its own shards without the other groups",
    advice: "That group and the shardmaster work, and the other groups are cut off. Does the design keep this \
        key in another group, or send all keys to one group?",
};
const NEEDS_NO_FORMER_GROUP: Requirement = Requirement {
    rule: "a group that has left must not be needed after 10 s",
    advice: "Either the shard has not moved in that time, or a client or a group still waits for a group \
        that is gone.",
};
const SERVES_DURING_CHANGE: Requirement = Requirement {
    rule: "a shard must be served while its old and its new owner work",
    advice: "The group that is cut off holds up the move of another shard. This shard must not wait for that.",
};

const STAGES: &[Stage<Operation>] = &[
    Stage {
        title: "fixed shards",
        tests: &[
            test_of!(clients_see_the_writes_of_each_other, seeds: 2),
            test_of!(each_group_serves_its_shards_alone, seeds: 1),
        ],
    },
    Stage {
        title: "joins and leaves",
        tests: &[
            test_of!(keys_follow_joins_and_leaves, seeds: 2),
            test_of!(group_that_has_joined_serves_its_shards_alone, seeds: 1),
            test_of!(group_that_has_left_can_be_destroyed, seeds: 2),
            test_of!(shards_move_back_and_forth_under_load, seeds: 8),
            test_of!(group_that_learns_late_of_changes_catches_up, seeds: 4),
            test_of!(shard_that_comes_back_moves_on_in_order, seeds: 3),
        ],
    },
    Stage {
        title: "retries across a move",
        tests: &[
            test_of!(retry_at_the_new_owner_counts_once, seeds: 3),
            test_of!(retry_counts_once_after_another_shard_has_arrived, seeds: 3),
            test_of!(move_survives_lost_replies_between_groups, seeds: 4),
            test_of!(writes_count_once_on_a_lossy_network, seeds: 8),
        ],
    },
    Stage {
        title: "other shards keep serving",
        tests: &[
            test_of!(shards_that_stay_are_served_while_a_move_is_stuck, seeds: 2),
            test_of!(shard_that_has_arrived_is_served_while_another_is_stuck, seeds: 2),
        ],
    },
    Stage { title: "old copies go", tests: &[test_of!(old_owner_frees_its_disks, seeds: 1)] },
    Stage {
        title: "crashes within a move",
        tests: &[
            test_of!(move_that_is_held_up_survives_power_cuts, seeds: 3),
            test_of!(two_servers_of_each_group_finish_a_move, seeds: 3),
            test_of!(former_leader_does_not_repeat_a_move, seeds: 3),
            test_of!(moves_survive_power_cuts_at_any_moment, seeds: 10),
        ],
    },
    Stage { title: "random faults", tests: &[test_of!(store_survives_random_faults, seeds: 30)] },
];

/// The `main` of the judge of a sharded store.
pub fn judge<D: Design>() -> ExitCode {
    DESCRIBE_GROUP
        .get_or_init(|| |host, gid| Box::pin(async move { D::describe_group(&host, gid).await }));
    judge::main(program::<D>(), STAGES)
}

fn clients_see_the_writes_of_each_other(world: &mut Store) {
    Operator::start(world, &GROUPS);
    let client = world.add_client();
    for key in keys_of(all_shards()) {
        world.perform(client, get(&key));
        for write in [append, put, append] {
            let token = world.draws.token();
            world.perform(client, write(&key, token));
            world.perform(client, get(&key));
        }
    }

    start_clients(world, all_shards());
    world.pass(seconds(2));
    world.finish();
}

fn each_group_serves_its_shards_alone(world: &mut Store) {
    let operator = Operator::start(world, &GROUPS);
    append_to(world, all_shards());
    expect_each_group_serves_alone(world, &operator);
    world.finish();
}

fn keys_follow_joins_and_leaves(world: &mut Store) {
    let [a, b, c] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a]);
    let client = append_to(world, all_shards());

    // Each group joins and leaves, and two of them join a second time.
    for gid in [b, c, a, b, a, c, b] {
        if operator.map.groups.contains_key(&gid) {
            operator.leave(world, gid);
        } else {
            operator.join(world, &[gid]);
        }
        world.pass(NOTICE_TIME);
        read_and_append(world, client, all_shards());
    }
    world.finish();
}

fn group_that_has_joined_serves_its_shards_alone(world: &mut Store) {
    let [a, b, c] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a]);
    append_to(world, all_shards());
    operator.join(world, &[b, c]);
    expect_each_group_serves_alone(world, &operator);
    world.finish();
}

fn group_that_has_left_can_be_destroyed(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &GROUPS);
    let client = append_to(world, all_shards());

    // The client is idle during each change, so it last knew the group that is gone as an owner.
    for gid in [a, b] {
        let shards: Vec<_> = operator.map.shards_of(gid).collect();
        operator.leave(world, gid);
        world.pass(CHANGE_TIME);
        world.destroy(&members(gid));
        operator.require(world, NEEDS_NO_FORMER_GROUP, |world| {
            read_and_append(world, client, shards);
        });
    }
    world.finish();
}

fn shards_move_back_and_forth_under_load(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let shards = [operator.pick_shard(world, a), operator.pick_shard(world, b)];
    let clients = start_clients(world, shards);

    // The groups exchange two shards. Twice, they exchange them again before the shards can have arrived.
    for round in 0..6 {
        for shard in shards {
            let to = if operator.map.owner(shard) == a { b } else { a };
            operator.move_shard(world, shard, to);
        }
        if round % 3 != 1 {
            world.pass_between(millis(500)..NOTICE_TIME);
            world.expect_progress(&clients);
        }
    }
    world.finish();
}

fn group_that_learns_late_of_changes_catches_up(world: &mut Store) {
    let [a, b, c] = shuffled_groups(world);
    let mut operator = Operator::start(world, &GROUPS);
    let shard = operator.pick_shard(world, a);
    let mut clients = start_clients(world, [shard]);

    // The shard goes from `a` to `c` by way of `b`, and back. The late group is its first owner, and then `b`.
    for (late, last_owner) in [(a, c), (b, a)] {
        // Unlike the others, this client will begin with the latest configuration.
        let newcomer = world.add_client();
        world.separate(&members(late), &[SHARDMASTER]);
        for to in [b, last_owner] {
            operator.move_shard(world, shard, to);
            world.pass(NOTICE_TIME);
            world.start_load(&[newcomer], &mixed_load(keys_of([shard])));
        }

        world.heal();
        clients.push(newcomer);
        world.pass(NOTICE_TIME);
        world.expect_progress(&clients);
    }
    world.finish();
}

fn shard_that_comes_back_moves_on_in_order(world: &mut Store) {
    let [a, b, c] = shuffled_groups(world);
    let mut operator = Operator::start(world, &GROUPS);
    let shard = operator.pick_shard(world, a);
    let clients = start_clients(world, [shard]);

    // The copy that `a` still has is from before the turn of `b`, so `c` must not take it.
    world.separate(&members(b), &[SHARDMASTER]);
    for to in [b, a, c] {
        operator.move_shard(world, shard, to);
    }
    world.pass(2 * NOTICE_TIME);
    world.heal();
    world.expect_progress(&clients);

    // No group may be left waiting for the shard.
    for to in [b, a] {
        operator.move_shard(world, shard, to);
        world.pass(NOTICE_TIME);
        world.expect_progress(&clients);
    }
    world.finish();
}

fn retry_at_the_new_owner_counts_once(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let shard = operator.pick_shard(world, a);
    let client = world.add_client();
    let operation = append_without_reply(world, client, a, shard);

    operator.leave(world, a);
    world.pass(CHANGE_TIME);
    world.destroy(&members(a));
    world.heal();
    world.expect_answer(operation);
    world.finish();
}

fn retry_counts_once_after_another_shard_has_arrived(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let moving = operator.pick_shard(world, a);
    let staying = operator.pick_shard(world, b);

    // What `a` knows of this client is older than what `b` knows.
    let client = append_to(world, [moving]);
    append_without_reply(world, client, b, staying);
    operator.move_shard(world, moving, b);
    world.pass(2 * NOTICE_TIME);
    world.finish();
}

fn move_survives_lost_replies_between_groups(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);

    // A move in each direction opens the connections on which the later requests travel.
    let shard = operator.pick_shard(world, a);
    let reader = append_to(world, [shard]);
    for to in [b, a] {
        operator.move_shard(world, shard, to);
        world.pass(NOTICE_TIME);
        world.perform(reader, get(&key_of(shard)));
    }

    // Either owner may be the one that asks. So first the new owner is not heard, and then the old one.
    for (from, to) in [(a, b), (b, a)] {
        let writers = world.add_clients(2);
        world.perform(reader, get(&key_of(shard)));
        world.cut_one_way(&members(b), &members(a));
        operator.move_shard(world, shard, to);
        world.start_load(&writers, &mixed_load(keys_of([shard])));
        world.pass(NOTICE_TIME);

        // The new owner may serve the shard by now, while the reader still asks the old one.
        world.begin(reader, get(&key_of(shard)));
        world.pass(millis(500));

        world.reset_connections(&members(from), &members(to));
        world.heal();
        world.pass(NOTICE_TIME);
        world.stop_loads();
    }
    world.finish();
}

fn writes_count_once_on_a_lossy_network(world: &mut Store) {
    let mut operator = Operator::start(world, &GROUPS);
    let clients = start_clients(world, all_shards());
    world.set_lossy(true);
    for _ in 0..6 {
        let change = operator.random_change(world);
        operator.change(world, change);
        world.pass_between(millis(500)..seconds(2));
        world.expect_progress(&clients);
    }

    // The copies that the network still has must not count either.
    world.set_lossy(false);
    world.pass(seconds(3));
    world.finish();
}

fn shards_that_stay_are_served_while_a_move_is_stuck(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let client = append_to(world, all_shards());

    // First `a` cannot hand a shard over, and then it cannot get one.
    for (from, to) in [(a, b), (b, a)] {
        world.pass(CHANGE_TIME);
        world.cut_off(&members(b));
        let moving = operator.pick_shard(world, from);
        operator.move_shard(world, moving, to);
        world.pass(2 * NOTICE_TIME);

        let staying = operator.map.shards_of(a).filter(|shard| *shard != moving);
        operator.require(world, SERVES_DURING_CHANGE, |world| {
            read_and_append(world, client, staying);
        });
        world.heal();
        read_and_append(world, client, operator.map.shards_of(b));
    }
    world.finish();
}

fn shard_that_has_arrived_is_served_while_another_is_stuck(world: &mut Store) {
    let [a, b, c] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let client = append_to(world, all_shards());

    // A join takes shards from both other groups, and a leave gives shards to both. One of the two is cut off.
    for absent in [a, a, b, b] {
        world.pass(CHANGE_TIME);
        world.cut_off(&members(absent));
        let before = operator.map.clone();
        if before.groups.contains_key(&c) {
            operator.leave(world, c);
        } else {
            operator.join(world, &[c]);
        }
        world.pass(2 * NOTICE_TIME);

        let mut served = all_shards();
        served
            .retain(|shard| before.owner(*shard) != absent && operator.map.owner(*shard) != absent);
        operator.require(world, SERVES_DURING_CHANGE, |world| {
            read_and_append(world, client, served);
        });
        world.heal();
        read_and_append(world, client, all_shards());
    }
    world.finish();
}

fn old_owner_frees_its_disks(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a]);
    let writers = world.add_clients(CLIENTS);
    let staying = operator.pick_shard(world, a);
    let mut moving = all_shards();
    moving.retain(|shard| *shard != staying);

    let moved_bytes = moving.len() * LARGE_KEYS * LARGE_VALUE_BYTES;
    world.tell(format!("the clients write {} KiB, to all but {staying}", moved_bytes >> 10));
    for shard in &moving {
        let keys = (0..LARGE_KEYS).map(|number| format!("{}-large-{number}", shard.0));
        put_large_values(world, &writers, keys);
    }

    // The join divides the shards evenly, and the moves leave only the small one with `a`.
    operator.join(world, &[b]);
    for shard in all_shards() {
        let owner = if shard == staying { a } else { b };
        if operator.map.owner(shard) != owner {
            operator.move_shard(world, shard, owner);
            world.pass(NOTICE_TIME);
        }
    }
    world.pass(CHANGE_TIME);

    // A replica takes a snapshot, and so frees its disk, only after enough commands.
    let find_large_disk = |world: &Store| {
        members(a).into_iter().find(|server| world.disk_bytes(*server) > MAX_DISK_BYTES)
    };
    let mut written = 0;
    while let Some(server) = find_large_disk(world) {
        if written >= COMPACTING_BYTES {
            let evidence = format!(
                "{server} of {a} has {} KiB on its disk, but that group owns only {staying}, with {} KiB. Its \
                 other shards, with {} KiB, have moved to {b}. The clients have written {} KiB to {staying} \
                 since then, so the replica has taken snapshots. Does its state still have the old copies? \
                 A snapshot also has the last response of each session, so return no shard from `apply`.",
                world.disk_bytes(server) >> 10,
                LARGE_VALUE_BYTES >> 10,
                moved_bytes >> 10,
                written >> 10
            );
            let rule = "a server whose group owns little must have at most 1 MiB on its disk";
            world.fail(Failure::now(rule, [evidence]).about(Some(server)));
        }
        put_large_values(world, &writers, [key_of(staying)]);
        written += LARGE_VALUE_BYTES;
    }
    world.finish();
}

fn move_that_is_held_up_survives_power_cuts(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let client = append_to(world, all_shards());
    start_clients(world, all_shards());

    for victims in [&[a][..], &[b], &[a, b]] {
        // Both groups learn of the change, but the shard cannot travel.
        let shard = operator.pick_shard(world, a);
        world.separate(&members(a), &members(b));
        operator.move_shard(world, shard, b);
        world.pass(NOTICE_TIME);

        world.crash(&servers_of(victims));
        world.reset_connections(&members(a), &members(b));
        world.repair();
        read_and_append(world, client, [shard]);
    }
    world.finish();
}

fn two_servers_of_each_group_finish_a_move(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let client = append_to(world, all_shards());

    // A test cannot know which servers lead. So each server in turn is down.
    for index in world.draws.shuffled(&[0, 1, 2]) {
        let shard = operator.pick_shard(world, a);
        world.separate(&members(a), &members(b));
        operator.move_shard(world, shard, b);
        world.pass(NOTICE_TIME);

        world.crash(&[members(a)[index], members(b)[index]]);
        world.reset_connections(&members(a), &members(b));
        world.heal();
        read_and_append(world, client, [shard]);
        world.repair();
    }
    world.finish();
}

fn former_leader_does_not_repeat_a_move(world: &mut Store) {
    let [a, b, _] = shuffled_groups(world);
    let mut operator = Operator::start(world, &[a, b]);
    let shard = operator.pick_shard(world, a);
    let clients = start_clients(world, [shard]);

    for (round, to) in [b, a, b, a, b, a].into_iter().enumerate() {
        // If this server leads, it begins the move, but gets nothing into the log of its group.
        let mut peers = members(to).to_vec();
        let server = peers.remove(round / 2);
        world.separate(&[server], &peers);
        operator.move_shard(world, shard, to);
        world.pass_between(millis(200)..millis(600));

        // It goes on after another leader has finished the move, and the clients have written.
        world.pause(&[server]);
        world.expect_progress(&clients);
        world.pass(millis(500));
        world.repair();
        world.pass(NOTICE_TIME);
    }
    world.finish();
}

fn moves_survive_power_cuts_at_any_moment(world: &mut Store) {
    let mut operator = Operator::start(world, &GROUPS);
    let clients = start_clients(world, all_shards());
    for _ in 0..5 {
        let change = operator.random_change(world);
        operator.change(world, change);
        world.pass_between(Duration::ZERO..millis(400));

        let mut victims = shuffled_groups(world).to_vec();
        victims.truncate(world.draws.rng.pick(&[1, 2, 3]));
        world.crash_during_sync(&servers_of(&victims));
        world.repair();
        world.pass(NOTICE_TIME);
        world.expect_progress(&clients);
    }
    world.finish();
}

fn store_survives_random_faults(world: &mut Store) {
    let mut operator = Operator::start(world, &GROUPS);
    let clients = start_clients(world, all_shards());
    let writers = world.add_clients(CLIENTS);

    for _ in 0..6 {
        let is_lossy = world.draws.rng.chance(500);
        world.set_lossy(is_lossy);
        let change = operator.random_change(world);
        operator.change(world, change);

        // These writes bring on snapshots, and the faults meet a second change.
        for &writer in &writers {
            let key = format!("{}-large", world.draws.rng.pick(&all_shards()).0);
            let value = world.draws.padded_token(LARGE_VALUE_BYTES);
            world.begin(writer, put(&key, value));
        }
        let change = operator.random_change(world);
        let second_change = operator.begin_change(world, change);
        world.pass_between(Duration::ZERO..millis(300));
        for _ in 0..world.draws.rng.range(1, 4) {
            let gid = world.draws.rng.pick(&GROUPS);
            world.random_fault(&members(gid));
            world.pass_between(millis(100)..seconds(2));
        }

        world.repair();
        operator.finish_change(world, second_change);
        world.expect_progress(&[&clients[..], &writers].concat());
    }
    world.finish();
}

/// Lets the latest change become complete. Then requires that each group serves its shards while the others
/// are cut off.
fn expect_each_group_serves_alone(world: &mut Store, operator: &Operator) {
    world.pass(CHANGE_TIME);
    for gid in GROUPS {
        let client = world.add_client();
        let mut others = GROUPS.to_vec();
        others.retain(|other| *other != gid);
        world.cut_off(&servers_of(&others));
        operator.require(world, SERVES_ALONE, |world| {
            read_and_append(world, client, operator.map.shards_of(gid));
        });
        world.heal();
    }
}

/// Starts new clients that read and write the `shards` while time passes.
fn start_clients(world: &mut Store, shards: impl IntoIterator<Item = ShardId>) -> Vec<NodeId> {
    let clients = world.add_clients(CLIENTS);
    world.start_load(&clients, &mixed_load(keys_of(shards)));
    world.expect_progress(&clients);
    clients
}

/// Has a new client append to each of the `shards`, and returns that client.
fn append_to(world: &mut Store, shards: impl IntoIterator<Item = ShardId>) -> NodeId {
    let client = world.add_client();
    for key in keys_of(shards) {
        world.append(client, &key);
    }
    client
}

/// Lets an idle client append to `shard` while no reply of its `owner` reaches the client. Returns the operation.
fn append_without_reply(world: &mut Store, client: NodeId, owner: Gid, shard: ShardId) -> usize {
    // A follower may pass the first append on. The second one then opens the connection to the leader.
    let key = key_of(shard);
    world.append(client, &key);
    world.append(client, &key);
    world.begin_append_without_reply(client, &members(owner), &key)
}

/// Has an idle client read and write each of the `shards`.
fn read_and_append(world: &mut Store, client: NodeId, shards: impl IntoIterator<Item = ShardId>) {
    for key in keys_of(shards) {
        world.perform(client, get(&key));
        world.append(client, &key);
    }
}

/// Has the idle `writers` put a large value into each of the `keys`.
fn put_large_values(world: &mut Store, writers: &[NodeId], keys: impl IntoIterator<Item = String>) {
    let large_put = |key: String| put(&key, world.draws.padded_token(LARGE_VALUE_BYTES));
    let puts: Vec<_> = keys.into_iter().map(large_put).collect();
    world.perform_all(writers, puts);
}

fn all_shards() -> Vec<ShardId> {
    (0..SHARDS).map(ShardId).collect()
}

/// Returns a key of `shard`, such as `5a` for shard 5.
fn key_of(shard: ShardId) -> String {
    format!("{}a", shard.0)
}

fn keys_of(shards: impl IntoIterator<Item = ShardId>) -> Vec<String> {
    shards.into_iter().map(key_of).collect()
}

fn shuffled_groups(world: &mut Store) -> [Gid; 3] {
    world.draws.shuffled(&GROUPS).try_into().expect("there are three groups")
}

fn servers_of(gids: &[Gid]) -> Vec<NodeId> {
    let mut servers: Vec<_> = gids.iter().copied().flat_map(members).collect();
    servers.sort();
    servers
}
