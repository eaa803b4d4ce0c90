//! Deleting the keys of a listing. A key's first digit is its shard.

use datastore::{
    Command, KeyRange, Response, Scan, Store,
    internals::{DeleteListed, DeleteRequest, MAX_LISTED_KEYS, ShardCommand},
};
use layer_simulations::direct::clerk::clerk;
use layer_suites::{Layer, TestCluster};
use net::{Caller, Role};
use paxosrsm::{ClusterVersion, Codec, Metered, StateMachine, clerk::AttemptResult, memory::Space};
use shardkv::{
    ShardId,
    clerk::Step,
    layer::{ReplyKind, Request},
    transfer::TransferCursor,
};
use simulator::b;
use txn2pc::{MiniTransaction, Op};

use crate::fixture::{Harness, prepare, put};

/// Returns a store whose group 1 has the keys `0a` to `0d`, and the command that deletes them.
fn listed() -> (Harness, DeleteListed) {
    let mut harness = Harness::new(2, &[1, 2]);
    for (client, key) in (1..).zip(["0a", "0b", "0c", "0d"]) {
        put(harness.group(1), client, key, "v");
    }
    let table = harness.group(1).group().serving(ShardId(0)).expect("a shard").table();
    let keys = table.iter_from(&[]).map(|(key, entry)| (key, entry.version)).collect();
    (harness, DeleteListed { keys, restarts_copies: false })
}

#[test]
fn key_that_has_changed_is_locked_or_is_elsewhere_is_left() {
    let (mut harness, mut command) = listed();
    put(harness.group(1), 10, "0b", "new");
    harness.group(1).apply(prepare(11, &[("0c", Op::Get)]));
    command.keys.push((b("1e"), command.keys[0].1));
    let command = Command::DeleteListed(command);
    assert_eq!(
        harness.group(1).apply(command.clone()),
        Response::Left { keys: vec![b("0b"), b("0c")], unserved: vec![ShardId(1)] }
    );

    // A delayed repetition does not delete a key that was written again.
    put(harness.group(1), 12, "0a", "again");
    harness.group(1).apply(command);
    let values = ["0a", "0b", "0c", "0d"].map(|key| harness.value(key));
    assert_eq!(values, [Some(b("again")), Some(b("new")), Some(b("v")), None]);
}

#[test]
fn deletion_needs_no_space_and_leaves_nothing() {
    let (mut harness, command) = listed();
    let group = harness.group(1);
    let command = Command::DeleteListed(command);
    let before = group.usage();
    assert_eq!(group.needed_space(&command), Space::None);
    group.apply(command);
    assert!(
        group.usage().overhead == before.overhead && group.usage().data_bytes < before.data_bytes
    );
}

#[test]
fn deletion_in_an_outgoing_shard_needs_no_space_if_the_copy_starts_over() {
    let (mut harness, mut noted) = listed();
    noted.keys.truncate(1);
    harness.begin_migration(0);
    harness.copy_chunk();
    let restarting = Command::DeleteListed(DeleteListed { restarts_copies: true, ..noted.clone() });

    let group = harness.group(1);
    assert_ne!(group.needed_space(&Command::DeleteListed(noted)), Space::None);
    assert_eq!(group.needed_space(&restarting), Space::None);
    group.apply(restarting);
    assert_eq!(group.usage().overhead.pending_bytes, 0);

    harness.migrate();
    assert_eq!(harness.group(2).group().serving(ShardId(0)).expect("a shard").table().len(), 3);
}

#[test]
fn copy_starts_over_once_most_of_its_keys_are_deleted() {
    let (mut harness, command) = listed();
    harness.begin_migration(0);
    harness.copy_chunk();
    harness.group(1).apply(Command::DeleteListed(command));
    assert_eq!(harness.copy_chunk().next, TransferCursor::Start);
}

#[test]
fn key_that_an_earlier_attempt_may_have_deleted_is_not_left_to_another_delete() {
    let command =
        ShardCommand { shards: vec![ShardId(0)], command: Command::DeleteListed(listed().1) };
    let mut request = DeleteRequest::new(command);
    let kind = |request: &mut DeleteRequest, left| {
        request
            .on_reply(&Response::Left { keys: left, unserved: Vec::new() }.to_bytes())
            .expect("a reply")
            .0
    };
    assert_eq!(kind(&mut request, vec![b("0a")]), ReplyKind::Done);
    request.on_unknown_outcome();
    assert_eq!(kind(&mut request, vec![b("0a")]), ReplyKind::Refused);
    assert_eq!(kind(&mut request, Vec::new()), ReplyKind::Done);
}

#[test]
fn deletion_is_repeated_in_parts_only_if_no_attempt_may_have_applied() {
    use AttemptResult::{NoReply, Unreachable};

    for (result, expected) in [(Unreachable, Step::Split), (NoReply, Step::OutcomeUnknown)] {
        let mut harness = Harness::new(2, &[1, 2]);
        harness.assign(1, 1);
        let mut clerk = clerk(harness.master.latest().clone());
        let command = Command::DeleteListed(listed().1);
        let shards = vec![ShardId(0), ShardId(1)];
        let (mut pending, _) = clerk.submit(DeleteRequest::new(ShardCommand { shards, command }));

        harness.assign(1, 2);
        clerk.update_map(harness.master.latest().clone());
        assert_eq!(clerk.on_result(&mut pending, result), expected);
    }
}

#[test]
fn command_is_refused_before_cluster_version_2_and_beyond_its_limit() {
    let (_, command) = listed();
    let is_valid = |version, count| {
        let command = DeleteListed { keys: vec![command.keys[0].clone(); count], ..command };
        let caller = Caller { node: None, role: Role::Client, version };
        <Store>::validate_command(caller, &Command::DeleteListed(command)).is_ok()
    };
    assert!(is_valid(ClusterVersion::V2, MAX_LISTED_KEYS));
    assert!(!is_valid(ClusterVersion::V2, MAX_LISTED_KEYS + 1) && !is_valid(ClusterVersion::V1, 1));
}

#[tokio::test]
async fn client_deletes_a_listing_of_several_groups_and_commands() {
    let cluster = TestCluster::sharded(Layer::Datastore, &[&[1, 2]]).await;
    for gid in 1..=2 {
        cluster.join(gid).await;
    }
    let client = cluster.datastore_client(1);
    for part in 0..6 {
        let ops =
            (0..500).map(|number| (b(&format!("{part}/{number}")), Op::Put(b("v")))).collect();
        client.txn2pc().txn(MiniTransaction { compares: Vec::new(), ops }).await.expect("a commit");
    }
    client.txn2pc().drain().await;

    let list = async || {
        let mut all = Vec::new();
        let mut start = Some(b(""));
        while let Some(next) = start {
            let range = KeyRange { start: next, ..KeyRange::default() };
            let page = client.scan(Scan::new(range)).await.expect("a page");
            all.extend(page.entries.into_iter().map(|(key, entry)| (key, entry.version)));
            start = page.next;
        }
        all
    };
    let listed = list().await;
    assert!(listed.len() > 2 * MAX_LISTED_KEYS);
    client.shardkv().put(b("0/0"), b("new")).await.expect("a put");
    assert_eq!(client.delete_listed(listed).await, Ok(vec![b("0/0")]));
    assert_eq!(list().await.len(), 1);
}
