//! `synod member recover` on a node of `synod start`.

use serde_json::Value;

use crate::{
    harness::{
        EXIT_ENVIRONMENT, EXIT_NOT_FOUND, EXIT_REFUSED, EXIT_USAGE, assert_fails, exit_code,
        json_lines, stderr, stdout, wait_until,
    },
    start::Machines,
};

/// Enough keys for each of two groups to have some.
const KEYS: usize = 20;

fn write_keys(cluster: &Machines) -> String {
    let pairs = String::from_iter((0..KEYS).map(|key| format!(" k{key} v")));
    cluster.run_ok(&format!("mset{pairs}"));
    cluster.run_ok("scan")
}

#[track_caller]
fn wait_until_healthy(cluster: &Machines, voters: usize) {
    cluster.wait_for_layout(voters, 0);
    wait_until("the store is healthy and no shard moves", || {
        let members = json_lines(&cluster.run_ok("cluster members -o json"));
        members.last().unwrap()["installed"] == true
            && stdout(&cluster.run("status -o json")).contains(r#""healthy""#)
    });
}

/// Waits until the replicas of the shardmaster and of `gid` have committed the same slots.
fn wait_until_caught_up(cluster: &Machines, gid: u32) {
    for flags in [String::new(), format!("--group {gid}")] {
        wait_until("the replicas have caught up", || {
            let members = json_lines(&cluster.run_ok(&format!("member list -o json {flags}")));
            members[..3].iter().all(|member| member["committed"] == members[0]["committed"])
        });
    }
}

/// Recovers a stopped machine and starts it. Returns the command's remarks.
#[track_caller]
fn recover(cluster: &mut Machines, machine: u16) -> String {
    let output = cluster.run(&format!("member recover --data data-{machine} --yes"));
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    cluster.start([machine]);
    stderr(&output)
}

fn token(cluster: &Machines) -> u64 {
    cluster.run_ok("lock with name -- sh -c 'echo $SYNOD_LOCK_TOKEN'").parse().unwrap()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

#[test]
fn first_set_goes_on_from_one_node_and_issues_no_id_or_token_again() {
    let mut cluster = Machines::launch(6);
    wait_until_healthy(&cluster, 6);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster, 1);
    cluster.kill(&[3]);
    // No node that is left learns of this token, nor of the node on machine 7.
    let lost_token = token(&cluster);
    assert_fails(&cluster.run("member recover --data data-3/locks"), EXIT_USAGE, "together");
    assert_fails(&cluster.run("member recover --data absent"), EXIT_ENVIRONMENT, "surviving node");
    let output = cluster.run("member recover --data data-3 --yes");
    assert!(exit_code(&output) == EXIT_REFUSED && stderr(&output).contains("is up"));
    cluster.kill(&[4, 5, 6]);
    cluster.start_unready(7);
    wait_until("the node has an id", || {
        cluster.run("node list").stdout.split(|it| *it == b'\n').count() > 7
    });
    let lost_id = number(&cluster.node(7)["node"]);
    cluster.lose(&[1, 2, 7]);
    [4, 5, 6].into_iter().for_each(|machine| cluster.start_unready(machine));

    let output = cluster.run("member recover --data data-3 -o json");
    assert!(exit_code(&output) == EXIT_REFUSED && stderr(&output).contains("--yes"));
    assert_eq!(json_lines(&stdout(&output)).len(), 4);
    recover(&mut cluster, 3);
    assert_eq!(cluster.run_ok("scan"), keys);
    assert!(token(&cluster) > lost_token);
    cluster.start([1, 2]);
    wait_until_healthy(&cluster, 6);
    assert!([1, 2].iter().all(|machine| number(&cluster.node(*machine)["node"]) > lost_id));

    cluster.start([7, 8, 9]);
    wait_until_healthy(&cluster, 9);
    assert!(number(&cluster.node(9)["group"]) > 1000);
    assert_eq!(cluster.run_ok("scan"), keys);
}

#[test]
fn survivor_learns_of_nodes_and_a_group_that_it_has_missed() {
    let mut cluster = Machines::launch(3);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster, 1);
    cluster.kill(&[3]);
    // One spare is kept back for the node that is down.
    cluster.start(4..=7);
    wait_until("a second group has its shards", || {
        let summary = json_lines(&cluster.run_ok("cluster members -o json")).pop().unwrap();
        summary["groups"] == 2 && summary["installed"] == true
    });
    cluster.lose(&[1, 2]);
    // Nothing in the survivor's directory leads to the other nodes, so it needs `--addr`.
    let output = cluster.run(&format!("member recover --data data-3 --addr {}", cluster.addr(1)));
    assert!(stderr(&output).contains("no other node answers"), "{}", stderr(&output));
    assert!(!recover(&mut cluster, 3).contains("no other node answers"));
    cluster.start([1]);
    wait_until_healthy(&cluster, 6);
    assert_eq!(cluster.run_ok("scan"), keys);
}

#[test]
fn shard_that_arrived_after_the_survivor_stopped_starts_empty() {
    let mut cluster = Machines::launch(6);
    wait_until_healthy(&cluster, 6);
    cluster.run_ok("put k v");
    let config = json_lines(&cluster.run_ok("cluster config -o json")).remove(0);
    let shard = config["shards"].as_array().unwrap().iter().position(|gid| gid == 2).unwrap();
    wait_until_caught_up(&cluster, 1);
    cluster.kill(&[3]);
    cluster.run_ok(&format!("cluster move --shard {shard} --group 1 --wait"));
    wait_until("the old owner has dropped the shard", || {
        let drop = format!("Drop {{ shard: ShardId({shard})");
        cluster.run_ok("wal dump data-4/group-2 -o json").contains(&drop)
    });
    cluster.lose(&[1, 2]);
    let remarks = recover(&mut cluster, 3);
    assert!(remarks.contains(&format!("LOSE ALL KEYS: {shard};")), "{remarks}");
    cluster.start([1, 2]);
    wait_until_healthy(&cluster, 6);
    assert_eq!(cluster.run_ok("scan"), "k\tv");
}

#[test]
fn later_set_goes_on_from_one_node_or_is_given_up() {
    let mut cluster = Machines::launch(6);
    wait_until_healthy(&cluster, 6);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster, 2);
    cluster.lose(&[4, 5]);
    // One machine is back with an empty disk before the operator acts.
    cluster.start_unready(4);
    cluster.kill(&[6]);
    assert_fails(&cluster.run("member recover --data data-6 --group 1"), EXIT_NOT_FOUND, "another");
    recover(&mut cluster, 6);
    assert_eq!(cluster.run_ok("scan"), keys);
    cluster.start([7]);
    wait_until_healthy(&cluster, 6);

    let config = json_lines(&cluster.run_ok("cluster config -o json")).remove(0);
    let shard_of = |key: &str| shardmaster::Scheme::default().shard(key.as_bytes(), 256);
    let is_kept =
        |line: &&str| config["shards"][usize::from(shard_of(&line[..line.len() - 2]).0)] == 1;
    let kept = Vec::from_iter(keys.lines().filter(is_kept)).join("\n");
    cluster.lose(&[4, 6, 7]);
    cluster.run_ok("cluster leave --group 2 --lost");
    assert_eq!(cluster.run_ok("scan"), kept);
    wait_until_healthy(&cluster, 3);
}
