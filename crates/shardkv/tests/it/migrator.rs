//! The requests that a migrator sends, and its handling of replies.

use std::{assert_matches, collections::BTreeMap};

use layer_simulations::direct::{IDENTITY, members};
use protocol::{ClusterVersion, Time};
use shardmaster::{GroupInfo, GroupMembers, GroupReport, Members};

use shardkv::task::{CallId, Task};
use shardkv::{
    Command, ConfigNum, FrozenCopy, Gid, IncomingShard, MigratorCommand, PendingMigrations, Query,
    QueryResult, Response, ShardId, ShardMap, Version,
    migrator::{
        MAX_PULLS_PER_GROUP, Migrator, MigratorReply, MigratorRequest, POLL_INTERVAL, Requests,
    },
    transfer::{TransferChunk, TransferCursor, TransferItem},
};
use table::Entry;

use crate::fixture::{b, expired};

/// A time between the first poll and the second.
pub const NOW: Time = Time(1);

/// Returns a shard reassigned by configuration 2, of which nothing is copied yet.
fn incoming(shard: u16, from: u32) -> IncomingShard {
    IncomingShard {
        shard: ShardId(shard),
        config: ConfigNum(2),
        from: Gid(from),
        members: members(from),
        cursor: TransferCursor::Start,
    }
}

fn waiting_for(incoming: Vec<IncomingShard>) -> PendingMigrations {
    PendingMigrations { config: ConfigNum(2), incoming, ..PendingMigrations::default() }
}

/// Answers the migrator's next poll with `migrations` and returns its requests.
#[track_caller]
pub fn poll(migrator: &mut Migrator, migrations: &PendingMigrations) -> Requests {
    let now = migrator.deadline().expect("a next poll");
    let (id, request) = only(migrator.tick_as_leader(now));
    assert_eq!(request, MigratorRequest::LocalQuery(Query::PendingMigrations));
    migrator.on_reply(
        now,
        id,
        MigratorReply::QueryResult(QueryResult::PendingMigrations(Box::new(migrations.clone()))),
    )
}

/// Asserts that there is exactly one request, and returns it.
#[track_caller]
pub fn only(mut requests: Requests) -> (CallId, MigratorRequest) {
    assert_eq!(requests.len(), 1, "{requests:?}");
    requests.remove(0)
}

/// Keeps only the chunk requests.
fn fetches(requests: Requests) -> Requests {
    let is_fetch =
        |request: &MigratorRequest| matches!(request, MigratorRequest::RemoteQuery { .. });
    requests.into_iter().filter(|(_, request)| is_fetch(request)).collect()
}

fn chunk_reply(chunk: TransferChunk) -> MigratorReply {
    MigratorReply::QueryResult(QueryResult::Chunk(chunk))
}

fn ok() -> MigratorReply {
    MigratorReply::Response(Response::Ok)
}

fn fetch(from: TransferCursor) -> MigratorRequest {
    let query = Query::Chunk { shard: ShardId(0), config: ConfigNum(2), from };
    MigratorRequest::RemoteQuery { gid: Gid(1), members: members(1), query }
}

fn install(from: TransferCursor, chunk: &TransferChunk) -> MigratorRequest {
    let shard = ShardId(0);
    let config = ConfigNum(2);
    let chunk = chunk.clone();
    MigratorRequest::LocalCommand(Command::Migrator(MigratorCommand::Install {
        shard,
        config,
        from,
        chunk,
    }))
}

/// Answers the requests that make room for the shard, and returns the id of the freeze that follows.
#[track_caller]
fn make_room(migrator: &mut Migrator, requests: Requests) -> CallId {
    let (mut id, mut request) = only(requests);
    let rest = MigratorReply::QueryResult(QueryResult::Rest(Some(0)));
    for reply in [rest, MigratorReply::Admitted(ClusterVersion::V2), ok()] {
        (id, request) = only(migrator.on_reply(NOW, id, reply));
    }
    assert_matches!(
        request,
        MigratorRequest::RemoteCommand { gid: Gid(1), command: Command::Migrator(MigratorCommand::FreezeWithin { from, .. }), .. }
            if from == caught_up_chunk().next
    );
    id
}

/// Returns a chunk that holds all keys of the shard.
fn caught_up_chunk() -> TransferChunk {
    let entry = Entry { value: b("v"), version: Version(3), deadline: None };
    let items = vec![TransferItem::Key(b("0a"), entry)];
    TransferChunk {
        items,
        next: TransferCursor::Changes { last_change: Version(3), last_in_history: Version(3) },
        is_caught_up: true,
        ..TransferChunk::default()
    }
}

#[test]
fn migrator_is_idle_unless_replica_is_leader() {
    let mut migrator = Migrator::new(Gid(2));
    migrator.tick_as_follower(Time::ZERO);
    let next = Time::ZERO.plus(POLL_INTERVAL);
    assert_eq!(migrator.deadline().expect("a next poll"), next);
    assert!(migrator.tick_as_leader(NOW).is_empty(), "no poll is due");

    let (id, request) = only(migrator.tick_as_leader(next));
    assert_eq!(request, MigratorRequest::LocalQuery(Query::PendingMigrations));
    assert!(migrator.tick_as_leader(next.plus(POLL_INTERVAL)).is_empty(), "a poll is in flight");

    // After losing leadership, the migrator ignores late replies.
    migrator.tick_as_follower(next.plus(2 * POLL_INTERVAL));
    let late =
        MigratorReply::QueryResult(QueryResult::PendingMigrations(Box::new(waiting_for(vec![
            incoming(0, 1),
        ]))));
    assert!(migrator.on_reply(next.plus(2 * POLL_INTERVAL), id, late).is_empty());
}

#[test]
fn migrator_polls_group_then_requests_next_configuration() {
    let mut migrator = Migrator::new(Gid(2));
    let migrations = PendingMigrations {
        config: ConfigNum(3),
        expired: expired(4),
        can_reconfigure: true,
        ..PendingMigrations::default()
    };

    let (ids, requests): (Vec<_>, Vec<_>) = poll(&mut migrator, &migrations).into_iter().unzip();
    let report = GroupReport {
        gid: Gid(2),
        members: Members::default(),
        adopted: ConfigNum(3),
        installed: ConfigNum(3),
        expired: expired(4),
        load: Vec::new(),
    };
    assert_eq!(
        requests,
        [
            MigratorRequest::NextConfig {
                gid: Gid(2),
                current: ConfigNum(3),
                identity: IDENTITY,
                membership: 0
            },
            MigratorRequest::Report(report)
        ]
    );

    let map = ShardMap { num: ConfigNum(4), ..ShardMap::default() };
    let expired = expired(5);
    let reply = MigratorReply::NextConfig(Some(map.clone()), expired);
    let (ids, requests): (Vec<_>, Vec<_>) =
        migrator.on_reply(NOW, ids[0], reply).into_iter().unzip();
    let expected = [
        Command::Migrator(MigratorCommand::ExpireClients(expired)),
        Command::Migrator(MigratorCommand::Reconfigure(Box::new(map.clone()))),
    ]
    .map(MigratorRequest::LocalCommand);
    assert_eq!(requests, expected);

    assert!(poll(&mut migrator, &migrations).is_empty(), "a reconfiguration is in flight");
    for id in ids {
        assert!(migrator.on_reply(NOW, id, ok()).is_empty());
    }
    assert_eq!(migrator.deadline().expect("a next poll"), NOW, "the next poll is due at once");

    // During a migration the group cannot advance.
    let migrations = PendingMigrations { can_reconfigure: false, ..migrations };
    let (id, request) = only(poll(&mut migrator, &migrations));
    assert_eq!(
        request,
        MigratorRequest::NextConfig {
            gid: Gid(2),
            current: ConfigNum(3),
            identity: IDENTITY,
            membership: 0
        }
    );
    let reply = MigratorReply::NextConfig(Some(map), migrations.expired);
    let (_, request) = only(migrator.on_reply(NOW, id, reply));
    assert_eq!(request, MigratorRequest::LatestConfig, "no command for the group's log");
}

#[test]
fn old_owner_is_frozen_once_copy_catches_up() {
    let mut migrator = Migrator::new(Gid(2));
    let requests = poll(&mut migrator, &waiting_for(vec![incoming(0, 1)]));
    let (id, request) = only(fetches(requests));
    assert_eq!(request, fetch(TransferCursor::Start));

    let (id, request) = only(migrator.on_reply(NOW, id, chunk_reply(caught_up_chunk())));
    assert_eq!(request, install(TransferCursor::Start, &caught_up_chunk()));

    let requests = migrator.on_reply(NOW, id, ok());
    let id = make_room(&mut migrator, requests);

    let (id, request) = only(migrator.on_reply(NOW, id, ok()));
    assert_eq!(request, fetch(caught_up_chunk().next));

    let items = vec![TransferItem::LastVersions {
        last_write: Version(3),
        last_deletion: Version(0),
        history_start: None,
    }];
    let last = TransferChunk {
        items,
        next: TransferCursor::End,
        is_caught_up: false,
        ..TransferChunk::default()
    };
    let (id, request) = only(migrator.on_reply(NOW, id, chunk_reply(last.clone())));
    assert_eq!(request, install(caught_up_chunk().next, &last));

    assert!(migrator.on_reply(NOW, id, ok()).is_empty());
    assert_eq!(migrator.deadline().expect("a next poll"), NOW, "the next poll is due at once");
}

#[test]
fn next_chunk_is_prefetched_during_install() {
    let mut migrator = Migrator::new(Gid(2));
    let (id, _) = only(fetches(poll(&mut migrator, &waiting_for(vec![incoming(0, 1)]))));
    let midway = || TransferCursor::Keys { next_key: b("0b"), tracked_since: Version(3) };
    let first = TransferChunk { next: midway(), is_caught_up: false, ..caught_up_chunk() };
    let requests = migrator.on_reply(NOW, id, chunk_reply(first.clone()));
    let (ids, requests): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
    assert_eq!(requests, [install(TransferCursor::Start, &first), fetch(midway())]);
    let early = migrator.on_reply(NOW, ids[1], chunk_reply(caught_up_chunk()));
    assert!(early.is_empty(), "installs are sequential: {early:?}");
    let (last, request) = only(migrator.on_reply(NOW, ids[0], ok()));
    assert_eq!(request, install(midway(), &caught_up_chunk()));
    let requests = migrator.on_reply(NOW, last, ok());
    make_room(&mut migrator, requests);
}

#[test]
fn chunk_of_failed_pull_is_ignored() {
    let mut migrator = Migrator::new(Gid(2));
    let migrations = waiting_for(vec![incoming(0, 1)]);
    let (id, _) = only(fetches(poll(&mut migrator, &migrations)));

    let midway = || TransferCursor::Keys { next_key: b("0b"), tracked_since: Version(3) };
    let first = TransferChunk { next: midway(), is_caught_up: false, ..caught_up_chunk() };
    let in_flight = migrator.on_reply(NOW, id, chunk_reply(first.clone()));
    assert!(
        migrator
            .on_reply(NOW, in_flight[0].0, MigratorReply::Response(Response::Refused))
            .is_empty()
    );

    let (again, request) = only(fetches(poll(&mut migrator, &migrations)));
    assert_eq!(request, fetch(TransferCursor::Start));

    // Both pulls fetch a chunk from `midway`. Only the new pull's chunk is used.
    let restarted = migrator.on_reply(NOW, again, chunk_reply(first.clone()));
    let requests: Vec<_> = restarted.iter().map(|(_, request)| request.clone()).collect();
    assert_eq!(requests, [install(TransferCursor::Start, &first), fetch(midway())]);
    let late = TransferChunk { items: vec![TransferItem::Deleted(b("0b"))], ..caught_up_chunk() };
    assert!(migrator.on_reply(NOW, in_flight[1].0, chunk_reply(late)).is_empty());
    assert!(
        migrator.on_reply(NOW, restarted[0].0, ok()).is_empty(),
        "the late chunk is not installed"
    );

    let (_, request) = only(migrator.on_reply(NOW, restarted[1].0, chunk_reply(caught_up_chunk())));
    assert_eq!(request, install(midway(), &caught_up_chunk()));
}

#[test]
fn old_owner_without_changes_is_frozen_immediately() {
    let mut migrator = Migrator::new(Gid(2));
    let caught_up = IncomingShard { cursor: caught_up_chunk().next, ..incoming(0, 1) };
    let (id, request) = only(fetches(poll(&mut migrator, &waiting_for(vec![caught_up]))));
    assert_eq!(request, fetch(caught_up_chunk().next));
    let empty = TransferChunk { items: Vec::new(), ..caught_up_chunk() };
    let requests = migrator.on_reply(NOW, id, chunk_reply(empty));
    make_room(&mut migrator, requests);
}

/// The pull resumes from the cursor stored in the group, whichever step failed.
#[test]
fn failed_pull_restarts_at_next_poll() {
    for (successful_steps, failure) in [
        (0, MigratorReply::QueryResult(QueryResult::ConfigNotReached)),
        (0, MigratorReply::QueryResult(QueryResult::NoSuchShard)),
        (1, MigratorReply::Response(Response::Refused)),
        (2, MigratorReply::Response(Response::ConfigNotReached)),
    ] {
        let mut migrator = Migrator::new(Gid(2));
        let migrations = waiting_for(vec![incoming(0, 1)]);
        let (mut id, _) = only(fetches(poll(&mut migrator, &migrations)));
        for reply in [chunk_reply(caught_up_chunk()), ok()].into_iter().take(successful_steps) {
            (id, _) = only(migrator.on_reply(NOW, id, reply));
        }
        assert!(migrator.on_reply(NOW, id, failure).is_empty());
        let (_, request) = only(fetches(poll(&mut migrator, &migrations)));
        assert_eq!(request, fetch(TransferCursor::Start));
    }
}

/// Answers the poll of a group that waits for shards. A later configuration exists, and in the latest
/// one, `num`, group 1 has the replicas `addrs`. Returns the chunk requests.
fn poll_behind(
    migrator: &mut Migrator,
    migrations: &PendingMigrations,
    (num, addrs): (u64, GroupMembers),
) -> Requests {
    let requests = poll(migrator, migrations);
    let next =
        requests.iter().find(|(_, request)| matches!(request, MigratorRequest::NextConfig { .. }));
    let groups = BTreeMap::from([(Gid(1), GroupInfo { members: addrs, ..GroupInfo::default() })]);
    let map = ShardMap { num: ConfigNum(num), groups, ..ShardMap::default() };
    let reply = MigratorReply::NextConfig(Some(map.clone()), Default::default());
    let (id, request) = only(migrator.on_reply(NOW, next.expect("a request").0, reply));
    assert_eq!(request, MigratorRequest::LatestConfig);
    assert_eq!(migrator.on_reply(NOW, id, MigratorReply::LatestConfig(map)), []);
    fetches(requests)
}

#[test]
fn pull_restarts_when_old_owner_has_new_members() {
    let mut migrator = Migrator::new(Gid(2));
    let migrations = waiting_for(vec![incoming(0, 1)]);
    let (lost, _) = only(poll_behind(&mut migrator, &migrations, (3, members(1))));
    assert_eq!(poll_behind(&mut migrator, &migrations, (4, members(9))), [], "the pull goes on");
    let (_, request) = only(fetches(poll(&mut migrator, &migrations)));
    assert_matches!(
        request,
        MigratorRequest::RemoteQuery { members: addrs, .. } if addrs == members(9)
    );
    assert_eq!(migrator.on_reply(NOW, lost, chunk_reply(caught_up_chunk())), []);
}

#[test]
fn new_members_are_reported_at_next_poll() {
    let mut migrator = Migrator::new(Gid(2));
    poll(&mut migrator, &PendingMigrations::default());
    let new = Members { identity: IDENTITY, number: 1, addrs: members(9) };
    migrator.set_members(new.clone());
    let (_, request) = only(poll(&mut migrator, &PendingMigrations::default()));
    assert_matches!(request, MigratorRequest::Report(report) if report.members == new);
    migrator.set_members(new);
    assert_eq!(poll(&mut migrator, &PendingMigrations::default()), []);
}

/// Group 1 is replaced after a refresh, and its old nodes may keep answering.
#[test]
fn newer_configuration_overrides_refreshed_addresses() {
    let mut migrator = Migrator::new(Gid(2));
    poll_behind(&mut migrator, &waiting_for(vec![incoming(0, 1)]), (3, members(1)));
    let later = IncomingShard { config: ConfigNum(5), members: members(9), ..incoming(1, 1) };
    let (_, request) = only(fetches(poll(&mut migrator, &waiting_for(vec![later]))));
    let query =
        Query::Chunk { shard: ShardId(1), config: ConfigNum(5), from: TransferCursor::Start };
    assert_eq!(request, MigratorRequest::RemoteQuery { gid: Gid(1), members: members(9), query });
}

#[test]
fn concurrent_pulls_are_limited_per_group() {
    let mut migrator = Migrator::new(Gid(2));
    let many = (0..20).map(|shard| incoming(shard, 1));
    let migrations = waiting_for(many.chain((20..23).map(|shard| incoming(shard, 3))).collect());
    let requests = fetches(poll(&mut migrator, &migrations));
    let count_from = |gid| {
        let is_from_group = |request: &MigratorRequest| match request {
            MigratorRequest::RemoteQuery { gid: source, .. } => *source == Gid(gid),
            _ => false,
        };
        requests.iter().filter(|(_, request)| is_from_group(request)).count()
    };
    assert_eq!([count_from(1), count_from(3)], [MAX_PULLS_PER_GROUP, 3], "the limit is per group");
    assert!(fetches(poll(&mut migrator, &migrations)).is_empty(), "the pulls are in flight");
    migrator.on_reply(NOW, requests[0].0, MigratorReply::QueryResult(QueryResult::NoSuchShard));
    assert_eq!(fetches(poll(&mut migrator, &migrations)).len(), 1);
}

/// A slow disk would otherwise get another `Drop` for every frozen shard at each poll.
#[test]
fn drop_is_not_repeated_while_in_flight() {
    let mut migrator = Migrator::new(Gid(1));
    let frozen = vec![FrozenCopy { shard: ShardId(0), config: ConfigNum(2), to: Gid(2) }];
    let migrations = PendingMigrations { frozen, ..PendingMigrations::default() };
    let (id, query) = poll(&mut migrator, &migrations).remove(0);
    let (id, _) = only(migrator.on_reply(NOW, id, MigratorReply::Installed(vec![true])));
    assert_eq!(poll(&mut migrator, &migrations), []);
    migrator.on_reply(NOW, id, MigratorReply::Timeout);
    let (_, request) = only(poll(&mut migrator, &migrations));
    assert_eq!(request, query);
}

#[test]
fn dropped_shard_is_freed_in_sequential_steps() {
    let mut migrator = Migrator::new(Gid(1));
    let shard = ShardId(0);
    let config = ConfigNum(2);
    let migrations =
        PendingMigrations { dropped: vec![(shard, config)], ..PendingMigrations::default() };
    let commands = |requests: Requests| -> Requests {
        requests
            .into_iter()
            .filter(|(_, request)| matches!(request, MigratorRequest::LocalCommand(_)))
            .collect()
    };

    let in_flight = commands(poll(&mut migrator, &migrations));
    let free = MigratorRequest::LocalCommand(Command::Migrator(MigratorCommand::FreeDropped {
        shard,
        config,
    }));
    let expected = [free.clone()];
    assert!(in_flight.iter().map(|(_, request)| request).eq(&expected), "{in_flight:?}");
    assert!(commands(poll(&mut migrator, &migrations)).is_empty());

    assert!(migrator.on_reply(NOW, in_flight[0].0, ok()).is_empty());
    let (_, request) = only(commands(poll(&mut migrator, &migrations)));
    assert_eq!(request, free);
}
