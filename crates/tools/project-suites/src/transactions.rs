//! The verdict on transactions.
//!
//! A test cannot know which step of its protocol a transaction has reached. So many clients begin one each, a
//! few milliseconds apart and on keys of their own. One fault then meets a transaction at every step.
//!
//! A design without a rule against deadlocks must pass the first three stages. In them, a transaction across
//! groups therefore shares its keys only with transactions of a single operation.

mod check;
mod delay;
mod steps;

use std::process::ExitCode;

use project::transactions::{Design, GROUPS, Transaction, program};

use crate::{
    judge::{self, Stage, test_of},
    key_value::{CLIENTS, append, get, put},
    token::UNWRITTEN_TOKEN,
    world::{millis, seconds},
};
use steps::{
    ALL_GROUPS, SERVERS, Store, condition, key, mixed_load, single_key_load, unconditional,
};

const STAGES: &[Stage<Transaction>] = &[
    Stage {
        title: "one group",
        tests: &[
            test_of!(one_client_reads_what_it_has_written, seeds: 1),
            test_of!(clients_share_the_keys_of_one_group, seeds: 2),
            test_of!(group_serves_while_the_others_are_cut_off, seeds: 1),
            test_of!(transaction_whose_reply_is_lost_counts_once, seeds: 2),
        ],
    },
    Stage {
        title: "all or nothing",
        tests: &[
            test_of!(false_condition_in_any_group_stops_all_writes, seeds: 2),
            test_of!(two_groups_commit_while_the_third_is_cut_off, seeds: 1),
            test_of!(transactions_survive_the_power_cut_of_a_group, seeds: 3),
        ],
    },
    Stage {
        title: "isolation",
        tests: &[
            test_of!(slow_transaction_is_isolated, seeds: 3),
            test_of!(commit_becomes_visible_in_all_groups_at_once, seeds: 3),
            test_of!(slow_transaction_delays_only_its_own_keys, seeds: 1),
        ],
    },
    Stage {
        title: "deadlocks",
        tests: &[
            test_of!(transactions_that_cross_all_commit, seeds: 3),
            test_of!(only_one_of_two_rivals_commits, seeds: 3),
            test_of!(clients_share_the_keys_of_all_groups, seeds: 4),
        ],
    },
    Stage {
        title: "a crashed client leaves no key locked",
        tests: &[
            test_of!(clients_crash_at_every_step, seeds: 2),
            test_of!(clients_with_a_false_condition_crash_at_every_step, seeds: 2),
            test_of!(clients_crash_while_they_reach_only_two_groups, seeds: 3),
            test_of!(clients_crash_while_a_group_is_cut_off, seeds: 2),
            test_of!(clients_crash_together_with_all_servers, seeds: 2),
            test_of!(paused_clients_wake_after_others_have_used_their_keys, seeds: 3),
            test_of!(paused_servers_wake_after_their_transactions_have_ended, seeds: 3),
        ],
    },
    Stage {
        title: "random faults",
        tests: &[test_of!(transactions_survive_random_faults, seeds: 16)],
    },
];

/// The `main` of the judge of transactions.
pub fn judge<D: Design>() -> ExitCode {
    judge::main(program::<D>(), STAGES)
}

fn one_client_reads_what_it_has_written(world: &mut Store) {
    let client = world.add_client();
    for group in ALL_GROUPS {
        let first = key(group, 2 * group);
        let second = key(group, 2 * group + 1);
        let operations = [
            get(&first),
            append(&first, world.draws.token()),
            append(&first, world.draws.token()),
            get(&first),
        ];
        world.perform(client, unconditional(operations));
        let old = world.read(client, &first);

        // These conditions hold only before the operations.
        let new = old.clone().unwrap_or_default() + &world.draws.token();
        let conditions = vec![condition(&first, old.clone()), condition(&second, None)];
        let operations = vec![put(&first, new.clone()), put(&second, world.draws.token())];
        world.perform(client, Transaction { conditions, operations });

        for false_condition in [condition(&first, old), condition(&second, None)] {
            let conditions = vec![condition(&first, Some(new.clone())), false_condition];
            let operations = vec![append(&second, world.draws.token())];
            world.perform(client, Transaction { conditions, operations });
        }
    }
    world.finish();
}

fn clients_share_the_keys_of_one_group(world: &mut Store) {
    let clients = world.add_clients(CLIENTS);
    let group = world.draws.rng.pick(&ALL_GROUPS);
    world.start_load(&clients, &mixed_load(vec![group]));
    world.pass(seconds(2));
    world.finish();
}

fn group_serves_while_the_others_are_cut_off(world: &mut Store) {
    for group in ALL_GROUPS {
        let client = world.add_client();
        for other in ALL_GROUPS.into_iter().filter(|other| *other != group) {
            world.cut_off(&GROUPS[other]);
        }

        let transaction = world.appends([key(group, 2 * group), key(group, 2 * group + 1)]);
        world.perform(client, transaction);
        world.heal();
    }
    world.finish();
}

fn transaction_whose_reply_is_lost_counts_once(world: &mut Store) {
    let clients = world.add_staggered_clients();
    for (set, &client) in clients.iter().enumerate() {
        let transaction = world.appends([key(0, set)]);
        world.begin(client, transaction);
        world.pass(millis(10));
    }

    // The cut meets each step, and outlasts the default time limit of a client of `paxosrsm`.
    world.cut_one_way(&GROUPS[0], &clients);
    world.pass(seconds(6));
    world.reset_connections(&GROUPS[0], &clients);
    world.finish();
}

fn false_condition_in_any_group_stops_all_writes(world: &mut Store) {
    let client = world.add_client();
    for (set, tested) in world.draws.shuffled(&ALL_GROUPS).into_iter().enumerate() {
        let keys = world.shuffled_keys(set);
        let tested = key(tested, set);

        // The first transaction commits, and thereby makes the condition of the second one false.
        for _ in 0..2 {
            let conditions = vec![condition(&tested, None)];
            let transaction = Transaction { conditions, ..world.appends(keys.clone()) };
            world.perform(client, transaction);
            world.perform(client, unconditional(keys.iter().map(|key| get(key))));
        }

        // Here the group of the condition has no operation.
        for value in [None, world.read(client, &tested)] {
            let others = keys.iter().filter(|key| **key != tested).cloned();
            let conditions = vec![condition(&tested, value)];
            let transaction = Transaction { conditions, ..world.appends(others) };
            world.perform(client, transaction);
        }
    }
    world.finish();
}

fn two_groups_commit_while_the_third_is_cut_off(world: &mut Store) {
    for absent in ALL_GROUPS {
        let client = world.add_client();
        world.cut_off(&GROUPS[absent]);
        let present = ALL_GROUPS.into_iter().filter(|group| *group != absent);
        let transaction = world.appends(present.map(|group| key(group, absent)));
        world.perform(client, transaction);
        world.heal();
    }
    world.finish();
}

fn transactions_survive_the_power_cut_of_a_group(world: &mut Store) {
    let clients = world.add_staggered_clients();
    for group in world.draws.shuffled(&ALL_GROUPS) {
        world.begin_staggered(&clients);
        world.crash(&GROUPS[group]);
        world.restart(&GROUPS[group]);
        world.stop_loads();
    }
    world.finish();
}

fn slow_transaction_is_isolated(world: &mut Store) {
    let clients = world.add_clients(3);
    for (set, far_group) in [ALL_GROUPS, ALL_GROUPS, ALL_GROUPS].concat().into_iter().enumerate() {
        let near = key((far_group + world.draws.rng.pick(&[1, 2])) % GROUPS.len(), set);
        let far = key(far_group, set);
        let first = world.appends([near.clone(), far.clone()]);
        world.perform(clients[0], first);

        // The near key must not change after it was read or tested, and must not show a write that is refused.
        let far_append = append(&far, world.draws.token());
        let transaction = match set / GROUPS.len() {
            0 => unconditional([get(&near), get(&far)]),
            1 => {
                let conditions = vec![condition(&near, world.read(clients[0], &near))];
                Transaction { conditions, operations: vec![far_append] }
            }
            _ => {
                let conditions = vec![condition(&far, None)];
                Transaction { conditions, ..world.appends([near.clone()]) }
            }
        };

        world.cut_off(&[&GROUPS[far_group][..], &[clients[2]]].concat());
        world.begin(clients[0], transaction);
        world.pass(millis(150));
        world.start_load(&[clients[1]], &single_key_load(near));
        world.start_load(&[clients[2]], &single_key_load(far));
        world.pass(millis(700));
        world.heal();
        world.stop_loads();
    }
    world.finish();
}

fn commit_becomes_visible_in_all_groups_at_once(world: &mut Store) {
    let writers = world.add_staggered_clients();
    let readers = world.add_clients(writers.len());
    for far_group in world.draws.shuffled(&ALL_GROUPS) {
        let sets = world.begin_staggered(&writers);
        world.separate(&writers, &GROUPS[far_group]);
        world.pass(millis(200));

        // Whoever has seen a write in a near group must then find the write in the far group too.
        for group in [(far_group + 1) % GROUPS.len(), far_group] {
            for (&reader, set) in readers.iter().zip(sets.clone()) {
                if world.is_idle(reader) {
                    world.begin(reader, unconditional([get(&key(group, set))]));
                }
            }
            world.pass(millis(300));
        }
        world.heal();
        world.stop_loads();
    }
    world.finish();
}

fn slow_transaction_delays_only_its_own_keys(world: &mut Store) {
    let slow = world.add_client();
    let other = world.add_client();
    for absent in ALL_GROUPS {
        world.cut_off(&GROUPS[absent]);
        let transaction = world.appends(ALL_GROUPS.map(|group| key(group, 2 * absent)));
        world.begin(slow, transaction);
        world.pass(millis(300));

        let present = ALL_GROUPS.into_iter().filter(|group| *group != absent);
        let transaction = world.appends(present.map(|group| key(group, 2 * absent + 1)));
        world.perform(other, transaction);
        world.heal();
        world.stop_loads();
    }
    world.finish();
}

fn transactions_that_cross_all_commit(world: &mut Store) {
    let clients = world.add_clients(GROUPS.len());
    for (set, length) in [2, 3, 2, 3].into_iter().enumerate() {
        // Each client can get its first key, and then needs the first key of the next client.
        let cycle = &world.draws.shuffled(&ALL_GROUPS)[..length];
        for (index, &first) in cycle.iter().enumerate() {
            let second = cycle[(index + 1) % length];
            world.separate(&[clients[index]], &GROUPS[second]);
            let transaction = world.appends([key(first, set), key(second, set)]);
            world.begin(clients[index], transaction);
        }
        world.pass(millis(300));
        world.heal();
        world.stop_loads();
    }
    world.finish();
}

fn only_one_of_two_rivals_commits(world: &mut Store) {
    let clients = world.add_clients(2);
    for set in 0..4 {
        // Write skew: each client writes the key that the other one tests.
        let keys = world.shuffled_keys(set);
        for (index, &client) in clients.iter().enumerate() {
            let conditions = vec![condition(&keys[index], None)];
            let transaction =
                Transaction { conditions, ..world.appends([keys[1 - index].clone()]) };
            world.begin(client, transaction);
        }
        world.stop_loads();

        // A lost update: both clients replace the value that they have read.
        let old = world.read(clients[0], &keys[0]);
        for &client in &clients {
            let new = old.clone().unwrap_or_default() + &world.draws.token();
            let conditions = vec![condition(&keys[0], old.clone())];
            let operations = vec![put(&keys[0], new), append(&keys[2], world.draws.token())];
            world.begin(client, Transaction { conditions, operations });
        }
        world.stop_loads();
    }
    world.finish();
}

fn clients_share_the_keys_of_all_groups(world: &mut Store) {
    let clients = world.add_clients(CLIENTS);
    world.start_load(&clients, &mixed_load(ALL_GROUPS.to_vec()));
    world.pass(seconds(3));
    world.set_lossy(true);
    world.pass(seconds(4));
    world.stop_loads();
    world.finish();
}

fn clients_crash_at_every_step(world: &mut Store) {
    let others = world.add_clients(CLIENTS);
    let clients = world.add_staggered_clients();
    let sets = world.begin_staggered(&clients);
    world.crash(&clients);
    world.read_and_write(&others, sets);
    world.finish();
}

fn clients_with_a_false_condition_crash_at_every_step(world: &mut Store) {
    let others = world.add_clients(CLIENTS);
    for group in ALL_GROUPS {
        let clients = world.add_staggered_clients();
        let sets = world.begin_staggered_with(&clients, |set| {
            vec![condition(&key(group, set), Some(UNWRITTEN_TOKEN.to_owned()))]
        });
        world.crash(&clients);
        world.read_and_write(&others, sets);
    }
    world.finish();
}

fn clients_crash_while_they_reach_only_two_groups(world: &mut Store) {
    let others = world.add_clients(CLIENTS);
    for group in world.draws.shuffled(&ALL_GROUPS) {
        let clients = world.add_staggered_clients();
        let sets = world.begin_staggered(&clients);
        world.separate(&clients, &GROUPS[group]);
        world.pass(millis(200));

        world.reset_connections(&clients, &GROUPS[group]);
        world.crash(&clients);
        world.heal();
        world.read_and_write(&others, sets);
    }
    world.finish();
}

fn clients_crash_while_a_group_is_cut_off(world: &mut Store) {
    let others = world.add_clients(CLIENTS);
    for group in world.draws.shuffled(&ALL_GROUPS) {
        let clients = world.add_staggered_clients();
        let reader = world.add_client();
        let sets = world.begin_staggered(&clients);
        world.cut_off(&[&GROUPS[group][..], &[reader]].concat());
        world.pass(millis(200));
        world.reset_connections(&clients, &GROUPS[group]);
        world.crash(&clients);

        // However long the group waits, and although a client needs its keys, it cannot know the outcomes.
        world.begin(reader, unconditional(sets.clone().map(|set| get(&key(group, set)))));
        world.pass(seconds(11));
        world.heal();
        world.read_and_write(&others, sets);
    }
    world.finish();
}

fn clients_crash_together_with_all_servers(world: &mut Store) {
    let others = world.add_clients(CLIENTS);
    let clients = world.add_staggered_clients();
    let sets = world.begin_staggered(&clients);
    world.crash(&[SERVERS, &clients].concat());
    world.restart(SERVERS);
    world.read_and_write(&others, sets);
    world.finish();
}

fn paused_clients_wake_after_others_have_used_their_keys(world: &mut Store) {
    let clients = world.add_staggered_clients();
    let others = world.add_clients(CLIENTS);
    for group in world.draws.shuffled(&ALL_GROUPS) {
        // What the clients still send to this group arrives only after the others have used the keys.
        let sets = world.begin_staggered(&clients);
        world.separate(&clients, &GROUPS[group]);
        world.pass(millis(200));
        world.pause(&clients);
        world.read_and_write(&others, sets);

        world.heal();
        world.resume();
        world.stop_loads();
    }
    world.finish();
}

fn paused_servers_wake_after_their_transactions_have_ended(world: &mut Store) {
    let clients = world.add_staggered_clients();
    let others = world.add_clients(CLIENTS);
    for server in world.draws.shuffled(SERVERS) {
        // A design may coordinate on its servers. The requests of a paused coordinator, such as one for a lock,
        // then arrive after another server has ended the transaction.
        let sets = world.begin_staggered(&clients);
        world.cut_off(&[server]);
        world.pause(&[server]);
        world.stop_loads();

        world.heal();
        world.resume();
        world.pass(seconds(1));
        world.read_and_write(&others, sets);
    }
    world.finish();
}

fn transactions_survive_random_faults(world: &mut Store) {
    let load = mixed_load(ALL_GROUPS.to_vec());
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.extend(world.add_clients(CLIENTS - clients.len()));
        world.start_load(&clients, &load);
        let is_lossy = world.draws.rng.chance(500);
        world.set_lossy(is_lossy);
        world.pass_between(millis(300)..seconds(1));

        for _ in 0..world.draws.rng.range(1, 3) {
            let group = world.draws.rng.pick(&GROUPS);
            world.random_fault(&group);

            let index = world.draws.rng.below(clients.len() as u64) as usize;
            match world.draws.rng.below(4) {
                0 => world.crash(&[clients.remove(index)]),
                1 => world.pause(&[clients[index]]),
                _ => {}
            }
            world.pass_between(millis(100)..seconds(3));
        }

        world.repair();
        if world.draws.rng.chance(500) {
            world.stop_loads();
        }
    }
    world.finish();
}
