//! Runs a connection's commands in the store, in their order, and reports what became of them.
//!
//! After a timeout, a write may still take effect. It is therefore resolved before the connection's
//! next command, which it could otherwise overtake.

use std::sync::Arc;

use datastore::Timestamp;
use txn2pc::{
    AbortReason, Client, Compare, Error, MAX_OPERATIONS, MiniTransaction, OpResult, TxnHandle,
};

use super::{
    client::Context,
    direct::Batch,
    queue::{Failure, Job, Step, is_refused_for_content},
    reply::{MAX_REPLY_BYTES, Reply, err},
};
use crate::budget::{Account, KEY_OVERHEAD};

/// The access of one connection to the store. Its errors are replies.
pub(super) struct Executor {
    context: Arc<Context>,
    pub(super) account: Arc<Account>,
    /// The last write, if its outcome is unknown.
    unresolved: Option<TxnHandle>,
}

impl Executor {
    pub(super) fn new(context: Arc<Context>, account: Arc<Account>) -> Self {
        Self { context, account, unresolved: None }
    }

    /// Runs the first blocks of `job`, and at least one, as one transaction. Returns for each what
    /// `EXEC` would reply: an array, an error, or nil if a watched key has changed.
    pub(super) async fn run(&mut self, job: Job) -> Vec<Reply> {
        let count = job.blocks.len();
        let result = match self.run_in_direct_form(&job).await.transpose() {
            Some(result) => result,
            None => Box::pin(self.run_in_general_form(job)).await,
        };
        result.unwrap_or_else(|error| vec![error; count])
    }

    /// Returns `None` if the job needs the general form, and nothing is applied.
    async fn run_in_direct_form(&mut self, job: &Job) -> Result<Option<Vec<Reply>>, Reply> {
        let (mut batch, mut commands) = (Batch::default(), Vec::new());
        for (key, version) in &job.watched {
            batch.body.compares.push((key.clone(), Compare::Version(*version)));
        }
        for step in job.blocks.iter().flatten() {
            match step {
                Step::Command(command) if batch.add(command) => commands.push(command),
                _ => return Ok(None),
            }
        }
        let Some(results) = self.run_direct(&batch.body).await? else { return Ok(None) };
        let mut now = self.time_for(&batch, &results).await;
        // Libraries raise the first error of a transaction, and the caller must not repeat this one.
        let has_multi = job.blocks.iter().any(|block| block.len() > 1);
        if now.is_err() && has_multi && batch.body.ops.iter().any(|(_, op)| !op.is_read_only()) {
            now = Err(Reply::Error("UNKNOWN applied, but the group's time is not known".into()));
        }
        let mut replies = batch.replies(commands.into_iter(), results, &now).into_iter();
        let lengths = job.blocks.iter().map(Vec::len);
        Ok(Some(lengths.map(|it| Reply::Array(replies.by_ref().take(it).collect())).collect()))
    }

    async fn run_in_general_form(&mut self, job: Job) -> Result<Vec<Reply>, Reply> {
        let client = self.client().await?;
        let outcomes = self.context.queues.run(job, Arc::clone(&self.account), client).await;
        let reply = |outcome| match outcome {
            Ok(reply) => reply,
            Err(Failure::Store(error)) => self.write_failure(error),
            Err(Failure::Busy(busy)) => busy.into(),
        };
        Ok(outcomes.into_iter().map(reply).collect())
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
        let keys = body.keys().map(|key| key.len() + KEY_OVERHEAD);
        let bytes = keys.chain(body.ops.iter().map(|(_, op)| op.size())).sum();
        let reads = body.ops.iter().filter(|(_, op)| op.is_read_only()).count();
        let permit = self.account.store_permit(reads, bytes).await?;
        let is_read = body.compares.is_empty() && reads == body.ops.len();
        let result = if is_read {
            let reads = client.get_many(body.keys().cloned().collect()).await;
            reads.map(|reads| reads.into_iter().map(OpResult::Read).collect())
        } else {
            let body = body.clone();
            permit.run(async move { client.txn(body).await }).await
        };
        match result {
            Ok(results) => Ok(Some(results)),
            Err(error) if is_refused_for_content(&error) => Ok(None),
            Err(error) if is_read => Err(not_applied(error)),
            Err(error) => Err(self.write_failure(error)),
        }
    }

    /// Returns the group's time if the replies of `batch` depend on it, and otherwise 0.
    async fn time_for(&mut self, batch: &Batch, results: &[OpResult]) -> Result<Timestamp, Reply> {
        let Some(key) = batch.time_needed(results) else { return Ok(Timestamp(0)) };
        let size = |result: &OpResult| Some(result.clone().into_read()?.value?.len());
        let _charge = self.account.charge(results.iter().filter_map(size).sum());
        self.client().await?.time(key).await.map_err(|error| not_applied(error.into()))
    }

    /// Returns the client, once no earlier write of the connection can take effect any more.
    pub(super) async fn store(&mut self) -> Result<&datastore::Client, Reply> {
        let store =
            self.context.shared.store.as_ref().ok_or_else(|| err("this server has no store"))?;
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

/// Returns the reply to a request that has failed and written nothing.
pub(super) fn not_applied(error: Error) -> Reply {
    match error {
        Error::Store(error @ datastore::Error::NoSpace(_)) => Reply::Error(format!("OOM {error}")),
        Error::TooLarge | Error::Aborted(AbortReason::TooLarge) => err(format_args!(
            "not applied: a transaction may have 1 MiB of keys and written values in each group, \
             2 MiB and {MAX_OPERATIONS} reads and writes in all, and read {} MiB; split it, or \
             send a pipeline without MULTI",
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
