//! The sharded stores, which are killed in the middle of two moves and two transactions.
//!
//! The shard of the keys `{a}...` is on its way from group 1 to group 2, and that of `{b}...` on its way
//! back. Both shards have voted for one transaction, and only the first for another. A store would
//! finish all this within a second, so the two groups never run at the same time once it has begun.

use std::{collections::BTreeMap, sync::Arc, time::UNIX_EPOCH};

use bytes::Bytes;
use cluster::registry::Registry;
use net::TcpNetwork;
use paxosrsm::{ClientId, Codec, SeqNum, sessions::Sessions};
use protocol::Gid;
use shardkv::{GroupOverview, ShardId, WriteRequest, layer::RequestId};
use shardmaster::{Change, JoiningGroup, Refusal, ShardMaster};
use txn2pc::{MiniTransaction, Op, StartTimestamp};

use super::{
    answers::Answers,
    groups::{Group, PARTS},
    keys, locks,
    site::{FIRST, Kind, MASTER, SECOND, Site},
};
use crate::harness::{EXIT_NOT_FOUND, TIMEOUT, exit_code, json_lines, wait_until};

/// The hash tags of the two shards that move.
const TAGS: [&str; 2] = ["{a}", "{b}"];
/// The numbers of the requests that are sent around the moves, all by one client.
const COMMITTED: SeqNum = SeqNum(1);
const ABORTED: SeqNum = SeqNum(2);
const APPENDED: SeqNum = SeqNum(3);

fn master_nodes(site: &Site) -> [u16; 3] {
    if site.kind == Kind::Start { FIRST } else { MASTER }
}

fn group(site: &Site, gid: u32) -> Group {
    let nodes = if gid == 1 { FIRST } else { SECOND };
    Group::new::<shardkv::Group>(site, &format!("group {gid}"), Gid(gid), nodes)
}

pub(super) fn groups(site: &Site) -> Vec<Group> {
    let master = master_nodes(site);
    let mut groups = vec![
        group(site, 1),
        group(site, 2),
        Group::new::<Sessions<ShardMaster>>(site, "shardmaster", Gid::NONE, master),
    ];
    if site.kind == Kind::Start {
        groups.push(Group::new::<Sessions<Registry>>(site, "registry", Gid::NONE, FIRST));
        groups.push(locks::group(site));
    } else {
        groups.push(group(site, 3));
    }
    groups
}

fn master(site: &Site) -> shardmaster::Client {
    let addrs = site.members(&master_nodes(site)).0;
    let connections = shardmaster::Connections::new(Arc::new(TcpNetwork), addrs, 1);
    let mut client = shardmaster::Client::new(connections, 1);
    client.timeout = TIMEOUT;
    client
}

/// Tells the shardmaster of `synod serve` the addresses that the groups have in this site.
///
/// A repeated `synod shard join` does the same, but first waits for its timeout at the old addresses.
async fn report_addresses(site: &Site) {
    let mut master = master(site);
    let mut groups = BTreeMap::new();
    for (gid, info) in &master.map(None).await.unwrap().groups {
        let members = info.members.keys().map(|node| (*node, site.addr(node.0).to_string()));
        groups.insert(*gid, JoiningGroup { members: members.collect(), identity: info.identity });
    }
    master.change(Change::Join(groups)).await.unwrap();
}

/// Adds the groups of `synod serve` to the store.
fn join(site: &Site) {
    let first = site.members(&FIRST);
    let second = site.members(&SECOND);
    site.run_ok(&format!(
        "shard join --wait --group 1 --peers {first} --group 2 --peers {second} --group 3 --peers {second}"
    ));
}

fn found(site: &mut Site) {
    if site.kind != Kind::Start {
        site.start(&FIRST);
        site.start(&SECOND);
        site.start(&MASTER);
        site.run_ok("shard init --shards 8");
        join(site);

        // These change nothing in the end, but the logs then have their commands.
        site.run_ok("shard leave --group 3 --drain");
        site.run_ok(&format!("shard join --wait --group 3 --peers {}", site.members(&SECOND)));
        site.run_ok("shard rebalance --automatic off");
        site.run("shard rebalance");
        return;
    }

    // The nodes join one at a time, so that each gets the id of its directory.
    for node in FIRST.into_iter().chain(SECOND) {
        site.start(&[node]);
        site.wait_for_log(node, &format!("this is node {node}"));
    }
    wait_until("group 2 has its shards", || {
        let summary = json_lines(&site.run_ok("shard groups -o json")).pop().unwrap();
        summary["groups"] == 2 && summary["installed"] == true
    });
    site.run_ok("status --wait 60s");
}

/// Assigns each of `shards` to its group in `owners`. Returns the number of the last configuration.
async fn assign(site: &Site, shards: [ShardId; 2], owners: [u32; 2]) -> shardkv::ConfigNum {
    let mut master = master(site);
    for (shard, owner) in shards.into_iter().zip(owners) {
        match master.move_shard(shard, Gid(owner)).await {
            Ok(_) | Err(shardmaster::Error::Refused(Refusal::AlreadyOwned(..))) => {}
            Err(error) => panic!("{error}"),
        }
    }
    master.map(None).await.unwrap().num
}

pub(super) async fn fill(site: &mut Site) {
    found(site);
    let map = master(site).map(None).await.unwrap();
    let shards = TAGS.map(|tag| map.shard_of(tag.as_bytes()));
    assert_ne!(shards[0], shards[1]);
    if keys::has_expiry(site.kind) {
        keys::start_watch(site);
    }

    for part in PARTS {
        keys::write(site, part);
        if site.kind == Kind::Start {
            locks::write(site, part);
        }

        // Both shards move there and back, with keys.
        for tag in TAGS {
            site.run_ok(&format!("put {tag}{part} moved"));
        }
        for owners in [[2, 1], [1, 2]] {
            let config = assign(site, shards, owners).await;
            assert!(master(site).wait_until_installed(config, TIMEOUT).await.unwrap());
        }

        if keys::has_transactions(site.kind) {
            // The read waits until the store has aborted this transaction, which lacks a vote.
            let client = master(site).register().await.unwrap();
            let id = RequestId { client, seq: ABORTED };
            group(site, 1).submit(prepare(id, "{a}aborted", shards, now())).await;
            assert_eq!(exit_code(&site.run("get {a}aborted")), EXIT_NOT_FOUND);
        }

        if part == PARTS[0] {
            for group in groups(site) {
                group.snapshot_after(site, part).await;
            }
        }
    }
    interrupt(site, shards).await;
}

/// Begins the moves and the transactions, first in group 1 alone and then in group 2 alone.
async fn interrupt(site: &mut Site, shards: [ShardId; 2]) {
    let client = master(site).register().await.unwrap();
    let start = now();
    let prepare = |seq, key| prepare(RequestId { client, seq }, key, shards, start);
    let (second_side, first_side): (Vec<_>, Vec<_>) =
        groups(site).into_iter().partition(|group| group.nodes == SECOND);

    site.kill(&SECOND);
    let config = assign(site, shards, [2, 1]).await;
    let first = group(site, 1);
    let has_begun = async |_: &Site| (overview(&first).await.config == config).then_some(());
    site.until("group 1 has begun both moves", has_begun).await;
    if keys::has_transactions(site.kind) {
        first.submit(prepare(COMMITTED, "{a}committed")).await;
        first.submit(prepare(ABORTED, "{a}aborted")).await;
    }
    first.submit_and_keep(site, "a", append(client, "{a}retried")).await;
    for group in first_side {
        group.snapshot_after(site, PARTS[1]).await;
    }

    site.kill(&FIRST);
    site.start(&SECOND);
    let second = group(site, 2);
    if keys::has_transactions(site.kind) {
        second.submit(prepare(COMMITTED, "{b}committed")).await;
        assert_eq!(locked_keys(&second).await, ["{b}committed"]);
    }
    second.submit_and_keep(site, "b", append(client, "{b}retried")).await;
    for group in second_side {
        group.snapshot_after(site, PARTS[1]).await;
    }
}

fn append(client: ClientId, key: &'static str) -> Bytes {
    let op = kvpaxos::Command::Append(key.into(), "once".into());
    WriteRequest { id: RequestId { client, seq: APPENDED }, first_incomplete: COMMITTED, op }
        .to_bytes()
}

fn now() -> StartTimestamp {
    StartTimestamp(UNIX_EPOCH.elapsed().unwrap().as_micros() as u64)
}

/// Returns the command that lets the shard of `key` vote for a transaction of two `shards`.
fn prepare(
    id: RequestId,
    key: &'static str,
    mut shards: [ShardId; 2],
    start: StartTimestamp,
) -> Bytes {
    shards.sort();
    let prepare = txn2pc::Command::Prepare {
        leader_time: None,
        id,
        first_incomplete: COMMITTED,
        body: MiniTransaction::single(key.into(), Op::Put("written".into())),
        participants: shards.into(),
        start: start.into(),
    };
    prepare.to_bytes()
}

/// Returns the keys that prepared transactions are about to write in a group.
async fn locked_keys(group: &Group) -> Vec<String> {
    match group.query(txn2pc::Query::PreparedTxns).await {
        txn2pc::QueryResult::PreparedTxns(txns) => {
            let keys = txns.into_iter().flat_map(|txn| txn.writes);
            keys.map(|key| String::from_utf8(key.into()).unwrap()).collect()
        }
        other => panic!("{other:?}"),
    }
}

async fn overview(group: &Group) -> GroupOverview {
    match group.query(shardkv::Query::Overview).await {
        shardkv::QueryResult::Overview(overview) => overview,
        other => panic!("{other:?}"),
    }
}

/// Starts group 1 without group 2, and asserts that the moves and the transactions are unfinished.
async fn assert_unfinished(site: &mut Site) {
    site.start(&FIRST);
    if site.kind != Kind::Start {
        site.start(&MASTER);
    }

    // The configuration that group 1 has adopted says the opposite of what that group serves.
    let first = group(site, 1);
    let GroupOverview { config, serving } = overview(&first).await;
    let map = master(site).map(Some(config)).await.unwrap();
    let shards = TAGS.map(|tag| map.shard_of(tag.as_bytes()));
    let is_assigned = |shard| map.shards_of(Gid(1)).any(|assigned| assigned == shard);
    let is_served = |shard| serving.iter().any(|(served, _)| *served == shard);
    assert_eq!(shards.map(is_assigned), [false, true]);
    assert_eq!(shards.map(is_served), [true, false]);

    if keys::has_transactions(site.kind) {
        let mut keys = locked_keys(&first).await;
        keys.sort();
        assert_eq!(keys, ["{a}aborted", "{a}committed"]);
    }
}

pub(super) async fn read(site: &mut Site, answers: &mut Answers) {
    assert_unfinished(site).await;

    site.start(&SECOND);
    if site.kind != Kind::Start {
        report_addresses(site).await;
    }
    let mut master = master(site);
    let config = master.map(None).await.unwrap().num;
    assert!(master.wait_until_installed(config, TIMEOUT).await.unwrap());

    // The shards have taken the sessions and the votes with them.
    group(site, 2).retry(site, "a").await;
    group(site, 1).retry(site, "b").await;
    for tag in TAGS {
        assert_eq!(site.run_ok(&format!("get {tag}retried")), "once");
        for part in PARTS {
            answers.ask(site, &format!("get {tag}{part}"));
        }
    }
    if keys::has_transactions(site.kind) {
        for tag in TAGS {
            assert_eq!(site.run_ok(&format!("get {tag}committed")), "written");
        }
        answers.ask(site, "get {a}aborted");
        wait_until("no transaction is left", || site.run_ok("txn pending").is_empty());
    }

    if keys::has_expiry(site.kind) {
        keys::resume_watch(site, answers);
    }
    keys::read(site, answers);
    answers.ask_for(site, "shard config", &["groups", "shards"]);
    if site.kind == Kind::Start {
        locks::ask(site, answers);
        answers.ask_for(site, "node list", &["node", "zone", "group", "replicas"]);
    }
    answers.ask_for(site, "status --wait 60s", &["cluster"]);
}
