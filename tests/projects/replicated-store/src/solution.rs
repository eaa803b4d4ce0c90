//! A replicated store, as one would write it on a blackboard.
//!
//! **The rule:** every server applies the same calls in the same order, which the log of Paxos gives them.
//! A server answers a write when it applies it, and a get when Paxos says that its state is current.
//!
//! A client repeats a call until it has an answer, so the log may have the call twice. Each call therefore
//! has a sequence number, and the replicated state remembers the last one of each client.
//!
//! A snapshot is that whole state. Once it is on the disk, Paxos may forget the commands before it.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use paxos::{Applied, Event, RequestError, SnapshotChunk};
use project::{
    Client, Host, Log, NoReply, NodeId, Operation, Request, Responder, decode, encode,
    replicated_store::{Design, Paxos, SERVERS},
};
use serde::{Deserialize, Serialize};

/// The time for which a client waits before it tries another server. An election takes longer.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The design.
pub struct Solution;

impl Design for Solution {
    type Client = StoreClient;

    async fn run_server(host: Host) -> Result<()> {
        let mut server = Server::recover(&host)?;
        let mut calls = host.serve::<Call>();
        loop {
            tokio::select! {
                (call, responder) = calls.next() => server.on_call(call, responder),
                event = server.paxos.next() => server.on_event(event?).await?,
            }
        }
    }
}

/// An operation of a client. It is both the request to a server and the command in the log.
#[derive(Debug, Serialize, Deserialize)]
struct Call {
    client: NodeId,
    /// Counts the client's operations from 1. All attempts at one operation have the same number.
    seq: u64,
    operation: Operation,
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Done(Option<String>),
    /// This server cannot say whether the call has taken effect. It may know the leader.
    TryAgain {
        leader: Option<NodeId>,
    },
}

impl Request for Call {
    type Reply = Reply;
}

/// The replicated state. It depends only on the commands that were applied.
#[derive(Default, Serialize, Deserialize)]
struct State {
    /// The last command of the log that was applied.
    applied: Applied,
    values: BTreeMap<String, String>,
    /// The sequence number of the last write of each client.
    last_seq: BTreeMap<NodeId, u64>,
}

impl State {
    fn apply(&mut self, applied: Applied, call: Call) {
        self.applied = applied;

        // A client begins a call only after its previous one is done. So a lower number is a late copy.
        let last_seq = self.last_seq.entry(call.client).or_default();
        if call.seq <= *last_seq {
            return;
        }
        *last_seq = call.seq;

        match call.operation {
            Operation::Put { key, value } => {
                self.values.insert(key, value);
            }
            Operation::Append { key, value } => {
                self.values.entry(key).or_default().push_str(&value);
            }
            Operation::Get { .. } => unreachable!("gets do not enter the log"),
        }
    }
}

/// A call that waits for Paxos.
struct Waiting {
    key: String,
    responder: Responder<Call>,
}

struct Server {
    paxos: Paxos<Waiting>,
    state: State,
    /// Holds one record: the latest snapshot.
    snapshots: Log<State>,
    /// The chunks that have come of a peer's snapshot.
    download: Vec<u8>,
}

impl Server {
    /// Starts from the latest snapshot. Paxos then delivers the commands after it again.
    fn recover(host: &Host) -> Result<Self> {
        let (snapshots, mut records) = host.open_log::<State>("snapshots")?;
        let state = records.pop().unwrap_or_default();
        let paxos = Paxos::open(host, state.applied)?;
        Ok(Self { paxos, state, snapshots, download: Vec::new() })
    }

    fn on_call(&mut self, call: Call, responder: Responder<Call>) {
        let waiting = Waiting { key: call.operation.key().to_owned(), responder };
        match call.operation {
            // Even a server that believes itself the leader may have been replaced, and have an old state.
            Operation::Get { .. } => self.paxos.read(waiting),
            _ => self.paxos.propose(encode(&call), waiting),
        }
    }

    async fn on_event(&mut self, event: Event<Waiting>) -> Result<()> {
        match event {
            Event::Committed { group, index, command, client } => {
                self.state.apply(Applied { group, index }, decode(&command)?);
                if let Some(waiting) = client {
                    waiting.responder.reply(Reply::Done(None));
                }
            }
            Event::ReadReady { client } => self.answer_get(client),
            Event::Failed { client, error } => {
                let leader =
                    if let RequestError::NotLeader(leader) = error { leader } else { None };
                client.responder.reply(Reply::TryAgain { leader });
            }
            Event::CompactionDue => {
                self.save_snapshot().await;
                self.paxos.compact(self.state.applied.index);
            }
            Event::SnapshotRequested { by } => {
                self.paxos.send_snapshot(by, self.state.applied.index, encode(&self.state));
            }
            Event::SnapshotChunk(chunk) => self.on_chunk(chunk).await?,
            _ => {}
        }
        Ok(())
    }

    fn answer_get(&self, waiting: Waiting) {
        waiting.responder.reply(Reply::Done(self.state.values.get(&waiting.key).cloned()));
    }

    /// Collects a peer's snapshot. It replaces the commands that this server has missed.
    async fn on_chunk(&mut self, chunk: SnapshotChunk) -> Result<()> {
        if chunk.offset == 0 {
            self.download.clear();
        }
        self.download.extend_from_slice(&chunk.data);

        if chunk.is_last {
            tracing::info!("installs the snapshot at index {}", chunk.index);
            self.state = decode(&self.download)?;
            self.save_snapshot().await;
            self.paxos.snapshot_installed(chunk.index);
        }
        Ok(())
    }

    /// Makes the state durable. Paxos must not discard a command before then.
    async fn save_snapshot(&mut self) {
        self.snapshots.replace(&self.state);
        self.snapshots.sync().await;
    }
}

/// The client, which looks for the leader and repeats its call there.
pub struct StoreClient {
    host: Host,
    seq: u64,
    /// The server that was the leader when the client last heard.
    server: NodeId,
}

impl Client<Operation> for StoreClient {
    fn new(host: Host) -> Self {
        Self { host, seq: 0, server: SERVERS[0] }
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.seq += 1;
        let call = Call { client: self.host.id(), seq: self.seq, operation };
        loop {
            match self.host.call(self.server, &call).await {
                Ok(Reply::Done(result)) => return result,
                Ok(Reply::TryAgain { leader: Some(leader) }) => self.server = leader,
                Ok(Reply::TryAgain { leader: None }) | Err(NoReply) => {
                    self.server = next(self.server);
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Returns the server after `server`, in a circle.
fn next(server: NodeId) -> NodeId {
    SERVERS.into_iter().find(|other| *other > server).unwrap_or(SERVERS[0])
}
