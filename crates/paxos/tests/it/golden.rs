//! Golden bytes of log records and peer messages, which must stay compatible across versions.

use std::time::Duration;

use bytes::Bytes;
use paxos::{
    Ballot, Slot,
    core::{
        Accept, Accepted, AcceptedValue, Fetch, FetchReply, Forward, ForwardReply, Heartbeat,
        HeartbeatReply, KnownVote, Nack, Prepare, Probe, ProbeReply, Promise, Record, Reply,
        Request, TimeoutNow, Value, Watermark, batch::pack,
    },
};
use protocol::{NodeId, Time, codec};
use sim::Golden;

fn ballot() -> Ballot {
    Ballot { round: 300, node: NodeId(2) }
}

fn data() -> Value {
    Value::data(pack([Bytes::from_static(b"a"), Bytes::from_static(b"bcd")].iter()))
}

#[test]
fn records_match_golden_bytes() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/records.txt");
    golden.section("a version byte, then the record; a value is a no-op, a batch or one command");
    let (ballot, slot, committed) = (ballot(), Slot(70_000), Slot(5));
    let values = [
        Record::Promised { ballot },
        Record::Accepted { ballot, slot, value: data(), committed },
        Record::Accepted { ballot, slot: Slot(0), value: Value::Noop, committed: Slot(0) },
        Record::Learned { slot, value: data() },
        Record::Learned { slot, value: Value::Command(Bytes::from("a").into()) },
        Record::Checkpoint { promised: ballot, floor: Slot(4), committed },
        Record::Checkpoint { promised: Ballot::NONE, floor: Slot(4), committed },
        Record::Lease { length: Duration::from_millis(500) },
        Record::VotesLost,
        Record::KnownVotes(vec![KnownVote { voter: NodeId(2), ballot, slot }]),
    ];
    let variants = sim::variants!(Record:
        "promised" => Record::Promised { .. },
        "accepted" => Record::Accepted { .. },
        "learned" => Record::Learned { .. },
        "votes lost" => Record::VotesLost,
        "checkpoint" => Record::Checkpoint { .. },
        "lease" => Record::Lease { .. },
        "known votes" => Record::KnownVotes(_),
    );
    let encode = |record: &Record| {
        let mut bytes = Vec::new();
        protocol::record::encode(record, &mut bytes);
        bytes
    };
    let decode = |bytes: &[u8]| protocol::record::decode(bytes).expect("a record");
    golden.add_all(&values, variants, encode, decode);
    golden.finish();
}

#[test]
fn peer_messages_match_golden_bytes() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/calls.txt");
    let (ballot, slot, value) = (ballot(), Slot(70_000), data());
    let watermark = Watermark { start: Slot(1), end: Slot(3), ranges: [(Slot(5), Slot(7))].into() };
    let done = vec![(NodeId(1), Slot(2))];
    let votes = vec![KnownVote { voter: NodeId(1), ballot, slot }];
    golden.section("requests");
    let accept =
        Accept { ballot, slot, value: data(), watermark: watermark.clone(), in_flight_kib: 0 };
    let requests = [
        Request::Prepare(Prepare { ballot, from: slot, released: Some(ballot) }),
        Request::Accept(accept),
        Request::Heartbeat(Heartbeat {
            ballot,
            watermark,
            read_seq: 9,
            sent_at: Some(Time(8)),
            done,
        }),
        Request::Probe(Probe { is_pre_vote: true, votes }),
        Request::Fetch(Fetch { from: slot, failures: 0 }),
        Request::Forward(Forward { slot, value: value.clone() }),
        Request::TimeoutNow(TimeoutNow { ballot }),
    ];
    let (name_of, names) = sim::variants!(Request:
        "prepare" => Request::Prepare(_),
        "accept" => Request::Accept(_),
        "heartbeat" => Request::Heartbeat(_),
        "probe" => Request::Probe(_),
        "fetch" => Request::Fetch(_),
        "forward" => Request::Forward(_),
        "timeout now" => Request::TimeoutNow(_),
        "local" => Request::Append(_) | Request::Propose(_) | Request::ReadBarrier
            | Request::ReadIndex(_) | Request::Start(..) | Request::Done(_)
            | Request::Compact(_) | Request::Install(_) | Request::Status
            | Request::Transfer(_) | Request::PauseDelivery,
    );
    // The slice leaves out "local", the last name: those variants have no encoding.
    golden.add_messages(&requests, (name_of, &names[..requests.len()]));
    add_replies(&mut golden);
    golden.finish();
    assert!(codec::encode(&Request::Status, 100).is_err(), "local requests must not be encodable");
}

fn add_replies(golden: &mut Golden) {
    let (ballot, slot, committed, value) = (ballot(), Slot(70_000), Slot(5), data());
    let done = vec![(NodeId(1), Slot(2))];
    golden.section("replies");
    let votes = vec![KnownVote { voter: NodeId(1), ballot, slot }];
    let vote = AcceptedValue { slot, ballot, value: value.clone(), is_chosen: true };
    let (healthy_leader, floor, is_campaigning) = (Some(ballot), committed, true);
    let replies = [
        Reply::Promise(Promise { ballot, committed, accepted: vec![vote], next_page: Some(slot) }),
        Reply::Nack(Nack { promised: ballot, committed, chosen: Some((slot, value.clone())) }),
        Reply::Accepted(Accepted { ballot, slot, committed }),
        Reply::HeartbeatReply(HeartbeatReply {
            ballot,
            read_seq: 9,
            lease_until: Some(Time(8)),
            priority: Some(3),
            committed,
            is_disk_healthy: true,
            done,
        }),
        Reply::ProbeReply(ProbeReply {
            ballot,
            healthy_leader,
            committed,
            floor,
            is_campaigning,
            votes,
        }),
        Reply::FetchReply(FetchReply {
            chosen: vec![(slot, value.clone())],
            committed,
            floor: Slot(2),
            snapshot: Some(Slot(2)),
        }),
        Reply::ForwardReply(ForwardReply::Chosen(slot, value)),
        Reply::ForwardReply(ForwardReply::Forgotten(slot)),
        Reply::ForwardReply(ForwardReply::NotLeader(Some(NodeId(3)))),
    ];
    let (name_of, names) = sim::variants!(Reply:
        "promise" => Reply::Promise(_),
        "nack" => Reply::Nack(_),
        "accepted" => Reply::Accepted(_),
        "heartbeat reply" => Reply::HeartbeatReply(_),
        "probe reply" => Reply::ProbeReply(_),
        "fetch reply" => Reply::FetchReply(_),
        "chosen" => Reply::ForwardReply(ForwardReply::Chosen(..)),
        "forgotten" => Reply::ForwardReply(ForwardReply::Forgotten(_)),
        "not leader" => Reply::ForwardReply(ForwardReply::NotLeader(_)),
        "local" => Reply::LocalReply(_),
    );
    golden.add_messages(&replies, (name_of, &names[..replies.len()]));
}
