//! A group of `omnipaxos` replicas with their in-memory storage.

use std::hint::black_box;

use omnipaxos::{
    ClusterConfig, OmniPaxos, ServerConfig,
    messages::Message,
    storage::{Entry, NoSnapshot},
};
use omnipaxos_storage::memory_storage::MemoryStorage;

use crate::group::{Group, Params, RunQueue};

/// The entry type, which `omnipaxos` leaves to its user.
#[derive(Clone, Debug)]
struct Payload(#[expect(dead_code, reason = "the bytes are only carried")] Vec<u8>);

impl Entry for Payload {
    type Snapshot = NoSnapshot;
}

/// The replicas of one group.
pub(crate) struct Replicas {
    nodes: Vec<OmniPaxos<Payload, MemoryStorage<Payload>>>,
    leader: usize,
    size: usize,
    /// The number of entries that each replica has read.
    read: Vec<usize>,
    run_queue: RunQueue,
    outbox: Vec<Message<Payload>>,
    messages: u64,
}

impl Group for Replicas {
    fn with_leader(params: &Params) -> Self {
        let ids: Vec<u64> = (1..=params.replicas as u64).collect();
        let build = |pid: u64| {
            let nodes = ids.clone();
            let cluster = ClusterConfig { configuration_id: 1, nodes, flexible_quorum: None };
            let server = ServerConfig { pid, batch_size: params.batch, ..ServerConfig::default() };
            cluster
                .build_for_server(server, MemoryStorage::default())
                .expect("a valid configuration")
        };
        let nodes = ids.iter().copied().map(build).collect();
        let mut group = Self {
            nodes,
            leader: 0,
            size: params.size,
            read: vec![0; params.replicas],
            run_queue: RunQueue::default(),
            outbox: Vec::new(),
            messages: 0,
        };

        group.leader = loop {
            for node in &mut group.nodes {
                node.tick();
            }
            for node in 0..group.nodes.len() {
                group.run_queue.push(node);
            }
            group.deliver_all();
            if let Some((leader, true)) = group.nodes[0].get_current_leader() {
                break leader as usize - 1;
            }
        };
        group
    }

    fn propose(&mut self, entries: usize) {
        for _ in 0..entries {
            let entry = Payload(vec![7; self.size]);
            self.nodes[self.leader].append(entry).expect("no reconfiguration is under way");
        }
        self.run_queue.push(self.leader);
    }

    fn deliver_all(&mut self) {
        while let Some(node) = self.run_queue.next() {
            self.nodes[node].take_outgoing_messages(&mut self.outbox);
            for message in self.outbox.drain(..) {
                let to = message.get_receiver() as usize - 1;
                self.nodes[to].handle_incoming(message);
                self.run_queue.push(to);
                self.messages += 1;
            }
        }

        for (node, read) in self.nodes.iter().zip(&mut self.read) {
            *read += black_box(node.read_decided_suffix(*read)).map_or(0, |entries| entries.len());
        }
    }

    fn quiesce(&mut self) {}

    fn decided(&self) -> u64 {
        self.nodes.iter().map(OmniPaxos::get_decided_idx).min().unwrap_or(0) as u64
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}
