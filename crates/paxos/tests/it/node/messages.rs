//! The encoding of messages, and transports that lose, repeat or delay them.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    mem,
};

use paxos::{Config, ConfigError, Message, Storage, Tuning, agreement::Ballot};
use simulator::Golden;

use super::{Group, config, id, snapshots::Transfer};

#[test]
fn stream_carries_messages_and_refuses_anything_else() {
    let (group, _) = Group::elect(|_| {});
    let mut stream = Vec::new();
    for message in &group.delivered {
        message.write_to(&mut stream).unwrap();
    }
    let mut rest = &stream[..];
    for message in &group.delivered {
        assert_eq!(Message::read_from(&mut rest).unwrap().to_bytes(), message.to_bytes());
    }
    let error = |bytes: &[u8]| Message::read_from(bytes).unwrap_err();
    assert_eq!(error(rest).kind(), ErrorKind::UnexpectedEof);
    assert_eq!(error(&stream[..6]).kind(), ErrorKind::UnexpectedEof);
    assert_eq!(error(b"GET / HTTP/1.1").kind(), ErrorKind::InvalidData);
    stream[4] = 200;
    assert!(error(&stream).to_string().contains("version 200"));
}

#[test]
fn largest_commands_fit_in_messages_that_are_not_urgent() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    assert!(group.delivered.iter().all(Message::is_urgent), "elections and heartbeats");
    group.isolate(follower);
    for client in 0..3 {
        group.node(leader).propose(vec![1; 1 << 20], client);
    }
    group.run(10);
    for member in 0..3 {
        group.restart(member, 0);
    }
    group.isolate(leader);
    group.run(3000);
    assert_eq!(group.members[follower].commands().len(), 3);
    assert!(group.delivered.iter().all(|m| !m.is_urgent() || m.to_bytes().len() < 200));

    for tuning in [
        Tuning { max_batch_commands: 1 << 16, ..Tuning::default() },
        Tuning { max_batch_bytes: 2 << 20, ..Tuning::default() },
        Tuning { max_page_bytes: 2 << 20, ..Tuning::default() },
    ] {
        assert_eq!(Config { tuning, ..config(0) }.validate(), Err(ConfigError::BatchTooLarge));
    }
}

#[test]
fn reply_from_before_a_restart_matches_no_call() {
    let (mut group, [_, follower, _]) = Group::elect(|_| {});
    group.hold = Box::new(move |message| message.to() == id(follower));
    let [old, new] = [(); 2].map(|()| {
        group.restart(follower, 0);
        group.run(200);
        group.held.retain(|message| format!("{message:?}").contains("ProbeReply"));
        mem::take(&mut group.held)
    });
    for (replies, is_accepted) in [(old, false), (new, true)] {
        group.deliver(replies);
        group.run(0);
        let is_following = group.node(follower).status().consensus.ballot != Ballot::NONE;
        assert_eq!(is_following, is_accepted);
    }
}

#[test]
fn lost_call_is_repeated_without_a_report() {
    let (mut group, [leader, follower, _]) = Group::elect(|_| {});
    group.hold = Box::new(move |message| message.to() == id(follower) && !message.is_urgent());
    group.commit(leader, &["a"]);
    group.run(100);
    assert_eq!(group.members[follower].committed(), []);
    group.heal();
    group.run(3000);
    assert_eq!(group.members[follower].commands(), ["a"]);
}

#[test]
fn lost_accept_or_vote_causes_no_election() {
    for is_vote_lost in [false, true] {
        let (mut group, [leader, follower, down]) = Group::elect(|_| {});
        let ballot = group.node(leader).status().consensus.ballot;
        let recipients = [id(down), id(if is_vote_lost { leader } else { follower })];
        group.hold = Box::new(move |message| recipients.contains(&message.to()));
        group.node(leader).propose("a", 7);
        group.run(0);
        assert_eq!(group.members[leader].committed(), []);
        group.isolate(down);
        group.run(3000);
        assert_eq!(group.members[leader].failed(), []);
        assert_eq!(group.members[leader].commands(), ["a"]);
        assert_eq!(group.node(leader).status().consensus.ballot, ballot);
    }
}

#[test]
fn accept_is_resent_only_while_undecided_and_its_first_copy_still_counts() {
    let (mut group, [leader, ..]) = Group::elect(|_| {});
    group.hold = Box::new(move |message| message.from() == id(leader) && !message.is_urgent());
    group.node(leader).propose("a", 7);
    group.run(600);
    let accepts = mem::take(&mut group.held);
    assert_eq!(accepts.len(), 4, "two for each follower");
    group.deliver(accepts.into_iter().take(1));
    group.run(3000);
    assert_eq!(group.members[leader].commands(), ["a"]);
    assert!(!format!("{:?}", group.held).contains("Accept"));
}

#[test]
fn same_seeds_give_the_same_messages() {
    let run = |configure| format!("{:?}", Group::new(configure).members[0].turn(paxos::Time::ZERO));
    assert_eq!(run(|_| {}), run(|_| {}));
    assert_ne!(run(|config| config.seed = None), run(|config| config.seed = None));
    let election = || format!("{:?}", Group::elect(|_| {}).0.delivered);
    assert_eq!(election(), election());
}

#[test]
fn envelopes_match_golden_bytes() {
    let mut golden = Golden::new("tests/golden/node.txt");
    let (mut group, _) = Group::elect(|_| {});
    golden.section("messages: version, sender, recipient, group, reply address, body");
    for kind in ["Roster", "Probe", "ProbeReply"] {
        let message = group.delivered.iter().find(|m| format!("{m:?}").contains(kind));
        golden.add(&kind.to_lowercase(), &message.unwrap().to_bytes());
    }
    golden.section("records: a mark, then the steps of founding");
    let records = group.members[0].storage.load().unwrap();
    for (name, record) in ["mark", "new", "noted", "founded"].into_iter().zip(records) {
        golden.add(name, &record.data);
    }
    golden.finish();
}

#[test]
fn snapshot_transfer_keeps_its_encoding() {
    let tag = "Tag { index: 4, sender: NodeId(5), upload: UniqueId { incarnation: 6, seq: 7 } }";
    for (step, expected) in [
        (&[0, 4][..], "Wanted { beyond: 4 }"),
        (&[1, 1, 4, 5, 6, 7], "Offer(Some(TAG))"),
        (&[2, 2, 3, 4, 5, 6, 7, 8], "seq: 3 }, ChunkRequest { tag: TAG, offset: 8 })"),
        (&[3, 4, 5, 6, 7, 8, 9, 1, b'x'], "Chunk { tag: TAG, offset: 8, total: 9, bytes: b\"x\" }"),
        (&[4, 4, 5, 6, 7, 1, b'x'], "Gone { tag: TAG, reason: \"x\" }"),
        (&[5, 4, 5, 6, 7, 1, b'x'], "Refused { tag: TAG, reason: \"x\" }"),
        (&[6], "AskProgress"),
        (&[7, 4], "Progress(4)"),
        (&[8, 4], "HoldExceeded { max_held_bytes: 4 }"),
    ] {
        // Version, sender, recipient, no group, no reply address, a step of a transfer.
        let bytes = [&[5, 1, 2, 0, 0, 2], step].concat();
        let message = Message::from_bytes(&bytes).unwrap();
        assert!(format!("{message:?}").contains(&expected.replace("TAG", tag)), "{message:?}");
        assert_eq!(message.to_bytes(), bytes);
    }
}

/// A transport of requests and responses has a response to fill only after a request.
#[test]
fn each_reply_follows_a_request_in_the_other_direction() {
    let mut t = Transfer::new();
    t.send(t.leader, io::repeat(7).take(1 << 20));
    t.group.node(t.lagging).snapshot_installed(t.index);
    t.group.run(3000);

    let mut unanswered = BTreeMap::<_, i64>::new();
    for message in &t.group.delivered {
        let from = message.from();
        let to = message.to();
        if message.is_reply() {
            let requests = unanswered.entry((to, from)).or_default();
            *requests -= 1;
            assert!(*requests >= 0, "{message:?} answers nothing");
        } else {
            *unanswered.entry((from, to)).or_default() += 1;
        }
    }
    // The replies during the partition were lost, and `Wanted` was repeated.
    let left: i64 = unanswered.values().sum();
    assert!(left < 20, "replies count as requests: {unanswered:?}");
}
