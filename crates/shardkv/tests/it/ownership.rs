//! The rules by which a group adopts configurations, and starts and stops serving a shard.
//!
//! `Harness::new(2, &[1, 2])` is at configuration 1, with shard 0 at group 1 and shard 1 at group 2.

use std::assert_matches;

use layer_simulations::direct::{drive, joining};
use paxosrsm::StateMachine;
use shardkv::{
    Command, ConfigNum, FrozenCopy, Gid, Group, IncomingShard, MigratorCommand, PendingMigrations,
    Query, QueryResult, Response, ShardId, ShardMap,
    layer::Phase,
    migrator::{Migrator, MigratorReply, MigratorRequest},
    transfer::{TransferChunk, TransferCursor},
};
use shardmaster::Change;
use table::Write;

use crate::{
    fixture::{Harness, b, expired, pending_migrations, value},
    migrator::{NOW, only, poll},
};

const SHARD: ShardId = ShardId(0);

fn phase(group: &Group) -> Option<Phase> {
    group.owned().find(|(shard, _)| *shard == SHARD).map(|(_, owned)| owned.phase.clone())
}

fn outgoing(to: u32, config: u64) -> Option<Phase> {
    Some(Phase::Outgoing { to: Gid(to), config: ConfigNum(config) })
}

fn incoming(config: u64, cursor: TransferCursor) -> Option<Phase> {
    Some(Phase::Incoming { config: ConfigNum(config), cursor })
}

/// Returns the response, and the number of the group's configuration afterwards.
fn offer(group: &mut Group, map: ShardMap) -> (Response, u64) {
    (group.apply(Command::Migrator(MigratorCommand::Reconfigure(Box::new(map)))), group.map().num.0)
}

fn offer_latest(harness: &mut Harness, gid: u32) -> (Response, u64) {
    let map = harness.master.latest().clone();
    offer(harness.group(gid), map)
}

fn freeze(group: &mut Group, config: u64) -> Response {
    let config = ConfigNum(config);
    group.apply(Command::Migrator(MigratorCommand::Freeze { shard: SHARD, config }))
}

/// Returns three groups, of which 1 and 2 have adopted configuration 2.
#[track_caller]
fn moving_from_1_to_2() -> Harness {
    let mut harness = Harness::new(2, &[1, 2, 3]);
    harness.begin_migration(0);
    harness
}

#[test]
fn first_owner_of_a_shard_serves_it_at_once() {
    let mut harness = Harness::new(1, &[]);
    harness.change(joining(&[1]));
    assert_eq!(offer_latest(&mut harness, 1), (Response::Ok, 1));
    assert_eq!(phase(harness.group(1)), Some(Phase::Serving));
}

#[test]
fn reassigned_shard_is_outgoing_at_its_old_owner_and_incoming_at_its_new_one() {
    let mut harness = moving_from_1_to_2();
    assert_eq!(offer_latest(&mut harness, 3), (Response::Ok, 2));
    assert_eq!(phase(harness.group(1)), outgoing(2, 2));
    assert_eq!(phase(harness.group(2)), incoming(2, TransferCursor::Start));
    assert_eq!(phase(harness.group(3)), None);
}

#[test]
fn group_neither_skips_a_configuration_nor_goes_back() {
    let mut harness = Harness::new(1, &[1, 2, 3]);
    let [second, third] = [2, 3].map(|to| {
        harness.assign(0, to);
        harness.master.latest().clone()
    });
    assert_eq!(offer(harness.group(3), third.clone()), (Response::Refused, 1));
    assert_eq!(offer(harness.group(3), second.clone()), (Response::Ok, 2));
    assert_eq!(offer(harness.group(3), third), (Response::Ok, 3));
    assert_eq!(offer(harness.group(3), second), (Response::Ok, 3));
}

#[test]
fn only_an_incoming_shard_holds_back_the_next_configuration() {
    let mut harness = moving_from_1_to_2();
    harness.assign(1, 3);
    assert_eq!(offer_latest(&mut harness, 2), (Response::Refused, 2), "its shard is incoming");
    assert_eq!(offer_latest(&mut harness, 1), (Response::Ok, 3), "its shard is only outgoing");
}

#[test]
fn configuration_changes_only_the_shards_that_it_reassigns() {
    let mut harness = moving_from_1_to_2();
    harness.assign(1, 3);
    offer_latest(&mut harness, 1);
    assert_eq!(phase(harness.group(1)), outgoing(2, 2));
    let abandon = MigratorCommand::Abandon { shard: SHARD, config: ConfigNum(2) };
    harness.group(2).apply(Command::Migrator(abandon));
    offer_latest(&mut harness, 2);
    assert_eq!(phase(harness.group(2)), None, "group 2 waits again for a shard that skips it");
}

#[test]
fn new_group_starts_at_the_configuration_in_which_it_joins() {
    let mut harness = moving_from_1_to_2();
    harness.change(joining(&[4]));
    assert_eq!(offer_latest(&mut harness, 4), (Response::Ok, 3));
}

/// A copy of group 1 has missed that the group has left, handed its shard over and joined again.
#[test]
fn group_that_serves_a_shard_does_not_start_afresh_when_it_joins() {
    let mut harness = Harness::new(1, &[1, 2]);
    let mut at_first = harness.group(1).clone();
    harness.change(Change::Leave { gids: [Gid(1)].into(), allow_empty: false });
    offer_latest(&mut harness, 1);
    let mut at_second = harness.group(1).clone();
    harness.migrate();
    harness.change(joining(&[1]));
    let third = harness.master.latest();
    assert_eq!(third.since(Gid(1)), Some(ConfigNum(3)));
    assert_eq!(offer(&mut at_first, third.clone()), (Response::Refused, 1));
    assert_eq!(phase(&at_first), Some(Phase::Serving));
    assert_eq!(offer(&mut at_second, third.clone()), (Response::Ok, 3));
    assert_eq!(phase(&at_second), outgoing(2, 2), "the group has dropped a shard that it served");
}

#[test]
fn freeze_ends_the_service_and_keeps_the_copy() {
    let mut harness = moving_from_1_to_2();
    for attempt in ["the first freeze", "a repeated freeze"] {
        assert_eq!(freeze(harness.group(1), 2), Response::Ok, "{attempt}");
        assert_eq!(phase(harness.group(1)), None);
        let copy = FrozenCopy { shard: SHARD, config: ConfigNum(2), to: Gid(2) };
        assert_eq!(pending_migrations(harness.group(1)).frozen, [copy]);
    }
}

#[test]
fn shard_that_is_reassigned_before_its_freeze_skips_the_group_that_was_copying_it() {
    for (next_owner, expected) in [(3, outgoing(3, 3)), (1, Some(Phase::Serving))] {
        let mut harness = moving_from_1_to_2();
        harness.assign(0, next_owner);
        offer_latest(&mut harness, 1);
        assert_eq!(phase(harness.group(1)), expected);
        assert_eq!(freeze(harness.group(1), 2), Response::Refused, "the late freeze of group 2");
        let copy = Query::Chunk { shard: SHARD, config: ConfigNum(2), from: TransferCursor::Start };
        let proof = harness.group(1).query(copy);
        assert_eq!(proof, QueryResult::Skipped, "group 2 needs the proof in `last_current`");
    }
}

/// Group 2 may already have applied writes to it.
#[test]
fn frozen_shard_that_is_assigned_back_must_be_copied_back() {
    let mut harness = moving_from_1_to_2();
    freeze(harness.group(1), 2);
    harness.assign(0, 1);
    offer_latest(&mut harness, 1);
    assert_eq!(phase(harness.group(1)), incoming(3, TransferCursor::Start));
}

#[test]
fn copy_does_not_get_past_the_changes_before_the_freeze() {
    let mut harness = moving_from_1_to_2();
    for _ in 0..2 {
        let next = harness.copy_chunk().next;
        assert_matches!(
            next,
            TransferCursor::Changes { .. },
            "a write after {next:?} would be lost"
        );
    }
}

#[test]
fn chunk_advances_the_cursor_and_only_the_last_starts_the_service() {
    let mut harness = moving_from_1_to_2();
    let first = harness.copy_chunk();
    assert_eq!(phase(harness.group(2)), incoming(2, first.next), "group 1 still serves the shard");
    freeze(harness.group(1), 2);
    assert_eq!(harness.copy_chunk().next, TransferCursor::End);
    assert_eq!(phase(harness.group(2)), Some(Phase::Serving));
}

#[test]
fn chunk_of_another_configuration_or_cursor_is_refused() {
    let mut harness = moving_from_1_to_2();
    let awaited = pending_migrations(harness.group(2)).incoming.remove(0);
    let before = harness.group(2).clone();
    let last = TransferChunk {
        next: TransferCursor::End,
        expired: expired(2),
        ..TransferChunk::default()
    };
    let other_config = IncomingShard { config: ConfigNum(1), ..awaited.clone() };
    assert_eq!(harness.install(Gid(2), &other_config, &last), Response::Refused);
    let other_cursor = IncomingShard { cursor: TransferCursor::Sessions(1), ..awaited };
    assert_eq!(harness.install(Gid(2), &other_cursor, &last), Response::Refused);
    simulator::assert_same!(*harness.group(2), before, "a refused chunk has changed the group");
}

#[test]
fn outgoing_shard_tracks_its_changes() {
    let mut harness = moving_from_1_to_2();
    harness.copy_chunk();
    _ = harness
        .group(1)
        .update_if_serving(SHARD, |shard| shard.write(b"0k", &Write::Append(b("a"))));
    assert_ne!(harness.copy_chunk().next, TransferCursor::Start, "the copy has to start over");
    harness.finish_migrations();
    assert_eq!(value(harness.group(2), "0k"), Some(b("a")));
}

#[test]
fn shard_is_dropped_only_after_new_owner_installs() {
    let mut migrator = Migrator::new(Gid(1));
    let frozen = vec![
        FrozenCopy { shard: ShardId(0), config: ConfigNum(2), to: Gid(2) },
        FrozenCopy { shard: ShardId(1), config: ConfigNum(3), to: Gid(3) },
    ];
    let requests =
        poll(&mut migrator, &PendingMigrations { frozen, ..PendingMigrations::default() });
    let query = MigratorRequest::Installed(vec![(Gid(2), ConfigNum(2)), (Gid(3), ConfigNum(3))]);
    let found = requests.into_iter().find(|(_, request)| *request == query);
    let (id, _) = found.expect("an Installed request");
    let (_, request) =
        only(migrator.on_reply(NOW, id, MigratorReply::Installed(vec![false, true])));
    assert_eq!(
        request,
        MigratorRequest::LocalCommand(Command::Migrator(MigratorCommand::Drop {
            shard: ShardId(1),
            config: ConfigNum(3)
        }))
    );
}

#[test]
fn group_reports_the_latest_configuration_of_which_it_needs_no_chunk() {
    let reported = |harness: &mut Harness, gid| {
        let migrations = pending_migrations(harness.group(gid));
        let requests = poll(&mut Migrator::new(Gid(gid)), &migrations);
        requests.into_iter().find_map(|(_, request)| match request {
            MigratorRequest::Report(report) => Some(report.installed.0),
            _ => None,
        })
    };
    let mut harness = moving_from_1_to_2();
    freeze(harness.group(1), 2);
    assert_eq!(reported(&mut harness, 1), Some(2), "group 1 only keeps a frozen copy");
    assert_eq!(reported(&mut harness, 2), Some(1), "group 2 still needs that copy");
    harness.copy_chunk();
    assert_eq!(reported(&mut harness, 2), Some(2), "group 2 has the last chunk");
}

#[test]
fn frozen_copy_is_kept_while_the_shardmaster_does_not_answer() {
    let mut harness = moving_from_1_to_2();
    freeze(harness.group(1), 2);
    drive(&mut harness.migrator(Gid(1)), |request| match request {
        MigratorRequest::Installed(_) => MigratorReply::Timeout,
        request => harness.run(Gid(1), request),
    });
    let copy = FrozenCopy { shard: SHARD, config: ConfigNum(2), to: Gid(2) };
    assert_eq!(pending_migrations(harness.group(1)).frozen, [copy]);
}

/// The shard leaves group 1 in configuration 2, returns in 3, and leaves again in 4.
#[test]
fn drop_affects_only_the_copy_of_its_own_configuration() {
    let drop_copy = |group: &mut Group, config| {
        let config = ConfigNum(config);
        group.apply(Command::Migrator(MigratorCommand::Drop { shard: SHARD, config }))
    };
    let mut harness = moving_from_1_to_2();
    harness.migrate();
    harness.assign(0, 1);
    harness.migrate();
    assert_eq!(drop_copy(harness.group(1), 4), Response::ConfigNotReached);
    assert_eq!(drop_copy(harness.group(1), 2), Response::Ok, "that copy is gone");
    assert_eq!(phase(harness.group(1)), Some(Phase::Serving));
    harness.begin_migration(0);
    freeze(harness.group(1), 4);
    assert_eq!(drop_copy(harness.group(1), 2), Response::Ok);
    let copy = FrozenCopy { shard: SHARD, config: ConfigNum(4), to: Gid(2) };
    assert_eq!(pending_migrations(harness.group(1)).frozen, [copy]);
}
