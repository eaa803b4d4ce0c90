//! The bytes of every form and every call, in files; beside [`super::forms`], which says what the
//! forms mean.

use bytes::Bytes;
use protocol::NodeId;
use sim::golden::Golden;

use super::forms::text;
use crate::{
    agreement::{Index, Refused, Status},
    machine::{Coded, StateMachine},
    message::{
        Chunk, Digest, Done, LogStatus, NodeStatus, Piece, ReplicaStatus, Reply, Request, Taken,
    },
    sessions::{ClientId, Command, RequestNo, Response, Sessions},
    solo::Line,
    suite::{Length, Tape, Text},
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
    let variants = sim::variants!(Command<Text>:
        "register" => Command::Register,
        "do" => Command::Do { .. },
        "bare" => Command::Bare(_),
    );
    let named = Command::Do { client, request, command: text("hi") };
    let commands = [Command::Register, named, Command::Bare(text("hi"))];
    golden.hold_all(&commands, variants, coded, meant);
    golden.about("what comes out");
    let variants = sim::variants!(Response<Length>:
        "registered" => Response::Registered(_),
        "done" => Response::Done(_),
        "expired" => Response::Expired,
        "stale" => Response::Stale,
    );
    let responses = [
        Response::Registered(client),
        Response::Done(Length(5)),
        Response::Expired,
        Response::Stale,
    ];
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
    sessions.apply(Command::Do { client, request, command: text("hi") });
    let image = sessions.freeze().write();
    let back = Sessions::<Tape>::restore(&Bytes::from(image.clone())).expect("an image");
    assert_eq!(back.freeze().write(), image);
    golden.hold("sessions", &image);
    golden.about("a sealed snapshot: what it covers, the past, the machine, the seal");
    golden.hold("snapshot", &super::replica::sealed());
    golden.end();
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
    let status = NodeStatus { replica, log: Some(log), connections: (7, 8) };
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
        Reply::Status(Box::new(status)),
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
