//! Golden bytes of log records and peer messages, which must stay compatible across versions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use paxos::{
    DiskId, Member, Membership, MembershipChange, Slot, Value,
    agreement::{Accepted, Ballot, Nack, Prepare, Promise, Proposal, Record},
    core::{
        Accept, Fetch, FetchReply, Forward, ForwardReply, Heartbeat, HeartbeatReply, KnownVote,
        LocalRequest, NodeRecord, NotedAddress, PeerRequest, Probe, ProbeReply, Reply, Request,
        Stamp, TimeoutNow, Watermark,
    },
    founding::{Answer, Roster},
};
use protocol::{DiskHealth, NodeId, Time, codec};
use simulator::Golden;

fn ballot() -> Ballot {
    Ballot { round: 300, node: NodeId(2) }
}

fn data() -> Value {
    Value::batch(&[Bytes::from_static(b"a"), Bytes::from_static(b"bcd")])
}

fn roster() -> Roster {
    let node = NodeId(2);
    let member = Member::new(DiskId(300), "b:7");
    let list = [(NodeId(1), Member::new(DiskId(9), "a:7")), (node, member.clone())].into();
    Roster { node, member, founders: [NodeId(1), node].into(), origin: "kv".into(), list }
}

fn membership() -> Arc<Membership> {
    let add = MembershipChange::AddLearner(NodeId(3), Member::new(DiskId(5), "c:7"));
    let next = Membership::founded(roster().list).apply(&add).unwrap();
    Arc::new(next.apply(&MembershipChange::Remove(NodeId(1))).unwrap())
}

#[test]
fn records_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/records.txt");
    golden.section("a version byte, then the record; a value is a no-op, a batch or a membership");
    let ballot = ballot();
    let slot = Slot(70_000);
    let committed = Slot(5);
    let values = [
        Record::Promised { ballot },
        Record::Accepted { ballot, slot, value: data(), committed },
        Record::Accepted { ballot, slot: Slot(0), value: Value::Noop, committed: Slot(0) },
        Record::Learned { slot, value: data() },
        Record::Learned { slot, value: Value::Membership(membership()) },
        Record::Checkpoint { promised: ballot, floor: Slot(4), committed },
        Record::Checkpoint { promised: Ballot::NONE, floor: Slot(4), committed },
    ];
    let others = [
        NodeRecord::Lease(Duration::from_millis(500)),
        NodeRecord::VotesLost,
        roster().into(),
        NodeRecord::Membership(membership()),
        NodeRecord::Addresses(
            [(NodeId(2), NotedAddress { address: "d:7".into(), noted_in: 1 })].into(),
        ),
        NodeRecord::KnownVotes(vec![KnownVote { voter: NodeId(2), ballot, slot }]),
    ];
    let values: Vec<_> = values.map(NodeRecord::from).into_iter().chain(others).collect();

    let variants = simulator::variants!(NodeRecord:
        "promised" => NodeRecord::Agreement(Record::Promised { .. }),
        "accepted" => NodeRecord::Agreement(Record::Accepted { .. }),
        "learned" => NodeRecord::Agreement(Record::Learned { .. }),
        "votes lost" => NodeRecord::VotesLost,
        "checkpoint" => NodeRecord::Agreement(Record::Checkpoint { .. }),
        "roster" => NodeRecord::Roster(_),
        "membership" => NodeRecord::Membership(_),
        "addresses" => NodeRecord::Addresses(_),
        "lease" => NodeRecord::Lease(_),
        "known votes" => NodeRecord::KnownVotes(_),
    );

    let encode = |record: &NodeRecord| {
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
    let mut golden = Golden::new("tests/golden/calls.txt");
    let ballot = ballot();
    let slot = Slot(70_000);
    let value = data();
    let watermark = Watermark {
        start: Slot(1),
        end: Slot(3),
        ranges: vec![Slot(5)..Slot(7), Slot(8)..Slot(9)],
    };
    let done = vec![(NodeId(1), Slot(2))];
    let votes = vec![KnownVote { voter: NodeId(1), ballot, slot }];

    golden.section("requests");
    let accept =
        Accept { ballot, slot, value: data(), watermark: watermark.clone(), in_flight_kib: 0 };
    let requests = [
        PeerRequest::Prepare {
            prepare: Prepare { ballot, slots: slot..Slot::END },
            released: Some(ballot),
        },
        PeerRequest::Accept(accept),
        PeerRequest::Heartbeat(Heartbeat {
            ballot,
            watermark,
            read_seq: 9,
            sent_at: Some(Time(8)),
            done,
        }),
        PeerRequest::Probe(Probe { votes }),
        PeerRequest::Fetch(Fetch { from: slot, failures: 0 }),
        PeerRequest::Forward(Forward { slot, value: value.clone() }),
        PeerRequest::TimeoutNow(TimeoutNow { ballot }),
    ];
    let variants = simulator::variants!(PeerRequest:
        "prepare" => PeerRequest::Prepare { .. },
        "accept" => PeerRequest::Accept(_),
        "heartbeat" => PeerRequest::Heartbeat(_),
        "probe" => PeerRequest::Probe(_),
        "fetch" => PeerRequest::Fetch(_),
        "forward" => PeerRequest::Forward(_),
        "timeout now" => PeerRequest::TimeoutNow(_),
    );
    golden.add_messages(&requests, variants);

    add_replies(&mut golden);

    let local = Request::from(LocalRequest::PauseDelivery);
    assert!(codec::encode(&local, 100).is_err(), "local requests must not be encodable");

    add_envelopes(&mut golden);
    golden.finish();
}

fn add_envelopes(golden: &mut Golden) {
    golden.section("requests as they are sent");
    let known_stamp = Stamp::Known { group: membership().group, number: 2 };
    let known = Request::Peer(known_stamp, Probe::default().into());
    let full =
        Request::Peer(Stamp::Full { membership: membership(), origin: 7 }, Probe::default().into());
    let (name_of, names) = simulator::variants!(Request:
        "known stamp" => Request::Peer(Stamp::Known { .. }, _),
        "full stamp" => Request::Peer(Stamp::Full { .. }, _),
        "founding" => Request::Founding(_),
        "local" => Request::Local(_),
    );
    golden.add_messages(&[known, full, roster().into()], (name_of, &names[..names.len() - 1]));
}

fn add_replies(golden: &mut Golden) {
    let ballot = ballot();
    let slot = Slot(70_000);
    let committed = Slot(5);
    let value = data();
    let done = vec![(NodeId(1), Slot(2))];

    golden.section("replies");
    let votes = vec![KnownVote { voter: NodeId(1), ballot, slot }];
    let vote = Proposal { slot, ballot, value: value.clone() };
    let healthy_leader = Some(ballot);
    let floor = committed;
    let is_campaigning = true;
    let replies = [
        Reply::Promise(Promise {
            ballot,
            committed,
            votes: vec![vote],
            slots: committed..slot.next(),
        }),
        Reply::Nack(Nack { promised: ballot, committed }),
        Reply::Accepted(Accepted { ballot, slot }),
        Reply::HeartbeatReply(HeartbeatReply {
            ballot,
            read_seq: 9,
            lease_until: Some(Time(8)),
            can_take_over: true,
            is_behind: false,
            committed,
            membership: 2,
            disk: DiskHealth::Slow,
            done,
        }),
        Reply::ProbeReply(ProbeReply {
            ballot,
            healthy_leader,
            committed,
            floor,
            membership: 2,
            is_campaigning,
            disk: DiskHealth::Stalled,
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
        Reply::Membership(Some(membership())),
        Reply::Founding(Answer::Roster(Box::new(roster()))),
        Reply::Founding(Answer::Founded(membership())),
        Reply::Ack,
        Reply::Durable,
    ];

    let variants = simulator::variants!(Reply:
        "promise" => Reply::Promise(_),
        "nack" => Reply::Nack(_),
        "accepted" => Reply::Accepted(_),
        "heartbeat reply" => Reply::HeartbeatReply(_),
        "probe reply" => Reply::ProbeReply(_),
        "fetch reply" => Reply::FetchReply(_),
        "chosen" => Reply::ForwardReply(ForwardReply::Chosen(..)),
        "forgotten" => Reply::ForwardReply(ForwardReply::Forgotten(_)),
        "not leader" => Reply::ForwardReply(ForwardReply::NotLeader(_)),
        "membership" => Reply::Membership(_),
        "roster" => Reply::Founding(Answer::Roster(_)),
        "founded" => Reply::Founding(Answer::Founded(_)),
        "local" => Reply::Ack,
        "durable" => Reply::Durable,
    );
    golden.add_messages(&replies, variants);
}

#[test]
fn record_with_a_slot_out_of_range_is_refused() {
    let ballot = ballot();
    for (slot, end, is_valid) in [(Slot::MAX, Slot::END, true), (Slot::END, Slot(u64::MAX), false)]
    {
        for record in [
            Record::Accepted { ballot, slot, value: data(), committed: Slot(0) },
            Record::Accepted { ballot, slot: Slot(0), value: data(), committed: end },
            Record::Learned { slot, value: data() },
            Record::Checkpoint { promised: ballot, floor: end, committed: Slot(0) },
            Record::Checkpoint { promised: ballot, floor: Slot(0), committed: end },
        ] {
            let record = NodeRecord::from(record);
            let mut bytes = Vec::new();
            protocol::record::encode(&record, &mut bytes);
            let decoded = protocol::record::decode::<NodeRecord>(&bytes);
            assert_eq!(decoded.is_ok(), is_valid, "{record:?}");
        }
    }
}
