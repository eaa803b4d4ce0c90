//! Three processes agree on numbered values over tarpc. Their votes survive `kill -9`.
//!
//! ```text
//! cargo build -p paxos --example instances_tarpc
//! paxos=target/debug/examples/instances_tarpc
//! nodes=127.0.0.1:7201,127.0.0.1:7202,127.0.0.1:7203
//! for id in 1 2 3; do $paxos $nodes $id serve instances-$id & done
//! $paxos $nodes 1 start 0 red
//! $paxos $nodes 2 start 0 blue
//! $paxos $nodes 3 status 0
//! $paxos $nodes 3 max
//! for id in 1 2 3; do $paxos $nodes $id done 0; done
//! $paxos $nodes 1 min
//! ```
//!
//! Connections are neither authenticated nor limited in number, so the network must be trusted.

use std::{
    collections::BTreeMap,
    future::ready,
    io,
    net::SocketAddr,
    process::ExitCode,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    time::Duration,
};

use futures_util::{SinkExt, StreamExt};
use paxos::{Bytes, Config, Fate, FileStorage, Instances, Message, NodeId, RequestError, Slot};
use serde::{Serialize, de::DeserializeOwned};
use tarpc::{
    Transport, client,
    context::{self, Context},
    server::{BaseChannel, Channel},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
    task::spawn_blocking,
    time::timeout,
};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// The capacity of the inbox and of each peer's queue, in messages.
const QUEUE_CAPACITY: usize = 1000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const USAGE: &str = "usage: instances_tarpc IP:PORT,IP:PORT,IP:PORT ID \
    (serve DIRECTORY | start SLOT VALUE | status SLOT | done SLOT | min | max)";

type Error = Box<dyn std::error::Error + Send + Sync>;
type Node = Instances<FileStorage>;
/// A call to the node, which runs on the node's thread.
type Job = Box<dyn FnOnce(&mut Node) + Send>;

/// The methods of [`Instances`]. Peers call the first, and clients the others.
#[tarpc::service]
trait Paxos {
    async fn receive(message: Message);
    async fn start(slot: Slot, value: String) -> Result<(), RequestError>;
    async fn status(slot: Slot) -> Result<Fate, RequestError>;
    async fn done(slot: Slot) -> Result<(), RequestError>;
    async fn min() -> Result<Slot, RequestError>;
    async fn max() -> Result<Option<Slot>, RequestError>;
}

/// The queue of the thread that owns the node.
#[derive(Clone)]
struct Inbox(SyncSender<Job>);

impl Inbox {
    /// Queues `job`, or drops it if the queue is full.
    fn push(&self, job: impl FnOnce(&mut Node) + Send + 'static) {
        _ = self.0.try_send(Box::new(job));
    }

    /// Runs `job` on the node's thread, and returns its result. A full queue gives `Busy`.
    async fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Node) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (sender, result) = oneshot::channel();
        self.push(|node| _ = sender.send(job(node)));
        result.await.map_err(|_| RequestError::Busy)
    }
}

impl Paxos for Inbox {
    async fn receive(self, _: Context, message: Message) {
        self.push(|node| node.receive(message));
    }

    async fn start(self, _: Context, slot: Slot, value: String) -> Result<(), RequestError> {
        self.call(move |node| node.start(slot, value)).await?
    }

    async fn status(self, _: Context, slot: Slot) -> Result<Fate, RequestError> {
        self.call(move |node| node.status(slot)).await
    }

    async fn done(self, _: Context, slot: Slot) -> Result<(), RequestError> {
        self.call(move |node| node.done(slot)).await
    }

    async fn min(self, _: Context) -> Result<Slot, RequestError> {
        self.call(|node| node.min()).await
    }

    async fn max(self, _: Context) -> Result<Option<Slot>, RequestError> {
        self.call(|node| node.max()).await
    }
}

/// Runs the node `id` until it fails.
async fn serve(addrs: BTreeMap<NodeId, SocketAddr>, id: NodeId, dir: &str) -> Result<(), Error> {
    let config = Config::explicit(id, addrs.keys().copied());
    let node = Instances::open(config, FileStorage::open(dir, id)?)?;

    let (job_sender, jobs) = sync_channel(QUEUE_CAPACITY);
    let inbox = Inbox(job_sender);
    let listener = TcpListener::bind(addrs[&id]).await?;
    tokio::spawn(listen(listener, inbox.clone()));

    let mut peers = BTreeMap::new();
    for (peer, addr) in addrs {
        if peer != id {
            let (sender, queue) = mpsc::channel(QUEUE_CAPACITY);
            tokio::spawn(send_all(addr, queue, inbox.clone()));
            peers.insert(peer, sender);
        }
    }

    // `poll` waits for the disk, so the node stays off the thread that runs the connections.
    spawn_blocking(move || run_node(node, &jobs, &peers)).await?
}

/// Runs the jobs on `node`, and passes its messages to the queues of the `peers`.
fn run_node(
    mut node: Node,
    jobs: &Receiver<Job>,
    peers: &BTreeMap<NodeId, mpsc::Sender<Message>>,
) -> Result<(), Error> {
    loop {
        // Wait for one job or for the node's next timer. All that has arrived by then shares one
        // sync.
        let first = jobs.recv_timeout(node.timeout());
        for job in first.into_iter().chain(jobs.try_iter().take(QUEUE_CAPACITY)) {
            job(&mut node);
        }

        while let Some(message) = node.poll()? {
            // Never wait for a peer here. The node repeats what is lost.
            if let Some(queue) = peers.get(&message.to()) {
                _ = queue.try_send(message);
            }
        }
    }
}

/// Serves the calls of each connection in a task of its own.
async fn listen(listener: TcpListener, inbox: Inbox) {
    loop {
        let Ok((stream, _)) = listener.accept().await else { continue };
        let calls = BaseChannel::with_defaults(transport(stream)).execute(inbox.clone().serve());
        tokio::spawn(calls.for_each_concurrent(QUEUE_CAPACITY, |call| call));
    }
}

/// Sends the messages for one peer, and connects again after each failure.
async fn send_all(addr: SocketAddr, mut queue: mpsc::Receiver<Message>, inbox: Inbox) {
    while let Some(mut message) = queue.recv().await {
        let peer = message.to();
        if let Ok(client) = connect(addr).await {
            while client.receive(context::current(), message).await.is_ok() {
                let Some(next) = queue.recv().await else { return };
                message = next;
            }
        }

        // The connection has failed. Drop what has queued up, and connect for the next message.
        while queue.try_recv().is_ok() {}
        inbox.push(move |node| node.report_unreachable(peer));
    }
}

async fn connect(addr: SocketAddr) -> io::Result<PaxosClient> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await??;
    Ok(PaxosClient::new(client::Config::default(), transport(stream)).spawn())
}

/// Encodes each of tarpc's messages with bincode, after its length.
fn transport<Out: Serialize, In: DeserializeOwned>(
    stream: TcpStream,
) -> impl Transport<Out, In, TransportError = io::Error> {
    _ = stream.set_nodelay(true);
    Framed::new(stream, LengthDelimitedCodec::new())
        .with(|item| ready(bincode::serialize(&item).map(Bytes::from).map_err(io::Error::other)))
        .map(|frame| bincode::deserialize(&frame?).map_err(io::Error::other))
}

/// Runs one command, and returns its output. The nodes are numbered from 1, as they are listed.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(args: &[&str]) -> Result<String, Error> {
    let [addrs, id, command @ ..] = args else { return Err(USAGE.into()) };
    let listed: Vec<SocketAddr> =
        addrs.split(',').map(str::parse).collect::<Result<_, _>>().map_err(|_| USAGE)?;
    let addrs: BTreeMap<_, _> = (1..).map(NodeId).zip(listed).collect();
    let id = NodeId(id.parse().map_err(|_| USAGE)?);
    let addr = *addrs.get(&id).ok_or(USAGE)?;

    if let ["serve", dir] = command {
        serve(addrs, id, dir).await?;
        return Ok("ok".to_owned());
    }
    call(addr, command).await
}

/// Sends a client's command to the node at `addr`, and returns its output.
async fn call(addr: SocketAddr, command: &[&str]) -> Result<String, Error> {
    let node = connect(addr).await.map_err(|error| format!("cannot reach {addr}: {error}"))?;
    let context = context::current();

    // The first `?` of each call is for the connection, and the second for the node's answer.
    match *command {
        ["start", slot, value] => {
            node.start(context, parse_slot(slot)?, value.to_owned()).await??;
            Ok("ok".to_owned())
        }
        ["status", slot] => {
            let fate = node.status(context, parse_slot(slot)?).await??;
            Ok(format!("{fate:?}"))
        }
        ["done", slot] => {
            node.done(context, parse_slot(slot)?).await??;
            Ok("ok".to_owned())
        }
        ["min"] => Ok(node.min(context).await??.to_string()),
        ["max"] => match node.max(context).await?? {
            Some(max) => Ok(max.to_string()),
            None => Ok("none".to_owned()),
        },
        _ => Err(USAGE.into()),
    }
}

fn parse_slot(text: &str) -> Result<Slot, Error> {
    let number = text.parse().map_err(|_| USAGE)?;
    Ok(Slot(number))
}

#[cfg_attr(test, allow(dead_code, reason = "the test calls `run`"))]
fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args) {
        Ok(output) => {
            println!("{output}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
