//! Sends the decisions of concurrent transactions to a group in one command.
//!
//! Votes arrive together, because a group commits its log in batches. The decisions that follow
//! from them can therefore share a request without waiting for each other.

use parking_lot::Mutex;
use shardkv::{Error, Gid, layer::Map};
use tokio::sync::oneshot;

use super::Client;
use crate::{
    command::{Command, Decision, MAX_DECISIONS, Response},
    commit::votes::TxnStatus,
    request::{ShardReply, ShardRequest},
};

/// The statuses of one caller's decisions, in order, or `None` if it must send them itself.
type Statuses = Result<Option<Vec<TxnStatus>>, Error>;

/// For each group, the decisions that are about to be sent.
pub(super) type Batches = Mutex<Map<Gid, Batch>>;

#[derive(Default)]
pub(super) struct Batch {
    decisions: Vec<Decision>,
    /// The callers, in the order of their decisions.
    callers: Vec<Caller>,
}

/// A coordinator that waits for the statuses of its decisions in a batch.
struct Caller {
    decision_count: usize,
    sender: oneshot::Sender<Statuses>,
}

impl Client {
    /// Adds `decisions` to the next batch for their group, and waits until it is applied.
    pub(super) async fn decide_in_batch(&self, decisions: &[Decision]) -> Statuses {
        let (Some(map), Some(first)) = (self.store.map(), decisions.first()) else {
            return Ok(None);
        };
        let gid = map.owner(first.shard);

        let (sender, statuses) = oneshot::channel();
        {
            let mut batches = self.shared.batches.lock();
            let batch = batches.entry(gid).or_default();
            if batch.decisions.len() + decisions.len() > MAX_DECISIONS {
                return Ok(None);
            }
            // The first caller of a batch starts the task that sends the batch.
            if batch.callers.is_empty() {
                self.environment().spawn(Box::pin(self.clone().send_batch(gid)));
            }
            batch.decisions.extend_from_slice(decisions);
            batch.callers.push(Caller { decision_count: decisions.len(), sender });
        }

        statuses.await.unwrap_or(Ok(None))
    }

    /// Sends the batch of `gid`, and gives each caller its part of the reply.
    async fn send_batch(self, gid: Gid) {
        // The other coordinators that have their votes run first.
        tokio::task::yield_now().await;
        let batch = self.shared.batches.lock().swap_remove(&gid);
        let Batch { decisions, callers } = batch.unwrap_or_default();

        let shards = decisions.iter().map(|decision| decision.shard).collect();
        let decide = Command::Decide { decisions, can_wait: true };
        let request = ShardRequest::Command(shards, decide);
        let mut statuses = match self.request_alone(request).await {
            Ok(ShardReply::Response(Response::TxnStatus(statuses))) => statuses.into_iter(),
            Ok(_) => Vec::new().into_iter(),
            // An abort that finds no room must not keep the other decisions from releasing their locks.
            Err(Error::NoSpace(_)) if callers.len() > 1 => Vec::new().into_iter(),
            Err(error) => {
                for caller in callers {
                    let _ = caller.sender.send(Err(error.clone()));
                }
                return;
            }
        };

        for Caller { decision_count, sender } in callers {
            let own: Vec<TxnStatus> = statuses.by_ref().take(decision_count).collect();
            // If a shard has moved, the caller's clerk must learn that from a reply of its own.
            let is_served = own.len() == decision_count && !own.contains(&TxnStatus::WrongGroup);
            let reply = if is_served { Some(own) } else { None };
            let _ = sender.send(Ok(reply));
        }
    }
}
