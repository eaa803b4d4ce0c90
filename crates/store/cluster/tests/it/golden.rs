//! Golden bytes of the registry, a node's messages, its file, and a backup.

use std::{sync::Arc, time::Duration};

use cluster::{
    Timestamp, Version,
    backup::{Header, Put, Writer},
    founding::Description,
    health::MemberState,
    message::{Reply, Request},
    overview::{Contact, GroupReport, LeaderReport, Overview, ReplicaReport, ShardsReport},
    planner::RemovalRefusal,
    registry::{
        Build, Change, Command, FIRST_SET, GroupId, NodeEntry, Phase, Refusal, Registry, Response,
    },
    room::{Resource, Room, Shortage},
    storage::NodeFile,
};
use net::handshake::VersionRange;
use paxos::{Member, Membership, PeerHealth};
use paxosrsm::{Codec, Service, memory::MemoryUse};
use protocol::{ClusterId, ClusterVersion, DiskId, Gid, NodeId};
use simulator::{Golden, variants};

const NODE: NodeId = NodeId(300);
const GID: Gid = Gid(7);

fn golden(name: &str) -> Golden {
    Golden::new(&format!("tests/golden/{name}.txt"))
}

fn entry() -> NodeEntry {
    let build = Build { version: "1.2.3".into(), wire: VersionRange { oldest: 4, newest: 5 } };
    NodeEntry { disk: DiskId(9), address: "h:1".into(), zone: "z".into(), is_leaving: true, build }
}

fn registry() -> Registry {
    let mut registry = Registry::founded(ClusterId(8), 5, 3, entry());
    registry.retired = [NodeId(2), NODE].into();
    registry.displaced = [NODE].into();
    registry.dropped = [GID].into();
    registry
}

const ROOM: Room = Room { memory_bytes: 6, quota_bytes: 7, disk_bytes: 8 };
const SHORTAGE: Shortage = Shortage { resource: Resource::Disk, needed_bytes: 9, bytes: 8 };

fn description() -> Description {
    Description {
        instance: 6,
        disk: DiskId(9),
        join: ["h:2".into()].into(),
        replicas: Some(5),
        cluster: Some(ClusterId(8)),
        member: Some((NODE, registry())),
        addresses: [(NODE, "h:3".into())].into(),
        caller: Some("h:4".into()),
    }
}

fn overview() -> Overview {
    let time = Duration::new(300, 5);
    let membership = Arc::new(Membership::founded([(NODE, Member::new(DiskId(9), "h:1"))].into()));
    let memory = MemoryUse {
        resident_bytes: 3,
        limit_bytes: 4,
        data_bytes: 5,
        data_limit_bytes: 6,
        overhead: Default::default(),
    };
    let replica = ReplicaReport {
        state: MemberState::Behind,
        disk: Some(DiskId(9)),
        membership: Some(Arc::clone(&membership)),
        bytes: 1,
        available_bytes: 2,
        memory: Some(memory),
    };

    let peer = PeerHealth {
        node: NodeId(2),
        last_contact: Some(time),
        lag: Some(3),
        is_disk_stalled: true,
        is_behind: false,
        is_refused: false,
    };
    let leader = LeaderReport { node: NODE, membership, peers: vec![peer] };
    let group = GroupReport { replicas: [(NODE, replica)].into(), leader: Some(leader) };

    let shards = ShardsReport {
        latest: shardmaster::ConfigNum(4),
        joined: [(GID, 5)].into(),
        draining: [Gid(2)].into(),
        lost: [Gid(3)].into(),
    };

    Overview {
        registry: registry(),
        contacts: [(NodeId(1), Contact::Up(time)), (NODE, Contact::Down(time))].into(),
        emptied: [NODE].into(),
        stopped: [NodeId(1)].into(),
        groups: [(GroupId::Locks, group)].into(),
        shards: Some(shards),
        down_after: time,
        rooms: [(NODE, ROOM)].into(),
    }
}

#[test]
fn registry_matches_golden_bytes() {
    let mut golden = golden("registry");

    golden.section("changes, and a command: the version, then a change");
    golden.add_messages(
        &[
            Change::Found(Box::new(registry())),
            Change::Register(entry()),
            Change::Move { node: NODE, address: "h:1".into(), zone: "z".into() },
            Change::Assign(NODE, GID),
            Change::Leave { node: NODE, successor: Some(NodeId(2)), drain: Some(GID) },
            Change::Stay { node: NODE, successor: Some(NodeId(2)), resume: Some(GID) },
            Change::Retire(NODE),
            Change::Form([NODE].into()),
            Change::Admit(GID),
            Change::Drain(GID),
            Change::Drop(GID),
            Change::Displace(NODE),
            Change::Report(NODE, entry().build),
            Change::Finalize(ClusterVersion::V2),
        ],
        variants!(Change:
            "found" => Change::Found(..),
            "register" => Change::Register(..),
            "move" => Change::Move { .. },
            "assign" => Change::Assign(..),
            "leave" => Change::Leave { .. },
            "stay" => Change::Stay { .. },
            "retire" => Change::Retire(..),
            "form" => Change::Form(..),
            "admit" => Change::Admit(..),
            "drain" => Change::Drain(..),
            "drop" => Change::Drop(..),
            "displace" => Change::Displace(..),
            "report" => Change::Report(..),
            "finalize" => Change::Finalize(..),
        ),
    );
    golden.add("command", &Command { version: 300, change: Change::Drop(GID) }.to_bytes());

    golden.section("responses");
    golden.add("done", &Response(Ok(())).to_bytes());
    for refusal in [Refusal::Outdated, Refusal::Full, Refusal::Invalid] {
        golden.add(&format!("{refusal:?}"), &Response(Err(refusal)).to_bytes());
    }

    golden.section("the phases of a set, and a snapshot without the session table");
    golden.add_messages(
        &[Phase::Founding, Phase::Serving, Phase::Draining],
        variants!(Phase:
            "founding" => Phase::Founding,
            "serving" => Phase::Serving,
            "draining" => Phase::Draining,
        ),
    );
    golden.add("snapshot", &registry().snapshot().into_bytes());
    golden.finish();
}

#[test]
fn messages_match_golden_bytes() {
    let mut golden = golden("calls");

    golden.section("requests");
    golden.add_messages(
        &[
            Request::Describe(Some("h:1".into())),
            Request::Register(entry()),
            Request::Poll(Some(registry())),
            Request::Overview,
            Request::Remove(NODE),
            Request::Remarks,
            Request::CancelRemoval(NODE),
            Request::Unreached,
            Request::Restoring { is_running: true },
            Request::Reach([NODE].into()),
            Request::Padded("ab".into()),
            Request::Finalize(ClusterVersion::V2),
            Request::Init([300].into()),
        ],
        variants!(Request:
            "describe" => Request::Describe(..),
            "register" => Request::Register(..),
            "poll" => Request::Poll(..),
            "overview" => Request::Overview,
            "remove" => Request::Remove(..),
            "remarks" => Request::Remarks,
            "cancel removal" => Request::CancelRemoval(..),
            "unreached" => Request::Unreached,
            "restoring" => Request::Restoring { .. },
            "reach" => Request::Reach(..),
            "padded" => Request::Padded(..),
            "finalize" => Request::Finalize(..),
            "init" => Request::Init(..),
        ),
    );

    golden.section("replies");
    golden.add_messages(
        &[
            Reply::Description(description()),
            Reply::Registered(registry()),
            Reply::NotAdmitted("why".into()),
            Reply::Polled { registry_version: 300, room: ROOM },
            Reply::Overview(Box::new(overview())),
            Reply::Removal(Ok(())),
            Reply::Unavailable("why".into()),
            Reply::Remarks(vec!["a".into()]),
            Reply::Unreached(GroupId::of_set(FIRST_SET).collect()),
            Reply::Noted,
            Reply::Reached([NODE].into()),
        ],
        variants!(Reply:
            "reply description" => Reply::Description(..),
            "reply registered" => Reply::Registered(..),
            "reply not admitted" => Reply::NotAdmitted(..),
            "reply polled" => Reply::Polled { .. },
            "reply overview" => Reply::Overview(..),
            "reply removal" => Reply::Removal(..),
            "reply unavailable" => Reply::Unavailable(..),
            "reply remarks" => Reply::Remarks(..),
            "reply unreached" => Reply::Unreached(..),
            "reply noted" => Reply::Noted,
            "reply reached" => Reply::Reached(..),
        ),
    );

    add_parts_of_replies(&mut golden);
    golden.finish();
}

fn add_parts_of_replies(golden: &mut Golden) {
    golden.section("refusals of a removal");
    golden.add_messages(
        &[
            RemovalRefusal::NoSuchNode(NODE),
            RemovalRefusal::NoMajority(GID),
            RemovalRefusal::Electing(GID),
            RemovalRefusal::NoSpare(NODE),
            RemovalRefusal::Joining(GID),
            RemovalRefusal::NoRoom { draining: GID, receiving: FIRST_SET, shortage: SHORTAGE },
            RemovalRefusal::TooLate(NODE),
            RemovalRefusal::Leaving(GID),
            RemovalRefusal::SmallSuccessor { successor: NODE, gid: GID, shortage: SHORTAGE },
        ],
        variants!(RemovalRefusal:
            "no such node" => RemovalRefusal::NoSuchNode(..),
            "no majority" => RemovalRefusal::NoMajority(..),
            "electing" => RemovalRefusal::Electing(..),
            "no spare" => RemovalRefusal::NoSpare(..),
            "joining" => RemovalRefusal::Joining(..),
            "no room" => RemovalRefusal::NoRoom { .. },
            "too late" => RemovalRefusal::TooLate(..),
            "leaving" => RemovalRefusal::Leaving(..),
            "small successor" => RemovalRefusal::SmallSuccessor { .. },
        ),
    );

    golden.section("resources of a shortage");
    golden.add_messages(
        &[Resource::Memory, Resource::Quota, Resource::Disk],
        variants!(Resource:
            "memory" => Resource::Memory,
            "quota" => Resource::Quota,
            "disk" => Resource::Disk,
        ),
    );

    golden.section("states of a replica");
    golden.add_messages(
        &[
            MemberState::Up,
            MemberState::Behind,
            MemberState::NotReached,
            MemberState::Refused,
            MemberState::DiskHangs,
            MemberState::CutOff,
            MemberState::NoMember,
            MemberState::Down,
            MemberState::DiskSlow,
        ],
        variants!(MemberState:
            "up" => MemberState::Up,
            "behind" => MemberState::Behind,
            "not reached" => MemberState::NotReached,
            "refused" => MemberState::Refused,
            "disk hangs" => MemberState::DiskHangs,
            "cut off" => MemberState::CutOff,
            "no member" => MemberState::NoMember,
            "down" => MemberState::Down,
            "disk slow" => MemberState::DiskSlow,
        ),
    );
}

#[test]
fn files_match_golden_bytes() {
    let mut golden = golden("files");
    golden.section("a node's file: magic, version, checksum, record");
    let replicas = GroupId::of_set(FIRST_SET).collect();
    let address = "h:1".into();
    let file = NodeFile {
        id: NODE,
        disk: DiskId(9),
        address,
        replicas,
        registry: registry(),
        cluster_version: ClusterVersion::V1,
    };
    golden.add("node", &file.encode());
    golden.add(
        "node of version 2",
        &NodeFile { cluster_version: ClusterVersion::V2, ..file }.encode(),
    );

    golden.section("a backup: magic, version, header, a key without and with a deadline, trailer");
    let summary = datastore::BackupSummary { keys: 2, last_version: Version(300) };
    let last_token = lockmgr::Token(7);
    let header = Header { cluster: ClusterId(8), time: Timestamp(9), summary, last_token };
    let mut backup = Vec::new();
    let mut writer = Writer::new(&mut backup, header).unwrap();
    writer.add(&Put { key: "a".into(), value: "v".into(), deadline: None }).unwrap();
    writer
        .add(&Put { key: "b".into(), value: "w".into(), deadline: Some(Timestamp(300)) })
        .unwrap();
    writer.finish().unwrap();
    golden.add("backup", &backup);
    golden.finish();
}
