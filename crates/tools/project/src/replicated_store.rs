//! The project *a replicated store*: a linearizable key/value store on a log that [`Paxos`] replicates.

use std::{io, process::ExitCode};

use paxos::{
    Applied, Config, Event, Message, Storage, StoredRecord,
    raw_node::{DiskDone, RawNode, Work},
};
use protocol::{Gid, Lsn, NodeId, Time};
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    Client, Host, Operation, Program, Request, Requests, calls::seal, key_value, log::Writer,
    processes,
};

/// The servers.
pub const SERVERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The growth of the log after which [`Event::CompactionDue`] comes, in bytes.
const COMPACT_AFTER_BYTES: u64 = 64 << 10;
/// The longest time for which the node sleeps. It keeps a timer without a deadline from overflowing.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// A replicated store.
pub trait Design: 'static {
    /// The client.
    type Client: Client<Operation>;

    /// Runs one of the [`SERVERS`] for ever. After a crash it is called again, with the same disk.
    /// Write it as an `async fn`.
    fn run_server(host: Host) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Returns all that runs in this project.
#[must_use]
pub fn program<D: Design>() -> Program<Operation> {
    Program {
        servers: SERVERS.to_vec(),
        run_server: |host| Box::pin(D::run_server(host)),
        new_client: |host| Box::new(D::Client::new(host)),
    }
}

/// The `main` of a program that runs the design as real processes, with a shell.
pub fn run<D: Design>() -> ExitCode {
    processes::main(&program::<D>(), &key_value::COMMANDS)
}

/// This server's node of the replicated log, from chapter 5. It sends its own messages and writes its own
/// records, but only while the server waits in [`next`](Self::next).
///
/// `C` is whatever you want to get back with the outcome of a proposal or a read, such as a
/// [`Responder`](crate::Responder).
pub struct Paxos<C> {
    host: Host,
    node: RawNode<C>,
    messages: Requests<PeerMessage>,
    log: Writer,
    /// The write that is being synced. The node learns of it only once it is durable.
    unsynced: Option<DiskDone>,
    opened_at: Instant,
}

impl<C> Paxos<C> {
    /// Opens this server's node. `applied` is the last command in the state that the server has recovered,
    /// or [`Applied::NOTHING`] for the empty state. The node delivers all commands after that one again.
    ///
    /// # Errors
    ///
    /// If the node is already open, or has [compacted](Self::compact) commands after `applied`.
    pub fn open(host: &Host, applied: Applied) -> anyhow::Result<Self> {
        let (log, recovered) = Writer::new(host.storage("paxos", Gid::NONE)?);
        let numbered = (recovered.first_lsn.0..).zip(recovered.records);
        let records = numbered.map(|(number, data)| StoredRecord { number, data }).collect();

        let config = Config {
            compact_after: COMPACT_AFTER_BYTES,
            seed: Some(host.random()),
            tuning: crate::short_log(),
            ..Config::new(host.id(), SERVERS)
        };
        Ok(Self {
            host: host.clone(),
            node: RawNode::open(config, records, applied)?,
            messages: host.serve(),
            log,
            unsynced: None,
            opened_at: Instant::now(),
        })
    }

    /// Proposes a command of at most 1 MiB. `client` comes back in [`Event::Committed`] or
    /// [`Event::Failed`]. Only the leader accepts commands.
    pub fn propose(&mut self, command: Vec<u8>, client: C) {
        self.node.propose(command, client);
    }

    /// Starts a linearizable read. `client` comes back in [`Event::ReadReady`] or [`Event::Failed`].
    pub fn read(&mut self, client: C) {
        self.node.read(client);
    }

    /// Returns the leader that this node is in contact with. A newer leader may already exist.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.node.leader()
    }

    /// Returns whether this node believes that it leads. A newer leader may already exist.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.host.id())
    }

    /// Lets the node discard the commands up to `index`. The server's state with these commands must be
    /// durable.
    ///
    /// # Panics
    ///
    /// If `index` is beyond the last command that the node has delivered.
    pub fn compact(&mut self, index: u64) {
        self.node.compact(index);
    }

    /// Answers [`Event::SnapshotRequested`]. `snapshot` is the state after the command at `index`.
    pub fn send_snapshot(&mut self, to: NodeId, index: u64, snapshot: Vec<u8>) {
        self.node.send_snapshot(to, index, io::Cursor::new(snapshot));
    }

    /// Tells the node that the snapshot whose last [chunk](Event::SnapshotChunk) has just come is now the
    /// server's state, and is durable.
    ///
    /// # Panics
    ///
    /// If `index` is not that of this snapshot.
    pub fn snapshot_installed(&mut self, index: u64) {
        self.node.snapshot_installed(index);
    }

    /// Runs the node until it has an event for the server, which is never [`Event::Send`].
    /// This can be a branch of `tokio::select!`, and then loses no event.
    ///
    /// # Errors
    ///
    /// If the node cannot go on, for example because the server's state does not fit the log.
    pub async fn next(&mut self) -> anyhow::Result<Event<C>> {
        loop {
            match self.node.poll(self.now())? {
                Some(Work::Event(Event::Send(message))) => self.send(message),
                Some(Work::Event(event)) => {
                    if matches!(event, Event::LeaderChanged { .. }) && self.is_leader() {
                        tracing::info!("is the leader");
                    }
                    return Ok(event);
                }
                Some(Work::Disk(job)) => {
                    self.unsynced = Some(job.run(&mut Unsynced(&mut self.log))?);
                }
                None => self.wait_for_input().await,
            }
        }
    }

    /// Waits for a message, the end of a sync, or the node's next timer.
    async fn wait_for_input(&mut self) {
        let until_deadline = self.node.deadline().since(self.now());
        tokio::select! {
            Some((PeerMessage(message), _)) = self.messages.next_quietly() => self.node.receive(message),
            () = self.log.sync(), if self.unsynced.is_some() => {
                self.node.disk_done(self.unsynced.take().expect("the branch requires it"));
            }
            () = sleep(until_deadline.min(MAX_SLEEP)) => {}
        }
    }

    /// Sends a message without waiting for the peer. Paxos itself repeats a message that is lost.
    fn send(&self, message: Message) {
        tokio::spawn((self.host.direct)(message.to(), seal(&PeerMessage(message))));
    }

    fn now(&self) -> Time {
        Time::ZERO.plus(self.opened_at.elapsed())
    }
}

/// A message between two nodes of Paxos. An answer is a message of its own, so the call gets no reply.
#[derive(Debug, Serialize, Deserialize)]
struct PeerMessage(Message);

impl Request for PeerMessage {
    type Reply = ();
}

/// A storage whose writes return before they are durable. [`Paxos::unsynced`] makes up for that.
struct Unsynced<'a>(&'a mut Writer);

impl Storage for Unsynced<'_> {
    fn load(&mut self) -> io::Result<Vec<StoredRecord>> {
        unreachable!("a job only writes")
    }

    fn write(&mut self, records: &[StoredRecord], first_needed: u64) -> io::Result<()> {
        for record in records {
            assert_eq!(self.0.append(&record.data), Lsn(record.number));
        }
        self.0.discard_below(Lsn(first_needed));
        Ok(())
    }
}
