//! A group of `paxos::raw_node::RawNode`s with their in-memory storage.

use std::{hint::black_box, time::Duration};

use paxos::{
    Applied, Config, Event, MemoryStorage, NodeId, Time,
    raw_node::{RawNode, Work},
};

use crate::group::{Group, Params, RunQueue};

/// The replicas of one group.
pub(crate) struct Replicas {
    nodes: Vec<Replica>,
    leader: usize,
    size: usize,
    now: Time,
    run_queue: RunQueue,
    messages: u64,
}

struct Replica {
    node: RawNode<()>,
    storage: MemoryStorage,
    decided: u64,
}

impl Group for Replicas {
    fn with_leader(params: &Params) -> Self {
        let members = || (1..=params.replicas as u16).map(NodeId);
        let replica = |me: NodeId| {
            let config = Config { seed: Some(me.0.into()), ..Config::new(me, members()) };
            let node =
                RawNode::open(config, Vec::new(), Applied::NOTHING).expect("a valid configuration");
            Replica { node, storage: MemoryStorage::default(), decided: 0 }
        };
        let mut group = Self {
            nodes: members().map(replica).collect(),
            leader: 0,
            size: params.size,
            now: Time::ZERO,
            run_queue: RunQueue::default(),
            messages: 0,
        };

        group.leader = loop {
            group.quiesce();
            // A majority can elect a leader while the others are still founding the group.
            if let Some(leader) = group.nodes[0].node.leader()
                && group.nodes.iter().all(|replica| replica.node.leader() == Some(leader))
            {
                break usize::from(leader.0) - 1;
            }
        };
        group
    }

    fn propose(&mut self, entries: usize) {
        for _ in 0..entries {
            self.nodes[self.leader].node.propose(vec![7; self.size], ());
        }
        self.run_queue.push(self.leader);
    }

    fn deliver_all(&mut self) {
        while let Some(index) = self.run_queue.next() {
            while let Some(work) = self.nodes[index].node.poll(self.now).expect("the node runs") {
                let replica = &mut self.nodes[index];
                match work {
                    Work::Disk(job) => {
                        let done = job.run(&mut replica.storage).expect("memory does not fail");
                        replica.node.disk_done(done);
                    }
                    Work::Event(Event::Committed { command, .. }) => {
                        black_box(command);
                        replica.decided += 1;
                    }
                    Work::Event(Event::Send(message)) => {
                        let to = usize::from(message.to().0) - 1;
                        self.nodes[to].node.receive(message);
                        self.run_queue.push(to);
                        self.messages += 1;
                    }
                    Work::Event(_) => {}
                }
            }
        }
    }

    fn quiesce(&mut self) {
        // Wait longer than the leader's delay before it announces a commit.
        self.now = self.now.plus(Duration::from_millis(10));
        for node in 0..self.nodes.len() {
            self.run_queue.push(node);
        }
        self.deliver_all();
    }

    fn decided(&self) -> u64 {
        self.nodes.iter().map(|replica| replica.decided).min().unwrap_or(0)
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}
