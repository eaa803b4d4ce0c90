//! Golden bytes of all encodings. Logs, snapshots and clients depend on them.

use bytes::Bytes;
use paxosrsm::{ClientId, Service, conformance};
use protocol::{Gid, NodeId};
use simulator::Golden;

use crate::fixture::{assert_applied, join, leave, members, report};
use shardmaster::{
    Change, Command, ConfigNum, ExpiredClients, GroupIdentity, GroupReport, Members, NoRebalance,
    Overview, Query, QueryResult, Refusal, Response, Scheme, ShardId, ShardMaster,
};

fn commands() -> Vec<Command> {
    let change = Command::Change;
    let gid = Gid(1);
    let installed = ConfigNum(300);
    vec![
        change(join(&[1, 300])),
        change(leave(&[1, 300])),
        change(Change::Move(ShardId(300), Gid(2))),
        change(Change::SetSharding { scheme: Scheme::HashTag, shards: 256 }),
        change(Change::SetSharding { scheme: Scheme::FirstByte, shards: 10 }),
        change(Change::Rebalance),
        change(Change::DeclareLost(gid)),
        Command::SetAutoRebalance(true),
        Command::Report(GroupReport {
            gid,
            members: Members { identity: GroupIdentity(300), number: 2, addrs: members(1) },
            adopted: installed,
            installed,
            expired: Default::default(),
            load: vec![(ShardId(3), 300)],
        }),
        Command::Register { nonce: 0 },
        Command::Tick,
        Command::ChangeIf(installed, Change::Rebalance),
    ]
}

fn responses() -> Vec<Response> {
    let gid = Gid(300);
    let num = ConfigNum(300);
    let refusals = [
        Refusal::GroupExists(gid),
        Refusal::NoSuchGroup(gid),
        Refusal::NoSuchShard(ShardId(300)),
        Refusal::AlreadyOwned(ShardId(300), gid),
        Refusal::ShardingFixed,
        Refusal::GroupLost(gid),
        Refusal::InvalidShardCount,
        Refusal::ConfigTooLarge,
        Refusal::InvalidGroup(gid),
        Refusal::InvalidGroupCount,
        Refusal::DuplicateNodeId(NodeId(3)),
        Refusal::MembersChanged(gid),
        Refusal::NoRebalance(NoRebalance::NoRecentReport(gid)),
        Refusal::HistoryFull(gid),
        Refusal::NoRebalance(NoRebalance::Balanced),
        Refusal::NoRebalance(NoRebalance::ImbalanceTooRecent),
        Refusal::NoRebalance(NoRebalance::Cooldown),
        Refusal::NoRebalance(NoRebalance::NoUsefulMove),
        Refusal::LastGroup,
        Refusal::OldCopy(gid, num),
        Refusal::Outdated(num),
    ];
    let mut responses =
        vec![Response::Changed(num), Response::Ok, Response::Registered(ClientId::lowest(300))];
    responses.extend(refusals.map(Response::Refused));
    responses
}

fn queries() -> Vec<Query> {
    vec![
        Query::Map(None),
        Query::Map(Some(ConfigNum(300))),
        Query::NextConfig {
            gid: Gid(1),
            current: ConfigNum(300),
            identity: GroupIdentity(300),
            membership: 2,
        },
        Query::Installed(vec![(Gid(1), ConfigNum(300)), (Gid(2), ConfigNum(3))]),
        Query::Overview,
        Query::LocalMap,
        Query::IsValid(ClientId::lowest(300)),
    ]
}

/// Returns a shardmaster in which every field is populated.
fn master() -> ShardMaster {
    let mut master = ShardMaster::new(Scheme::HashTag, 4);
    assert_applied(&mut master, join(&[1, 2]));
    for command in [
        Command::Register { nonce: 0 },
        Command::Register { nonce: 0 },
        Command::SetAutoRebalance(true),
        Command::Tick,
    ] {
        master.apply(command);
    }

    let shards = master.latest().shards_of(Gid(1)).map(|shard| shard.0);
    let load: Vec<_> = shards.zip([300, 200]).collect();
    report(&mut master, 1, 1, &load);
    for _ in 0..3 {
        for gid in 1..=2 {
            report(&mut master, gid, 1, &[]);
        }
        master.apply(Command::Tick);
    }
    assert_eq!(master.latest().num, ConfigNum(2), "a shard was moved");

    assert_applied(&mut master, leave(&[2]));
    master
}

fn query_results() -> Vec<QueryResult> {
    let master = master();
    let map = master.latest().clone();
    let QueryResult::Overview(overview) = master.query(Query::Overview) else {
        panic!("expected Overview")
    };
    let rebalance_plan = Ok(vec![(ShardId(1), Gid(2))]);
    let expired = ExpiredClients { below: ClientId::lowest(300) };
    vec![
        QueryResult::Map(map.clone()),
        QueryResult::ConfigDiscarded(ConfigNum(300)),
        QueryResult::NextConfig(None, expired),
        QueryResult::NextConfig(Some(map), expired),
        QueryResult::Installed(vec![true, false]),
        QueryResult::Outdated(ConfigNum(300)),
        QueryResult::IsValid(true),
        QueryResult::Overview(Overview { rebalance_plan, ..overview.clone() }),
        QueryResult::Overview(Overview { rebalance_plan: Err(NoRebalance::Balanced), ..overview }),
    ]
}

#[test]
fn encodings_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/formats.txt");
    golden.section("commands, as logged inside a session command");
    let variants = simulator::variants!(Command:
        "join" => Command::Change(Change::Join(_)),
        "leave" => Command::Change(Change::Leave { .. }),
        "move" => Command::Change(Change::Move(..)),
        "set sharding" => Command::Change(Change::SetSharding { .. }),
        "rebalance" => Command::Change(Change::Rebalance),
        "declare lost" => Command::Change(Change::DeclareLost(_)),
        "set auto rebalance" => Command::SetAutoRebalance(_),
        "report" => Command::Report(_),
        "register" => Command::Register { .. },
        "tick" => Command::Tick,
        "change if" => Command::ChangeIf(..),
    );
    golden.add_messages(&commands(), variants);

    golden.section("responses, as cached in the session table of a snapshot");
    let variants = simulator::variants!(Response:
        "changed" => Response::Changed(_),
        "ok" => Response::Ok,
        "registered" => Response::Registered(_),
        "group exists" => Response::Refused(Refusal::GroupExists(_)),
        "no such group" => Response::Refused(Refusal::NoSuchGroup(_)),
        "no such shard" => Response::Refused(Refusal::NoSuchShard(_)),
        "already owned" => Response::Refused(Refusal::AlreadyOwned(..)),
        "sharding fixed" => Response::Refused(Refusal::ShardingFixed),
        "invalid shard count" => Response::Refused(Refusal::InvalidShardCount),
        "config too large" => Response::Refused(Refusal::ConfigTooLarge),
        "invalid group" => Response::Refused(Refusal::InvalidGroup(_)),
        "invalid group count" => Response::Refused(Refusal::InvalidGroupCount),
        "history full" => Response::Refused(Refusal::HistoryFull(_)),
        "balanced" => Response::Refused(Refusal::NoRebalance(NoRebalance::Balanced)),
        "imbalance too recent" =>
            Response::Refused(Refusal::NoRebalance(NoRebalance::ImbalanceTooRecent)),
        "cooldown" => Response::Refused(Refusal::NoRebalance(NoRebalance::Cooldown)),
        "no useful move" => Response::Refused(Refusal::NoRebalance(NoRebalance::NoUsefulMove)),
        "no recent report" =>
            Response::Refused(Refusal::NoRebalance(NoRebalance::NoRecentReport(_))),
        "duplicate node id" => Response::Refused(Refusal::DuplicateNodeId(_)),
        "group lost" => Response::Refused(Refusal::GroupLost(_)),
        "last group" => Response::Refused(Refusal::LastGroup),
        "old copy" => Response::Refused(Refusal::OldCopy(..)),
        "outdated change" => Response::Refused(Refusal::Outdated(_)),
        // `ConfigDiscarded` is created by the client and never encoded, so it has no sample.
        "members changed" =>
            Response::Refused(Refusal::MembersChanged(_) | Refusal::ConfigDiscarded(_)),
    );
    golden.add_messages(&responses(), variants);

    add_queries(&mut golden);

    golden.section("snapshot of a shardmaster, without the session table");
    let master = master();
    let snapshot = master.snapshot().into_bytes();
    simulator::assert_same!(
        conformance::restore::<ShardMaster>(&Bytes::from(snapshot.clone())),
        Some(master)
    );
    for corrupted in [&snapshot[1..], &snapshot[..snapshot.len() - 1], &[]] {
        assert_eq!(conformance::restore::<ShardMaster>(&Bytes::copy_from_slice(corrupted)), None);
    }
    golden.add("snapshot", &snapshot);
    golden.finish();
}

#[test]
fn shardmaster_passes_state_machine_suite() {
    let mut all = vec![Command::Change(join(&[3])), Command::Change(leave(&[1]))];
    all.extend(commands());
    all.extend(vec![Command::Tick; shardmaster::LIFETIME_TICKS as usize]);
    conformance::service(master, all, &queries());
}

fn add_queries(golden: &mut Golden) {
    golden.section("queries");
    let variants = simulator::variants!(Query:
        "map" => Query::Map(_),
        "next config" => Query::NextConfig { .. },
        "installed" => Query::Installed(_),
        "local map" => Query::LocalMap,
        "overview" => Query::Overview,
        "is valid" => Query::IsValid(_),
    );
    golden.add_messages(&queries(), variants);

    golden.section("query results");
    let variants = simulator::variants!(QueryResult:
        "map result" => QueryResult::Map(_),
        "config discarded" => QueryResult::ConfigDiscarded(_),
        "next config result" => QueryResult::NextConfig(..),
        "installed result" => QueryResult::Installed(_),
        "outdated" => QueryResult::Outdated(_),
        "overview result" => QueryResult::Overview(_),
        "is valid result" => QueryResult::IsValid(_),
    );
    golden.add_messages(&query_results(), variants);
}
