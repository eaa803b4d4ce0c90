//! A replica and its snapshots, on a desk without a disk.

use bytes::Bytes;
use paxosrsm::{
    Agreement, ClientId, Coded, Config, Index, Refused, Replica, RequestNo, Restored, Sessions,
    Solo, StateMachine,
    message::{Chunk, Output, Reply, Request, Taken},
    sessions::Command,
    solo::Ask,
    suite::Tape,
};
use protocol::{Desk, Lsn, NodeId, Time};
use sim::Driver;

const ME: NodeId = NodeId(1);

type Node<M = Tape> = Driver<Replica<Solo, M>>;

fn start<M: StateMachine>(machine: M, snapshot_bytes: u64) -> Node<M> {
    let solo = Solo::recover(ME, Index(0), []).expect("an empty log");
    let config = Config { me: ME, snapshot_bytes };
    let replica = Replica::new(config, solo, Restored::fresh(machine));
    let mut node = Driver::new(Desk::new(ME, replica, Lsn(0)));
    node.run_until(Time::ZERO);
    node
}

fn ask(node: &mut Node, request: Request<Ask>) -> Option<Reply<paxos::Reply>> {
    let reply = node.call(None, request);
    node.outputs.retain(|output| !matches!(output, Output::Applied { .. }));
    reply
}

fn submit(node: &mut Node, word: &'static str) {
    assert!(matches!(ask(node, Request::command(word.into())), Some(Reply::Done(_))));
}

/// The snapshot that the replica last wanted written, if any.
fn asked_to_save(node: &mut Node) -> Option<(Index, Bytes)> {
    let Output::Save { upto, image } = node.outputs.pop()? else { return None };
    Some((upto, Bytes::from(image.write())))
}

#[test]
fn repeated_request_is_answered_without_a_log_record() {
    let mut node = start(Sessions::new(Tape::default()), u64::MAX);
    node.call(None, Request::command(Command::<u64>::Register.to_bytes()));
    let command =
        Command::Do { client: ClientId(1), request: RequestNo(1), command: 7u64 }.to_bytes();
    let first = node.call(None, Request::command(command.clone()));
    assert!(matches!(first, Some(Reply::Done(_))));
    assert_eq!(node.call(None, Request::command(command)), first);
    assert_eq!(node.records.len(), 2);
    let undecodable = node.call(None, Request::command(Bytes::from("?")));
    assert_eq!(undecodable, Some(Reply::Refused(Refused::Malformed)));
}

pub(super) fn sealed() -> Bytes {
    let mut node = start(Tape::default(), 1);
    submit(&mut node, "a");
    asked_to_save(&mut node).expect("one byte is enough").1
}

#[test]
fn a_snapshot_with_any_bit_flipped_or_any_end_missing_is_refused() {
    let image = sealed();
    let whole = Restored::<Tape>::open(&image).expect("whole");
    assert_eq!((whole.applied, whole.machine.0.len()), (Index(1), 1));
    assert_eq!(whole.size, image.len() as u64);
    for bit in 0..image.len() * 8 {
        let mut spoilt = image.to_vec();
        spoilt[bit / 8] ^= 1 << (bit % 8);
        assert!(Restored::<Tape>::open(&Bytes::from(spoilt)).is_none(), "bit {bit}");
    }
    for cut in 0..image.len() {
        assert!(Restored::<Tape>::open(&image.slice(..cut)).is_none(), "cut at {cut}");
    }
}

/// A disk that refused once must not be the end of all snapshots.
#[test]
fn after_a_failed_snapshot_the_next_is_taken_when_it_is_due() {
    let mut node = start(Tape::default(), 10);
    submit(&mut node, "0123456789, and twice as much");
    let (upto, _) = asked_to_save(&mut node).expect("more than enough was applied");
    submit(&mut node, "0123456789, and twice as much");
    assert!(asked_to_save(&mut node,).is_none(), "one is being written");
    ask(&mut node, Request::Saved { upto, written: false });
    assert_eq!(node.core().agreement().status().floor, Index(0), "nothing was shortened");
    submit(&mut node, "0123456789, and twice as much");
    let (upto, _) = asked_to_save(&mut node).expect("the next is due");
    ask(&mut node, Request::Saved { upto, written: true });
    assert_eq!(node.core().agreement().status().floor, Index(3));
}

#[test]
fn a_report_of_an_older_snapshot_changes_nothing() {
    let mut node = start(Tape::default(), 1);
    submit(&mut node, "a");
    submit(&mut node, "b");
    ask(&mut node, Request::Saved { upto: Index(1), written: true });
    let reply = ask(&mut node, Request::Saved { upto: Index(1), written: true });
    assert_eq!(reply, Some(Reply::Refused(Refused::Busy)));
    assert_eq!(node.core().agreement().status().floor, Index(1));
}

/// Who wants a snapshot gets one that covers what he named, and asking again begins no other.
#[test]
fn a_snapshot_is_taken_when_somebody_wants_one() {
    let mut node = start(Tape::default(), u64::MAX);
    let want = |node: &mut Node, covering| {
        let reply = ask(node, Request::Snapshot { covering: Index(covering) });
        match reply {
            Some(Reply::Taken(Taken(upto))) => upto,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(want(&mut node, 0), Some(Index(0)), "nothing is covered by nothing");
    submit(&mut node, "a");
    submit(&mut node, "b");
    assert_eq!(want(&mut node, 3), None);
    assert!(node.outputs.is_empty(), "what is not applied cannot be in it");
    assert_eq!(want(&mut node, 1), None);
    assert_eq!(want(&mut node, 2), None);
    assert_eq!(node.outputs.len(), 1, "one is being written");
    let (upto, image) = asked_to_save(&mut node).expect("it was asked for");
    let whole = Restored::<Tape>::open(&image).expect("whole");
    assert_eq!((upto, whole.applied), (Index(2), Index(2)), "everything applied is in it");
    ask(&mut node, Request::Saved { upto, written: false });
    assert_eq!(want(&mut node, 2), None);
    let (upto, _) = asked_to_save(&mut node).expect("after a failure it is tried again");
    ask(&mut node, Request::Saved { upto, written: true });
    assert_eq!(want(&mut node, 2), Some(Index(2)));
    assert_eq!(want(&mut node, 1), Some(Index(2)));
    assert!(node.outputs.is_empty(), "it is there already");
    assert_eq!(node.core().agreement().status().floor, Index(2), "and the log is shorter");
}

/// Nobody may make a replica read its disk for a snapshot that it never had, or without end.
#[test]
fn pieces_are_read_for_a_bounded_number_of_askers() {
    let mut node = start(Tape::default(), 1);
    submit(&mut node, "a");
    ask(&mut node, Request::Saved { upto: Index(1), written: true });
    node.outputs.clear();
    let gone = |node: &mut Node, upto| {
        let reply = ask(node, Request::Chunk(Chunk { upto, offset: 0 }));
        matches!(reply, Some(Reply::Piece(piece)) if piece.total == 0)
    };
    assert!(gone(&mut node, Index(7)));
    assert!(node.outputs.is_empty());
    for asker in 0..16 {
        assert!(!gone(&mut node, Index(1)), "asker {asker} waits for the disk");
    }
    assert!(gone(&mut node, Index(1)), "the seventeenth asks again later");
    let Some(Output::Load { ticket, .. }) = node.outputs.pop() else { panic!("a piece is read") };
    ask(&mut node, Request::Loaded { ticket, piece: None });
    assert!(!gone(&mut node, Index(1)), "one place is free again");
    // A report that nobody waits for is nothing.
    ask(&mut node, Request::Loaded { ticket: 99, piece: None });
}

#[test]
fn bytes_that_mean_nothing_are_refused_and_the_replica_goes_on() {
    let mut node = start(Tape::default(), u64::MAX);
    let huge = Bytes::from(vec![0; paxosrsm::solo::MAX_COMMAND + 1]);
    let reply = ask(&mut node, Request::command(huge.clone()));
    assert_eq!(reply, Some(Reply::Refused(Refused::TooLarge)));
    assert_eq!(node.records.len(), 0, "nothing was logged");
    ask(&mut node, Request::command(huge.slice(1..)));
    let reply = ask(&mut node, Request::query(Bytes::new()));
    assert!(matches!(reply, Some(Reply::Done(_))));
}

/// A large machine is not written down for every few bytes: it takes as many as the last snapshot
/// was large. A thousand equal commands double the tape ten times.
#[test]
fn snapshots_become_rarer_as_the_machine_grows() {
    let mut node = start(Tape::default(), 10);
    let mut taken = 0;
    for _ in 0..1000 {
        submit(&mut node, "0123456789");
        if let Some((upto, _)) = asked_to_save(&mut node) {
            taken += 1;
            ask(&mut node, Request::Saved { upto, written: true });
        }
    }
    assert!((5..=20).contains(&taken), "{taken} snapshots for a thousand commands");
}
