//! Acceptance 8.7-23: everything that can happen while shards move, as far as so many steps go.

use std::time::Instant;

use protocol::Gid;
use shardkv::suite::{Setting, joining, search, walk};
use shardmaster::{Change, ShardId};
use sim::Scenario;

fn exhausted(name: &str, setting: Setting<'_>, depth: usize, least: usize) {
    let begun = Instant::now();
    let searched = search(setting, depth).unwrap_or_else(|story| panic!("{story}"));
    println!("{searched:?} in {:?}", begun.elapsed());
    let figure = format!("all {} states that {depth} steps lead to", searched.states);
    Scenario { seeds: 1, events: searched.states as u64, acknowledged: 0, figure }.write(name);
    assert!(searched.states >= least, "that is not everything: {searched:?}");
    assert!(searched.complete > 0, "no path leads to the end of all moves: {searched:?}");
}

#[test]
fn one_client_and_one_group() {
    let setting = Setting { groups: 1, shards: 1, clients: 1, requests: 3, changes: &[] };
    exhausted("s8_7_23_one_client_and_one_group", setting, 6, 4);
}

#[test]
fn one_client_while_a_group_comes_and_another_goes() {
    let changes = [joining(&[2]), Change::Leave([Gid(1)].into())];
    let setting = Setting { groups: 2, shards: 1, clients: 1, requests: 2, changes: &changes };
    exhausted("s8_7_23_one_client_while_a_group_comes_and_another_goes", setting, 20, 1000);
}

#[test]
fn two_clients_while_a_shard_moves() {
    let changes = [joining(&[2]), Change::Move(ShardId(0), Gid(2))];
    let setting = Setting { groups: 2, shards: 2, clients: 2, requests: 1, changes: &changes };
    exhausted("s8_7_23_two_clients_while_a_shard_moves", setting, 19, 1000);
}

#[test]
fn a_thousand_steps_at_random() {
    let name = "s8_7_23_a_thousand_steps_at_random";
    let changes = [
        joining(&[2]),
        joining(&[3]),
        Change::Leave([Gid(1)].into()),
        Change::Move(ShardId(0), Gid(3)),
        joining(&[1]),
    ];
    let setting = Setting { groups: 3, shards: 2, clients: 4, requests: 3, changes: &changes };
    let (mut states, mut complete) = (0, 0);
    for seed in 0..40 {
        let walked =
            walk(setting, seed, 1000).unwrap_or_else(|story| panic!("seed {seed}: {story}"));
        states += walked.states;
        complete += u64::from(walked.complete > 0);
    }
    let figure = format!("{states} states; {complete} walks of 40 reached the end of all moves");
    println!("{figure}");
    Scenario { seeds: 40, events: 40_000, acknowledged: 0, figure }.write(name);
    assert!(complete >= 10, "only {complete} walks reached the end of all moves");
}
