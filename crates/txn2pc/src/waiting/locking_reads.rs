//! Answers a [`Query::ReadForUpdate`] that has been granted its locks.
//!
//! The leader answers from its own state, without confirming its leadership, because the commit
//! validates the values. But the commit succeeds only if they are current. A write releases its
//! locks when it is proposed, so the read first waits for the proposed writes of its keys.
//!
//! A prepared transaction releases its locks when its decision arrives. The value that it commits
//! is known by then, so the next holder gets that value without waiting for the log (early lock
//! release). Its commit compares the value, which has no version yet.

use bytes::Bytes;
use lockmgr::{LockMode, LockSpec};
use paxosrsm::{Codec, Scheduled};
use protocol::{Responder, Time};
use table::{Version, Write};

use super::{PROPOSAL_TIMEOUT, TxnScheduler, lock_queue::lock_specs, plain_writes::write_lock};
use crate::{Command, Participant, Query, QueryResult, ReadResult, TxnId};

/// The largest value that is passed on with its lock. The commit sends it back as a compare.
const MAX_PASSED_VALUE_BYTES: usize = 4 << 10;
/// The maximum total size of the proposed commands for which a read can wait.
const MAX_PROPOSED_BYTES: usize = 16 << 20;

/// An `Exec` or a plain write that is proposed and not yet applied.
#[derive(Debug)]
pub(super) struct ProposedWrite {
    command: Bytes,
    /// Its id and locks. They are decoded only if a locking read arrives.
    decoded: Option<(TxnId, Vec<LockSpec>)>,
    /// The time at which the proposal is considered refused or lost.
    lost_at: Time,
}

impl ProposedWrite {
    /// Returns its id if it writes a key in `reads`.
    fn id_if_writes(&mut self, reads: &[LockSpec]) -> Option<TxnId> {
        if self.decoded.is_none() {
            self.decoded = match Command::decode(&self.command)? {
                Command::Exec { id, body, .. } => Some((id, lock_specs(&body))),
                Command::Shardkv(shardkv::Command::Write(write)) => {
                    Some((write.id, write_lock(&write)))
                }
                _ => None,
            };
        }
        let (id, specs) = self.decoded.as_ref()?;
        let is_read = |name| reads.binary_search_by_key(&name, |read| &read.name).is_ok();
        specs.iter().any(|spec| spec.mode == LockMode::X && is_read(&spec.name)).then_some(*id)
    }
}

impl TxnScheduler {
    /// Answers a read of the keys in `specs` now, or when their last proposed write is applied.
    pub(super) fn read_after_writes(
        &mut self,
        specs: &[LockSpec],
        responder: Responder,
        query: Bytes,
    ) {
        match self.proposed_writes.iter_mut().rev().find_map(|write| write.id_if_writes(specs)) {
            Some(writer) => self.block_read(writer, responder, query),
            None => self.ready.push_back(Scheduled::AnswerNow(responder, query)),
        }
    }

    pub(super) fn on_write_proposed(&mut self, command: &Bytes) {
        if self.proposed_bytes + command.len() <= MAX_PROPOSED_BYTES {
            self.proposed_bytes += command.len();
            let (command, lost_at) = (command.clone(), self.now.plus(PROPOSAL_TIMEOUT));
            self.proposed_writes.push_back(ProposedWrite { command, decoded: None, lost_at });
        }
    }

    /// Commands are applied in the order of their proposal, so any earlier ones are lost.
    pub(super) fn on_write_applied(&mut self, participant: &Participant, command: &Bytes) {
        if let Some(index) = self.proposed_writes.iter().position(|write| write.command == command)
        {
            self.forget_oldest_writes(participant, index + 1);
        }
    }

    pub(super) fn forget_lost_writes(&mut self, participant: &Participant) {
        let count = self.proposed_writes.partition_point(|write| write.lost_at <= self.now);
        self.forget_oldest_writes(participant, count);
    }

    fn forget_oldest_writes(&mut self, participant: &Participant, count: usize) {
        for _ in 0..count {
            let write = self.proposed_writes.pop_front().expect("the caller has counted them");
            self.proposed_bytes -= write.command.len();
            if let Some((id, _)) = write.decoded {
                self.wake_readers(participant, id);
            }
        }
    }

    /// Answers a locking read of one key with the value that `blocker` writes, if its commit is on
    /// the way into the log. The value has no version yet.
    pub(super) fn pass_on_value(
        &self,
        participant: &Participant,
        query: &Bytes,
        blocker: TxnId,
    ) -> Option<QueryResult> {
        self.deciding.get(&blocker).filter(|deciding| deciding.is_commit)?;
        let Query::ReadForUpdate(_, _, keys) = Query::decode(query)? else { return None };
        let [key] = &keys[..] else { return None };
        let intent = participant.group.shard_for_key(key)?.attachment.intents.get(&blocker)?;
        match intent.writes.iter().find(|(written, _)| written == key)? {
            (_, Write::Set(value, deadline)) if value.len() <= MAX_PASSED_VALUE_BYTES => {
                let (value, deadline) = (Some(value.clone()), *deadline);
                Some(QueryResult::Read(vec![ReadResult { value, version: Version(0), deadline }]))
            }
            _ => None,
        }
    }
}
