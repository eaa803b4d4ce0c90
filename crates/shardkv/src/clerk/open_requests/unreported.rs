//! Tells the shards of finished requests when no later request will. Does no I/O.
//!
//! A shard normally learns from a client's next request that the earlier ones are closed. In three cases it
//! does not, and would keep their stored responses until the client id expires: the client has
//! become *idle*, one old request *holds back* its `first_incomplete`, or a full group *refuses* the next
//! requests. So the client checks at intervals, and then sends a [`CloseRequest`]. A busy client whose
//! requests are all applied sends none.

use std::collections::BTreeMap;

use paxosrsm::{ClientId, SeqNum};
use shardmaster::ShardId;

use super::OpenRequests;
use crate::{command::CloseRequest, session::RequestId};

/// The finished requests whose responses the shards may still keep.
#[derive(Debug, Default)]
pub(super) struct Unreported {
    by_client: BTreeMap<ClientId, Finished>,
    /// The last sequence number at the start of this interval. `None` while nobody checks.
    checked_up_to: Option<SeqNum>,
    /// Whether a full group has refused a request in this interval.
    was_refused: bool,
}

/// The finished requests under one client id.
#[derive(Debug, Default)]
struct Finished {
    highest: SeqNum,
    /// For each shard number, whether a request has used it. Every request updates this, and a set is slower.
    is_used: Vec<bool>,
}

impl Finished {
    fn note_shard(&mut self, shard: ShardId) {
        let index = usize::from(shard.0);
        if self.is_used.len() <= index {
            self.is_used.resize(index + 1, false);
        }
        self.is_used[index] = true;
    }

    fn shards(&self) -> Vec<ShardId> {
        let numbered = self.is_used.iter().zip(0..=u16::MAX);
        numbered.filter(|(is_used, _)| **is_used).map(|(_, number)| ShardId(number)).collect()
    }
}

impl Unreported {
    /// Forgets the other client ids, because it is no longer known which of their requests are open.
    pub(super) fn forget_all_but(&mut self, client: ClientId) {
        self.by_client.retain(|other, _| *other == client);
    }
}

impl OpenRequests {
    pub(super) fn note_finished(&mut self, id: RequestId, shards: Vec<ShardId>) {
        let finished = self.unreported.by_client.entry(id.client).or_default();
        finished.highest = finished.highest.max(id.seq);
        for shard in shards {
            finished.note_shard(shard);
        }
    }

    pub(crate) fn note_refusal(&mut self) {
        self.unreported.was_refused = true;
    }

    /// Returns whether the caller must begin to call [`end_interval`](Self::end_interval) at intervals.
    pub(crate) fn start_checks(&mut self) -> bool {
        let Unreported { by_client, checked_up_to, .. } = &mut self.unreported;
        let should_start = checked_up_to.is_none() && !by_client.is_empty();
        if should_start {
            *checked_up_to = Some(self.last_seq);
        }
        should_start
    }

    /// Returns the requests to send at the end of an interval, or `None` if the checks are to stop.
    ///
    /// They cover only what began before this interval, so that they list no request that is about to end.
    pub(crate) fn end_interval(&mut self) -> Option<Vec<CloseRequest>> {
        let last = self.unreported.checked_up_to.take()?;
        if self.unreported.by_client.is_empty() {
            return None;
        }
        self.unreported.checked_up_to = Some(self.last_seq);
        Some(self.report_up_to(last))
    }

    /// Returns the requests that tell the shards of all that has finished.
    pub(crate) fn report_all(&mut self) -> Vec<CloseRequest> {
        self.report_up_to(self.last_seq)
    }

    fn report_up_to(&mut self, last: SeqNum) -> Vec<CloseRequest> {
        let was_refused = std::mem::take(&mut self.unreported.was_refused);
        let mut requests = Vec::new();
        for (&client, finished) in &self.unreported.by_client {
            let is_idle = finished.highest <= last;
            let is_held_back = self.under(client).next().is_some_and(|oldest| oldest <= last);
            if is_idle || is_held_back || was_refused {
                let closed = self.closed_up_to(client, last);
                requests.push(CloseRequest { client, closed, shards: finished.shards() });
            }
        }

        self.unreported.by_client.retain(|_, finished| finished.highest > last);
        requests
    }
}
