//! The encoding of every record and message, and the decoding of arbitrary bytes.

use bytes::Bytes;
use protocol::{NodeId, Rng};
use sim::golden::Golden;

use paxosrsm::{
    agreement::{Index, Refused, Status},
    machine::{Coded, Reader, StateMachine, fingerprint, put_bytes},
    message::{
        Chunk, Digest, Done, LogStatus, NodeStatus, Piece, ReplicaStatus, Reply, Request, Taken,
    },
    sessions::{ClientId, Command, RequestNo, Response, Sessions},
    solo::Line,
    suite::Tape,
};

fn file(name: &str) -> Golden {
    Golden::new(env!("CARGO_MANIFEST_DIR"), &format!("tests/golden/{name}.txt"))
}

fn coded<T: Coded>(value: &T) -> Vec<u8> {
    value.to_bytes().to_vec()
}

fn meant<T: Coded>(bytes: &[u8]) -> T {
    T::decode(&Bytes::copy_from_slice(bytes)).expect("it means something")
}

#[test]
fn golden_bytes_of_every_form() {
    let mut golden = file("forms");
    let (client, request) = (ClientId(0x0102), RequestNo(3));
    golden.about("what sessions put into the log; the command inside is the machine's");
    let variants = sim::variants!(Command<Bytes>:
        "register" => Command::Register,
        "do" => Command::Do { .. },
        "bare" => Command::Bare(_),
    );
    let named = Command::Do { client, request, command: Bytes::from("hi") };
    let commands = [Command::Register, named, Command::Bare(Bytes::from("hi"))];
    golden.hold_all(&commands, variants, coded, meant);
    golden.about("what comes out");
    let variants = sim::variants!(Response<u64>:
        "registered" => Response::Registered(_),
        "done" => Response::Done(_),
        "expired" => Response::Expired,
        "stale" => Response::Stale,
    );
    let responses =
        [Response::Registered(client), Response::Done(5), Response::Expired, Response::Stale];
    golden.hold_all(&responses, variants, coded, meant);
    golden.about("records of a group of one");
    let variants = sim::variants!(Line:
        "command" => Line::Command(..),
        "floor" => Line::Floor(_),
    );
    let lines = [Line::Command(Index(5), Bytes::from_static(b"hi")), Line::Floor(Index(300))];
    let encode = |line: &Line| {
        let mut bytes = Vec::new();
        protocol::record::encode(line, &mut bytes);
        bytes
    };
    golden.hold_all(&lines, variants, encode, |bytes| {
        protocol::record::decode::<Line>(bytes).expect("a line")
    });
    golden.about("the table of sessions and the machine, as a snapshot has them");
    let mut sessions = Sessions::with_limit(Tape::default(), 4);
    sessions.apply(Command::Register);
    sessions.apply(Command::Register);
    let (client, request) = (ClientId(1), RequestNo(1));
    sessions.apply(Command::Do { client, request, command: Bytes::from("hi") });
    let image = sessions.freeze().write();
    let back = Sessions::<Tape>::restore(&Bytes::from(image.clone())).expect("an image");
    assert_eq!(back.freeze().write(), image);
    golden.hold("sessions", &image);
    golden.about("a snapshot file: header, version, fingerprint of the commands, machine");
    golden.hold("snapshot", &super::replica::sealed());
    golden.end();
}

fn status() -> NodeStatus {
    let agreement = Status {
        role: "leader".to_owned(),
        leader: Some(NodeId(1)),
        settled: Index(9),
        floor: Index(2),
        peers: vec![(NodeId(2), Index(8))],
        batches: (4, 5),
        campaigns: 6,
        ..Status::default()
    };
    let replica = ReplicaStatus {
        me: NodeId(1),
        agreement,
        applied: Index(9),
        chain: 300,
        snapshot: Index(2),
        commands: 7,
    };
    let log = LogStatus {
        syncs: 1,
        records: 2,
        segments: 3,
        live_bytes: 4,
        last_sync_us: 5,
        max_sync_us: 6,
    };
    NodeStatus { replica, log: Some(log), connections: (7, 8) }
}

#[test]
fn golden_bytes_of_every_message_to_and_from_a_replica() {
    let mut golden = file("calls");
    let (upto, bytes) = (Index(300), Bytes::from_static(b"xyz"));
    golden.about("requests");
    let requests = [
        Request::Engine(7),
        Request::command(bytes.clone()),
        Request::query(bytes.clone()),
        Request::Chunk(Chunk { upto, offset: 5 }),
        Request::Snapshot { covering: upto },
        Request::Inspect,
        Request::Digest,
    ];
    let (name, all) = sim::variants!(Request<u8>:
        "engine" => Request::Engine(_),
        "ask" => Request::Ask(_),
        "chunk" => Request::Chunk(_),
        "snapshot" => Request::Snapshot { .. },
        "inspect" => Request::Inspect,
        "digest" => Request::Digest,
        "local" => Request::Saved { .. } | Request::Loaded { .. },
    );
    golden.hold_messages(&requests, (name, &all[..all.len() - 1]));
    golden.about("replies");
    let replies = [
        Reply::Engine(7),
        Reply::Done(Done { bytes: bytes.clone(), leader: Some(NodeId(3)) }),
        Reply::Refused(Refused::NotLeading(Some(NodeId(2)))),
        Reply::Refused(Refused::Busy),
        Reply::Refused(Refused::Unknown),
        Reply::Refused(Refused::TooLarge),
        Reply::Refused(Refused::Malformed),
        Reply::Piece(Piece { upto, offset: 5, total: 8, bytes }),
        Reply::Taken(Taken(Some(upto))),
        Reply::Status(Box::new(status())),
        Reply::Digest(Digest { applied: Index(9), state: 300 }),
    ];
    let variants = sim::variants!(Reply<u8>:
        "engine's" => Reply::Engine(_),
        "done" => Reply::Done(_),
        "not leading" => Reply::Refused(Refused::NotLeading(_)),
        "busy" => Reply::Refused(Refused::Busy),
        "unknown" => Reply::Refused(Refused::Unknown),
        "too large" => Reply::Refused(Refused::TooLarge),
        "malformed" => Reply::Refused(Refused::Malformed),
        "piece" => Reply::Piece(_),
        "taken" => Reply::Taken(_),
        "status" => Reply::Status(_),
        "fingerprint" => Reply::Digest(_),
    );
    golden.hold_messages(&replies, variants);
    golden.end();
}

/// The fingerprint is part of every snapshot, and compared between replicas of two versions.
#[test]
fn golden_fingerprints() {
    let of = |bytes: &[u8]| fingerprint(7, bytes);
    let all = [of(b""), of(b"a"), of(b"12345678"), of(b"0123456789abcdef0123456789abcdef!")];
    assert_eq!(all.map(|each| format!("{each:016x}")), GOLDEN);
}

const GOLDEN: [&str; 4] =
    ["99db5685c9d648b0", "3ca9463484358c8f", "29954068b51342b6", "c5cd88442ad99c1d"];

#[test]
fn nothing_a_stranger_sends_is_worse_than_refused() {
    sim::seeds(20_000, |seed| {
        let mut rng = Rng::new(seed);
        let length = rng.below(40);
        let mut noise: Vec<u8> = (0..length).map(|_| rng.next_u64() as u8).collect();
        if let Some(kind) = noise.first_mut() {
            *kind %= 6; // Most first bytes would be refused at once.
        }
        let noise = Bytes::from(noise);
        if let Some(command) = Command::<Bytes>::decode(&noise) {
            assert_eq!(command.to_bytes(), noise);
        }
        if let Some(response) = Response::<Bytes>::decode(&noise) {
            assert_eq!(response.to_bytes(), noise);
        }
        // An image is sealed, so this never happens; it must be harmless all the same.
        drop(Sessions::<Tape>::restore(&noise));
        drop(protocol::record::decode::<Line>(&noise));
    });
}

/// A count that a stranger wrote is not believed: nothing is reserved for it.
#[test]
fn a_huge_count_is_refused_when_the_bytes_end() {
    let mut image = Vec::new();
    for number in [1, 1, 1, u64::MAX] {
        image.extend_from_slice(&u64::to_le_bytes(number));
    }
    assert!(Sessions::<Tape>::restore(&Bytes::from(image)).is_none());
    let mut bytes = Vec::new();
    put_bytes(&mut bytes, b"abc");
    bytes[0] = 4;
    assert_eq!(Reader::new(&Bytes::from(bytes)).bytes(), None);
    assert_eq!(Reader::new(&Bytes::from_static(&[255; 4])).bytes(), None);
}
