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
    sync::mpsc::{Sender, SyncSender, channel, sync_channel},
    thread,
    time::{Duration, Instant},
};

use paxos::{Config, Event, FileStorage, Message, Node, NodeId, RequestError, SnapshotFile};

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
type Client = Sender<Result<u64, RequestError>>;

enum Input {
    Peer(Message),
    Unreachable(NodeId),
    Add(u64, Client),
    Get(Client),
}

/// Runs the node `id`. The nodes are numbered from 1, in the order of `addrs`.
fn serve(addrs: &[SocketAddr], id: NodeId, dir: &Path) -> Result<(), Error> {
    let addrs: BTreeMap<_, _> = (1..).map(NodeId).zip(addrs.iter().copied()).collect();
    let mut config = Config::new(id, addrs.keys().copied());
    // Far below the defaults, so that a few dozen additions show a snapshot.
    config.compact_after = 512;
    config.tuning.trailing_slots = 4;
    let storage = FileStorage::open(dir.join("log"), id)?;
    let mut snapshots = SnapshotFile::open(dir.join("snapshot"))?;
    let (mut applied, mut total) = restore(&snapshots)?;
    let mut node = Node::open(config, storage, applied)?;

    let (sender, inbox) = sync_channel(QUEUE_CAPACITY);
    listen(addrs[&id], sender.clone())?;
    let others = addrs.into_iter().filter(|(peer, _)| *peer != id);
    let peers: BTreeMap<_, _> =
        others.map(|(peer, addr)| (peer, start_sender(addr, sender.clone()))).collect();
    loop {
        let first = inbox.recv_timeout(node.timeout());
        for input in first.into_iter().chain(inbox.try_iter().take(QUEUE_CAPACITY)) {
            match input {
                Input::Peer(message) => node.receive(message),
                Input::Unreachable(peer) => node.report_unreachable(peer),
                Input::Add(n, client) => node.propose(n.to_le_bytes(), client),
                Input::Get(client) => node.read(client),
            }
        }
        while let Some(event) = node.poll()? {
            match event {
                // Never wait for a peer here. The node repeats what is lost.
                Event::Send(message) => _ = peers[&message.to()].try_send(message),
                Event::Committed { index, command, client } => {
                    total = total.wrapping_add(u64::from_le_bytes(command[..].try_into()?));
                    applied = index;
                    client.map(|client| client.send(Ok(total)));
                }
                Event::ReadReady { client } => _ = client.send(Ok(total)),
                Event::Failed { client, error } => _ = client.send(Err(error)),
                Event::LeaderChanged { leader } if leader == Some(id) => eprintln!("{id} leads"),
                Event::LeaderChanged { .. } | Event::MembershipChanged { .. } => {}
                Event::StateMissing => eprintln!("{id} needs a peer with an intact snapshot"),
                Event::CompactionDue => {
                    snapshots.write(applied, |file| file.write_all(&total.to_le_bytes()))?;
                    node.compact(applied);
                }
                Event::SnapshotRequested { by } => {
                    if let Some((index, file)) = snapshots.read()? {
                        node.send_snapshot(by, index, file);
                    }
                }
                Event::SnapshotChunk(chunk) => {
                    if snapshots.receive(chunk)? {
                        (applied, total) = restore(&snapshots)?;
                        node.snapshot_installed(applied);
                        eprintln!("{id} installed a snapshot with the total {total}");
                    }
                }
            }
        }
    }
}

/// Returns the index and the total of the latest snapshot.
fn restore(snapshots: &SnapshotFile) -> io::Result<(u64, u64)> {
    let Some((index, mut file)) = snapshots.read()? else { return Ok((0, 0)) };
    let mut total = [0; 8];
    file.read_exact(&mut total)?;
    Ok((index, u64::from_le_bytes(total)))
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
        add => inbox.send(Input::Add(add.trim_start_matches("add ").parse()?, client))?,
    }
    let reply = match reply.recv()? {
        Ok(total) => format!("{total}\n"),
        Err(RequestError::NotLeader(_) | RequestError::Busy) => "retry\n".to_owned(),
        Err(error) => format!("{error}\n"),
    };
    Ok(stream.write_all(reply.as_bytes())?)
}

/// Starts a thread that sends messages to `addr`, and returns its queue.
fn start_sender(addr: SocketAddr, inbox: SyncSender<Input>) -> SyncSender<Message> {
    let (sender, queue) = sync_channel::<Message>(QUEUE_CAPACITY);
    thread::spawn(move || {
        for first in &queue {
            let peer = first.to();
            if let Ok(mut stream) = connect(addr, "peer") {
                let mut messages = std::iter::once(first).chain(&queue);
                _ = messages.try_for_each(|message| message.write_to(&mut stream));
            }
            // The connection has failed. Drop what has queued up, and connect for the next message.
            queue.try_iter().for_each(drop);
            _ = inbox.try_send(Input::Unreachable(peer));
        }
    });
    sender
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
        for stream in addrs.iter().flat_map(|addr| connect(*addr, request)) {
            match io::read_to_string(stream).unwrap_or_default().strip_suffix('\n') {
                Some("retry") => {}
                Some(reply) => return reply.parse().map_err(|_| reply.into()),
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
    let addrs: Result<Vec<SocketAddr>, _> = addrs.split(',').map(str::parse).collect();
    let addrs = addrs.or(Err(USAGE))?;
    match command {
        ["serve", id, dir] => serve(&addrs, NodeId(id.parse().or(Err(USAGE))?), Path::new(dir))?,
        ["add", n] if n.parse::<u64>().is_err() => return Err(USAGE.into()),
        ["add", _] | ["get"] => println!("{}", call(&addrs, &command.join(" "))?),
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

#[cfg_attr(test, allow(dead_code, reason = "the test calls `run`"))]
fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = run(&args.iter().map(String::as_str).collect::<Vec<_>>());
    result
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}
