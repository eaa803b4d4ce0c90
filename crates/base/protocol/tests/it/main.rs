//! Tests of the write-ahead rule of `DurableCore`, nested cores, forking and record replay.

use protocol::{
    Action, Core, DurableCore, Effects, Fork, ForkToken, Immediate, Input, Lsn, MessageMap, NodeId,
    PeerReply, Responder, Rng, Time,
};

/// Saves numbers. When a client sends `Vote`, the core sends `Vote` to itself and counts the reply.
#[derive(Debug, Default)]
struct TestCore {
    waiting: Vec<Responder>,
    voters: Vec<NodeId>,
}

#[derive(Clone, Debug, PartialEq)]
enum Request {
    Save(u32),
    Duplicate,
    Redirect,
    Vote,
}

#[derive(Clone, Debug, PartialEq)]
enum Reply {
    Done(u32),
    Redirected,
    Yes,
}

/// A reply that depends on no record.
struct Redirected;
impl Immediate for Redirected {
    const SAFE_BECAUSE: &'static str = "a redirect is only a hint";
}
impl From<Redirected> for Reply {
    fn from(_: Redirected) -> Self {
        Self::Redirected
    }
}

impl Core for TestCore {
    type Request = Request;
    type Reply = Reply;
    type Record = u32;
    type Output = &'static str;

    fn step(&mut self, _now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request: Request::Save(n) } => {
                fx.reply(responder, Reply::Done(n));
                fx.save(n);
            }
            Input::Request { responder, request: Request::Duplicate } => {
                fx.reply(responder, Reply::Done(0));
            }
            Input::Request { responder, request: Request::Redirect } => {
                fx.reply_immediately(responder, Redirected);
            }
            Input::Request { responder, request: Request::Vote } => {
                if responder.peer().is_some() {
                    fx.save(7);
                    fx.reply(responder, Reply::Yes);
                } else {
                    self.waiting.push(responder);
                    fx.send(NodeId(1), Request::Vote);
                }
            }
            Input::Reply(peer_reply) => {
                self.voters.push(peer_reply.from());
                fx.output("counted");
            }
            Input::CallFailed { .. } | Input::DiskHealth(_) | Input::Wake => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

fn new_node() -> DurableCore<TestCore> {
    DurableCore::new(NodeId(1), TestCore::default(), Lsn(0))
}

fn drain_actions(node: &mut DurableCore<TestCore>) -> Vec<String> {
    std::iter::from_fn(|| node.next_action())
        .map(|action| match action {
            Action::Send { to, request, .. } => format!("send {to} {request:?}"),
            Action::Reply { request_id, reply } => format!("reply {request_id} {reply:?}"),
            Action::Output(output) => format!("output {output}"),
            Action::TruncateLog(first_needed) => format!("truncate {}", first_needed.0),
        })
        .collect()
}

#[test]
fn reply_waits_for_record_saved_later_in_same_step() {
    let mut node = new_node();
    node.on_request(Time(0), 1, None, Request::Save(5));
    assert_eq!(node.drain_records().collect::<Vec<_>>(), [5]);
    assert!(drain_actions(&mut node).is_empty());
    node.on_durable(Time(1), Lsn(1));
    assert_eq!(drain_actions(&mut node), ["reply 1 Done(5)"]);
}

/// A duplicate saves nothing, so waiting only for the records of its own step would be unsafe.
#[test]
fn reply_to_duplicate_waits_for_original_record() {
    let mut node = new_node();
    node.on_request(Time(0), 1, None, Request::Save(5));
    node.on_request(Time(0), 2, None, Request::Duplicate);
    assert!(drain_actions(&mut node).is_empty());
    node.on_durable(Time(1), Lsn(1));
    assert_eq!(drain_actions(&mut node), ["reply 1 Done(5)", "reply 2 Done(0)"]);
}

#[test]
fn immediate_reply_overtakes_held_replies() {
    let mut node = new_node();
    node.on_request(Time(0), 1, None, Request::Save(5));
    node.on_request(Time(0), 2, None, Request::Redirect);
    assert_eq!(drain_actions(&mut node), ["reply 2 Redirected"]);
}

#[test]
fn own_vote_counts_only_when_durable() {
    let mut node = new_node();
    node.on_request(Time(0), 1, None, Request::Vote);
    assert_eq!(node.drain_records().collect::<Vec<_>>(), [7]);
    assert!(node.core().voters.is_empty(), "the vote was counted before it was durable");
    node.on_durable(Time(1), Lsn(1));
    assert_eq!(node.core().voters, [NodeId(1)]);
    assert_eq!(drain_actions(&mut node), ["output counted"]);
}

#[test]
#[should_panic(expected = "never saved")]
fn durable_lsn_beyond_saved_records_panics() {
    new_node().on_durable(Time(0), Lsn(1));
}

/// Nests a `TestCore` and adds 100 to its records.
struct OuterCore(TestCore);

impl Core for OuterCore {
    type Request = Request;
    type Reply = Reply;
    type Record = u32;
    type Output = &'static str;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        let map = MessageMap { request: |r| r, reply: |r| r, record: |r| r + 100, output: |o| o };
        let inner = match input {
            Input::Request { responder, request } => Input::Request { responder, request },
            Input::Reply(peer_reply) => Input::Reply(peer_reply.map(|reply| reply)),
            _ => Input::Wake,
        };
        fx.nest(map, |fx| self.0.step(now, inner, fx));
    }

    fn deadline(&self) -> Option<Time> {
        self.0.deadline()
    }
}

#[test]
fn nested_core_replies_wait_for_durability() {
    let mut node = DurableCore::new(NodeId(1), OuterCore(TestCore::default()), Lsn(0));
    node.on_request(Time(0), 1, None, Request::Save(5));
    node.on_request(Time(0), 2, None, Request::Redirect);
    assert_eq!(node.drain_records().collect::<Vec<_>>(), [105]);
    assert!(matches!(node.next_action(), Some(Action::Reply { request_id: 2, .. })));
    assert!(node.next_action().is_none());
    node.on_durable(Time(1), Lsn(1));
    assert!(matches!(node.next_action(), Some(Action::Reply { request_id: 1, .. })));
}

#[test]
fn mapped_peer_reply_keeps_its_sender() {
    let peer_reply = PeerReply::new(NodeId(3), 1);
    let (origin, reply) = peer_reply.map(|n| n + 1).split();
    assert_eq!((origin.from(), reply), (NodeId(3), 2));
}

#[test]
fn rng_sequence_is_stable() {
    let mut rng = Rng::new(1);
    let first: Vec<u64> = (0..3).map(|_| rng.next_u64()).collect();
    assert_eq!(first, [10451216379200822465, 13757245211066428519, 17911839290282890590]);
    assert!((0..1000).all(|_| rng.below(7) < 7));
}

impl Fork for TestCore {
    fn fork(&self, token: &ForkToken) -> Self {
        let waiting = self.waiting.iter().map(|responder| responder.fork(token)).collect();
        Self { waiting, voters: self.voters.clone() }
    }
}

#[test]
fn forked_node_behaves_like_original() {
    let mut original = DurableCore::new(NodeId(1), TestCore::default(), Lsn(0));
    original.on_request(Time::ZERO, 9, None, Request::Vote);
    for _record in original.drain_records() {}
    original.on_durable(Time::ZERO, original.saved_lsn());
    while original.next_action().is_some() {}

    let run_request = |node: &mut DurableCore<TestCore>| {
        node.on_request(Time::ZERO, 11, None, Request::Save(3));
        let records: Vec<u32> = node.drain_records().collect();
        node.on_durable(Time::ZERO, node.saved_lsn());
        let action = format!("{:?}", node.next_action());
        (records, action, node.saved_lsn(), node.core().waiting.len(), node.core().voters.clone())
    };
    let mut copy = original.fork();
    assert_eq!(run_request(&mut original), run_request(&mut copy));
    assert_eq!(original.saved_lsn(), copy.saved_lsn());
}

#[test]
#[should_panic(expected = "cannot fork a node with pending records or actions")]
fn forking_undrained_node_panics() {
    let mut node = DurableCore::new(NodeId(1), TestCore::default(), Lsn(0));
    node.on_request(Time::ZERO, 9, None, Request::Save(1));
    let _ = node.fork();
}

#[test]
fn replay_assigns_lsns_and_rejects_undecodable_records() {
    let replay = |records| {
        protocol::record::replay::<u8, Vec<_>>(Lsn(5), records, |decoded| decoded.collect())
    };
    assert_eq!(replay(vec![]).unwrap(), (vec![], Lsn(4)));
    assert_eq!(replay(vec![vec![5, 7]]).unwrap(), (vec![(Lsn(5), 7)], Lsn(5)));
    // A valid record is `[5, value]`, where 5 is the format version. The cases below are an empty
    // record, a missing value, an unknown version and a trailing byte.
    for unreadable in [vec![], vec![5], vec![6, 7], vec![5, 7, 7]] {
        assert!(replay(vec![vec![5, 7], unreadable, vec![5, 8]]).is_err());
    }
}

#[path = "../../examples/quickstart.rs"]
mod quickstart;

#[test]
fn quickstart_runs() {
    quickstart::main();
}

#[test]
fn decoding_refuses_input_above_its_limit() {
    let bytes = protocol::codec::encode(&"text", 5).unwrap();
    assert_eq!(protocol::codec::decode::<String>(&bytes, 5).unwrap(), "text");
    assert!(protocol::codec::decode::<String>(&bytes, 4).is_err());
}

#[test]
fn only_suspensions_count_as_suspended_time() {
    use std::{
        sync::atomic::{AtomicU64, Ordering::Relaxed},
        time::Duration,
    };
    // Each reading of a clock takes a millisecond.
    static AWAKE_MS: AtomicU64 = AtomicU64::new(0);
    static SUSPENDED_MS: AtomicU64 = AtomicU64::new(7000);
    let mut suspended = protocol::SuspendedTime::new(
        || Duration::from_millis(AWAKE_MS.fetch_add(1, Relaxed) + SUSPENDED_MS.load(Relaxed)),
        || Duration::from_millis(AWAKE_MS.fetch_add(1, Relaxed)),
    );
    AWAKE_MS.fetch_add(5000, Relaxed);
    assert!(!suspended.update());
    SUSPENDED_MS.fetch_add(60_000, Relaxed);
    assert!(suspended.update());
    assert_eq!(suspended.total().as_millis(), 60_000 - 2);
    #[cfg(feature = "system-clock")]
    assert!(!protocol::SuspendedTime::default().update());
}
