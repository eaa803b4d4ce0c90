//! The encoding of every record and message, and the decoding of arbitrary bytes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use paxos::{ChangeError, DiskId, Member, Membership, MembershipChange, PeerHealth};
use protocol::{DiskHealth, NodeId, Rng, SeqNum};
use simulator::Golden;

use paxosrsm::{
    conformance::CommandRecorder,
    consensus::{RequestError, Role, Slot, Status},
    memory::Overhead,
    message::{
        ClientReply, ConnectionStats, EntryHashes, NodeStatus, PeerHashes, ReplicaStatus, Reply,
        Request, SnapshotFileChunk, SnapshotReply,
    },
    sessions::{ClientId, Command, Response, Sessions},
    single_node::SingleNodeRecord,
    snapshot::{ChunkRequest, Digest},
    state_machine::{Codec, Raw, Reader, StateMachine, fingerprint, put_bytes},
};

fn golden_file(name: &str) -> Golden {
    Golden::new(&format!("tests/golden/{name}.txt"))
}

fn encode<T: Codec>(value: &T) -> Vec<u8> {
    value.to_bytes().to_vec()
}

fn decode<T: Codec>(bytes: &[u8]) -> T {
    T::decode(&Bytes::copy_from_slice(bytes)).expect("a valid encoding")
}

#[test]
fn stored_formats_match_golden_bytes() {
    let mut golden = golden_file("formats");
    let client = ClientId::lowest(0x0102);
    let seq = SeqNum(3);

    golden.section("session commands, which wrap a command of the state machine");
    let variants = simulator::variants!(Command<Raw>:
        "register" => Command::Register { .. },
        "execute" => Command::Execute { .. },
        "idempotent" => Command::Idempotent(_),
    );
    let execute = Command::Execute { client, seq, command: Raw(Bytes::from("hi")) };
    let commands =
        [Command::Register { nonce: 0 }, execute, Command::Idempotent(Raw(Bytes::from("hi")))];
    golden.add_all(&commands, variants, encode, decode);

    golden.section("session responses");
    let variants = simulator::variants!(Response<u64>:
        "registered" => Response::Registered(_),
        "done" => Response::Done(_),
        "expired" => Response::Expired,
        "stale" => Response::Stale,
    );
    let responses =
        [Response::Registered(client), Response::Done(5), Response::Expired, Response::Stale];
    golden.add_all(&responses, variants, encode, decode);

    golden.section("log records of a single node");
    let variants = simulator::variants!(SingleNodeRecord:
        "command" => SingleNodeRecord::Command(..),
        "floor" => SingleNodeRecord::Floor(_),
    );
    let records = [
        SingleNodeRecord::Command(Slot(5), Bytes::from_static(b"hi")),
        SingleNodeRecord::Floor(Slot(300)),
    ];
    let encode_record = |record: &SingleNodeRecord| {
        let mut bytes = Vec::new();
        protocol::record::encode(record, &mut bytes);
        bytes
    };
    golden.add_all(&records, variants, encode_record, |bytes| {
        protocol::record::decode::<SingleNodeRecord>(bytes).expect("a valid record")
    });

    golden.section("snapshot of the session table and the state machine");
    let mut sessions = Sessions::with_limit(CommandRecorder::default(), 4);
    sessions.apply(Command::Register { nonce: 0 });
    sessions.apply(Command::Register { nonce: 0 });
    let client = ClientId::lowest(1);
    let seq = SeqNum(1);
    sessions.apply(Command::Execute { client, seq, command: Raw(Bytes::from("hi")) });
    let snapshot = sessions.snapshot().into_bytes();
    let restored = paxosrsm::state_machine::restore::<Sessions<CommandRecorder>>(&Bytes::from(
        snapshot.clone(),
    ))
    .expect("a valid snapshot");
    assert_eq!(restored.snapshot().into_bytes(), snapshot);
    golden.add("sessions", &snapshot);

    golden.section("snapshot file: header, format version, applied hash, state machine");
    golden.add("snapshot", &super::replica::sample_snapshot());
    golden.finish();
}

fn membership() -> Arc<Membership> {
    Arc::new(Membership::founded([(NodeId(1), Member::new(DiskId(9), "a:7"))].into()))
}

fn status() -> NodeStatus {
    let consensus = Status {
        role: Role::Leader,
        term: 4,
        lease_reads: 9,
        leader: Some(NodeId(1)),
        committed: Slot(9),
        floor: Slot(2),
        membership: Some(membership()),
        member: Some(Member::new(DiskId(9), "a:7")),
        peers: vec![PeerHealth { node: NodeId(2), lag: Some(3), ..PeerHealth::default() }],
        waiting_for: vec![NodeId(2)],
    };

    let replica = ReplicaStatus {
        me: NodeId(1),
        consensus,
        applied: Slot(9),
        applied_hash: 300,
        differences: [(NodeId(2), Slot(8))].into(),
        snapshot: Slot(2),
        entries: 3,
        commands: 7,
        state_bytes: 900,
        state_memory_bytes: 20,
        state_overhead: Overhead { session_bytes: 1, pending_bytes: 2, cache_bytes: 3 },
        memory: Some(paxosrsm::memory::MemoryUse {
            resident_bytes: 21,
            limit_bytes: 22,
            data_bytes: 23,
            overhead: Overhead { session_bytes: 4, pending_bytes: 5, cache_bytes: 6 },
            data_limit_bytes: 24,
        }),
        disk: DiskHealth::Fast,
        is_full: true,
        leader_changes: 2,
        clocks: Some(paxosrsm::message::ClockStatus {
            has_time: true,
            offset_millis: [(NodeId(1), -3)].into(),
        }),
    };

    let mut times = protocol::Histogram::default();
    times.record(Duration::from_micros(300));
    let log = wal::Stats {
        syncs: 1,
        records: 2,
        segments: 3,
        available_bytes: 9,
        last_sync_us: 5,
        max_sync_us: 6,
        sync_times: times,
    };

    let requests = paxosrsm::message::RequestStats {
        period: Duration::from_secs(9),
        queries: 1,
        command_times: times,
        failed_commands: 2,
        pending_commands: 3,
    };
    let connections = ConnectionStats { accepted: 7, invalid_requests: 8 };
    NodeStatus { replica, log: Some(log), connections, requests }
}

#[test]
fn replica_messages_match_golden_bytes() {
    let mut golden = golden_file("calls");
    let upto = Slot(300);
    let bytes = Bytes::from_static(b"xyz");

    golden.section("requests");
    let requests = [
        Request::Consensus(7),
        Request::command(bytes.clone()),
        Request::query(bytes.clone()),
        Request::Chunk(ChunkRequest { tag: upto, offset: 5 }),
        Request::Snapshot { covering: upto },
        Request::Status,
        Request::Digest,
        Request::SnapshotDamaged(upto),
        Request::PeerHeadroom(paxosrsm::message::PeerHeadroom {
            disk: 5,
            memory: 6,
            reserve: [7, 8, 9, 10],
        }),
        Request::Members,
        Request::ChangeMembership { expected: 2, change: MembershipChange::Promote(NodeId(4)) },
        Request::PeerClock(paxosrsm::message::PeerClock(Duration::new(300, 5))),
        Request::TransferLeadership(NodeId(2)),
        Request::PeerHashes(PeerHashes {
            applied: upto,
            recent: vec![EntryHashes { responses: 7, state: Some(8) }],
        }),
        Request::GetReadIndex(paxosrsm::message::GetReadIndex),
    ];

    let (name_of, names) = simulator::variants!(Request<u8>:
        "consensus" => Request::Consensus(_),
        "client" => Request::Client(_),
        "chunk" => Request::Chunk(_),
        "snapshot" => Request::Snapshot { .. },
        "status" => Request::Status,
        "peer headroom" => Request::PeerHeadroom(_),
        "digest" => Request::Digest,
        "damaged" => Request::SnapshotDamaged(_),
        "members" => Request::Members,
        "change membership" => Request::ChangeMembership { .. },
        "peer clock" => Request::PeerClock(_),
        "transfer leadership" => Request::TransferLeadership(_),
        "peer hashes" => Request::PeerHashes(_),
        "get read index" => Request::GetReadIndex(_),
        "local" => Request::Resign
            | Request::Unvalidated(..) | Request::LocalRead(..)
            | Request::Subscribe
            | Request::SendHashes
            | Request::JobDone(_)
            | Request::Headroom { .. }
            | Request::AskForSpace(_)
            | Request::WallClock(_),
    );

    // The last variant is local and has no encoding.
    golden.add_messages(&requests, (name_of, &names[..names.len() - 1]));
    add_replies(&mut golden, upto, bytes);
    golden.finish();
}

fn add_replies(golden: &mut Golden, upto: Slot, bytes: Bytes) {
    golden.section("replies");
    let replies = [
        Reply::Consensus(7),
        Reply::Done(ClientReply { bytes: bytes.clone(), leader_hint: Some(NodeId(3)) }),
        Reply::Error(RequestError::NotLeader(Some(NodeId(2)))),
        Reply::Error(RequestError::Busy),
        Reply::Error(RequestError::OutcomeUnknown),
        Reply::Error(RequestError::TooLarge),
        Reply::Error(RequestError::Malformed),
        Reply::Error(RequestError::NoSpace(NodeId(1))),
        Reply::Chunk(SnapshotFileChunk { tag: upto, offset: 5, total: 8, bytes }),
        Reply::Snapshot(SnapshotReply(Some(upto))),
        Reply::Status(Box::new(status())),
        Reply::Digest(Digest { applied: Slot(9), state_hash: 300 }),
        Reply::Members(paxosrsm::Members {
            identity: paxos::agreement::GroupIdentity(7),
            number: 300,
            addrs: [(NodeId(2), "b:1".to_owned())].into(),
        }),
        Reply::Error(RequestError::Refused(ChangeError::Outdated { current: 3 })),
        Reply::Membership(membership()),
        Reply::ReadIndex(paxosrsm::message::ReadIndex(upto)),
        Reply::Unavailable(paxosrsm::message::Unavailable("why".to_owned())),
    ];

    let (name_of, names) = simulator::variants!(Reply<u8>:
        "consensus reply" => Reply::Consensus(_),
        "done" => Reply::Done(_),
        "not leader" => Reply::Error(RequestError::NotLeader(_)),
        "busy" => Reply::Error(RequestError::Busy),
        "unknown" => Reply::Error(RequestError::OutcomeUnknown),
        "too large" => Reply::Error(RequestError::TooLarge),
        "no space" => Reply::Error(RequestError::NoSpace(_)),
        "malformed" => Reply::Error(RequestError::Malformed),
        "chunk reply" => Reply::Chunk(_),
        "snapshot reply" => Reply::Snapshot(_),
        "status reply" => Reply::Status(_),
        "refused" => Reply::Error(RequestError::Refused(_)),
        "membership" => Reply::Membership(_),
        "digest reply" => Reply::Digest(_),
        "members reply" => Reply::Members(_),
        "read index" => Reply::ReadIndex(_),
        "unavailable" => Reply::Unavailable(_),
        "local" => Reply::LocalResult(_) | Reply::Denied(_),
    );
    golden.add_messages(&replies, (name_of, &names[..names.len() - 1]));
}

/// The hash is stored in snapshots and compared across program versions, so it must not change.
#[test]
fn fingerprints_match_golden_values() {
    let mut golden = golden_file("fingerprints");
    for text in ["", "a", "12345678", "0123456789abcdef0123456789abcdef!"] {
        golden.add(&format!("{text:?}"), &fingerprint(7, text.as_bytes()).to_be_bytes());
    }
    golden.finish();
}

#[test]
fn decoding_random_bytes_never_panics() {
    simulator::seeds(20_000, |seed| {
        let mut rng = Rng::new(seed);
        let length = rng.below(40);
        let mut random_bytes: Vec<u8> = (0..length).map(|_| rng.next_u64() as u8).collect();
        if let Some(tag) = random_bytes.first_mut() {
            *tag %= 6; // Most other tags are rejected immediately.
        }
        let random_bytes = Bytes::from(random_bytes);
        if let Some(command) = Command::<Raw>::decode(&random_bytes) {
            assert_eq!(command.to_bytes(), random_bytes);
        }
        if let Some(response) = Response::<Raw>::decode(&random_bytes) {
            assert_eq!(response.to_bytes(), random_bytes);
        }
        // A checksum protects snapshots, but `restore` must still tolerate any input.
        let _ = paxosrsm::state_machine::restore::<Sessions<CommandRecorder>>(&random_bytes);
        let _ = protocol::record::decode::<SingleNodeRecord>(&random_bytes);
    });
}

/// A forged count must not cause a large allocation.
#[test]
fn count_beyond_end_of_input_is_rejected() {
    let restore = |session_count: u64| {
        // The capacity admits any count, so only the end of the input can reject it.
        let next_client_id = 1;
        let capacity = usize::MAX as u64;
        let table = [next_client_id, capacity, session_count].map(u64::to_le_bytes).concat();
        let mut snapshot = paxosrsm::LazySnapshot::from_serde(2, Bytes::from(table)).into_bytes();
        snapshot.extend(CommandRecorder::default().snapshot().into_bytes());
        paxosrsm::state_machine::restore::<Sessions<CommandRecorder>>(&Bytes::from(snapshot))
    };
    assert!(restore(0).is_some(), "the snapshot is valid apart from its count");
    assert!(restore(usize::MAX as u64).is_none());
    // A byte string whose length prefix exceeds the input is rejected too.
    let mut bytes = Vec::new();
    put_bytes(&mut bytes, b"abc");
    bytes[0] = 4;
    assert_eq!(Reader::new(&Bytes::from(bytes)).bytes(), None);
    assert_eq!(Reader::new(&Bytes::from_static(&[255; 4])).bytes(), None);
}
