//! The requests that a server accepts, and the roles that they need.

use bytes::Bytes;
use datastore::{
    Command, KeyRange, MAX_KEY, MAX_VALUE, Put, Query, Response, RestoreId, Scan, Timestamp,
    Version,
    internals::{
        BackupCommand, BackupId, BackupQuery, MAX_KEYS_PER_WRITE, RestoreCommand, RestoreStep,
    },
    watch::ChangesQuery,
};
use net::{Caller, Denied, Role};
use paxosrsm::{
    Codec, Metered,
    RequestError::{Malformed, TooLarge},
    StateMachine,
    message::{ClientRequest, Reply, Request},
    state_machine::InvalidRequest,
};
use protocol::{ClusterVersion, NodeId};
use shardkv::{ConfigNum, ShardId};
use shardmaster::limits::MAX_SHARDS;
use simulator::b;

use crate::fixture::{Harness, Leader, commit, freeze, write};

const PEER: Caller =
    Caller { node: Some(NodeId(1)), role: Role::Node, version: ClusterVersion::NEWEST };
/// A client on a network without TLS.
const CLIENT: Caller = Caller { node: None, role: Role::Node, version: ClusterVersion::NEWEST };

/// Sends a request to a leader. Checks that an invalid one takes no log entry.
fn send(caller: Caller, request: ClientRequest) -> Result<(), InvalidRequest> {
    let mut leader = Leader::new(Harness::new(1, &[1]).group(1));
    let invalid = match leader.0.call(None, Request::Unvalidated(caller, request)) {
        Some(Reply::Denied(denied)) => denied.into(),
        Some(Reply::Error(error)) => error.into(),
        _ => return Ok(()),
    };
    assert_eq!(leader.0.core().applied().0, 0);
    Err(invalid)
}

fn send_command(caller: Caller, bytes: &Bytes) -> Result<(), InvalidRequest> {
    send(caller, ClientRequest { is_command: true, bytes: bytes.clone(), membership: None })
}

fn send_query(caller: Caller, bytes: &Bytes) -> Result<(), InvalidRequest> {
    send(caller, ClientRequest { is_command: false, bytes: bytes.clone(), membership: None })
}

/// Returns each role, with its result for a request that needs the role `needed`.
fn results(needed: Role) -> [(Role, Result<(), InvalidRequest>); 3] {
    Role::ALL.map(|role| (role, if role < needed { Err(Denied(needed).into()) } else { Ok(()) }))
}

fn shards(count: u16) -> Vec<ShardId> {
    (0..count).map(ShardId).collect()
}

/// Returns the command that restores `count` keys of these sizes in bytes.
fn restore(count: usize, key_bytes: usize, value_bytes: usize) -> Command {
    let put =
        Put { key: vec![0; key_bytes].into(), value: vec![0; value_bytes].into(), deadline: None };
    let step = RestoreStep::Write(vec![put; count]);
    Command::Restore(RestoreCommand { id: RestoreId::default(), shards: shards(1), step })
}

/// Returns a scan and a query for changes, each of `count` shards.
fn range_queries(count: u16, range: KeyRange) -> [Query; 2] {
    let after = shards(count).into_iter().map(|shard| (shard, Version(0))).collect();
    let scan = Query::Scan(shards(count), Scan::new(range.clone()));
    [scan, Query::Changes(ChangesQuery { range, after, can_wait: true })]
}

#[test]
fn command_of_each_layer_needs_its_role() {
    for (command, role) in [
        (write(1, kvpaxos::Command::Delete(b("k"))), Role::Client),
        (freeze(ConfigNum(1)), Role::Node),
        (commit(1), Role::Client),
        (txn2pc::Command::Forget(Vec::new()).into(), Role::Node),
        (Command::StartWatch(shards(MAX_SHARDS)), Role::Client),
        (Command::SkipVersions(shards(1), Version(9)), Role::Admin),
        (Command::Backup(BackupCommand::End(BackupId::default())), Role::Admin),
        (restore(MAX_KEYS_PER_WRITE, 1, 1), Role::Admin),
    ] {
        for (role, result) in results(role) {
            let caller = Caller { role, ..PEER };
            assert_eq!(send_command(caller, &command.to_bytes()), result, "{command:?}");
        }
    }
}

#[test]
fn only_the_queries_of_a_backup_need_an_administrator() {
    let [scan, changes] = range_queries(MAX_SHARDS, KeyRange::default());
    for (query, role) in [
        (Query::Txn2pc(shardkv::Query::Get(b("k")).into()), Role::Client),
        (txn2pc::Query::Read(vec![b("k")]).into(), Role::Client),
        (scan, Role::Client),
        (changes, Role::Client),
        (Query::Marks(shards(MAX_SHARDS)), Role::Client),
        (Query::Backup(BackupQuery::Inventory), Role::Admin),
    ] {
        for (role, result) in results(role) {
            let caller = Caller { role, ..CLIENT };
            assert_eq!(send_query(caller, &query.to_bytes()), result, "{query:?}");
        }
    }
}

#[test]
fn requests_of_a_restore_wait_for_cluster_version_2() {
    let caller = Caller { version: ClusterVersion::V1, ..PEER };
    assert_eq!(send_command(caller, &restore(1, 1, 1).to_bytes()), Err(Malformed.into()));
    assert_eq!(send_query(caller, &Query::Marks(shards(1)).to_bytes()), Err(Malformed.into()));
}

#[test]
fn not_even_a_node_may_send_the_commands_of_the_leader() {
    for command in [
        Command::Tick(Timestamp(1)),
        Command::DeleteExpired(Vec::new()),
        Command::Shrink(0),
        txn2pc::Command::Shrink(0).into(),
    ] {
        assert_eq!(send_command(PEER, &command.to_bytes()), Err(Malformed.into()));
    }
}

#[test]
fn lower_layers_check_their_own_requests() {
    let long_key = write(1, kvpaxos::Command::Delete(vec![0; MAX_KEY + 1].into()));
    assert_eq!(send_command(CLIENT, &long_key.to_bytes()), Err(TooLarge.into()));
    assert_eq!(send_command(CLIENT, &freeze(ConfigNum(1)).to_bytes()), Err(Malformed.into()));
    assert_eq!(send_query(PEER, &Query::IsClosed.to_bytes()), Err(Malformed.into()));
    let orphans = txn2pc::Query::OrphanedTxns(None).to_bytes();
    assert_eq!(send_query(CLIENT, &orphans), Err(Malformed.into()));
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    for command in [
        Command::StartWatch(shards(0)),
        Command::StartWatch(shards(MAX_SHARDS + 1)),
        Command::SkipVersions(shards(0), Version(9)),
        Command::SkipVersions(shards(1), Version::SKIP_LIMIT),
        restore(MAX_KEYS_PER_WRITE + 1, 1, 1),
        restore(1, MAX_KEY + 1, 1),
        restore(1, 1, MAX_VALUE + 1),
    ] {
        assert_eq!(send_command(CLIENT, &command.to_bytes()), Err(TooLarge.into()));
        assert_eq!(Harness::new(1, &[1]).group(1).apply(command), Response::Refused);
    }
    for (count, prefix_bytes) in [(0, 1), (MAX_SHARDS + 1, 1), (1, 2 * MAX_KEY)] {
        for query in range_queries(count, KeyRange::prefix(vec![0; prefix_bytes])) {
            assert_eq!(send_query(CLIENT, &query.to_bytes()), Err(TooLarge.into()));
        }
    }
}

#[test]
fn truncated_requests_are_malformed() {
    let command = Command::SkipVersions(shards(2), Version(300)).to_bytes();
    for cut in 0..command.len() {
        assert_eq!(send_command(PEER, &command.slice(..cut)), Err(Malformed.into()));
    }
    for query in range_queries(2, KeyRange::prefix("k")).map(|query| query.to_bytes()) {
        for cut in 0..query.len() {
            assert_eq!(send_query(PEER, &query.slice(..cut)), Err(Malformed.into()));
        }
    }
}

#[test]
fn only_commands_that_let_others_go_on_are_urgent() {
    let id = txn2pc::TxnId::NONE;
    let first_incomplete = shardkv::SeqNum(0);
    let force_vote = txn2pc::Command::ForceVote {
        id,
        first_incomplete,
        shard: ShardId(0),
        participants: shards(1),
    };
    for (command, is_urgent) in [
        (commit(1), true),
        (force_vote.into(), true),
        (Command::Backup(BackupCommand::End(BackupId::default())), true),
        (write(1, kvpaxos::Command::Delete(b("k"))), false),
        (Command::StartWatch(shards(1)), false),
    ] {
        assert_eq!(<datastore::Store>::is_urgent(&command), is_urgent, "{command:?}");
    }
}
