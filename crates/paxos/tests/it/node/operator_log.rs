//! The log alone tells an operator what has gone wrong.

use std::{
    assert_matches,
    fs::{self, File},
    io,
    time::Duration,
};

use paxos::{
    Event, Time,
    notice::{MAX_REPEATS, MAX_SENTENCES, Throttle, WINDOW},
};

use super::{Group, id, large_state::with_small_hold, snapshots::Transfer};

/// Runs `scenario`, and checks that each sentence that it returns is in the log, in this order. The whole
/// log may have `max_lines`.
fn check_log(max_lines: usize, scenario: impl FnOnce() -> Vec<String>) {
    // A subscriber belongs to the process.
    simulator::in_own_process(|| {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = File::create(file.path()).unwrap();
        tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(writer).init();
        let expected = scenario();

        let log = fs::read_to_string(file.path()).unwrap();
        let mut lines = log.lines();
        for sentence in expected {
            assert!(lines.any(|line| line.contains(&sentence)), "no {sentence:?} in\n{log}");
        }
        assert!(log.lines().count() <= max_lines, "{} lines:\n{log}", log.lines().count());
    });
}

#[test]
fn lost_leader_and_lost_majority_are_explained_once() {
    check_log(24, || {
        let (mut group, [old, follower, _]) = Group::elect(|_| {});
        group.isolate(old);
        group.run(600_000);
        group.heal();
        group.run(1000);
        let [old, new] = [old, group.leader_of(follower)].map(id);
        vec![
            format!("{old} has membership 0 (voters n1 n2 n3)"),
            format!("{old} became the leader with ballot 1."),
            format!("{new} knows no leader, because {old} has not answered"),
            format!("{new} started an election, because no voter"),
            format!("{new} became the leader with ballot 2."),
            format!("{old} knows no leader, because it stepped down when a majority"),
            format!("{old} knows no leader, because it reaches no majority"),
            format!("{old} has a leader again, and follows {new}"),
        ]
    });
}

#[test]
fn handover_of_a_leader_that_is_behind_is_explained() {
    check_log(20, || {
        let (mut group, [old, ..]) = Group::elect(|_| {});
        group.node(old).set_behind(true);
        group.run(5000);
        let [old, new] = [old, group.leader_of(old)].map(id);
        vec![
            format!("{old} stepped down to transfer the leadership, because its program is far"),
            format!("{new} started an election, because the leader has handed over"),
        ]
    });
}

#[test]
fn node_that_its_leader_cannot_call_says_what_to_do() {
    check_log(16, || {
        let (mut group, [leader, moved, _]) = Group::elect(|_| {});
        // Only replies find their way to a node that listens at another address.
        group.hold = Box::new(move |message| message.to() == id(moved) && !message.is_reply());
        group.restart(moved, 0);
        group.run(60_000);
        let [leader, moved] = [leader, moved].map(id);
        vec![format!("{moved} reaches the leader {leader}, but gets no messages from it: if this")]
    });
}

struct Unreadable;

impl io::Read for Unreadable {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("page 7 is unreadable"))
    }
}

#[test]
fn failing_transfer_is_logged_by_both_nodes_without_flooding() {
    check_log(60, || {
        let mut t = Transfer::new();
        for _ in 0..1000 {
            for member in [t.leader, t.other] {
                t.group.node(member).send_snapshot(id(t.lagging), t.index, Unreadable);
            }
            t.group.run(100);
        }
        assert!(t.requests().iter().sum::<usize>() > 100, "{:?}", t.requests());

        let [sender, receiver] = [t.leader, t.lagging].map(id);
        let cause = "reading the snapshot has failed: page 7 is unreadable";
        vec![
            format!("{sender} cannot send a snapshot to {receiver}: {cause}"),
            format!("{receiver} cannot download the snapshot of {sender}: {cause}"),
            "earlier lines like this were left out".to_owned(),
        ]
    });
}

#[test]
fn refusal_is_logged_by_both_nodes_with_the_start_of_its_reason() {
    check_log(30, || {
        let mut t = Transfer::new();
        t.send(t.leader, &b"damaged"[..]);
        t.group.node(t.lagging).refuse_snapshot(format!("bad checksum{}", "!".repeat(3 << 20)));
        t.group.run(100);
        let [sender, receiver] = [t.leader, t.lagging].map(id);
        vec![
            format!("{receiver} refuses the snapshot of {sender}: bad checksum"),
            format!("{sender} has sent a snapshot that {receiver} refuses: bad checksum"),
        ]
    });
}

#[test]
fn node_that_cannot_catch_up_says_so_and_names_the_option() {
    check_log(30, || {
        let mut t = Transfer::with(with_small_hold);
        t.send(t.leader, &b"state"[..]);
        let last = t.group.members[t.lagging].events.last();
        assert_matches!(last, Some(Event::SnapshotChunk(chunk)) if chunk.is_last);
        for _ in 0..30 {
            t.commit_and_compact();
        }

        let [sender, receiver] = [t.leader, t.lagging].map(id);
        vec![
            format!(
                "{receiver} has downloaded a snapshot from {sender}, and waits for its program"
            ),
            format!("{sender} no longer keeps its log for {receiver}, which has not caught up"),
            format!(
                "{receiver} cannot catch up, because the group writes more than 20000 bytes while \
                 this node downloads and loads a snapshot from {sender}: raise `Tuning::max_held_bytes`"
            ),
        ]
    });
}

#[test]
fn throttle_counts_what_it_leaves_out_and_forgets_the_oldest_sentence_at_its_bound() {
    let mut throttle = Throttle::default();
    let mut admit = |time, sentence: &str| throttle.admit(Time::ZERO.plus(time), sentence.into());
    let admitted = (0..10).filter_map(|_| admit(Duration::ZERO, "a")).count();
    assert_eq!(admitted, MAX_REPEATS as usize);
    assert_eq!(admit(WINDOW, "a").unwrap(), "a (7 earlier lines like this were left out)");

    while admit(WINDOW, "a").is_some() {}
    let later = WINDOW + Duration::from_secs(1);
    for other in 1..=MAX_SENTENCES {
        assert_eq!(admit(later, "a"), None);
        admit(later, &other.to_string()).unwrap();
    }
    assert_eq!(admit(later, "a").unwrap(), "a");
}
