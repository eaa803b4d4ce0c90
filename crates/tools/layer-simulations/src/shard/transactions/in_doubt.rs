//! Checks that **only doubt holds keys**.
//!
//! During an outage, a transaction keeps its locks in the working groups only if it writes, and a group
//! that is down may have got it.
//!
//! A participant never gives up a lock on its own, so this holds only while the coordinator's process runs.

use std::{collections::BTreeMap, time::Duration};

use paxosrsm::{RequestError, clerk::AttemptResult, message::ClientRequest};
use protocol::{NodeId, Time};
use simulator::CheckResult;
use txn2pc::{Command, TxnId};

use crate::shard::{ShardedStore, node::gid_of};

/// The time after its first request by which a coordinator has aborted, if it may. It exceeds the longest
/// timeout of the workload and the longest `abort_grace` together.
const ABORT_TIME: Duration = Duration::from_secs(2);

/// What the network has seen of each transaction's `Exec`s and `Prepare`s.
pub(super) type Attempts = BTreeMap<TxnId, Attempted>;

#[derive(Debug)]
pub(super) struct Attempted {
    client: usize,
    /// When the first attempt ended.
    since: Time,
    has_write: bool,
    /// Whether an attempt got no answer, or got one from a group of the outage.
    may_have_reached: bool,
}

impl ShardedStore {
    /// Notes how an attempt of `client` at replica `to` has ended.
    pub(super) fn note_attempt(
        &mut self,
        client: usize,
        to: NodeId,
        request: &ClientRequest,
        result: &AttemptResult,
    ) {
        let now = self.now();
        let Some(outage) = &self.params.outage else { return };
        if !request.is_command {
            return;
        }
        let Some(Command::Exec { id, body, .. } | Command::Prepare { id, body, .. }) =
            paxosrsm::Codec::decode(&request.bytes)
        else {
            return;
        };

        let first = Attempted { client, since: now, has_write: false, may_have_reached: false };
        let attempted = self.txns.attempts.entry(id).or_insert(first);
        attempted.has_write |= body.ops.iter().any(|(_, op)| !op.is_read_only());
        attempted.may_have_reached |= match result {
            AttemptResult::NoReply | AttemptResult::Error(RequestError::OutcomeUnknown) => true,
            AttemptResult::Unreachable => false,
            _ => outage.groups.contains(&gid_of(to)),
        };
    }

    /// Checks a transaction that is prepared at `node`.
    pub(super) fn check_in_doubt(&mut self, node: NodeId, id: TxnId) -> CheckResult {
        let now = self.now();
        let Some(outage) = &self.params.outage else { return Ok(()) };
        let Some(attempted) = self.txns.attempts.get(&id) else { return Ok(()) };

        let is_promised = outage.is_only_fault && outage.period.contains(&now);
        if !is_promised
            || !self.leaders.contains(&node)
            || now.since(attempted.since) < ABORT_TIME
            || self.clients[attempted.client].is_dead
        {
            return Ok(());
        }

        if attempted.has_write && attempted.may_have_reached {
            self.probes.hit("transaction in doubt during an outage");
            return Ok(());
        }
        Err(format!("only doubt holds keys: {id} is prepared at {node} at {now}: {attempted:?}"))
    }
}
