//! A group of raft-rs replicas with their in-memory storage.

use std::hint::black_box;

use raft::{
    Config, RawNode,
    eraftpb::{Entry, Message},
    storage::MemStorage,
};

use crate::group::{Group, Params, RunQueue};

/// The replica that campaigns. No timer runs, so it stays the leader.
const LEADER: usize = 0;

/// The replicas of one group.
pub(crate) struct Replicas {
    nodes: Vec<RawNode<MemStorage>>,
    size: usize,
    /// The number of entries that each replica has read.
    read: Vec<u64>,
    run_queue: RunQueue,
    messages: u64,
}

impl Replicas {
    /// Saves, sends and reads what `node` has ready.
    fn handle_ready(&mut self, node: usize) {
        let mut ready = self.nodes[node].ready();
        self.send(ready.take_messages());
        self.read(node, ready.take_committed_entries());

        let mut storage = self.nodes[node].store().wl();
        storage.append(ready.entries()).expect("memory does not fail");
        if let Some(state) = ready.hs() {
            storage.set_hardstate(state.clone());
        }
        drop(storage);

        self.send(ready.take_persisted_messages());
        let mut rest = self.nodes[node].advance(ready);
        self.send(rest.take_messages());
        self.read(node, rest.take_committed_entries());
        self.nodes[node].advance_apply();
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let to = message.to as usize - 1;
            self.nodes[to].step(message).expect("the sender is a member");
            self.run_queue.push(to);
            self.messages += 1;
        }
    }

    fn read(&mut self, node: usize, entries: Vec<Entry>) {
        self.read[node] += black_box(entries).len() as u64;
    }
}

impl Group for Replicas {
    fn with_leader(params: &Params) -> Self {
        let ids = 1..=params.replicas as u64;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let build = |id| {
            // By default, each entry would travel in a message of its own.
            let config =
                Config { batch_append: true, max_size_per_msg: 1 << 20, ..Config::new(id) };
            let storage = MemStorage::new_with_conf_state((ids.clone(), []));
            RawNode::new(&config, storage, &logger).expect("a valid configuration")
        };
        let mut group = Self {
            nodes: ids.clone().map(build).collect(),
            size: params.size,
            read: vec![0; params.replicas],
            run_queue: RunQueue::default(),
            messages: 0,
        };

        group.nodes[LEADER].campaign().expect("a voter may campaign");
        group.run_queue.push(LEADER);
        group.deliver_all();
        // The empty entry of the new leader does not count.
        group.read.fill(0);
        // As in Synod, the next entries announce a commit.
        group.nodes[LEADER].skip_bcast_commit(true);
        group
    }

    fn propose(&mut self, entries: usize) {
        for _ in 0..entries {
            self.nodes[LEADER].propose(Vec::new(), vec![7; self.size]).expect("the node leads");
        }
        self.run_queue.push(LEADER);
    }

    fn deliver_all(&mut self) {
        while let Some(node) = self.run_queue.next() {
            while self.nodes[node].has_ready() {
                self.handle_ready(node);
            }
        }
    }

    fn quiesce(&mut self) {
        self.nodes[LEADER].ping();
        self.run_queue.push(LEADER);
        self.deliver_all();
    }

    fn decided(&self) -> u64 {
        self.read.iter().copied().min().unwrap_or(0)
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}
