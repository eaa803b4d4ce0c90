//! Queues the commands that read keys before they write, so that those for one key share a transaction.
//!
//! Suppose that ten connections of one user send `INCR k`. As ten [transactions](super::transaction), nine
//! would conflict, and each would take a round of consensus. The queue of `k` instead reads the key once,
//! runs the ten commands one after another, and commits once. That is strictly serializable, because each
//! command has arrived before the reads are made or validated, and none is answered before the commit.
//!
//! A queue holds [jobs](Job), at most one of each connection. A job has [blocks](Block), each of which
//! must be atomic, and a block has [steps](Step): commands and scripts.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use datastore::Version;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use txn2pc::{Client, Error, Txn};

use super::{
    command::Command,
    pipeline::{Deadline, RETRY_TIME},
    reply::Reply,
    script::{self, Scripts},
    transaction::{ReadMode, Transaction},
};
use crate::{
    budget::{Account, Busy, KEY_OVERHEAD, MAX_WAIT, Permit, UserName},
    outages::is_refusal,
};

/// The number of a job's first keys by which it finds a queue.
const MAX_QUEUE_KEYS: usize = 16;
/// The most blocks that share a transaction.
const MAX_SHARED_BLOCKS: usize = 256;
/// The size of requests, and of replies, at which a transaction takes no more blocks, in bytes.
const MAX_SHARED_BYTES: usize = 512 << 10;
/// The running time at which a transaction takes no more blocks, so that slow blocks cause no timeout.
const MAX_SHARED_DURATION: Duration = Duration::from_millis(50);
/// The running time at which a block other than the first is undone and left to the next transaction.
const DEFER_AFTER: Duration = Duration::from_millis(500);
/// The size up to which a commit takes no permit, in bytes. Other transactions may hold all permits while
/// they wait for the locks that this commit releases.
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

/// What `EXEC` would reply for each block of a job that has run. These are the job's first blocks, and
/// there is at least one.
type Outcomes = Vec<Result<Reply, Failure>>;

/// A job in a queue, and the place where its connection waits for the outcomes.
struct Waiter {
    job: Job,
    account: Arc<Account>,
    since: Instant,
    deadline: Deadline,
    outcomes: SetOnce<Outcomes>,
}

/// A connection's hold on its job. A job whose ticket is dropped begins no further attempt.
pub(super) struct Ticket {
    queue: Arc<Queue>,
    waiter: Arc<Waiter>,
}

impl Ticket {
    pub(super) async fn outcomes(&self) -> Outcomes {
        self.waiter.outcomes.wait().await.clone()
    }

    /// Takes the job out of its queue. Returns false, and does nothing, if it is part of the running
    /// transaction.
    pub(super) fn withdraw(&self) -> bool {
        let mut state = self.queue.state.lock();
        if state.attempt.members.iter().any(|member| Arc::ptr_eq(&member.waiter, &self.waiter)) {
            return false;
        }
        state.waiters.retain(|waiter| waiter.as_ptr() != Arc::as_ptr(&self.waiter));
        true
    }
}

/// One block of a transaction.
#[derive(Clone)]
struct Member {
    waiter: Arc<Waiter>,
    /// The index of the block in the waiter's job.
    index: usize,
}

impl Member {
    fn block(&self) -> &Block {
        &self.waiter.job.blocks[self.index]
    }
}

/// The queues that have jobs, each under the keys of its first job.
#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<QueueName, Arc<Queue>>>);

/// A name under which a job finds a queue. Jobs of different users never share a queue.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QueueName {
    user: UserName,
    key: Bytes,
}

impl Queues {
    /// Adds `job` to a queue for one of its keys, or to a new queue.
    pub(super) fn add(
        self: &Arc<Self>,
        job: Job,
        account: Arc<Account>,
        client: Client,
        deadline: Deadline,
    ) -> Ticket {
        // A job with `WATCH` runs alone: versions do not show the writes of the jobs before it.
        let count = if job.watched.is_empty() { MAX_QUEUE_KEYS } else { 0 };
        let keys = job.blocks.iter().flatten().flat_map(Step::reads).take(count);
        let names: Vec<_> = keys.map(|key| QueueName { user: account.user(), key }).collect();
        let waiter = Arc::new(Waiter {
            job,
            account,
            since: Instant::now(),
            deadline,
            outcomes: SetOnce::new(),
        });

        // All tasks are on one thread, so a queue cannot end between two of these statements.
        let found = names.iter().find_map(|name| self.0.lock().get(name).cloned());
        let queue = found.unwrap_or_else(|| self.start_queue(names, client));
        queue.state.lock().waiters.push_back(Arc::downgrade(&waiter));
        Ticket { queue, waiter }
    }

    /// Adds a queue under `names`, with a task that runs its jobs and removes it once it is empty.
    fn start_queue(self: &Arc<Self>, names: Vec<QueueName>, client: Client) -> Arc<Queue> {
        let state = State { max_blocks: MAX_SHARED_BLOCKS, ..State::default() };
        let queue = Arc::new(Queue { client, state: Mutex::new(state) });
        self.0.lock().extend(names.iter().map(|name| (name.clone(), Arc::clone(&queue))));

        let queues = Arc::clone(self);
        let running = Arc::clone(&queue);
        tokio::spawn(async move {
            while running.has_jobs() {
                running.run_transaction().await;
            }
            for name in &names {
                queues.0.lock().remove(name);
            }
        });
        queue
    }
}

/// Jobs that wait for the same keys. The queue runs one transaction at a time.
struct Queue {
    client: Client,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// At most one for each connection. The references are weak, so that an evicted connection frees its job.
    waiters: VecDeque<Weak<Waiter>>,
    /// The most blocks in the next transaction.
    max_blocks: usize,
    /// Whether the latest attempt has written. The next one then locks its keys, so that gateways
    /// take turns instead of conflicting.
    has_written: bool,
    attempt: Attempt,
}

/// What the latest attempt at a transaction leaves for [`Queue::run_transaction`].
///
/// The store's client calls the attempts and commits them. It passes on only the replies, or an error of
/// its own type, so everything else goes through this struct.
#[derive(Default)]
struct Attempt {
    /// The number of blocks whose keys the attempt has read. It may have run fewer.
    chosen: usize,
    /// The attempt's blocks, in their order.
    members: Vec<Member>,
    /// The permit that the attempt holds until its commit has ended.
    permit: Option<Permit>,
    /// Why the gateway has refused the attempt, if it has.
    busy: Option<Busy>,
}

impl Queue {
    /// Drops the jobs that are answered or have waited too long, and returns whether any is left.
    fn has_jobs(&self) -> bool {
        let waiters = &mut self.state.lock().waiters;
        waiters.retain(|waiter| {
            let Some(waiter) = waiter.upgrade() else { return false };
            if waiter.since.elapsed() > MAX_WAIT || waiter.deadline.is_near() {
                let busy = Err(Busy("commands on the same key").into());
                let _ = waiter.outcomes.set(vec![busy; waiter.job.blocks.len()]);
            }
            !waiter.outcomes.initialized()
        });
        !waiters.is_empty()
    }

    /// Returns the least time for retries that a job with a deadline has left.
    fn retry_time(&self) -> Option<Duration> {
        let state = self.state.lock();
        state.waiters.iter().filter_map(|waiter| waiter.upgrade()?.deadline.retry_time()).min()
    }

    /// Runs the first blocks as one transaction, and answers their jobs.
    async fn run_transaction(&self) {
        let mut client = self.client.clone();
        if let Some(retry_time) = self.retry_time() {
            client = client.with_timeout(RETRY_TIME);
            client.timeout = retry_time;
        }
        let result = client.run(|txn| self.attempt(txn)).await;

        let mut state = self.state.lock();
        let Attempt { chosen, members, permit, busy } = std::mem::take(&mut state.attempt);
        drop(permit);
        // After an error has made the transactions smaller, they grow again step by step.
        state.max_blocks = (2 * state.max_blocks).min(MAX_SHARED_BLOCKS);

        let mut outcomes: Outcomes = match result {
            Ok(replies) => replies.into_iter().map(Ok).collect(),
            // No block may fail for what another has done. So the jobs stay in the queue, and the
            // transactions get smaller until the block that causes the error runs alone.
            Err(error) if chosen > 1 && may_be_of_one_block(&error) => {
                state.max_blocks = chosen / 2;
                return;
            }
            Err(error) => {
                let failure = busy.map_or(Failure::Store(error), Failure::Busy);
                vec![Err(failure); members.len()]
            }
        };

        for of_one_job in members.chunk_by(|a, b| Arc::ptr_eq(&a.waiter, &b.waiter)) {
            let job_outcomes = outcomes.drain(..of_one_job.len()).collect();
            let answer = of_one_job[0].waiter.outcomes.set(job_outcomes);
            assert!(answer.is_ok(), "a job is answered once");
        }
    }

    /// Runs the first blocks in `txn`, and returns their replies. The store's client then commits
    /// `txn`, and after a conflict calls this function again.
    async fn attempt(&self, txn: Txn) -> Result<Vec<Reply>, Error> {
        let members = self.choose_members();
        let Some(Member { waiter: first, .. }) = members.first().cloned() else {
            return Ok(Vec::new());
        };

        // The first connection is charged for the transaction's memory.
        let busy = match first.account.until_evicted(self.read_and_execute(txn, members)).await {
            Some(Ok(replies)) => return Ok(replies),
            Some(Err(Failure::Store(error))) => return Err(error),
            Some(Err(Failure::Busy(busy))) => busy,
            None => Busy("large requests"),
        };

        // The error only ends the transaction. `run_transaction` gives the jobs `busy` in its place.
        self.state.lock().attempt.busy = Some(busy);
        Err(Error::Contended)
    }

    /// Makes the first blocks of the queue, as many as may share a transaction, the members of the
    /// present attempt.
    fn choose_members(&self) -> Vec<Member> {
        let mut state = self.state.lock();
        let mut members = Vec::new();
        let mut bytes = 0;
        for waiter in state.waiters.iter().filter_map(Weak::upgrade) {
            let is_first = bytes == 0;
            bytes += waiter.job.bytes;
            let room = state.max_blocks - members.len();
            if room == 0 || (!is_first && bytes > MAX_SHARED_BYTES) {
                break;
            }
            for index in 0..waiter.job.blocks.len().min(room) {
                members.push(Member { waiter: Arc::clone(&waiter), index });
            }
        }

        state.attempt =
            Attempt { chosen: members.len(), members: members.clone(), permit: None, busy: None };
        members
    }

    /// Reads the keys of `members`, executes their blocks, and hands the writes to `txn`.
    async fn read_and_execute(
        &self,
        txn: Txn,
        mut members: Vec<Member>,
    ) -> Result<Vec<Reply>, Failure> {
        let first = Arc::clone(&members[0].waiter);
        let account = &first.account;
        let watched = &first.job.watched;
        let mut transaction = Transaction::new(txn, account);

        let mut keys = known_reads(&members);
        keys.extend(watched.keys().cloned());
        // A key that an outage has locked for reading can be read only without a lock.
        let can_lock = account.outages().check_writes(&keys).is_ok();
        let should_lock = can_lock && self.state.lock().has_written;
        let mode = if should_lock { ReadMode::Locking } else { ReadMode::Plain };

        let key_bytes = keys.iter().map(|key| key.len() + KEY_OVERHEAD).sum();
        let read_permit = account.store_permit(keys.len(), key_bytes).await?;
        transaction.load(keys, mode).await?;
        if should_lock {
            // More jobs have arrived during the wait for the lock. They may use a read from before
            // their arrival only because a locking read is always validated.
            members = self.choose_members();
            transaction.load(known_reads(&members), ReadMode::Locking).await?;
        }
        if !transaction.has_versions(watched).await? {
            return Ok(vec![Reply::NilArray]);
        }
        drop(read_permit);

        let has_scripts = steps(&members).any(|step| matches!(step, Step::Script(_)));
        let (transaction, replies) = if has_scripts {
            let work = execute(transaction, members, None);
            Scripts::on_thread(account, || futures_executor::block_on(work)).await??
        } else {
            execute(transaction, members, Some(Arc::clone(account))).await?
        };

        self.prepare_commit(transaction, replies.len(), account).await?;
        Ok(replies)
    }

    /// Hands the writes of the first `block_count` blocks to the store's transaction, if they may commit.
    async fn prepare_commit(
        &self,
        transaction: Transaction,
        block_count: usize,
        account: &Arc<Account>,
    ) -> Result<(), Failure> {
        // A script may have written keys that it has not declared.
        let written = transaction.keyspace.changes().map(|(key, _)| key);
        account.outages().check_writes(written).map_err(Error::from)?;
        let commit_permit = if transaction.bytes() > SMALL_COMMIT_BYTES {
            let bytes = transaction.bytes() + transaction.keyspace.key_count() * KEY_OVERHEAD;
            Some(account.store_permit(0, bytes).await?)
        } else {
            None
        };

        // The blocks that have not run are left to a later transaction.
        let mut state = self.state.lock();
        state.attempt.members.truncate(block_count);
        state.attempt.permit = commit_permit;
        state.has_written = transaction.keyspace.changes().next().is_some();
        transaction.finish();
        Ok(())
    }
}

fn steps(members: &[Member]) -> impl Iterator<Item = &Step> {
    members.iter().flat_map(Member::block)
}

/// Returns the keys that `members` are known to read before they run.
fn known_reads(members: &[Member]) -> Vec<Bytes> {
    steps(members).flat_map(Step::reads).collect()
}

/// Executes the first blocks, and returns their replies.
///
/// A script blocks its thread, so a transaction with a script runs on a thread of its own. Any other runs
/// on the gateway's thread. There the work counts for the account `paced`, and pauses so that other
/// connections get their turns.
async fn execute(
    mut transaction: Transaction,
    members: Vec<Member>,
    paced: Option<Arc<Account>>,
) -> Result<(Transaction, Vec<Reply>), Error> {
    let mut block_replies = Vec::new();
    let started_at = Instant::now();
    for member in members {
        let before = transaction.keyspace.checkpoint();
        let is_first = block_replies.is_empty();
        let deadline = started_at + if is_first { script::MAX_DURATION } else { DEFER_AFTER };
        let is_deferred = || !is_first && Instant::now() > deadline;

        let mut step_replies = Vec::new();
        for step in member.block() {
            if is_deferred() {
                break;
            }
            let reply = match step {
                Step::Command(command) => transaction.call(command).await?,
                Step::Script(call) => call.run(&mut transaction, deadline)?,
            };
            transaction.reply_bytes += reply.size();
            transaction.check_size()?;
            step_replies.push(reply);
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

        block_replies.push(Reply::Array(step_replies));
        if transaction.reply_bytes > MAX_SHARED_BYTES || started_at.elapsed() > MAX_SHARED_DURATION
        {
            break;
        }
    }
    Ok((transaction, block_replies))
}

/// Returns whether a transaction without one of its blocks might not get `error`.
fn may_be_of_one_block(error: &Error) -> bool {
    is_refused_for_content(error)
        || is_refusal(error)
        || matches!(error, Error::Store(net::ClientError::Unavailable(_)))
}

/// Returns whether a transaction was refused for what it contains. Nothing was applied, and a transaction
/// with only some of its blocks might succeed.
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
