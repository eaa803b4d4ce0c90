//! What a higher layer relies on: its attachment moves with the shard, and it can hold writes back.
//!
//! A key's first digit is its shard, and `id(1, 2)` is request 2 of client 1.

use std::assert_matches;

use bytes::Bytes;
use layer_simulations::direct::joining;
use paxosrsm::{ClientId, SeqNum, StateMachine, memory::Overhead, state_machine::encode};
use serde::{Deserialize, Serialize};
use shardkv::{
    Command, ConfigNum, Gid, Group, MigratorCommand, Query, QueryResult, Response, ShardId,
    WriteRequest,
    layer::{Accounted, Attachment, LAYER, RequestId, TableUpdate},
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use shardmaster::{Change, ExpiredClients};

use crate::fixture::{
    Harness, append, b, expired, id, pending_migrations, value, write, write_command, written,
};

const SHARD: ShardId = ShardId(0);
/// The configuration that reassigns [`SHARD`] from group 1 to group 2.
const CONFIG: ConfigNum = ConfigNum(2);

/// The keys that clients have reserved. It is a list, so that an item installed twice shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Reservations(Vec<(ClientId, Bytes)>);

impl Attachment for Reservations {
    type Item = (ClientId, Bytes);

    fn items(&self, skip: usize) -> impl Iterator<Item = Self::Item> {
        self.0.iter().skip(skip).cloned()
    }

    fn is_valid((_, key): &Self::Item, owns_key: &dyn Fn(&[u8]) -> bool) -> bool {
        owns_key(key)
    }

    fn install(&mut self, item: Self::Item) {
        self.0.push(item);
    }

    fn close_requests(&mut self, _: ClientId, _: &shardkv::layer::ClosedRequests) {}

    fn expire_clients(&mut self, expired: ExpiredClients) {
        self.0.retain(|(client, _)| !expired.contains(*client));
    }
}

impl Accounted for Reservations {
    fn overhead(&self) -> Overhead {
        let pending_bytes =
            self.0.iter().map(|(_, key)| (size_of::<(ClientId, Bytes)>() + key.len()) as u64);
        Overhead { pending_bytes: pending_bytes.sum(), ..Overhead::default() }
    }
}

fn reserve(group: &mut Group<Reservations>, client: u64, key: &str) {
    let item = (ClientId::lowest(client), b(key));
    group
        .update_if_serving(SHARD, |shard| shard.attachment.0.push(item))
        .expect("the shard is served");
}

fn reservations(group: &Group<Reservations>) -> Vec<(ClientId, Bytes)> {
    group.serving(SHARD).expect("the shard is served").attachment.0.clone()
}

#[track_caller]
fn apply(group: &mut Group<Reservations>, command: MigratorCommand) {
    assert_eq!(group.apply(Command::Migrator(command)), Response::Ok);
}

/// Returns groups 1 and 2 at [`CONFIG`]. Nothing is copied yet.
fn old_and_new_owner() -> [Group<Reservations>; 2] {
    let mut harness = Harness::new(2, &[1, 2]);
    let first = harness.master.latest().clone();
    harness.assign(SHARD.0, 2);
    [1, 2].map(|gid| {
        let mut group = Group::below(LAYER + 1, Gid(gid));
        for map in [&first, harness.master.latest()] {
            apply(&mut group, MigratorCommand::Reconfigure(Box::new(map.clone())));
        }
        group
    })
}

fn cursor(new: &Group<Reservations>) -> TransferCursor {
    match new.query(Query::PendingMigrations) {
        QueryResult::PendingMigrations(migrations) => migrations.incoming[0].cursor.clone(),
        other => panic!("expected pending migrations: {other:?}"),
    }
}

#[track_caller]
fn next_chunk(old: &Group<Reservations>, new: &Group<Reservations>) -> TransferChunk {
    match old.query(Query::Chunk { shard: SHARD, config: CONFIG, from: cursor(new) }) {
        QueryResult::Chunk(chunk) => chunk,
        other => panic!("expected a chunk: {other:?}"),
    }
}

fn install(new: &mut Group<Reservations>, chunk: TransferChunk) -> Response {
    let install =
        MigratorCommand::Install { shard: SHARD, config: CONFIG, from: cursor(new), chunk };
    new.apply(Command::Migrator(install))
}

#[test]
fn attachment_moves_with_its_shard() {
    let [mut old, mut new] = old_and_new_owner();
    reserve(&mut old, 1, "0early");
    let first = next_chunk(&old, &new);
    assert!(first.is_caught_up && first.items.is_empty(), "the attachment can still change");
    assert_eq!(install(&mut new, first), Response::Ok);

    for number in 0..3 * shardkv::Limits::DEFAULT.max_chunk_bytes / 1000 {
        reserve(&mut old, 2, &format!("{number:01000}"));
    }
    let expected = reservations(&old);

    apply(&mut old, MigratorCommand::Freeze { shard: SHARD, config: CONFIG });
    let chunks = (1..10).find(|_| {
        let chunk = next_chunk(&old, &new);
        assert_eq!(install(&mut new, chunk), Response::Ok);
        for group in [&mut old, &mut new] {
            *group = paxosrsm::state_machine::restore(&group.snapshot().into_bytes().into())
                .expect("a snapshot");
        }
        new.is_serving(SHARD)
    });

    simulator::assert_same!(
        reservations(&new),
        expected,
        "the attachment differs at the new owner"
    );
    assert!(chunks >= Some(3), "{chunks:?}");
}

/// The shard is assigned to group 2, back to group 1, to no group, and to group 3.
#[test]
fn shard_keeps_its_whole_state_while_it_is_reassigned() {
    let [mut group, _] = old_and_new_owner();
    _ = group.update_if_serving(SHARD, |shard| shard.update_table(TableUpdate::StartHistory));
    write(&mut group, id(1, 1), append("0k", "a"));
    reserve(&mut group, 1, "0k");
    let state = |group: &Group<Reservations>| {
        let shard = group.serving(SHARD).expect("the shard is served");
        (shard.table().clone(), shard.sessions().clone(), shard.attachment.clone())
    };
    let before = state(&group);
    let mut harness = Harness::new(2, &[1, 2]);
    harness.assign(SHARD.0, 2);
    let all_leave = Change::Leave { gids: [Gid(1), Gid(2)].into(), allow_empty: true };
    for change in [Change::Move(SHARD, Gid(1)), all_leave, joining(&[3])] {
        harness.change(change);
        apply(&mut group, MigratorCommand::Reconfigure(Box::new(harness.master.latest().clone())));
    }
    simulator::assert_same!(state(&group), before);
}

#[test]
fn chunk_with_an_invalid_attachment_item_is_refused_whole() {
    let [mut old, mut new] = old_and_new_owner();
    write(&mut old, id(1, 1), append("0k", "a"));
    reserve(&mut old, 1, "0k");
    apply(&mut old, MigratorCommand::Freeze { shard: SHARD, config: CONFIG });
    let valid = next_chunk(&old, &new);
    let before = new.clone();
    let mut of_other_shard = Vec::new();
    encode(&(ClientId::lowest(1), b("1k")), &mut of_other_shard);
    for item in [of_other_shard.into(), b("nonsense")] {
        let mut chunk = valid.clone();
        chunk.items.push(TransferItem::Attachment(item));
        assert_eq!(install(&mut new, chunk), Response::Refused);
        simulator::assert_same!(new, before, "the refused chunk has changed the group");
    }
    assert_eq!(install(&mut new, valid), Response::Ok);
    assert_eq!(reservations(&new).len(), 1);
}

/// The cursor of a copy counts items, so a frozen shard must not lose any.
#[test]
fn attachment_sees_client_expiry_unless_it_is_frozen() {
    let [mut old, new] = old_and_new_owner();
    reserve(&mut old, 1, "0a");
    reserve(&mut old, 5, "0b");
    apply(&mut old, MigratorCommand::ExpireClients(expired(5)));
    assert_eq!(reservations(&old), [(ClientId::lowest(5), b("0b"))]);
    apply(&mut old, MigratorCommand::Freeze { shard: SHARD, config: CONFIG });
    let frozen = next_chunk(&old, &new).items;
    apply(&mut old, MigratorCommand::ExpireClients(expired(6)));
    assert_eq!(next_chunk(&old, &new).items, frozen);
}

#[test]
fn shard_is_never_frozen_for_a_group_with_another_top_layer() {
    // The first chunk has no key, all keys, or some keys.
    for (higher, keys) in [1, 2].into_iter().flat_map(|gid| [(gid, 0), (gid, 1), (gid, 3)]) {
        let mut harness = Harness::new(1, &[1, 2]);
        let mut group = Group::below(LAYER + 1, Gid(higher));
        let map = Box::new(harness.master.latest().clone());
        group.apply(Command::Migrator(MigratorCommand::Reconfigure(map)));
        *harness.group(higher) = group;

        for seq in 1..=keys {
            let large = append(
                &format!("0{seq}"),
                &"v".repeat(shardkv::Limits::DEFAULT.max_chunk_bytes / 2),
            );
            write(harness.group(1), id(1, seq), large);
        }

        harness.assign(0, 2);
        harness.migrate();
        assert!(harness.group(1).is_serving(SHARD), "group 2 has accepted the chunks");
        assert_eq!(pending_migrations(harness.group(2)).incoming[0].cursor, TransferCursor::Start);
        assert_eq!(write(harness.group(1), id(2, 1), append("0k", "a")), written(keys + 1));
    }
}

/// Offers an append whose check fails, with the key that it was asked about.
fn held_back(group: &mut Group, id: RequestId, key: &str) -> Result<Response, Bytes> {
    let request = WriteRequest { id, first_incomplete: SeqNum(1), op: append(key, "x") };
    let mut asked = None;
    let response = group.write(request, |(), key| {
        asked = Some(Bytes::copy_from_slice(key));
        false
    });
    assert!(
        asked.is_none() || response == Response::Refused,
        "a write that is held back gets {response:?}"
    );
    asked.map_or(Ok(response), Err)
}

#[test]
fn check_is_asked_only_for_a_new_write() {
    let mut harness = Harness::new(2, &[1, 2]);
    let group = harness.group(1);
    assert_eq!(held_back(group, id(1, 2), "0k"), Err(b("0k")));
    assert_eq!(value(group, "0k"), None);
    // Nothing was stored, so the retry is applied.
    assert_eq!(group.apply(write_command(id(1, 2), 2, append("0k", "x"))), written(1));
    assert_eq!(held_back(group, id(1, 2), "0k"), Ok(written(1)));
    assert_eq!(held_back(group, id(1, 1), "0k"), Ok(Response::Closed));
    assert_eq!(held_back(group, RequestId::NONE, "0k"), Ok(Response::Refused));
    assert_matches!(held_back(group, id(1, 3), "1k"), Ok(Response::WrongGroup(_)));
    group.apply(Command::Migrator(MigratorCommand::ExpireClients(expired(2))));
    assert_eq!(held_back(group, id(1, 3), "0k"), Ok(Response::ClientExpired));
    let limit = shardkv::Limits::DEFAULT.max_responses as u64;
    for seq in 1..=limit {
        write(group, id(2, seq), append("0k", "x"));
    }
    assert_eq!(held_back(group, id(2, limit + 1), "0k"), Ok(Response::SessionFull));
}
