//! Consensus for a group of one node: the smallest implementation of [`Consensus`].
//!
//! The node logs a command and sends itself a message. `DurableCore` holds that message until the
//! record is durable, so its arrival means that the command is committed.

use std::collections::VecDeque;

use bytes::Bytes;
use paxos::{
    Value,
    core::{LocalReply, LocalRequest, Output, Paxos, Reply},
};
use protocol::{Core, Effects, Input, Lsn, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use crate::consensus::{Consensus, RequestError, Slot, Status};

/// The maximum size of a command in bytes. It matches Multi-Paxos, so the two are interchangeable.
pub const MAX_COMMAND: usize = paxos::MAX_VALUE;

/// A consensus core that commits a command as soon as it is durable locally.
#[derive(Debug)]
pub struct SingleNode {
    me: NodeId,
    /// Commands that are logged but not yet output. The first has the index `committed`.
    pending: VecDeque<(Bytes, Option<Responder>)>,
    /// The first index that is not yet committed.
    committed: Slot,
    /// The index that the next proposal receives.
    next: Slot,
    /// The first index that has not been truncated.
    floor: Slot,
    /// The LSN of each command from `floor` on.
    records: VecDeque<(Slot, Lsn)>,
    /// Whether the first wake-up has output the commands recovered from the log.
    has_started: bool,
}

/// A request to a [`SingleNode`]. No variant can be decoded from the network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SingleNodeRequest {
    /// A request from the replica.
    #[serde(skip)]
    Local(LocalRequest),
    /// A loopback message, which arrives once all commands below this index are durable.
    #[serde(skip)]
    Durable(Slot),
}

impl From<LocalRequest> for SingleNodeRequest {
    fn from(request: LocalRequest) -> Self {
        Self::Local(request)
    }
}

/// A log record of a [`SingleNode`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SingleNodeRecord {
    /// The command at this index.
    Command(Slot, Bytes),
    /// All commands below this index are in a snapshot.
    Floor(Slot),
}

impl SingleNode {
    /// Rebuilds the core from its log, for a state machine that was restored up to `applied`.
    ///
    /// # Errors
    ///
    /// If a command from `applied` on is missing, which would otherwise be silent data loss.
    pub fn recover(
        me: NodeId,
        applied: Slot,
        records: impl IntoIterator<Item = (Lsn, SingleNodeRecord)>,
    ) -> Result<Self, String> {
        let mut node = Self {
            me,
            pending: VecDeque::new(),
            committed: applied,
            next: applied,
            floor: Slot(0),
            records: VecDeque::new(),
            has_started: false,
        };
        for (lsn, record) in records {
            match record {
                SingleNodeRecord::Command(index, command) => {
                    node.records.push_back((index, lsn));
                    if index < applied {
                        continue;
                    }
                    if index != node.next {
                        let (next, index) = (node.next.0, index.0);
                        return Err(format!(
                            "command {next} is missing: the log continues at {index}"
                        ));
                    }
                    node.next.0 += 1;
                    node.pending.push_back((command, None));
                }
                SingleNodeRecord::Floor(floor) => node.advance_floor(floor),
            }
        }
        if node.floor > applied {
            let (floor, applied) = (node.floor.0, applied.0);
            return Err(format!(
                "the log starts at command {floor}, but the newest intact snapshot ends at \
                 {applied}"
            ));
        }
        Ok(node)
    }

    fn advance_floor(&mut self, floor: Slot) {
        self.floor = self.floor.max(floor);
        while self.records.front().is_some_and(|(index, _)| *index < self.floor) {
            self.records.pop_front();
        }
    }

    fn on_request(&mut self, responder: Responder, request: LocalRequest, fx: &mut Effects<Self>) {
        match request {
            LocalRequest::Propose(command) if command.len() > MAX_COMMAND => {
                fx.reply_immediately(responder, LocalReply::Error(RequestError::TooLarge));
            }
            LocalRequest::Propose(command) => {
                let lsn = fx.save(SingleNodeRecord::Command(self.next, command.clone()));
                self.records.push_back((self.next, lsn));
                self.next.0 += 1;
                self.pending.push_back((command, Some(responder)));
                fx.send(self.me, SingleNodeRequest::Durable(self.next));
            }
            // Reads need not wait: every acknowledged command has already been output.
            LocalRequest::ReadIndex(query) => {
                fx.output_immediately(Output::ReadReady { responder, query })
            }
            LocalRequest::Compact(upto) | LocalRequest::Install(upto) => {
                self.advance_floor(upto.min(self.committed));
                let lsn = fx.save(SingleNodeRecord::Floor(self.floor));
                fx.truncate_log(self.records.front().map_or(lsn, |(_, first)| lsn.min(*first)));
                fx.reply_immediately(responder, LocalReply::Ack);
            }
            _ => fx.reply_immediately(responder, LocalReply::Error(RequestError::Malformed)),
        }
    }

    fn commit(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        while self.committed < upto {
            let Some((command, responder)) = self.pending.pop_front() else { return };
            let value = Value::batch(&[command]);
            fx.output_immediately(Output::Decided {
                slot: self.committed,
                value,
                responders: Vec::from_iter(responder),
            });
            self.committed.0 += 1;
        }
    }
}

impl Core for SingleNode {
    type Request = SingleNodeRequest;
    type Reply = Reply;
    type Record = SingleNodeRecord;
    type Output = Output;

    fn step(&mut self, _now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request: SingleNodeRequest::Local(request) } => {
                self.on_request(responder, request, fx)
            }
            Input::Request { responder, request: SingleNodeRequest::Durable(upto) } => {
                self.commit(upto, fx);
                fx.reply_immediately(responder, LocalReply::Ack);
            }
            Input::Wake => {
                if !self.has_started {
                    self.has_started = true;
                    self.commit(self.next, fx);
                }
            }
            Input::Reply(_) | Input::CallFailed { .. } | Input::DiskHealthy(_) => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.has_started).then_some(Time::ZERO)
    }
}

impl Consensus for SingleNode {
    fn request_error(reply: &Reply) -> Option<RequestError> {
        Paxos::request_error(reply)
    }

    fn has_peers(&self) -> bool {
        false
    }

    fn leader(&self) -> Option<NodeId> {
        Some(self.me)
    }

    fn status(&self) -> Status {
        Status {
            role: "alone".to_owned(),
            leader: Some(self.me),
            voters: vec![self.me],
            me: self.me,
            committed: self.committed,
            floor: self.floor,
            ..Status::default()
        }
    }
}
