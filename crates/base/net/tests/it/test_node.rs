//! A test node: a core that stores one number, and a log that the test syncs manually.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use net::{
    Addr, ConnectionClass, ConnectionLimits, DriverConfig, Inbox, Network, NoPeers, PeerTransport,
    PeersConfig, PerClassTransport, RpcService, RunningNode, Server, drive, inbox,
    limits::INBOX_CAPACITY,
};
use protocol::{CallId, Core, DiskHealth, Effects, Input, Log, Lsn, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use crate::echo_service::CLUSTER;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Stores a number.
    Save(u32),
    /// Stores a number, with one record for all requests of a batch.
    Batch(u32),
    /// Reads the last stored number.
    Read,
    /// Reads the last stored number of another node.
    ReadFrom(NodeId),
    /// Emits the output `alarm` after this time.
    Alarm(Duration),
    NoReply,
    /// Counts the number down to 0, in steps that each take 5 ms.
    CountDown(u32),
}

#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
pub enum Reply {
    Saved(u32),
    Read(u32),
    Unreachable,
}

#[derive(Default)]
pub struct Register {
    last: u32,
    batch: Vec<(Responder, u32)>,
    relayed: BTreeMap<CallId, Responder>,
    alarm: Option<Time>,
    next_count: Option<Time>,
}

impl Core for Register {
    type Request = Request;
    type Reply = Reply;
    type Record = u32;
    type Output = &'static str;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request } => match request {
                Request::Save(n) => {
                    self.last = n;
                    fx.save(n);
                    fx.reply(responder, Reply::Saved(n));
                }
                Request::Batch(n) => self.batch.push((responder, n)),
                Request::Read => fx.reply(responder, Reply::Read(self.last)),
                Request::ReadFrom(node) => {
                    let call = fx.send(node, Request::Read);
                    self.relayed.insert(call, responder);
                }
                Request::Alarm(after) => self.alarm = Some(now.plus(after)),
                Request::NoReply => {}
                Request::CountDown(n) => {
                    self.last = n;
                    self.next_count = Some(now);
                    fx.reply(responder, Reply::Read(n));
                }
            },
            Input::Reply(peer_reply) => {
                if let Some(responder) = self.relayed.remove(&peer_reply.call()) {
                    let (_, reply) = peer_reply.split();
                    fx.reply(responder, reply);
                }
            }
            Input::CallFailed { call, .. } => {
                if let Some(responder) = self.relayed.remove(&call) {
                    fx.reply(responder, Reply::Unreachable);
                }
            }
            Input::DiskHealth(health) => {
                fx.output_immediately(Label(match health {
                    DiskHealth::Fast => "fast",
                    DiskHealth::Slow => "slow",
                    DiskHealth::Stalled => "stalled",
                    DiskHealth::Hung => "hung",
                }));
            }
            Input::Wake if self.next_count.is_some() => {
                std::thread::sleep(Duration::from_millis(5));
                self.last -= 1;
                self.next_count = (self.last > 0).then(|| now.plus(Duration::from_millis(1)));
            }
            Input::Wake => {
                if self.alarm.is_none() && self.batch.is_empty() {
                    fx.output_immediately(Label("started"));
                }
                if self.alarm.is_some_and(|deadline| deadline <= now) {
                    self.alarm = None;
                    fx.output_immediately(Label("alarm"));
                }
                if let Some((_, n)) = self.batch.last() {
                    self.last = *n;
                    fx.save(*n);
                }
                for (responder, n) in self.batch.drain(..) {
                    fx.reply(responder, Reply::Saved(n));
                }
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        if self.batch.is_empty() { self.next_count.or(self.alarm) } else { Some(Time::ZERO) }
    }
}

/// An output that does not wait for the log.
pub struct Label(&'static str);

impl protocol::Immediate for Label {
    const SAFE_BECAUSE: &'static str = "only tests observe it";
}

impl From<Label> for &'static str {
    fn from(label: Label) -> Self {
        label.0
    }
}

/// A log whose records become durable only when the test calls `sync`.
#[derive(Clone, Default)]
pub struct ManualLog(Arc<Mutex<LogState>>);

#[derive(Default)]
struct LogState {
    records: Vec<Vec<u8>>,
    submitted: Vec<usize>,
    durable: u64,
    reported: u64,
    has_failed: bool,
    waker: Option<Waker>,
    on_next_poll: Option<Box<dyn FnOnce() + Send>>,
}

impl ManualLog {
    /// Makes all submitted records durable.
    pub fn sync(&self) {
        self.change(|state| state.durable = state.submitted.last().map_or(0, |n| *n as u64));
    }

    /// Wakes the driver, and runs `action` in the middle of its next iteration.
    pub fn on_next_poll(&self, action: impl FnOnce() + Send + 'static) {
        self.change(|state| state.on_next_poll = Some(Box::new(action)));
    }

    pub fn fail(&self) {
        self.change(|state| state.has_failed = true);
    }

    fn change(&self, mutate: impl FnOnce(&mut LogState)) {
        let mut state = self.0.lock().unwrap();
        mutate(&mut state);
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    pub fn records(&self) -> Vec<u32> {
        let state = self.0.lock().unwrap();
        state.records.iter().map(|r| protocol::record::decode(r).unwrap()).collect()
    }

    /// Returns the length of the log at each `submit`.
    pub fn submits(&self) -> Vec<usize> {
        self.0.lock().unwrap().submitted.clone()
    }
}

impl Log for ManualLog {
    fn append(&mut self, record: &[u8]) {
        self.0.lock().unwrap().records.push(record.to_vec());
    }

    fn submit(&mut self) {
        let mut state = self.0.lock().unwrap();
        let count = state.records.len();
        state.submitted.push(count);
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        let mut state = self.0.lock().unwrap();
        if let Some(action) = state.on_next_poll.take() {
            action();
        }
        if state.has_failed {
            return Poll::Ready(Err(io::Error::other("disk failure")));
        }
        if state.durable > state.reported {
            state.reported = state.durable;
            return Poll::Ready(Ok(Lsn(state.durable)));
        }
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    fn truncate_prefix(&mut self, _first_needed: Lsn) {}
}

pub const N1: NodeId = NodeId(1);
pub const N2: NodeId = NodeId(2);

/// Starts two nodes, of which the first can call the second.
pub async fn start_pair(local: Arc<dyn Network>, remote: &dyn Network) -> (Node, Node) {
    let n2 = Node::start(remote, N2, NoPeers).await;
    let identity = net::Identity::caller(Some(N1));
    let addrs = BTreeMap::from([(N2, n2.running.addr.clone())]);
    let call_timeout = |_: &Request| Duration::from_secs(1);
    let config = PeersConfig {
        identity,
        service: "register".into(),
        addrs,
        limits: ConnectionLimits::PEER,
        call_timeout,
        seed: 7,
    };
    let transport = PerClassTransport::new(&local, config, |_| ConnectionClass::Control);
    (Node::start(&*local, N1, transport).await, n2)
}

pub struct Node {
    pub handle: Inbox<Request, Reply>,
    pub log: ManualLog,
    pub outputs: Arc<Mutex<Vec<&'static str>>>,
    pub running: RunningNode,
}

impl Node {
    pub async fn start(
        network: &dyn Network,
        me: NodeId,
        transport: impl PeerTransport<Request, Reply>,
    ) -> Self {
        let (handle, inbox_rx) = inbox(INBOX_CAPACITY);
        let service = RpcService::from_inbox(ConnectionLimits::PEER, handle.clone());
        let listener = network.listen(&Addr::any()).await.unwrap();
        let mut running = Server::new(net::Identity::fixed(protocol::ClusterId(CLUSTER), me))
            .mount_per_class("register", service)
            .start(listener);

        let core = Register::default();
        let log = ManualLog::default();
        let outputs = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&outputs);
        let on_output = move |label| sink.lock().unwrap().push(label);
        let config = DriverConfig {
            me,
            core,
            saved: Lsn(0),
            log: log.clone(),
            transport,
            inbox_rx,
            on_output,
        };
        running.tasks.spawn_fallible(Box::pin(drive(config)));
        Self { handle, log, outputs, running }
    }

    pub fn outputs(&self) -> Vec<&'static str> {
        self.outputs.lock().unwrap().clone()
    }
}
