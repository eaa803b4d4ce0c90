//! Three threads replicate a counter: `cargo run -p paxos --example counter`.

use std::sync::mpsc::{Receiver, Sender, channel};

use paxos::{Config, Error, Event, MemoryStorage, Message, Node, NodeId, RequestError};

enum Input {
    Peer(Message),
    Add(u64, Sender<Result<u64, RequestError>>),
}

fn run(id: NodeId, inbox: &Receiver<Input>, nodes: &[Sender<Input>]) -> Result<(), Error> {
    let mut node = Node::open(Config::new(id, (1..=3).map(NodeId)), MemoryStorage::default(), 0)?;
    let inbox_of = |id: NodeId| &nodes[usize::from(id.0) - 1];
    let mut total = 0;
    loop {
        let first = inbox.recv_timeout(node.timeout());
        for input in first.into_iter().chain(inbox.try_iter().take(1000)) {
            match input {
                Input::Peer(message) => node.receive(message),
                Input::Add(n, client) => node.propose(n.to_le_bytes(), client),
            }
        }
        while let Some(event) = node.poll()? {
            match event {
                Event::Send(message) => _ = inbox_of(message.to()).send(Input::Peer(message)),
                Event::Committed { command, client, .. } => {
                    total += u64::from_le_bytes(command[..].try_into().expect("eight bytes"));
                    client.map(|client| client.send(Ok(total)));
                }
                Event::Failed { client, error } => _ = client.send(Err(error)),
                _ => {} // For reads and snapshots, see `counter_tcp`.
            }
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (nodes, inboxes): (Vec<_>, Vec<_>) = (1..=3).map(|_| channel()).unzip();
    for (id, inbox) in (1..).zip(inboxes) {
        let nodes = nodes.clone();
        std::thread::spawn(move || run(NodeId(id), &inbox, &nodes).expect("the node runs"));
    }
    let (client, replies) = channel();
    for node in nodes.iter().cycle() {
        node.send(Input::Add(5, client.clone()))?;
        match replies.recv()? {
            Err(RequestError::NotLeader(Some(_))) => continue,
            total => println!("the total is {}", total?),
        }
        break;
    }
    Ok(())
}
