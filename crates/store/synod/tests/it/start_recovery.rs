//! `synod node recover` on a node of `synod start`.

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
    let pairs: String = (0..KEYS).map(|key| format!(" k{key} v")).collect();
    cluster.run_ok(&format!("mset{pairs}"));
    cluster.run_ok("scan")
}

#[track_caller]
fn wait_until_healthy(cluster: &Machines, voters: usize) {
    cluster.wait_for_layout(voters, 0);
    wait_until("the store is healthy and no shard moves", || {
        let members = json_lines(&cluster.run_ok("shard groups -o json"));
        members.last().unwrap()["installed"] == true
            && stdout(&cluster.run("status -o json")).contains(r#""healthy""#)
    });
}

/// Waits until the three replicas of each group have committed the same slots.
fn wait_until_caught_up(cluster: &Machines) {
    let committed = |row: &Value| row["replica"]["consensus"]["committed"].as_u64();
    wait_until("the replicas have caught up", || {
        let rows = json_lines(&cluster.run_ok("status --wait 1m -o json"));
        let (groups, _) = rows.as_chunks::<3>();
        groups.iter().all(|group| {
            group
                .iter()
                .all(|row| committed(row).is_some() && committed(row) == committed(&group[0]))
        })
    });
}

fn config(cluster: &Machines) -> Value {
    json_lines(&cluster.run_ok("shard config -o json")).remove(0)
}

fn shard_of(key: &str) -> usize {
    shardmaster::Scheme::default().shard(key.as_bytes(), 256).0.into()
}

/// Returns two keys of a group, from those of [`write_keys`].
fn keys_of(cluster: &Machines, gid: u32) -> [String; 2] {
    let config = config(cluster);
    let mut keys = (0..KEYS).map(|key| format!("k{key}"));
    [(); 2].map(|()| keys.find(|key| config["shards"][shard_of(key)] == gid).unwrap())
}

/// Writes a key, and returns its version.
fn put(cluster: &Machines, key: &str, value: &str) -> u64 {
    cluster.run_ok(&format!("put {key} {value}")).parse().unwrap()
}

/// Moves the shard of a key between groups 1 and 2, and waits until the old owner has dropped it.
fn move_for_good(cluster: &Machines, key: &str, gid: u32) {
    cluster.run_ok(&format!("shard move --key {key} --group {gid} --wait"));
    let old = if gid == 1 { "data-4/group-2" } else { "data-1/group-1" };
    let drop = format!("Drop {{ shard: ShardId({})", shard_of(key));
    wait_until("the old owner has dropped the shard", || {
        cluster.run_ok(&format!("wal dump {old} -o json")).contains(&drop)
    });
}

/// Recovers a stopped machine and starts it. Returns the command's remarks.
#[track_caller]
fn recover(cluster: &mut Machines, machine: u16) -> String {
    let output =
        cluster.run(&format!("node recover --data data-{machine} --longest-lease 1s --yes"));
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    cluster.start([machine]);
    stderr(&output)
}

fn token(cluster: &Machines) -> u64 {
    cluster.run_ok("lock with name --wait 1m -- sh -c 'echo $SYNOD_LOCK_TOKEN'").parse().unwrap()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap()
}

#[test]
#[ignore = "long"]
fn first_set_goes_on_from_one_node_and_issues_no_id_or_token_again() {
    let mut cluster = Machines::launch(6);
    wait_until_healthy(&cluster, 6);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster);
    cluster.kill(&[3]);
    // No node that is left learns of this token, nor of the node on machine 7.
    let lost_token = token(&cluster);
    assert_fails(&cluster.run("node recover --data data-3/locks"), EXIT_USAGE, "together");
    assert_fails(&cluster.run("node recover --data absent"), EXIT_ENVIRONMENT, "surviving node");
    let output = cluster.run("node recover --data data-3 --yes");
    assert!(exit_code(&output) == EXIT_REFUSED && stderr(&output).contains("is up"));
    cluster.kill(&[4, 5, 6]);
    cluster.start_unready(7);
    wait_until("the node has an id", || {
        cluster.run("node list").stdout.split(|byte| *byte == b'\n').count() > 7
    });
    let lost_id = number(&cluster.node(7)["node"]);
    cluster.lose(&[1, 2, 7]);
    for machine in [4, 5, 6] {
        cluster.start_unready(machine);
    }

    let output = cluster.run("node recover --data data-3 -o json");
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
#[ignore = "long"]
fn survivor_learns_of_nodes_and_a_group_that_it_has_missed() {
    let mut cluster = Machines::launch(3);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster);
    cluster.kill(&[3]);
    // One spare is kept back for the node that is down.
    cluster.start(4..=7);
    wait_until("a second group has its shards", || {
        let summary = json_lines(&cluster.run_ok("shard groups -o json")).pop().unwrap();
        summary["groups"] == 2 && summary["installed"] == true
    });
    cluster.lose(&[1, 2]);
    // Nothing in the survivor's directory leads to the other nodes, but they call its address.
    let output = cluster.run(&format!("node recover --data data-3 --addr {}", cluster.addr(1)));
    assert!(stderr(&output).contains("nodes 1, 2, 3, 4, 5, 6, 7"), "{}", stderr(&output));
    assert!(!recover(&mut cluster, 3).contains("no other node answers"));
    cluster.start([1]);
    wait_until_healthy(&cluster, 6);
    assert_eq!(cluster.run_ok("scan"), keys);
}

/// Recovers a group from `survivor`, which has missed the arrival of one shard and the
/// departure of another.
fn recover_behind_moves(gid: u32, lost: [u16; 2], survivor: u16) {
    let mut cluster = Machines::launch(6);
    let other = 3 - gid;
    wait_until_healthy(&cluster, 6);
    let [kept, left] = keys_of(&cluster, gid);
    let [arrived, _] = keys_of(&cluster, other);
    cluster.run_ok(&format!("mset {kept} old {left} old {arrived} old"));
    wait_until_caught_up(&cluster);
    cluster.kill(&[survivor]);
    move_for_good(&cluster, &left, other);
    move_for_good(&cluster, &arrived, gid);
    put(&cluster, &left, "new");
    let lost_versions = [&kept, &arrived].map(|key| put(&cluster, key, "lost"));
    let lost_config = config(&cluster);
    let mut old_client = cluster.spawn(&format!("shell --addr {}", cluster.addr(1)));
    old_client.send_input(&format!("get {kept}\n"));
    old_client.wait_for_output("lost");
    cluster.kill(&lost);

    let remarks = recover(&mut cluster, survivor);
    assert!(remarks.contains(&format!("LOSE ALL KEYS: {};", shard_of(&arrived))), "{remarks}");
    assert_eq!(config(&cluster)["shards"], lost_config["shards"]);
    let mut expected = [format!("{kept}\told"), format!("{left}\tnew")];
    expected.sort();
    assert_eq!(cluster.run_ok("scan"), expected.join("\n"));
    for (key, lost) in [&kept, &arrived].into_iter().zip(lost_versions) {
        assert!(put(&cluster, key, "new") > lost);
    }
    // A group that had kept its copy would now serve that one.
    cluster.run_ok(&format!("shard move --key {left} --group {gid} --wait"));
    assert_eq!(cluster.run_ok(&format!("get {left}")), "new");
    assert!(number(&config(&cluster)["config"]) > number(&lost_config["config"]));

    cluster.run_ok(&format!("shard move --key {kept} --group {other} --wait"));
    if gid == 2 {
        // The old majority returns while it can reach only the first set.
        wait_until("the old nodes are retired", || cluster.list().nodes.len() == 4);
        cluster.kill(&[survivor]);
        cluster.assert_retired(lost);
        cluster.start([survivor]);
    }
    old_client.send_input(&format!("get {kept}\n"));
    old_client.wait_for_output("new");

    cluster.lose(&lost);
    cluster.start(lost);
    wait_until_healthy(&cluster, 6);
    assert_eq!(cluster.run_ok("scan --count-only"), "3");
}

#[test]
#[ignore = "long"]
fn first_set_behind_a_finished_move_takes_back_its_configuration() {
    recover_behind_moves(1, [1, 2], 3);
}

#[test]
#[ignore = "long"]
fn later_set_behind_finished_moves_neither_serves_nor_awaits_their_shards() {
    recover_behind_moves(2, [4, 5], 6);
}

#[test]
fn sessions_end_versions_are_skipped_and_old_majority_is_retired() {
    let mut cluster = Machines::launch(3);
    let old_id = number(&cluster.node(1)["node"]);
    let flags = format!("--addr {} --lease 30m", cluster.addr(1));
    let mut holder =
        cluster.spawn(&format!("lock with name {flags} -- sh -c 'echo started; read line'"));
    holder.wait_for_output("started");
    cluster.run_ok("mset kept v changed old rewritten old deleted old");
    wait_until_caught_up(&cluster);
    cluster.kill(&[3]);
    cluster.run_ok("mset changed lost rewritten lost");
    let lost_version = put(&cluster, "lost", "v");
    cluster.kill(&[1, 2]);
    let slots = [1, 3].map(|machine| {
        let output = cluster.run(&format!("node recover --data data-{machine} -o json"));
        number(&json_lines(&stdout(&output))[0]["slots"])
    });
    assert!(slots[0] > slots[1], "{slots:?}");

    // The survivor knows of a longer lease than the operator does.
    assert!(recover(&mut cluster, 3).contains("no lock is granted for 30 min"));
    assert_eq!(cluster.run_ok("scan"), "changed\told\ndeleted\told\nkept\tv\nrewritten\told");
    assert!(put(&cluster, "rewritten", "new") > lost_version);
    cluster.run_ok("delete deleted");
    assert_fails(&cluster.run("lock with name --wait 1s -- true"), EXIT_REFUSED, "was recovered");

    cluster.assert_retired([1, 2]);
    cluster.kill(&[3]);
    assert_fails(&cluster.run("node recover --data data-1 --yes"), EXIT_NOT_FOUND, "was removed");
    cluster.start([3]);
    assert_eq!(cluster.run_ok("scan"), "changed\told\nkept\tv\nrewritten\tnew");

    let reply = cluster.run_ok(&format!("node remove {old_id} -o table"));
    assert!(reply.contains("may hold writes that the cluster lacks"), "{reply}");
    let keys = cluster.run_ok("node export --data data-1");
    std::fs::write(cluster.path("keys.jsonl"), keys).unwrap();
    let absent = cluster.run_ok("load keys.jsonl --format json");
    assert_eq!(cluster.run_ok("scan"), "changed\tlost\nkept\tv\nrewritten\tnew");

    // Only the operator knows which of the absent keys were deleted.
    let absent = json_lines(&absent);
    assert_eq!(absent.iter().map(|line| &line["key"]).collect::<Vec<_>>(), ["deleted", "lost"]);
    let wanted: String = absent.iter().map(|line| format!("{line}\n")).collect();
    std::fs::write(cluster.path("wanted.jsonl"), wanted).unwrap();
    put(&cluster, "deleted", "again");
    let undecided = json_lines(&cluster.run_ok("load wanted.jsonl --format json"));
    assert_eq!(cluster.run_ok("mget deleted lost"), "deleted\tagain\nlost\tv");
    assert_eq!(undecided.len(), 1);

    // The versions of another cluster decide nothing.
    let other = Machines::launch(1);
    put(&other, "changed", "other");
    std::fs::copy(cluster.path("keys.jsonl"), other.path("keys.jsonl")).unwrap();
    assert_eq!(json_lines(&other.run_ok("load keys.jsonl --format json")).len(), 5);
    assert_eq!(other.run_ok("scan"), "changed\tother");
}

#[test]
fn write_that_the_survivor_has_only_voted_for_is_kept() {
    let mut cluster = Machines::launch(3);
    put(&cluster, "k", "old");
    wait_until_caught_up(&cluster);
    cluster.kill(&[1]);
    // No later record tells either log that this write is chosen.
    put(&cluster, "k", "new");
    cluster.kill(&[2, 3]);
    recover(&mut cluster, 3);
    assert_eq!(cluster.run_ok("get k"), "new");
}

#[test]
#[ignore = "long"]
fn later_set_goes_on_from_one_node_or_is_given_up() {
    let mut cluster = Machines::launch(6);
    wait_until_healthy(&cluster, 6);
    let keys = write_keys(&cluster);
    wait_until_caught_up(&cluster);
    cluster.lose(&[4, 5]);
    // One machine is back with an empty disk before the operator acts.
    cluster.start_unready(4);
    cluster.kill(&[6]);
    recover(&mut cluster, 6);
    assert_eq!(cluster.run_ok("scan"), keys);
    cluster.start([7]);
    wait_until_healthy(&cluster, 6);

    let config = config(&cluster);
    let is_kept = |line: &&str| config["shards"][shard_of(&line[..line.len() - 2])] == 1;
    let kept = keys.lines().filter(is_kept).collect::<Vec<_>>().join("\n");
    let [[first, _], [second, _]] = [1, 2].map(|gid| keys_of(&cluster, gid));
    assert_fails(&cluster.run("shard leave --group 2 --lost"), EXIT_REFUSED, "of group 2");

    // A transaction is in doubt only if it has been sent, so the shell connects before the loss.
    let mut shell = cluster.spawn(&format!("shell --timeout 2s --addr {}", cluster.addr(1)));
    shell.send_input(&format!("txn 'put {first} v' 'put {second} v' 'get {second}'\n"));
    shell.wait_for_output(&second);
    wait_until("the first transaction is decided", || cluster.run_ok("txn pending").is_empty());
    cluster.suspend(&[4, 6, 7]);
    let steps = format!("'put {first} w' 'put {second} w'");
    shell.send_input(&format!("txn {steps}\n"));
    shell.wait_for_output("outcome unknown");
    drop(shell);
    cluster.lose(&[4, 6, 7]);

    wait_until("group 1 lists the transaction", || {
        stdout(&cluster.run("txn pending --timeout 500ms -o json")).contains(r#""group":1"#)
    });
    cluster.run_ok("shard leave --group 2 --lost");
    assert_eq!(cluster.run_ok("scan"), kept);
    cluster.run_ok(&format!("txn run {steps}"));
    wait_until_healthy(&cluster, 3);
}
