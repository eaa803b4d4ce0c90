//! Three threads replicate a counter: `cargo run -p paxos --example counter`.

use std::sync::mpsc::{Receiver, Sender, channel};

use paxos::{Applied, Config, Error, Event, MemoryStorage, Message, Node, NodeId, RequestError};

/// The channel on which a client waits for the new total.
type Client = Sender<Result<u64, RequestError>>;

enum Input {
    Peer(Message),
    Add { amount: u64, client: Client },
}

/// Runs the node `id`. `nodes` has the senders to the inboxes of the nodes 1, 2 and 3.
fn run(id: NodeId, inbox: &Receiver<Input>, nodes: &[Sender<Input>]) -> Result<(), Error> {
    let config = Config::new(id, [1, 2, 3].map(NodeId));
    let mut node = Node::open(config, MemoryStorage::default(), Applied::NOTHING)?;
    let mut total = 0;
    loop {
        // Wait for one input or for the node's next timer, then take what else has arrived.
        let first = inbox.recv_timeout(node.timeout());
        for input in first.into_iter().chain(inbox.try_iter().take(1000)) {
            match input {
                Input::Peer(message) => node.receive(message),
                Input::Add { amount, client } => node.propose(amount.to_le_bytes(), client),
            }
        }

        while let Some(event) = node.poll()? {
            match event {
                Event::Send(message) => {
                    let peer = &nodes[usize::from(message.to().0) - 1];
                    _ = peer.send(Input::Peer(message));
                }
                // Every node applies the command, but only the proposing node has its client.
                Event::Committed { command, client, .. } => {
                    total += u64::from_le_bytes(command[..].try_into().expect("eight bytes"));
                    if let Some(client) = client {
                        _ = client.send(Ok(total));
                    }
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

    // Only the leader takes commands, so try the nodes in turn.
    let (client, replies) = channel();
    for node in nodes.iter().cycle() {
        node.send(Input::Add { amount: 5, client: client.clone() })?;
        match replies.recv()? {
            Ok(total) => {
                println!("the total is {total}");
                break;
            }
            Err(RequestError::NotLeader(Some(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
