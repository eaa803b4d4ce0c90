//! The bytes of records and of messages between nodes: written by one version, read by another.

use bytes::Bytes;
use paxos::{
    Accept, Accepted, Ballot, Beat, Fetch, Fetched, Forward, Heartbeat, Nack, Outcome, Prepare,
    Probe, Promise, Pulse, Record, Reply, Report, Request, Slot, Value, Watermark, batch::pack,
};
use protocol::{NodeId, codec};
use sim::golden::Golden;

fn ballot() -> Ballot {
    Ballot { round: 300, node: NodeId(2) }
}

fn data() -> Value {
    Value::Data(pack([Bytes::from_static(b"a"), Bytes::from_static(b"bcd")].iter()))
}

#[test]
fn golden_bytes_of_every_record() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/records.txt");
    golden.about("a version byte, then the record; a value is nothing or a batch of commands");
    let (ballot, slot, settled) = (ballot(), Slot(70_000), Slot(5));
    let values = [
        Record::Promised { ballot },
        Record::Accepted { ballot, slot, value: data(), settled },
        Record::Accepted { ballot, slot: Slot(0), value: Value::Noop, settled: Slot(0) },
        Record::Learned { slot, value: data() },
        Record::Checkpoint { promised: ballot, floor: Slot(4), settled, snapshot: Some(Slot(4)) },
        Record::Checkpoint { promised: Ballot::NONE, floor: Slot(4), settled, snapshot: None },
    ];
    let variants = sim::variants!(Record:
        "promised" => Record::Promised { .. },
        "accepted" => Record::Accepted { .. },
        "learned" => Record::Learned { .. },
        "checkpoint" => Record::Checkpoint { .. },
    );
    let encode = |record: &Record| {
        let mut bytes = Vec::new();
        protocol::record::encode(record, &mut bytes);
        bytes
    };
    let decode = |bytes: &[u8]| protocol::record::decode(bytes).expect("a record");
    golden.hold_all(&values, variants, encode, decode);
    golden.end();
}

#[test]
fn golden_bytes_of_every_message_between_nodes() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/calls.txt");
    let (ballot, slot, settled, value) = (ballot(), Slot(70_000), Slot(5), data());
    let chosen = Watermark { low: Slot(1), upto: Slot(3), runs: vec![(Slot(5), Slot(7))] };
    let done = vec![(NodeId(1), Slot(2))];
    golden.about("requests");
    let requests = [
        Request::Prepare(Prepare { ballot, from: slot }),
        Request::Accept(Accept { ballot, slot, value: value.clone(), chosen: chosen.clone() }),
        Request::Heartbeat(Heartbeat { ballot, chosen, check: 9, done: done.clone() }),
        Request::Probe(Probe { canvass: true }),
        Request::Fetch(Fetch { from: slot }),
        Request::Forward(Forward { slot, value: value.clone() }),
    ];
    let (name, all) = sim::variants!(Request:
        "prepare" => Request::Prepare(_),
        "accept" => Request::Accept(_),
        "heartbeat" => Request::Heartbeat(_),
        "probe" => Request::Probe(_),
        "fetch" => Request::Fetch(_),
        "forward" => Request::Forward(_),
        "local" => Request::Append(_) | Request::Propose(_) | Request::Barrier | Request::Ask(_)
            | Request::Start(..) | Request::Fate(_) | Request::Done(_) | Request::Bounds
            | Request::Compact(_) | Request::Install(_) | Request::Inspect,
    );
    golden.hold_messages(&requests, (name, &all[..requests.len()]));
    golden.about("replies");
    let report = Report { slot, ballot, value: value.clone(), chosen: true };
    let replies = [
        Reply::Promise(Promise { ballot, settled, accepted: vec![report], more: Some(slot) }),
        Reply::Nack(Nack { promised: ballot, settled, chosen: Some((slot, value.clone())) }),
        Reply::Accepted(Accepted { ballot, slot, settled }),
        Reply::Beat(Beat { ballot, check: 9, settled, disk_healthy: true, done }),
        Reply::Pulse(Pulse { ballot, content: Some(ballot), settled }),
        Reply::Fetched(Fetched {
            chosen: vec![(slot, value.clone())],
            settled,
            floor: Slot(2),
            snapshot: Some(Slot(2)),
        }),
        Reply::Outcome(Outcome::Chosen(slot, value)),
        Reply::Outcome(Outcome::Forgotten(slot)),
        Reply::Outcome(Outcome::Elsewhere(Some(NodeId(3)))),
    ];
    let (name, all) = sim::variants!(Reply:
        "promise" => Reply::Promise(_),
        "nack" => Reply::Nack(_),
        "accepted" => Reply::Accepted(_),
        "beat" => Reply::Beat(_),
        "pulse" => Reply::Pulse(_),
        "fetched" => Reply::Fetched(_),
        "chosen" => Reply::Outcome(Outcome::Chosen(..)),
        "forgotten" => Reply::Outcome(Outcome::Forgotten(_)),
        "elsewhere" => Reply::Outcome(Outcome::Elsewhere(_)),
        "local" => Reply::Told(_),
    );
    golden.hold_messages(&replies, (name, &all[..replies.len()]));
    golden.end();
    assert!(codec::encode(&Request::Bounds, 100).is_err(), "what is local cannot be sent");
}
