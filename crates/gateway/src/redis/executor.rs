//! Runs a connection's commands in the store, in their order, and reports what became of them.
//!
//! After a timeout, a write may still take effect. It is therefore resolved before the connection's
//! next command, which it could otherwise overtake.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use datastore::{Timestamp, Version};
use txn2pc::{
    AbortReason, Client, Compare, Error, MAX_OPERATIONS, MiniTransaction, OpResult, Txn, TxnHandle,
};

use super::{
    command::Command,
    direct::Batch,
    reply::{MAX_REPLY_BYTES, Reply, err},
    script,
    transaction::Transaction,
};
use crate::shared::Shared;

/// A part of a transaction.
pub(super) enum Step {
    Command(Command),
    Script(script::Call),
}

/// The keys of `WATCH`, with the versions that they had.
pub(super) type Watched = BTreeMap<Bytes, Version>;

/// The access of one connection to the store. Its errors are replies.
pub(super) struct Executor {
    shared: Arc<Shared>,
    /// The last write, if its outcome is unknown.
    unresolved: Option<TxnHandle>,
}

impl Executor {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, unresolved: None }
    }

    /// Runs `steps` as one transaction. Returns their replies, or `None` if a watched key has changed.
    pub(super) async fn run(
        &mut self,
        steps: &[Step],
        watched: &Watched,
    ) -> Result<Option<Vec<Reply>>, Reply> {
        let mut batch = Batch::default();
        let compare =
            |(key, version): (&Bytes, &Version)| (key.clone(), Compare::Version(*version));
        batch.body.compares.extend(watched.iter().map(compare));
        let direct = steps.iter().map_while(|step| match step {
            Step::Command(command) if batch.add(command) => Some(command),
            _ => None,
        });
        let direct = Vec::from_iter(direct);
        if direct.len() == steps.len()
            && let Some(results) = self.run_direct(&batch.body).await?
        {
            let mut now = self.time_for(&batch, &results).await;
            // Libraries raise the first error of a transaction, and the caller must not repeat this one.
            if now.is_err() && batch.body.ops.iter().any(|(_, op)| !op.is_read_only()) {
                now =
                    Err(Reply::Error("UNKNOWN applied, but the group's time is not known".into()));
            }
            return Ok(Some(batch.replies(direct.into_iter(), results, &now)));
        }
        let client = self.client().await?;
        let result = Box::pin(client.run(|txn| attempt(txn, steps, watched))).await;
        result.map_err(|error| self.write_failure(error))
    }

    /// Runs a minitransaction. Returns `None` if it was refused for its content or its size.
    pub(super) async fn run_direct(
        &mut self,
        body: &MiniTransaction,
    ) -> Result<Option<Vec<OpResult>>, Reply> {
        if body.keys().next().is_none() {
            return Ok(Some(Vec::new()));
        }
        let client = self.client().await?;
        let is_read = body.compares.is_empty() && body.ops.iter().all(|(_, op)| op.is_read_only());
        let result = if is_read {
            let reads = client.get_many(body.keys().cloned().collect()).await;
            reads.map(|reads| reads.into_iter().map(OpResult::Read).collect())
        } else {
            client.txn(body.clone()).await
        };
        match result {
            Ok(results) => Ok(Some(results)),
            Err(
                Error::Aborted(_)
                | Error::TooLarge
                | Error::Store(datastore::Error::ReplyTooLarge | datastore::Error::NoSpace(_)),
            ) => Ok(None),
            Err(error) if is_read => Err(not_applied(error)),
            Err(error) => Err(self.write_failure(error)),
        }
    }

    /// Returns the group's time if the replies of `batch` depend on it, and otherwise 0.
    pub(super) async fn time_for(
        &mut self,
        batch: &Batch,
        results: &[OpResult],
    ) -> Result<Timestamp, Reply> {
        let Some(key) = batch.time_needed(results) else { return Ok(Timestamp(0)) };
        self.client().await?.time(key).await.map_err(|error| not_applied(error.into()))
    }

    /// Returns the client, once no earlier write of the connection can take effect any more.
    pub(super) async fn store(&mut self) -> Result<&datastore::Client, Reply> {
        let store = self.shared.store.as_ref().ok_or_else(|| err("this server has no store"))?;
        let client = store.client().await.map_err(|error| try_again(&error.to_string()))?;
        if let Some(handle) = &self.unresolved {
            let cause = format!("the outcome of the earlier transaction {handle} is still unknown");
            client.transactions().resolve(handle).await.map_err(|_| try_again(&cause))?;
            self.unresolved = None;
        }
        Ok(client.store())
    }

    /// Like [`store`](Self::store), for transactions.
    pub(super) async fn client(&mut self) -> Result<Client, Reply> {
        Ok(self.store().await?.txn2pc().clone())
    }

    fn write_failure(&mut self, error: Error) -> Reply {
        let (Error::OutcomeUnknown(handle) | Error::Forgotten(handle)) = error else {
            return not_applied(error);
        };
        let cause = format!("no answer before the timeout; transaction {handle}");
        self.unresolved = Some(handle);
        Reply::Error(format!("UNKNOWN may have been applied: {cause}"))
    }
}

async fn attempt(txn: Txn, steps: &[Step], watched: &Watched) -> Result<Option<Vec<Reply>>, Error> {
    for (key, version) in watched {
        if txn.get_stored(key.clone()).await?.version != *version {
            return Ok(None);
        }
    }
    let (mut transaction, mut replies, mut bytes) = (Transaction::new(txn), Vec::new(), 0);
    for step in steps {
        let reply = match step {
            Step::Command(command) => transaction.call(command).await?,
            Step::Script(call) => {
                let reply;
                (transaction, reply) = call.run(transaction).await?;
                reply
            }
        };
        bytes += reply.size();
        if bytes > MAX_REPLY_BYTES {
            return Err(Error::TooLarge);
        }
        replies.push(reply);
        tokio::task::coop::consume_budget().await;
    }
    transaction.finish();
    Ok(Some(replies))
}

/// Returns the reply to a request that has failed and written nothing.
pub(super) fn not_applied(error: Error) -> Reply {
    match error {
        Error::Store(error @ datastore::Error::NoSpace(_)) => Reply::Error(format!("OOM {error}")),
        Error::TooLarge | Error::Aborted(AbortReason::TooLarge) => err(format_args!(
            "not applied: a transaction may have {MAX_OPERATIONS} reads and writes, write 1 MiB \
             in each group and return {} MiB; split it",
            MAX_REPLY_BYTES >> 20
        )),
        Error::Store(datastore::Error::OutcomeUnknown)
        | Error::OutcomeUnknown(_)
        | Error::Forgotten(_) => try_again("no answer before the timeout"),
        error => try_again(&error.to_string()),
    }
}

fn try_again(cause: &str) -> Reply {
    Reply::Error(format!("TRYAGAIN not applied: {}", cause.trim_start_matches("not applied: ")))
}
