//! A harness for one replica core. The tests play the clients, the view service and the other
//! server.
//!
//! A *forward* is a batch of items that the primary sends to its backup. Items are numbered by
//! *op number*, from 1 in each view.

use std::time::Duration;

use bytes::Bytes;
use protocol::{Action, CallId, DurableCore, Lsn, NodeId, Time};
use simulator::{Driver, SentCall, assert_choice, b};
use viewservice::{
    Incarnation, JoinReply, Member, MemberAddr, Ping, PingReply, SERVICE_NODE, View, ViewNum,
};

use pbservice::{
    ClientReply, Command, Config, ForwardAck, ForwardBatch, ForwardError, Get, Ignored, OpNum,
    OpenSession, Output, Record, Replica, Reply, Request, RequestError, SessionId, StreamItem,
    Submit,
};
use protocol::SeqNum;

// The primary
mod primary;
mod requests;

// The backup
mod backup;
mod invalid_messages;

// Disks and slow links
mod persistence;
mod stream;

/// More calls than a replica makes in any test, and more timers than are due at one instant.
const MAX_STEPS: u64 = 2_000;

/// Returns the member `node`, with an incarnation number equal to its node id.
fn member(node: u16) -> Member {
    Member { node: NodeId(node), incarnation: Incarnation(node.into()) }
}

/// Builds a view. The first member is the primary.
fn view(number: u64, members: &[Member]) -> View {
    let server =
        |member: &Member| MemberAddr { member: *member, addr: format!("h{}", member.node.0) };
    let mut servers = members.iter().map(server);
    View { number: ViewNum(number), primary: servers.next(), backup: servers.next() }
}

fn put(key: &str, value: &str) -> Command {
    Command::Put(b(key), b(value))
}

fn append(key: &str, value: &str) -> Command {
    Command::Append(b(key), b(value))
}

/// Builds a request in session 1.
fn submit(seq: u64, command: Command) -> Request {
    let session = SessionId::lowest(1);
    let seq = SeqNum(seq);
    Request::Submit(Submit { session, seq, command })
}

fn get(key: &str) -> Request {
    Request::Get(Get { key: b(key) })
}

/// Drives one replica and collects its messages. Records are durable immediately.
struct Harness {
    config: Config,
    driver: Driver<Replica>,
    me: Member,
    /// All records, including truncated ones.
    disk: Vec<(Lsn, Record)>,
    truncations: Vec<Truncation>,
    pings: Vec<(CallId, viewservice::Request)>,
    forwards: Vec<(CallId, ForwardBatch)>,
}

/// A replica's request to truncate its log.
#[derive(Clone, Copy)]
struct Truncation {
    /// The LSN that must be durable first.
    durable_at: Lsn,
    /// The first LSN to keep.
    first_needed: Lsn,
}

impl Harness {
    /// Starts a replica from `disk` and leaves its join unanswered.
    fn start(config: Config, me: Member, disk: Vec<(Lsn, Record)>) -> Self {
        let saved = disk.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        let core = Replica::recover(config.clone(), disk.clone());
        let mut harness = Self {
            config,
            driver: Driver::new(DurableCore::new(me.node, core, saved)),
            me,
            disk,
            truncations: Vec::new(),
            pings: Vec::new(),
            forwards: Vec::new(),
        };
        harness.run_until_idle();
        harness
    }

    /// Starts an in-memory replica that has joined but has no view.
    fn new(me: Member) -> Self {
        simulator::event!("{me} starts and joins");
        simulator::untraced(|| Self::start(Config::new(me.node, "host"), me, Vec::new()).join())
    }

    /// Starts a durable replica from `disk` that has joined but has no view.
    fn durable(me: Member, checkpoint_bytes: usize, disk: Vec<(Lsn, Record)>) -> Self {
        let config = Config { checkpoint_bytes, ..Config::new(me.node, "host").durable() };
        Self::start(config, me, disk).join()
    }

    fn join(mut self) -> Self {
        let (call, _) = self.pings.pop().expect("a join was sent");
        let joined = JoinReply { incarnation: self.me.incarnation };
        self.deliver_view_reply(call, viewservice::Reply::Join(Ok(joined)));
        self
    }

    /// Answers the last ping with `view`.
    fn deliver_view(&mut self, view: View) {
        let call = self.pings.last().map_or(CallId(u64::MAX), |(call, _)| *call);
        self.deliver_view_reply(call, viewservice::Reply::Ping(Ok(PingReply { view })));
    }

    fn deliver_view_reply(&mut self, call: CallId, reply: viewservice::Reply) {
        self.driver.on_reply(SERVICE_NODE, call, Reply::View(reply));
        self.run_until_idle();
    }

    fn last_ping(&self) -> Ping {
        match self.pings.last() {
            Some((_, viewservice::Request::Ping(ping))) => ping.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn advance(&mut self, duration: Duration) {
        self.driver.now = self.driver.now.plus(duration);
        self.run_until_idle();
    }

    /// Sends a client request and returns its id.
    fn send(&mut self, request: Request) -> u64 {
        let request_id = self.driver.submit(None, request);
        self.run_until_idle();
        request_id
    }

    /// Returns the reply to a client request, if one was sent.
    fn reply_to(&self, request_id: u64) -> Option<Result<ClientReply, RequestError>> {
        let found = self.driver.replies.iter().find(|(id, _)| *id == request_id);
        found.map(|(_, reply)| match reply {
            Reply::Client(result) => result.clone(),
            other => panic!("{other:?}"),
        })
    }

    /// Sends a client request that must be answered immediately.
    #[track_caller]
    fn call(&mut self, request: Request) -> Result<ClientReply, RequestError> {
        let request_id = self.send(request);
        self.reply_to(request_id).expect("the reply must not wait")
    }

    /// Delivers `forward` over a connection from `peer`. Returns the confirmed op number.
    fn deliver_forward(
        &mut self,
        peer: Option<NodeId>,
        forward: ForwardBatch,
    ) -> Result<OpNum, ForwardError> {
        let view = forward.view;
        let sent_id = self.driver.submit(peer, Request::Forward(forward));
        self.run_until_idle();
        match self.driver.replies.pop() {
            Some((request_id, Reply::Forward(reply))) if request_id == sent_id => {
                reply.map(|ack| {
                    assert_eq!(ack.view, view);
                    ack.up_to
                })
            }
            other => panic!("{other:?}"),
        }
    }

    /// Delivers `items`, starting at op number `first`, from n1 as the primary of view 2.
    fn deliver_items(&mut self, first: u64, items: Vec<StreamItem>) -> Result<OpNum, ForwardError> {
        let forward =
            ForwardBatch { view: ViewNum(2), from: member(1), first: OpNum(first), items };
        self.deliver_forward(Some(NodeId(1)), forward)
    }

    /// Removes and returns the forward in flight.
    #[track_caller]
    fn take_forward(&mut self) -> (CallId, ForwardBatch) {
        let (call, forward) = self.forwards.pop().expect("the primary must have sent a forward");
        assert!(self.forwards.is_empty(), "more than one forward is in flight");
        (call, forward)
    }

    /// Delivers the reply of the backup n2.
    fn deliver_forward_reply(&mut self, call: CallId, reply: Result<ForwardAck, ForwardError>) {
        self.driver.on_reply(NodeId(2), call, Reply::Forward(reply));
        self.run_until_idle();
    }

    /// Confirms forwards until the primary sends no more.
    fn ack_all_forwards(&mut self) {
        while !self.forwards.is_empty() {
            let (call, forward) = self.take_forward();
            let up_to = OpNum(forward.first.0 + forward.items.len() as u64 - 1);
            self.deliver_forward_reply(call, Ok(ForwardAck { view: forward.view, up_to }));
        }
    }

    /// Drains the outputs and returns the reasons for ignored messages.
    fn take_ignored(&mut self) -> Vec<Ignored> {
        let outputs = std::mem::take(&mut self.driver.outputs).into_iter();
        outputs
            .filter_map(|output| match output {
                Output::Ignored(reason) => Some(reason),
                _ => None,
            })
            .collect()
    }

    /// Drains the outputs, and compares the reasons for ignored messages, which are only diagnostics.
    #[track_caller]
    fn assert_ignored(&mut self, expected: &[Ignored]) {
        let choice = format!("the ignored messages are reported as {expected:?}");
        assert_choice(self.take_ignored() == expected, &choice);
    }

    /// Fires all due timers and collects the resulting records and messages.
    fn run_until_idle(&mut self) {
        for _ in 0..MAX_STEPS {
            self.driver.sync();
            let next = self.disk.last().map_or(1, |(lsn, _)| lsn.0 + 1);
            self.disk.extend((next..).map(Lsn).zip(self.driver.records.drain(..)));
            let first_needed = std::mem::replace(&mut self.driver.first_needed, Lsn(0));
            if first_needed > Lsn(0) {
                let durable_at = self.driver.durable_core.saved_lsn();
                self.truncations.push(Truncation { durable_at, first_needed });
            }

            for SentCall { call, request, .. } in self.driver.sent.drain(..) {
                assert!(call.0 < MAX_STEPS, "the replica never stops sending");
                match request {
                    Request::Forward(forward) => self.forwards.push((call, forward)),
                    Request::View(ping) => self.pings.push((call, ping)),
                    other => panic!("a server does not send {other:?}"),
                }
            }

            if self.driver.durable_core.deadline().is_none_or(|deadline| deadline > self.driver.now)
            {
                return;
            }
            self.driver.durable_core.wake(self.driver.now);
        }
        panic!("the replica's deadline does not advance");
    }

    fn core(&self) -> &Replica {
        self.driver.durable_core.core()
    }
}

/// Returns the primary of view 1, with session 1 open.
fn lone_primary() -> Harness {
    simulator::begin_run();
    simulator::event!("n1 is the primary of view 1, and session 1 is open");
    simulator::untraced(|| {
        let mut harness = Harness::new(member(1));
        harness.deliver_view(view(1, &[member(1)]));
        let opened = harness.call(Request::OpenSession(OpenSession { nonce: 0 }));
        assert_eq!(opened, Ok(ClientReply::SessionOpened(SessionId::lowest(1))));
        harness
    })
}

/// Returns the primary of view 2, whose backup n2 is initialized.
fn paired_primary() -> Harness {
    add_backup(lone_primary())
}

/// Moves the primary of view 1 to view 2 and completes the transfer to n2.
fn add_backup(mut harness: Harness) -> Harness {
    simulator::untraced(|| {
        harness.deliver_view(view(2, &[member(1), member(2)]));
        // Answer the ping that adopts view 2, so that the next one can be sent.
        harness.deliver_view(view(2, &[member(1), member(2)]));
        harness.ack_all_forwards();
    });
    let last = harness.core().last_op_num();
    simulator::event!("n2 is the backup of view 2, and has confirmed the last chunk at {last:?}");
    assert!(harness.core().is_backup_initialized());
    harness
}

/// Returns the backup of view 2 with a complete state: no keys, and session 1.
fn initialized_backup() -> Harness {
    simulator::begin_run();
    let mut harness = Harness::new(member(2));
    harness.deliver_view(view(2, &[member(1), member(2)]));
    let begin = StreamItem::Begin { sessions_opened: 0, clock: 0 };
    let keys = StreamItem::Keys { pairs: Vec::new(), up_to: None };
    let sessions = StreamItem::Sessions { rows: Vec::new(), up_to: None };
    let items = vec![begin, keys, sessions, StreamItem::OpenSession { nonce: 0, evict: None }];
    assert_eq!(harness.deliver_items(1, items), Ok(OpNum(4)));
    assert!(harness.core().state().is_complete());
    harness
}
