//! Runs jobs in the general form. Those of one user that wait for the same key share a transaction.
//!
//! Apart, all but one of them would conflict, and each would take a round of consensus. Together they
//! run one after another, and commit at one moment. That is strictly serializable, because no job is
//! answered before the commit, and each has arrived before the reads are made or validated.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use datastore::Version;
use tokio::sync::SetOnce;
use txn2pc::{Client, Error, Txn};

use super::{
    command::Command,
    reply::Reply,
    script::{self, Scripts},
    transaction::Transaction,
};
use crate::{
    budget::{Account, Busy, KEY_OVERHEAD, MAX_WAIT, Permit, UserName},
    mutex::lock,
    outages::is_refusal,
};

/// The number of a job's first keys by which it finds a queue.
const MAX_QUEUE_KEYS: usize = 16;
/// The most blocks that share a transaction.
const MAX_SHARED_BLOCKS: usize = 256;
/// The size of requests, and of replies, at which a transaction takes no more blocks, in bytes.
const MAX_SHARED_BYTES: usize = 512 << 10;
/// The running time at which it takes no more blocks, so that slow ones do not add up to a timeout.
const MAX_SHARED_DURATION: Duration = Duration::from_millis(50);
/// The running time at which a block other than the first is undone and left to the next transaction.
const DEFER_AFTER: Duration = Duration::from_millis(500);
/// The size up to which a commit takes no permit, in bytes. All may be held by those who wait for its locks.
const SMALL_COMMIT_BYTES: usize = 16 << 10;

/// A part of a [`Block`].
pub(super) enum Step {
    Command(Command),
    Script(script::Call),
}

/// What must be atomic: one command or script, or all between `MULTI` and `EXEC`.
pub(super) type Block = Vec<Step>;

/// The keys of `WATCH`, with the versions that they had.
pub(super) type Watched = BTreeMap<Bytes, Version>;

/// The blocks that one connection has sent in a row.
#[derive(Default)]
pub(super) struct Job {
    pub(super) blocks: Vec<Block>,
    /// Empty unless there is only one block.
    pub(super) watched: Watched,
    /// The size of its requests, in bytes.
    pub(super) bytes: usize,
}

/// The reason why a block has no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Busy(#[from] Busy),
}

/// For each of a job's first blocks, and at least one, what `EXEC` would reply. The rest has not run.
type Outcomes = Vec<Result<Reply, Failure>>;

struct Waiter {
    job: Job,
    account: Arc<Account>,
    since: Instant,
    outcomes: SetOnce<Outcomes>,
}

/// The blocks of one transaction in their order, each as an index into a job.
type Members = Vec<(Arc<Waiter>, usize)>;

/// The queues that have jobs, each under the keys of its first job.
#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<(UserName, Bytes), Arc<Queue>>>);

impl Queues {
    pub(super) async fn run(
        self: &Arc<Self>,
        job: Job,
        account: Arc<Account>,
        client: Client,
    ) -> Outcomes {
        // A job with `WATCH` runs alone: versions do not show the writes of the jobs before it.
        let count = if job.watched.is_empty() { MAX_QUEUE_KEYS } else { 0 };
        let keys = job.blocks.iter().flatten().flat_map(Step::reads).take(count);
        let names: Vec<_> = keys.map(|key| (account.user(), key)).collect();
        let waiter =
            Arc::new(Waiter { job, account, since: Instant::now(), outcomes: <_>::default() });
        let found = names.iter().find_map(|name| lock(&self.0).get(name).cloned());
        // All tasks are on one thread, so a queue cannot end between two of these statements.
        let queue = found.unwrap_or_else(|| {
            let state = State { max_blocks: MAX_SHARED_BLOCKS, ..State::default() };
            let queue = Arc::new(Queue { client, state: state.into() });
            lock(&self.0).extend(names.iter().map(|name| (name.clone(), Arc::clone(&queue))));
            let queues = Arc::clone(self);
            let running = Arc::clone(&queue);
            tokio::spawn(async move {
                while running.has_jobs() {
                    running.run_transaction().await;
                }
                for name in &names {
                    lock(&queues.0).remove(name);
                }
            });
            queue
        });
        lock(&queue.state).waiters.push_back(Arc::downgrade(&waiter));
        waiter.outcomes.wait().await.clone()
    }
}

struct Queue {
    client: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// At most one for each connection. They are weak, so that an evicted one frees its job.
    waiters: VecDeque<Weak<Waiter>>,
    max_blocks: usize,
    /// Whether the latest attempt has written. The next one then locks its keys, so that gateways
    /// take turns instead of conflicting.
    has_written: bool,
    /// The number of blocks whose keys the latest attempt has read. It may have run fewer.
    chosen: usize,
    /// The blocks of the latest attempt, its permit for the commit, and why it has got no turn.
    members: Members,
    permit: Option<Permit>,
    busy: Option<Busy>,
}

impl Queue {
    /// Drops the jobs that are answered or have waited too long, and returns whether any is left.
    fn has_jobs(&self) -> bool {
        let waiters = &mut lock(&self.state).waiters;
        waiters.retain(|waiter| {
            let Some(waiter) = waiter.upgrade() else { return false };
            if waiter.since.elapsed() > MAX_WAIT {
                let busy = Err(Busy("commands on the same key").into());
                let _ = waiter.outcomes.set(vec![busy; waiter.job.blocks.len()]);
            }
            !waiter.outcomes.initialized()
        });
        !waiters.is_empty()
    }

    /// Runs the first blocks as one transaction, and answers their jobs.
    async fn run_transaction(&self) {
        let result = self.client.run(|txn| self.attempt(txn)).await;
        let mut state = lock(&self.state);
        let members = std::mem::take(&mut state.members);
        let busy = state.busy.take();
        (state.permit, state.max_blocks) = (None, (2 * state.max_blocks).min(MAX_SHARED_BLOCKS));
        let mut outcomes: Outcomes = match result {
            Ok(replies) => replies.into_iter().map(Ok).collect(),
            // No block may fail for what another has done.
            Err(error)
                if state.chosen > 1 && (is_refused_for_content(&error) || is_refusal(&error)) =>
            {
                return state.max_blocks = state.chosen / 2;
            }
            Err(error) => vec![Err(busy.map_or(error.into(), Failure::Busy)); members.len()],
        };
        for blocks in members.chunk_by(|a, b| Arc::ptr_eq(&a.0, &b.0)) {
            let answer = blocks[0].0.outcomes.set(outcomes.drain(..blocks.len()).collect());
            assert!(answer.is_ok(), "a job is answered once");
        }
    }

    async fn attempt(&self, txn: Txn) -> Result<Vec<Reply>, Error> {
        let members = self.choose_members();
        let Some((first, _)) = members.first().cloned() else { return Ok(Vec::new()) };
        // The first connection is charged for the transaction's memory.
        let result = first.account.until_evicted(self.read_and_execute(txn, members)).await;
        result.unwrap_or(Err(Busy("large requests").into())).map_err(|failure| match failure {
            Failure::Store(error) => error,
            Failure::Busy(busy) => {
                lock(&self.state).busy = Some(busy);
                Error::Contended // Ends the transaction. Its jobs get `busy`.
            }
        })
    }

    fn choose_members(&self) -> Members {
        let mut state = lock(&self.state);
        let mut bytes = 0;
        let waiters = state.waiters.iter().filter_map(Weak::upgrade).take_while(|waiter| {
            let is_first = bytes == 0;
            bytes += waiter.job.bytes;
            is_first || bytes <= MAX_SHARED_BYTES
        });
        let blocks = waiters.flat_map(|it| (0..it.job.blocks.len()).map(move |n| (it.clone(), n)));
        state.members = blocks.take(state.max_blocks).collect();
        state.chosen = state.members.len();
        state.permit = None;
        state.busy = None;
        state.members.clone()
    }

    async fn read_and_execute(
        &self,
        txn: Txn,
        mut members: Members,
    ) -> Result<Vec<Reply>, Failure> {
        let Waiter { account, job: Job { watched, .. }, .. } = &*Arc::clone(&members[0].0);
        let mut transaction = Transaction::new(txn, account);
        let reads = |members: &Members| steps(members).flat_map(Step::reads).collect::<Vec<_>>();
        let mut keys = reads(&members);
        keys.extend(watched.keys().cloned());
        // A key that an outage has locked for reading can be read only without a lock.
        let can_lock = account.outages().check_writes(&keys).is_ok();
        let should_lock = can_lock && lock(&self.state).has_written;
        let bytes = keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum();
        let permit = account.store_permit(keys.len(), bytes).await?;
        transaction.load(keys, should_lock).await?;
        if should_lock {
            // More jobs have arrived during the wait for the lock. They may use a read from before
            // their arrival only because a locking read is always validated.
            members = self.choose_members();
            transaction.load(reads(&members), true).await?;
        }
        if !transaction.has_versions(watched).await? {
            return Ok(vec![Reply::NilArray]);
        }
        drop(permit);
        let has_scripts = steps(&members).any(|step| matches!(step, Step::Script(_)));
        let work = execute(transaction, members, (!has_scripts).then(|| Arc::clone(account)));
        let (transaction, replies) = if has_scripts {
            Scripts::on_thread(account, || futures_executor::block_on(work)).await??
        } else {
            work.await?
        };
        // A script may have written keys that it has not declared.
        let written = transaction.keyspace.changes().map(|(key, _)| key);
        account.outages().check_writes(written).map_err(Error::from)?;
        let permit = match transaction.size() {
            (_, ..=SMALL_COMMIT_BYTES) => None,
            (keys, bytes) => Some(account.store_permit(0, bytes + keys * KEY_OVERHEAD).await?),
        };
        let mut state = lock(&self.state);
        state.members.truncate(replies.len());
        state.has_written = transaction.finish();
        state.permit = permit;
        Ok(replies)
    }
}

fn steps(members: &Members) -> impl Iterator<Item = &Step> {
    members.iter().flat_map(|(waiter, index)| &waiter.job.blocks[*index])
}

/// Executes the first blocks, and returns their replies. A script blocks the thread. On the gateway's
/// own thread, the work takes turns on the account `paced`.
async fn execute(
    mut transaction: Transaction,
    members: Members,
    paced: Option<Arc<Account>>,
) -> Result<(Transaction, Vec<Reply>), Error> {
    let mut all = Vec::new();
    let started_at = Instant::now();
    for (waiter, index) in members {
        let before = transaction.keyspace.checkpoint();
        let mut replies = Vec::new();
        let is_first = all.is_empty();
        let deadline = started_at + if is_first { script::MAX_DURATION } else { DEFER_AFTER };
        let is_deferred = || !is_first && Instant::now() > deadline;
        for step in waiter.job.blocks[index].iter().take_while(|_| !is_deferred()) {
            let reply = match step {
                Step::Command(command) => transaction.call(command).await?,
                Step::Script(call) => call.run(&mut transaction, deadline)?,
            };
            transaction.reply_bytes += reply.size();
            transaction.check_size()?;
            replies.push(reply);
            if let Some(account) = &paced {
                account.pace(transaction.keyspace.value_bytes(&step.reads())).await;
            }
        }
        // Three kinds of block must begin a new transaction. A slow one would use up the timeout of
        // those before it. A listing would miss their writes. And a key that is created and deleted
        // in one transaction keeps its version, which `WATCH` would miss.
        let has_listed = transaction.end_block();
        if is_deferred()
            || (has_listed && before.changes().next().is_some())
            || transaction.keyspace.has_deleted_write_of(&before)
        {
            transaction.keyspace = before;
            break;
        }
        all.push(Reply::Array(replies));
        if transaction.reply_bytes > MAX_SHARED_BYTES || started_at.elapsed() > MAX_SHARED_DURATION
        {
            break;
        }
    }
    Ok((transaction, all))
}

/// Returns whether a transaction was not applied, but a part of it might be.
pub(super) fn is_refused_for_content(error: &Error) -> bool {
    use net::ClientError::{NoSpace, NoTime, ReplyTooLarge};
    matches!(
        error,
        Error::Aborted(_) | Error::TooLarge | Error::Store(ReplyTooLarge | NoSpace(_) | NoTime)
    )
}

impl Step {
    /// Returns the keys that the step is known to read or write.
    pub(super) fn keys(&self) -> Vec<Bytes> {
        match self {
            Self::Command(command) => command.keys(),
            Self::Script(call) => call.declared_keys(),
        }
    }

    /// Returns those of its [`keys`](Self::keys) that the step may write.
    pub(super) fn writes(&self) -> Vec<Bytes> {
        match self {
            Self::Command(Command::Read(..) | Command::MGet(_) | Command::Exists(_)) => Vec::new(),
            Self::Command(Command::Copy { to, .. }) => vec![to.clone()],
            _ => self.keys(),
        }
    }

    /// Returns the keys that the step is known to read.
    fn reads(&self) -> Vec<Bytes> {
        match self {
            Self::Command(command) => command.reads(),
            Self::Script(call) => call.declared_keys(),
        }
    }
}
