//! Agreement among one: for study, for swapping, and for tests of what stands above.
//!
//! A command is saved, and a note to oneself is held by the desk until it is durable; when the
//! note comes back the command is decided. That is the whole protocol.

use std::collections::VecDeque;

use bytes::Bytes;
use paxos::{LocalReply, Output, Paxos, Reply, Request, Value, batch};
use protocol::{Core, Effects, Input, Lsn, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use crate::agreement::{Consensus, Index, RequestError, Status};

/// The largest command, in bytes: the same as in a group of many, so that one can stand in for the
/// other.
pub const MAX_COMMAND: usize = paxos::config::MAX_VALUE;

/// A group of one.
#[derive(Debug)]
pub struct SingleNode {
    me: NodeId,
    /// Saved, in order, not yet handed out; the first stands at `committed`.
    pending: VecDeque<(Bytes, Option<Responder>)>,
    committed: Index,
    next: Index,
    floor: Index,
    /// The record of each command from the floor on.
    records: VecDeque<(Index, Lsn)>,
    has_started: bool,
}

/// What it can be asked. None of it may come from the network.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum SingleNodeRequest {
    /// By a replica.
    #[serde(skip)]
    Local(Request),
    /// By itself, held until everything saved before is durable: hand out up to here.
    #[serde(skip)]
    Durable(Index),
}

impl From<Request> for SingleNodeRequest {
    fn from(request: Request) -> Self {
        Self::Local(request)
    }
}

/// What it remembers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SingleNodeRecord {
    /// The command at this index.
    Command(Index, Bytes),
    /// Everything below is in a snapshot.
    Floor(Index),
}

impl SingleNode {
    /// A node with the memory of its earlier lives; `applied` is what the layer above has already.
    ///
    /// # Errors
    ///
    /// If commands between `applied` and the log's beginning, or inside the log, are missing: what
    /// is left would be taken for the whole.
    pub fn recover(
        me: NodeId,
        applied: Index,
        records: impl IntoIterator<Item = (Lsn, SingleNodeRecord)>,
    ) -> Result<Self, String> {
        let mut node = Self {
            me,
            pending: VecDeque::new(),
            committed: applied,
            next: applied,
            floor: Index(0),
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
                            "command {next} is missing: the log goes on at {index}"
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
                "the log begins at command {floor}, but the newest sound snapshot ends at {applied}"
            ));
        }
        Ok(node)
    }

    fn advance_floor(&mut self, floor: Index) {
        self.floor = self.floor.max(floor);
        while self.records.front().is_some_and(|(index, _)| *index < self.floor) {
            self.records.pop_front();
        }
    }

    fn on_request(&mut self, responder: Responder, request: Request, fx: &mut Effects<Self>) {
        match request {
            Request::Propose(command) if command.len() > MAX_COMMAND => {
                fx.reply_immediately(responder, LocalReply::Error(RequestError::TooLarge));
            }
            Request::Propose(command) => {
                let lsn = fx.save(SingleNodeRecord::Command(self.next, command.clone()));
                self.records.push_back((self.next, lsn));
                self.next.0 += 1;
                self.pending.push_back((command, Some(responder)));
                fx.send(self.me, SingleNodeRequest::Durable(self.next));
            }
            // Everything acknowledged was handed out before it was acknowledged.
            Request::ReadIndex(query) => {
                fx.output_immediately(Output::ReadReady { responder, query })
            }
            Request::Compact(upto) | Request::Install(upto) => {
                self.advance_floor(upto.min(self.committed));
                let lsn = fx.save(SingleNodeRecord::Floor(self.floor));
                fx.truncate_log(self.records.front().map_or(lsn, |(_, first)| lsn.min(*first)));
                fx.reply_immediately(responder, LocalReply::Ack);
            }
            _ => fx.reply_immediately(responder, LocalReply::Error(RequestError::Malformed)),
        }
    }

    fn commit(&mut self, upto: Index, fx: &mut Effects<Self>) {
        while self.committed < upto {
            let Some((command, responder)) = self.pending.pop_front() else { return };
            let value = Value::Data(batch::pack([command].iter()));
            fx.output_immediately(Output::Decided {
                slot: self.committed,
                value,
                responders: vec![responder],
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

    fn leader(&self) -> Option<NodeId> {
        Some(self.me)
    }

    fn status(&self) -> Status {
        Status {
            role: "alone".to_owned(),
            leader: Some(self.me),
            me: self.me,
            committed: self.committed,
            floor: self.floor,
            ..Status::default()
        }
    }
}
