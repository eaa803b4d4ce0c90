//! Consensus for a group of one node: the smallest implementation of [`Consensus`].
//!
//! The node logs a command and replies to itself. `DurableCore` holds that reply until the record is
//! durable, so its arrival means that the command is committed.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use protocol::{Core, Effects, Input, Lsn, NodeId, Responder, Time};
use serde::{Deserialize, Serialize};

use crate::{
    ConsensusEngine,
    consensus::{Consensus, Member, Membership, Output, Role, Slot, Status},
    message::Never,
    server::RecoveredRecords,
};

/// A consensus core that commits a command as soon as it is durable locally.
#[derive(Debug)]
pub struct SingleNode {
    me: NodeId,
    /// The membership, which has only this node.
    membership: Arc<Membership>,
    /// Commands that are logged but not yet output. The first has the index `committed`.
    pending: VecDeque<PendingCommand>,
    /// The first index that is not yet committed.
    committed: Slot,
    /// The index that the next proposal receives.
    next: Slot,
    /// The first index that has not been truncated.
    floor: Slot,
    /// The LSN of each command from `floor` on.
    records: VecDeque<LoggedCommand>,
    /// Whether the first wake-up has output the commands recovered from the log.
    has_started: bool,
}

#[derive(Debug)]
struct PendingCommand {
    command: Bytes,
    /// `None` for a command that was recovered from the log.
    responder: Option<Responder>,
}

/// Where the log has the command with this index.
#[derive(Debug)]
struct LoggedCommand {
    index: Slot,
    lsn: Lsn,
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
            membership: Arc::new(Membership::founded([(me, Member::default())].into())),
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
                    node.records.push_back(LoggedCommand { index, lsn });
                    if index < applied {
                        continue;
                    }
                    if index != node.next {
                        let next = node.next.0;
                        let index = index.0;
                        return Err(format!(
                            "command {next} is missing: the log continues at {index}"
                        ));
                    }
                    node.next.0 += 1;
                    node.pending.push_back(PendingCommand { command, responder: None });
                }
                SingleNodeRecord::Floor(floor) => node.advance_floor(floor),
            }
        }

        if node.floor > applied {
            let floor = node.floor.0;
            let applied = applied.0;
            return Err(format!(
                "the log starts at command {floor}, but the newest intact snapshot ends at \
                 {applied}"
            ));
        }
        Ok(node)
    }

    fn advance_floor(&mut self, floor: Slot) {
        self.floor = self.floor.max(floor);
        while self.records.front().is_some_and(|logged| logged.index < self.floor) {
            self.records.pop_front();
        }
    }

    /// Outputs the pending commands below `upto`, which are durable.
    fn commit(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        while self.committed < upto
            && let Some(PendingCommand { command, responder }) = self.pending.pop_front()
        {
            fx.output_immediately(Output::Committed {
                index: self.committed,
                commands: vec![command],
                responders: responder.into_iter().collect(),
            });
            self.committed.0 += 1;
        }
    }
}

impl Consensus for SingleNode {
    fn propose(&mut self, _: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        let lsn = fx.save(SingleNodeRecord::Command(self.next, command.clone()));
        self.records.push_back(LoggedCommand { index: self.next, lsn });
        self.next.0 += 1;
        self.pending.push_back(PendingCommand { command, responder: Some(responder) });
        fx.reply_to_self(self.next);
    }

    /// Reads need not wait: every acknowledged command has already been output.
    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        fx.output_immediately(Output::ReadReady { responder, query });
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.advance_floor(upto);
        let lsn = fx.save(SingleNodeRecord::Floor(self.floor));
        fx.truncate_log(self.records.front().map_or(lsn, |first| first.lsn));
    }

    fn pause(&mut self) {
        unreachable!("a single node never asks for a snapshot");
    }

    fn install(&mut self, _: Slot, _: &mut Effects<Self>) {
        unreachable!("a single node never asks for a snapshot");
    }

    fn leader(&self) -> Option<NodeId> {
        Some(self.me)
    }

    fn status(&self) -> Status {
        Status {
            role: Role::Leader,
            leader: Some(self.me),
            membership: self.membership().cloned(),
            committed: self.committed,
            floor: self.floor,
            ..Status::default()
        }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        Some(&self.membership)
    }
}

impl Core for SingleNode {
    type Request = Never;
    /// All commands below this index are durable.
    type Reply = Slot;
    type Record = SingleNodeRecord;
    type Output = Output;

    fn step(&mut self, _: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Reply(durable) => self.commit(*durable.reply(), fx),
            Input::Wake if !self.has_started => {
                self.has_started = true;
                fx.output_immediately(Output::Membership {
                    membership: Arc::clone(&self.membership),
                    addresses: BTreeMap::new(),
                });
                self.commit(self.next, fx);
            }
            _ => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.has_started).then_some(Time::ZERO)
    }
}

/// The [`ConsensusEngine`] of [`SingleNode`].
#[derive(Clone, Copy, Debug)]
pub struct SingleNodeEngine(pub NodeId);

impl ConsensusEngine for SingleNodeEngine {
    type Consensus = SingleNode;

    fn recover(
        &self,
        _seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<SingleNode, String> {
        SingleNode::recover(self.0, applied, records)
    }
}
