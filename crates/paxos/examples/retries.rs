//! A client repeats a request whose outcome is unknown, and the request takes effect once.
//!
//! Each command carries its client's id and a sequence number. The replicated state keeps the last
//! number and reply of each client, and answers a repeat from there (section 6.3 of Ongaro's thesis).
//!
//! ```text
//! cargo run -p paxos --example retries
//! ```

use std::{collections::BTreeMap, error::Error, thread};

use paxos::{Applied, Config, Event, MemoryStorage, Message, Node, NodeId, RequestError};

/// The new total, or the reason why a node cannot report it.
type Reply = Result<u64, RequestError>;

/// A request to add `amount`. A client waits for the reply before it uses its next `sequence`.
#[derive(Clone, Copy)]
struct Add {
    /// An id that no other client has had, not even this program before a restart.
    client: u8,
    sequence: u8,
    amount: u8,
}

/// The replicated state. A snapshot must contain all of it.
#[derive(Default)]
struct Counter {
    total: u64,
    /// The session of each client. To bound this table, drop idle clients by a command, so that all
    /// nodes drop the same ones, and refuse their later requests.
    sessions: BTreeMap<u8, Session>,
}

/// A client's last request, and the reply that it got.
struct Session {
    sequence: u8,
    reply: u64,
}

impl Counter {
    /// Returns the reply. That of an older request is gone, but its client no longer waits for it.
    fn apply(&mut self, add: Add) -> Option<u64> {
        match self.sessions.get(&add.client) {
            Some(last) if add.sequence < last.sequence => None,
            Some(last) if add.sequence == last.sequence => Some(last.reply),
            _ => {
                self.total += u64::from(add.amount);
                let session = Session { sequence: add.sequence, reply: self.total };
                self.sessions.insert(add.client, session);
                Some(self.total)
            }
        }
    }
}

/// A node and its copy of the state. Only one request waits at a time, so `()` can be its client.
struct Replica {
    id: NodeId,
    node: Node<MemoryStorage, ()>,
    counter: Counter,
}

impl Replica {
    /// Handles all events, and adds the node's messages to `outbox`. Returns the reply to the
    /// waiting request, if this node has one.
    fn poll(&mut self, outbox: &mut Vec<Message>) -> Result<Option<Reply>, Box<dyn Error>> {
        let mut reply = None;
        while let Some(event) = self.node.poll()? {
            match event {
                Event::Send(message) => outbox.push(message),
                Event::Committed { command, client: waiting, .. } => {
                    let [client, sequence, amount] = command[..].try_into()?;
                    let total = self.counter.apply(Add { client, sequence, amount });
                    println!("{} got request {sequence}, and has {}", self.id, self.counter.total);
                    if waiting.is_some() {
                        reply = total.map(Ok);
                    }
                }
                Event::Failed { error, .. } => reply = Some(Err(error)),
                _ => {}
            }
        }
        Ok(reply)
    }
}

/// Three nodes on one thread, with a network that can fail.
struct Group {
    replicas: BTreeMap<NodeId, Replica>,
    /// The node that gets no messages, although its own arrive.
    unreachable: Option<NodeId>,
}

impl Group {
    /// Repeats `add` at one node after the other, until one replies. Returns that node and its reply.
    fn call(&mut self, mut at: NodeId, add: Add) -> Result<(NodeId, u64), Box<dyn Error>> {
        loop {
            // Every attempt has the same sequence number. With a new one it would be a new request.
            self.node(at).propose([add.client, add.sequence, add.amount], ());
            match self.run_until_reply()? {
                Ok(total) => return Ok((at, total)),
                Err(RequestError::OutcomeUnknown) => println!("{at}: the outcome is unknown"),
                Err(RequestError::NotLeader(_) | RequestError::Busy) => {}
                Err(error) => return Err(error.into()),
            }
            at = NodeId(at.0 % 3 + 1);
        }
    }

    /// Runs all nodes and carries their messages, until the waiting request has its reply.
    fn run_until_reply(&mut self) -> Result<Reply, Box<dyn Error>> {
        loop {
            let mut messages = Vec::new();
            let mut reply = None;
            for replica in self.replicas.values_mut() {
                if let Some(own_reply) = replica.poll(&mut messages)? {
                    reply = Some(own_reply);
                }
            }

            for message in messages {
                if Some(message.to()) != self.unreachable {
                    self.node(message.to()).receive(message);
                }
            }
            if let Some(reply) = reply {
                return Ok(reply);
            }

            let timeouts = self.replicas.values().map(|replica| replica.node.timeout());
            thread::sleep(timeouts.min().unwrap_or_default());
        }
    }

    fn node(&mut self, id: NodeId) -> &mut Node<MemoryStorage, ()> {
        &mut self.replicas.get_mut(&id).expect("a member").node
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let ids = [1, 2, 3].map(NodeId);
    let mut group = Group { replicas: BTreeMap::new(), unreachable: None };
    for id in ids {
        let node = Node::open(Config::new(id, ids), MemoryStorage::default(), Applied::NOTHING)?;
        group.replicas.insert(id, Replica { id, node, counter: Counter::default() });
    }

    let (leader, total) = group.call(ids[0], Add { client: 1, sequence: 1, amount: 5 })?;
    println!("added 5: the total is {total}");

    // The followers vote for the next command, but the leader never hears of it and steps down. Its
    // successor commits the command, and then the client's repeat.
    group.unreachable = Some(leader);
    let (_, total) = group.call(leader, Add { client: 1, sequence: 2, amount: 7 })?;
    println!("added 7: the total is {total}");
    Ok(())
}
