//! A group of `paxos` replicas with in-memory logs that are durable immediately.

use std::hint::black_box;

use bytes::Bytes;
use paxos::{
    Config, Slot,
    core::{LocalReply, Output, Paxos, Record, Reply, Request, Value},
};
use protocol::{Action, CallId, DurableCore, Lsn, NodeId, Time};

use crate::group::{Group, Params, RunQueue};

/// The request id of all proposals, which come from outside the group.
const PROPOSAL_ID: u64 = u64::MAX;
/// The number of low bits of a request id that hold the sender. The other bits hold its call id.
const SENDER_BITS: u32 = 4;

/// The replicas of one group.
pub(crate) struct Replicas {
    nodes: Vec<Node>,
    leader: usize,
    size: usize,
    reads_entries: bool,
    now: Time,
    run_queue: RunQueue,
    messages: u64,
    appended: u64,
    proposed: u64,
}

struct Node {
    durable_core: DurableCore<Paxos>,
    log: Vec<Record>,
    decided: u64,
}

impl Group for Replicas {
    fn with_leader(params: &Params) -> Self {
        let members: Vec<NodeId> = (1..=params.replicas as u16).map(NodeId).collect();
        let node = |me: NodeId| {
            let mut config = Config::new(me, members.clone());
            if params.waits_for_followers {
                config.commit_linger = std::time::Duration::ZERO;
            }
            let seed = u64::from(me.0);
            let paxos = Paxos::recover(config, seed, Slot(0), []).expect("a valid configuration");
            Node { durable_core: DurableCore::new(me, paxos, Lsn(0)), log: Vec::new(), decided: 0 }
        };
        let mut group = Self {
            nodes: members.iter().copied().map(node).collect(),
            leader: 0,
            size: params.size,
            reads_entries: params.reads_entries,
            now: Time::ZERO,
            run_queue: RunQueue::default(),
            messages: 0,
            appended: 0,
            proposed: 0,
        };
        group.leader = loop {
            group.advance(1);
            if let Some(leader) =
                group.nodes.iter().position(|node| node.durable_core.core().is_leader())
            {
                break leader;
            }
        };
        group.quiesce();
        group
    }

    fn propose(&mut self, entries: usize) {
        let durable_core = &mut self.nodes[self.leader].durable_core;
        for _ in 0..entries {
            let entry = Bytes::from(vec![7; self.size]);
            durable_core.on_request(self.now, PROPOSAL_ID, None, Request::Append(entry));
        }
        self.proposed += entries as u64;
        self.run_queue.push(self.leader);
    }

    fn deliver_all(&mut self) {
        while let Some(index) = self.run_queue.next() {
            let node = &mut self.nodes[index];
            if node.durable_core.deadline().is_some_and(|at| at <= self.now) {
                node.durable_core.wake(self.now);
            }
            let saved = node.durable_core.saved_lsn();
            if saved > node.durable_core.durable_lsn() {
                node.log.extend(node.durable_core.drain_records());
                // A node's own vote is no majority, so it has no more work until a peer replies.
                node.durable_core.on_durable(self.now, saved);
            }
            while let Some(action) = self.nodes[index].durable_core.next_action() {
                self.deliver(index, action);
            }
        }
    }

    fn quiesce(&mut self) {
        // Wait longer than the leader's delay before it announces a commit.
        self.advance(10);
        assert_eq!(self.appended, self.proposed, "an entry was refused, or not answered");
    }

    fn decided(&self) -> u64 {
        self.nodes.iter().map(|node| node.decided).min().unwrap_or(0)
    }

    fn messages(&self) -> u64 {
        self.messages
    }
}

impl Replicas {
    /// Advances the clock and runs all replicas.
    fn advance(&mut self, milliseconds: u64) {
        self.now = Time(self.now.0 + milliseconds * 1_000_000);
        (0..self.nodes.len()).for_each(|node| self.run_queue.push(node));
        self.deliver_all();
    }

    fn deliver(&mut self, from: usize, action: Action<Paxos>) {
        match action {
            Action::Send { to, call, request } => {
                let to = usize::from(to.0) - 1;
                let request_id = call.0 << SENDER_BITS | from as u64;
                let peer = Some(NodeId(from as u16 + 1));
                self.nodes[to].durable_core.on_request(self.now, request_id, peer, request);
                self.run_queue.push(to);
                self.messages += 1;
            }
            Action::Reply { request_id: PROPOSAL_ID, reply } => {
                self.appended +=
                    u64::from(matches!(reply, Reply::LocalReply(LocalReply::Appended(_))));
            }
            Action::Reply { request_id, reply } => {
                let to = (request_id & ((1 << SENDER_BITS) - 1)) as usize;
                let call = CallId(request_id >> SENDER_BITS);
                self.nodes[to].durable_core.on_reply(
                    self.now,
                    NodeId(from as u16 + 1),
                    call,
                    reply,
                );
                self.run_queue.push(to);
                self.messages += 1;
            }
            Action::Output(Output::Decided { value, .. }) => {
                self.nodes[from].decided += commands(&value, self.reads_entries);
            }
            Action::Output(_) | Action::TruncateLog(_) => {}
        }
    }
}

/// Returns the number of commands in a value. A batch starts with that number.
fn commands(value: &Value, reads_entries: bool) -> u64 {
    match value {
        Value::Noop => 0,
        _ if reads_entries => {
            black_box(value.commands()).map_or(0, |commands| commands.len() as u64)
        }
        Value::Command(_) => 1,
        Value::Data(batch) => {
            let count = batch.first_chunk().expect("a batch begins with a number");
            u64::from(u32::from_le_bytes(*count))
        }
    }
}
