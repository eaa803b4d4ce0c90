//! Runs a connection's commands in the store, in their order, and reports what became of them.
//!
//! After a timeout, a write may still take effect, and could then overtake a later command. So the
//! connection resolves that write before its next command.
//!
//! A write that needs a group which is down cannot be resolved. Then only the commands on its keys are
//! refused: after `SET a 1` has timed out in group 1, `SET b 2` still succeeds in group 2.
//!
//! At its [`Deadline`] a write is answered even if the store's client is still working on it.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use datastore::{Timestamp, Version, delete_refused_hint};
use tokio::task::JoinHandle;
use txn2pc::{
    AbortReason, Client, Compare, Error, MAX_OPERATIONS, MiniTransaction, Op, OpResult, TxnHandle,
};

use super::{
    client::Context,
    command::Command,
    direct::Batch,
    pipeline::{Deadline, RETRY_TIME},
    queue::{Block, Failure, Job, Step, is_refused_for_content},
    reply::{MAX_REPLY_BYTES, Reply, err},
    request::ARGUMENT_MEMORY,
};
use crate::budget::{Account, Charge, KEY_OVERHEAD};

/// The access of one connection to the store. Its errors are replies.
pub(super) struct Executor {
    context: Arc<Context>,
    pub(super) account: Arc<Account>,
    /// The writes whose outcomes are unknown. The gateway's budget of memory bounds them.
    unresolved: Vec<UnknownWrite>,
    late: Option<LateWrite>,
}

/// A write that was answered at its deadline, and is still running. No later command runs before it has ended.
struct LateWrite {
    /// Returns the write's error, if it has one.
    task: JoinHandle<Option<Error>>,
    keys: Vec<Bytes>,
}

/// A transaction that has timed out, with the keys that it may write. Of a script, these are its `KEYS`.
struct UnknownWrite {
    handle: TxnHandle,
    keys: BTreeSet<Bytes>,
    _charge: Charge,
}

impl UnknownWrite {
    /// Returns the reply to a later command, which this write could overtake.
    fn refusal(&self) -> Reply {
        try_again(&format!(
            "the outcome of the earlier transaction {} is still unknown",
            self.handle
        ))
    }
}

impl Executor {
    pub(super) fn new(context: Arc<Context>, account: Arc<Account>) -> Self {
        Self { context, account, unresolved: Vec::new(), late: None }
    }

    /// Runs the first blocks of `job` as one transaction. Returns for each what
    /// `EXEC` would reply: an array, an error, or nil if a watched key has changed.
    ///
    /// Returns nothing if several blocks were not applied, and an outage has become known meanwhile.
    /// The caller runs them again, and then only those fail that need the group which is down.
    pub(super) async fn run(&mut self, mut job: Job, deadline: Deadline) -> Vec<Reply> {
        let was_a_group_down = self.account.outages().is_a_group_down();
        if was_a_group_down || !self.unresolved.is_empty() {
            // A block that may be refused runs alone, or the rest of its pipeline would fail with it.
            let count =
                job.blocks.iter().take_while(|block| self.check_block(block).is_ok()).count();
            job.blocks.truncate(count.max(1));
        }

        let count = job.blocks.len();
        let result = match self.run_in_direct_form(&job, deadline).await {
            Ok(Some(replies)) => Ok(replies),
            Ok(None) => Box::pin(self.run_in_general_form(job, deadline)).await,
            Err(error) => Err(error),
        };
        let replies = result.unwrap_or_else(|error| vec![error; count]);

        let is_new_outage = !was_a_group_down && self.account.outages().is_a_group_down();
        if count > 1 && is_new_outage && replies.iter().all(is_try_again) {
            return Vec::new();
        }
        replies
    }

    /// Returns `None` if the job needs the general form, and nothing is applied.
    async fn run_in_direct_form(
        &mut self,
        job: &Job,
        deadline: Deadline,
    ) -> Result<Option<Vec<Reply>>, Reply> {
        let mut batch = Batch::default();
        let mut commands = Vec::new();
        for (key, version) in &job.watched {
            batch.body.compares.push((key.clone(), Compare::Version(*version)));
        }
        for step in job.blocks.iter().flatten() {
            match step {
                Step::Command(command) if batch.add(command) => commands.push(command),
                _ => return Ok(None),
            }
        }

        let Some(results) = self.run_direct(&batch.body, deadline).await? else { return Ok(None) };

        // The writes have been applied, so a failure to get the time must not say "not applied".
        // Libraries raise the first error of a transaction, and the caller must not repeat this one.
        let now = deadline.limit(self.time_for(&batch, &results)).await;
        let mut now = now.unwrap_or_else(|| Err(too_late()));
        let has_multi = job.blocks.iter().any(|block| block.len() > 1);
        if now.is_err() && has_multi && batch.body.ops.iter().any(|(_, op)| !op.is_read_only()) {
            now = Err(Reply::Error("UNKNOWN applied, but the group's time is not known".into()));
        }

        let mut replies = batch.replies(commands.into_iter(), results, &now).into_iter();
        let mut block_replies = Vec::with_capacity(job.blocks.len());
        for block in &job.blocks {
            block_replies.push(Reply::Array(replies.by_ref().take(block.len()).collect()));
        }
        Ok(Some(block_replies))
    }

    /// Runs the job in a queue, and returns the replies of those of its blocks that have run.
    async fn run_in_general_form(
        &mut self,
        job: Job,
        deadline: Deadline,
    ) -> Result<Vec<Reply>, Reply> {
        let client = self.client(deadline).await?;
        self.check_keys(job.watched.keys())?;
        for block in &job.blocks {
            self.check_block(block)?;
        }

        // The queue takes the job, but after a timeout the keys of the blocks that have run are
        // needed.
        let writes_of = |block: &Block| block.iter().flat_map(Step::writes).collect::<Vec<_>>();
        let mut writes: Vec<_> = job.blocks.iter().map(writes_of).collect();
        let is_delete = |block: &Block| matches!(block[..], [Step::Command(Command::Del(_))]);
        let deletes: Vec<bool> = job.blocks.iter().map(is_delete).collect();
        let ticket = self.context.queues.add(job, Arc::clone(&self.account), client, deadline);
        let Some(outcomes) = deadline.limit(ticket.outcomes()).await else {
            if ticket.withdraw() {
                return Err(too_late());
            }
            let error = async move {
                ticket.outcomes().await.into_iter().find_map(|outcome| match outcome {
                    Err(Failure::Store(error)) => Some(error),
                    _ => None,
                })
            };
            return Err(self.leave_running(error, writes.concat()));
        };
        writes.truncate(outcomes.len());

        let replies = outcomes.into_iter().zip(deletes).map(|(outcome, is_delete)| match outcome {
            Ok(reply) => reply,
            Err(Failure::Store(Error::Store(error @ datastore::Error::NoSpace(_))))
                if is_delete =>
            {
                Reply::Error(format!("OOM {error}; {}", delete_refused_hint("FLUSHDB")))
            }
            Err(Failure::Store(error)) => self.write_failure(error, writes.iter().flatten()),
            Err(Failure::Busy(busy)) => busy.into(),
        });
        Ok(replies.collect())
    }

    /// Runs a minitransaction. Returns `None` if it was refused for its content or its size.
    pub(super) async fn run_direct(
        &mut self,
        body: &MiniTransaction,
        deadline: Deadline,
    ) -> Result<Option<Vec<OpResult>>, Reply> {
        if body.keys().next().is_none() {
            return Ok(Some(Vec::new()));
        }
        let mut client = self.client(deadline).await?;
        self.check_transaction(body)?;

        let key_bytes: usize = body.keys().map(|key| key.len() + KEY_OVERHEAD).sum();
        let op_bytes: usize = body.ops.iter().map(|(_, op)| op.size()).sum();
        let read_count = body.ops.iter().filter(|(_, op)| op.is_read_only()).count();
        let permit = self.account.store_permit(read_count, key_bytes + op_bytes);
        let permit = deadline.limit(permit).await.ok_or_else(too_late)??;
        // The outage may have been noticed during the wait for the permit.
        self.check_transaction(body)?;
        if deadline.is_near() {
            return Err(too_late());
        }
        if let Some(retry_time) = deadline.retry_time() {
            client = client.with_timeout(RETRY_TIME);
            client.timeout = retry_time;
        }

        let written = || body.ops.iter().filter(|(_, op)| !op.is_read_only()).map(|(key, _)| key);
        let is_read = body.compares.is_empty() && read_count == body.ops.len();
        let result = if is_read {
            let reads = deadline.limit(client.get_many(body.keys().cloned().collect())).await;
            reads.ok_or_else(too_late)?.map(|reads| reads.into_iter().map(OpResult::Read).collect())
        } else {
            let body = body.clone();
            let mut write = Box::pin(permit.run(async move { client.txn(body).await }));
            let Some(result) = deadline.limit(&mut write).await else {
                let error = async { write.await.err() };
                return Err(self.leave_running(error, written().cloned().collect()));
            };
            result
        };

        match result {
            Ok(results) => Ok(Some(results)),
            Err(error) if is_refused_for_content(&error) => Ok(None),
            Err(error) if is_read => Err(not_applied(error)),
            Err(error) => Err(self.write_failure(error, written())),
        }
    }

    /// Deletes the keys of one page of a listing.
    pub(super) async fn delete_listed(
        &mut self,
        store: &datastore::Client,
        listed: Vec<(Bytes, Version)>,
    ) -> Result<(), Reply> {
        let client = self.client(Deadline::NONE).await?;
        self.check_keys(listed.iter().map(|(key, _)| key))?;
        let bytes = listed.iter().map(|(key, _)| key.len() + KEY_OVERHEAD).sum();
        let _permit = self.account.store_permit(0, bytes).await?;

        let left = Box::pin(store.delete_listed(listed))
            .await
            .map_err(|error| not_applied(error.into()))?;
        if left.is_empty() {
            return Ok(());
        }
        let ops = left.iter().map(|key| (key.clone(), Op::Delete)).collect();
        match Box::pin(client.txn(MiniTransaction { compares: Vec::new(), ops })).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.write_failure(error, left.iter())),
        }
    }

    /// Lets a write of `keys` run on after its deadline, and returns its reply.
    fn leave_running(
        &mut self,
        error: impl Future<Output = Option<Error>> + Send + 'static,
        keys: Vec<Bytes>,
    ) -> Reply {
        self.late = Some(LateWrite { task: tokio::spawn(error), keys });
        Reply::Error("UNKNOWN may have been applied: no answer before the timeout".to_owned())
    }

    /// Returns the group's time if the replies of `batch` depend on it, and otherwise 0.
    async fn time_for(&mut self, batch: &Batch, results: &[OpResult]) -> Result<Timestamp, Reply> {
        let Some(key) = batch.time_needed(results) else { return Ok(Timestamp(0)) };

        // The connection holds the values that it has read while it waits for the time.
        let mut value_bytes = 0;
        for result in results {
            if let OpResult::Read(read) = result {
                value_bytes += read.value.as_ref().map_or(0, Bytes::len);
            }
        }
        let _charge = self.account.charge(value_bytes);

        self.client(Deadline::NONE)
            .await?
            .time(key)
            .await
            .map_err(|error| not_applied(error.into()))
    }

    /// Fails if `block` is known to need a group that is down, or a key of an unresolved write.
    fn check_block(&self, block: &Block) -> Result<(), Reply> {
        // Only running a script shows which of its keys it writes.
        let commands = block.iter().filter(|step| matches!(step, Step::Command(_)));
        let writes = commands.flat_map(Step::writes);
        self.account.outages().check_writes(writes).map_err(|error| not_applied(error.into()))?;

        let keys: Vec<Bytes> = block.iter().flat_map(Step::keys).collect();
        self.check_keys(keys.iter())
    }

    /// Fails if `body` needs a group that is down, or a key of an unresolved write.
    fn check_transaction(&self, body: &MiniTransaction) -> Result<(), Reply> {
        self.account
            .outages()
            .check_transaction(body)
            .map_err(|error| not_applied(error.into()))?;
        self.check_order(body.keys())
    }

    /// Fails if reading one of `keys` needs a group that is down, or if an unresolved write may change it.
    fn check_keys<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) -> Result<(), Reply> {
        let outages = self.account.outages();
        outages.check_reads(keys.clone()).map_err(|error| not_applied(error.into()))?;
        self.check_order(keys)
    }

    /// Fails if an unresolved write may change one of `keys`.
    fn check_order<'a>(&self, keys: impl Iterator<Item = &'a Bytes> + Clone) -> Result<(), Reply> {
        for write in &self.unresolved {
            if keys.clone().any(|key| write.keys.contains(key)) {
                return Err(write.refusal());
            }
        }
        Ok(())
    }

    /// Returns the client, after resolving each earlier write that does not need a group which is down.
    pub(super) async fn store(&mut self, deadline: Deadline) -> Result<&datastore::Client, Reply> {
        if let Some(late) = &mut self.late {
            let ended = deadline.limit(&mut late.task).await;
            let ended = ended.ok_or_else(|| try_again("an earlier write is still running"))?;
            let keys = std::mem::take(&mut late.keys);
            self.late = None;
            if let Ok(Some(error)) = ended {
                self.write_failure(error, keys.iter());
            }
        }

        let store =
            self.context.shared.store.as_ref().ok_or_else(|| err("this server has no store"))?;
        let client = deadline.limit(store.client()).await.ok_or_else(too_late)?;
        let client = client.map_err(|error| try_again(&error.to_string()))?;

        let outages = self.account.outages();
        let can_resolve =
            |write: &UnknownWrite| outages.check_shards(&write.handle.participants).is_ok();
        while let Some(index) = self.unresolved.iter().position(can_resolve) {
            let write = &self.unresolved[index];
            let resolved = deadline.limit(client.transactions().resolve(&write.handle)).await;
            if !matches!(resolved, Some(Ok(_))) {
                return Err(write.refusal());
            }
            self.unresolved.remove(index);
        }
        Ok(client.store())
    }

    /// Like [`store`](Self::store), for transactions.
    async fn client(&mut self, deadline: Deadline) -> Result<Client, Reply> {
        Ok(self.store(deadline).await?.txn2pc().clone())
    }

    /// Returns the reply to a failed write of `keys`, and remembers the write if it may still take effect.
    fn write_failure<'a>(&mut self, error: Error, keys: impl Iterator<Item = &'a Bytes>) -> Reply {
        let (Error::OutcomeUnknown(handle) | Error::Forgotten(handle)) = error else {
            return not_applied(error);
        };
        let cause = format!("no answer before the timeout; transaction {handle}");

        // All blocks of a transaction fail with the same handle.
        if self.unresolved.last().is_none_or(|last| last.handle != handle) {
            // The keys are copied, so that they do not keep their requests in memory.
            let keys: BTreeSet<_> = keys.map(|key| Bytes::copy_from_slice(key)).collect();
            let bytes: usize = keys.iter().map(|key| key.len() + ARGUMENT_MEMORY).sum();
            let _charge = self.account.charge(size_of::<UnknownWrite>() + bytes);
            self.unresolved.push(UnknownWrite { handle, keys, _charge });
        }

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

/// Returns the reply to a request that has reached its deadline, and has written nothing.
pub(super) fn too_late() -> Reply {
    try_again("the store or this node is too slow to answer before a library would give up")
}

pub(super) fn is_try_again(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(error) if error.starts_with("TRYAGAIN"))
}

fn try_again(cause: &str) -> Reply {
    Reply::Error(format!("TRYAGAIN not applied: {}", cause.trim_start_matches("not applied: ")))
}
