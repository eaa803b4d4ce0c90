//! A counter that three processes replicate over plain TCP. It survives `kill -9` of any of them.
//!
//! ```text
//! cargo build -p paxos --example counter_tcp
//! counter=target/debug/examples/counter_tcp
//! nodes=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
//! for id in 1 2 3; do $counter $nodes serve $id counter-$id & done
//! $counter $nodes add 5
//! $counter $nodes get
//! ```
//!
//! The first line of a connection is `peer`, `add N` or `get`. Connections are neither
//! authenticated nor limited in number, so the network must be trusted.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::ExitCode,
    sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel},
    thread,
    time::{Duration, Instant},
};

use paxos::{
    Applied, Config, Event, FileStorage, Message, Node, NodeId, RequestError, SnapshotFile,
};

/// The capacity of the inbox and of each peer's queue, in messages.
const QUEUE_CAPACITY: usize = 1000;
/// The maximum length of a request, in bytes.
const MAX_LINE: u64 = 64;
/// The longest wait for a reply, for a leader, or for a peer that does not read.
const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(20);
const USAGE: &str = "usage: counter_tcp IP:PORT,IP:PORT,IP:PORT (serve ID DIRECTORY | add N | get)";

type Error = Box<dyn std::error::Error + Send + Sync>;
/// The channel on which a client's connection waits for the total.
type Client = Sender<Result<u64, RequestError>>;

/// What the threads of the connections pass to the thread of the node.
enum Input {
    Peer(Message),
    Unreachable(NodeId),
    Add { amount: u64, client: Client },
    Get(Client),
}

/// The replicated state.
#[derive(Default)]
struct Counter {
    /// The last command in `total`.
    applied: Applied,
    total: u64,
}

/// A node, and all that its events need.
struct Server {
    id: NodeId,
    node: Node<FileStorage, Client>,
    counter: Counter,
    snapshots: SnapshotFile,
    /// The queue of messages for each peer.
    peers: BTreeMap<NodeId, SyncSender<Message>>,
}

/// Runs the node `id`. The nodes are numbered from 1, in the order of `addrs`.
fn serve(addrs: &[SocketAddr], id: NodeId, dir: &Path) -> Result<(), Error> {
    let addrs: BTreeMap<_, _> = (1..).map(NodeId).zip(addrs.iter().copied()).collect();
    let mut config = Config::new(id, addrs.keys().copied());
    // Far below the defaults, so that a few dozen additions show a snapshot.
    config.compact_after = 512;
    config.tuning.trailing_slots = 4;

    // After a restart, the node returns the commands that follow the snapshot again.
    let storage = FileStorage::open(dir.join("log"), id)?;
    let snapshots = SnapshotFile::open(dir.join("snapshot"))?;
    let counter = restore(&snapshots)?;
    let node = Node::open(config, storage, counter.applied)?;

    let (sender, inbox) = sync_channel(QUEUE_CAPACITY);
    listen(addrs[&id], sender.clone())?;
    let mut peers = BTreeMap::new();
    for (peer, addr) in addrs {
        if peer != id {
            peers.insert(peer, start_sender(addr, sender.clone()));
        }
    }

    Server { id, node, counter, snapshots, peers }.run(&inbox)
}

impl Server {
    fn run(mut self, inbox: &Receiver<Input>) -> Result<(), Error> {
        loop {
            // Wait for one input or for the node's next timer. All that has arrived by then shares
            // one sync.
            let first = inbox.recv_timeout(self.node.timeout());
            for input in first.into_iter().chain(inbox.try_iter().take(QUEUE_CAPACITY)) {
                self.on_input(input);
            }

            while let Some(event) = self.node.poll()? {
                self.on_event(event)?;
            }
        }
    }

    fn on_input(&mut self, input: Input) {
        match input {
            Input::Peer(message) => self.node.receive(message),
            Input::Unreachable(peer) => self.node.report_unreachable(peer),
            Input::Add { amount, client } => self.node.propose(amount.to_le_bytes(), client),
            Input::Get(client) => self.node.read(client),
        }
    }

    fn on_event(&mut self, event: Event<Client>) -> Result<(), Error> {
        let Self { id, node, counter, snapshots, peers } = self;
        match event {
            // Never wait for a peer here. The node repeats what is lost.
            Event::Send(message) => _ = peers[&message.to()].try_send(message),
            Event::Committed { group, index, command, client } => {
                let amount = u64::from_le_bytes(command[..].try_into()?);
                counter.total = counter.total.wrapping_add(amount);
                counter.applied = Applied { group, index };
                if let Some(client) = client {
                    _ = client.send(Ok(counter.total));
                }
            }
            Event::ReadReady { client } => _ = client.send(Ok(counter.total)),
            Event::Failed { client, error } => _ = client.send(Err(error)),
            Event::LeaderChanged { leader } if leader == Some(*id) => eprintln!("{id} leads"),
            Event::LeaderChanged { .. } | Event::MembershipChanged { .. } => {}
            Event::StateMissing => eprintln!("{id} needs a peer with an intact snapshot"),
            // The log may drop commands only once a durable snapshot holds them.
            Event::CompactionDue => {
                let bytes = counter.total.to_le_bytes();
                snapshots.write(counter.applied, |file| file.write_all(&bytes))?;
                node.compact(counter.applied.index);
            }
            Event::SnapshotRequested { by } => {
                if let Some((saved, file)) = snapshots.read()? {
                    node.send_snapshot(by, saved.index, file);
                }
            }
            Event::SnapshotChunk(chunk) => {
                let is_complete = snapshots.receive(chunk)?;
                if is_complete {
                    *counter = restore(snapshots)?;
                    node.snapshot_installed(counter.applied.index);
                    eprintln!("{id} installed a snapshot with the total {}", counter.total);
                }
            }
        }
        Ok(())
    }
}

/// Returns the state in the latest snapshot, or the initial state if there is none.
fn restore(snapshots: &SnapshotFile) -> io::Result<Counter> {
    let Some((applied, mut file)) = snapshots.read()? else { return Ok(Counter::default()) };
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(Counter { applied, total: u64::from_le_bytes(bytes) })
}

/// Starts a thread for each incoming connection, which passes its input to `sender`.
fn listen(addr: SocketAddr, sender: SyncSender<Input>) -> Result<(), Error> {
    let listener =
        TcpListener::bind(addr).map_err(|error| format!("cannot listen on {addr}: {error}"))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || serve_connection(&stream, &sender));
        }
    });
    Ok(())
}

/// Passes on a peer's messages until its connection ends, or answers one request of a client.
fn serve_connection(mut stream: &TcpStream, inbox: &SyncSender<Input>) -> Result<(), Error> {
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    reader.by_ref().take(MAX_LINE).read_line(&mut line)?;

    let (client, reply) = channel();
    match line.strip_suffix('\n').ok_or("incomplete request")? {
        "peer" => loop {
            inbox.send(Input::Peer(Message::read_from(&mut reader)?))?;
        },
        "get" => inbox.send(Input::Get(client))?,
        add => {
            let amount = add.trim_start_matches("add ").parse()?;
            inbox.send(Input::Add { amount, client })?;
        }
    }

    let answer = match reply.recv()? {
        Ok(total) => format!("{total}\n"),
        Err(RequestError::NotLeader(_) | RequestError::Busy) => "retry\n".to_owned(),
        Err(error) => format!("{error}\n"),
    };
    stream.write_all(answer.as_bytes())?;
    Ok(())
}

/// Starts a thread that sends messages to `addr`, and returns its queue.
fn start_sender(addr: SocketAddr, inbox: SyncSender<Input>) -> SyncSender<Message> {
    let (sender, queue) = sync_channel::<Message>(QUEUE_CAPACITY);
    thread::spawn(move || {
        for first in &queue {
            let peer = first.to();
            _ = send_messages(addr, &first, &queue);

            // The connection has failed. Drop what has queued up, and connect for the next message.
            while queue.try_recv().is_ok() {}
            _ = inbox.try_send(Input::Unreachable(peer));
        }
    });
    sender
}

/// Connects to `addr`, and sends `first` and all later messages until the connection fails.
fn send_messages(addr: SocketAddr, first: &Message, queue: &Receiver<Message>) -> io::Result<()> {
    let mut stream = connect(addr, "peer")?;
    first.write_to(&mut stream)?;
    for message in queue {
        message.write_to(&mut stream)?;
    }
    Ok(())
}

pub(crate) fn connect(addr: SocketAddr, first_line: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{first_line}\n").as_bytes())?;
    Ok(stream)
}

/// Tries the nodes in turn until the leader answers `request`, and returns the total.
pub(crate) fn call(addrs: &[SocketAddr], request: &str) -> Result<u64, Error> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        for addr in addrs {
            let Ok(stream) = connect(*addr, request) else { continue };
            let answer = io::read_to_string(stream).unwrap_or_default();
            match answer.strip_suffix('\n') {
                Some("retry") => {}
                // A line that is no number is the text of an error.
                Some(line) => return line.parse().map_err(|_| line.into()),
                None if request == "get" => {}
                // A second attempt could add the number twice.
                None => return Err("outcome unknown: the node did not reply".into()),
            }
        }
        thread::sleep(RETRY_DELAY);
    }
    Err("not applied: no leader was found; start the nodes".into())
}

pub(crate) fn run(args: &[&str]) -> Result<(), Error> {
    let (addrs, command) = args.split_first().ok_or(USAGE)?;
    let addrs: Vec<SocketAddr> =
        addrs.split(',').map(str::parse).collect::<Result<_, _>>().map_err(|_| USAGE)?;

    match command {
        ["serve", id, dir] => {
            let id = NodeId(id.parse().map_err(|_| USAGE)?);
            serve(&addrs, id, Path::new(dir))?;
        }
        ["add", amount] if amount.parse::<u64>().is_err() => return Err(USAGE.into()),
        ["add", _] | ["get"] => println!("{}", call(&addrs, &command.join(" "))?),
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

#[cfg_attr(test, allow(dead_code, reason = "the test calls `run`"))]
fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
