//! The client: transactions that are tried until they are done or the time is up.
//!
//! The large futures are boxed, so that their code is generated here and not in each calling crate.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use protocol::Rng;
use shardkv::{
    AbortReason, Connections, MAX_OPERATIONS, MAX_PARTICIPANTS, MiniTransaction, Op, OpResult,
    Query, QueryResult, ReadResult, ShardId, ShardMap, StartTimestamp, TxnId,
    clerk::{ShardReply, ShardRequest},
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    AckAt, Coordinator, GlobalTxnStatus, Outcome, RequestDriver, Resolver, SnapshotRead,
    SnapshotReadResult, TxnHandle, server::send_request,
};

/// A transaction has at most so many bytes, over all groups.
pub const MAX_BYTES: usize = 2 << 20;
/// How long after its time is up a transaction may take to be stopped.
const ABORT_GRACE: Duration = Duration::from_secs(1);
/// How long to wait before the next attempt, at first and at most.
pub(crate) const BACKOFF: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(64));
/// For how many finished transactions with an unknown outcome a client keeps the number open.
pub const MAX_UNKNOWN: usize = 64;
/// How often a client tries to replace its id when such a transaction has finished.
const REPLACE_ID_ATTEMPTS: u32 = 3;
/// How long [`Client::drain`] waits at most.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a client could not say *done*.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It may have happened, or may still.
    #[error("it may or may not have happened: no answer came in time; ask how {0} ended")]
    Unknown(TxnHandle),
    /// It is over, and how is forgotten: its client was taken for dead meanwhile.
    #[error("{0} is over, and forgotten: its client id has expired")]
    Forgotten(TxnHandle),
    /// It certainly did not happen, and why.
    #[error("it did not happen: {0}")]
    Aborted(AbortReason),
    /// It certainly did not happen: others were in the way for as long as it was tried.
    #[error("it did not happen: others were in the way for the whole time; try again later")]
    Contended,
    /// It certainly did not happen: it is too large.
    #[error(
        "it did not happen: a transaction has 1 to {MAX_OPERATIONS} conditions and operations over at \
         most {MAX_PARTICIPANTS} shards, and at most {MAX_BYTES} bytes, half of them in one group"
    )]
    TooLarge,
    /// It certainly did not happen: the store could not be reached.
    #[error(transparent)]
    Store(shardkv::Error),
}

impl From<shardkv::Error> for Error {
    fn from(error: shardkv::Error) -> Self {
        match error {
            shardkv::Error::TooLarge => Self::TooLarge,
            error => Self::Store(error),
        }
    }
}

/// One client of a sharded store that does several things at one moment. It may have any number of
/// transactions under way; clones are the same client.
#[derive(Clone)]
pub struct Client {
    pub(crate) store: shardkv::Client,
    shared: Arc<Shared>,
    /// How long a transaction is tried for before it is given up.
    pub timeout: Duration,
    /// When it is acknowledged.
    pub ack_at: AckAt,
}

struct Shared {
    rng: Mutex<Rng>,
    /// How many transactions are being brought to their end.
    unfinished: watch::Sender<usize>,
    /// Finished transactions whose callers may have got [`Error::Unknown`].
    unknown: Mutex<BTreeSet<TxnId>>,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a task. All tasks have one type, so that tokio's task code is generated once.
pub(crate) fn spawn(task: BoxFuture<'static, ()>) {
    tokio::spawn(task);
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        Self::from_store(shardkv::Client::new(connections, seed), seed)
    }

    /// The same client as `store`, under the same name.
    #[must_use]
    pub fn from_store(store: shardkv::Client, seed: u64) -> Self {
        let shared = Shared {
            rng: Mutex::new(Rng::new(seed ^ 0x7C0)),
            unfinished: watch::Sender::new(0),
            unknown: Mutex::default(),
        };
        let timeout = store.timeout;
        Self { store, shared: Arc::new(shared), timeout, ack_at: AckAt::default() }
    }

    /// For single operations, by the same client.
    #[must_use]
    pub fn store(&self) -> &shardkv::Client {
        &self.store
    }

    /// Does all of `body` at one moment, wherever its keys are; or nothing of it. What each operation
    /// was told.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant says whether it may have happened.
    pub async fn txn(&self, body: MiniTransaction) -> Result<Vec<OpResult>, Error> {
        self.txn_started_at(self.store.start_timestamp(), body).await
    }

    /// The same for one that was born earlier.
    fn txn_started_at(
        &self,
        start_ts: StartTimestamp,
        body: MiniTransaction,
    ) -> BoxFuture<'_, Result<Vec<OpResult>, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            let mut backoff = BACKOFF.0;
            loop {
                match self.attempt(body.clone(), start_ts, deadline, None).await {
                    Err(Error::Aborted(AbortReason::Conflict(_) | AbortReason::Preempted)) => {
                        self.back_off(&mut backoff, deadline).await?;
                    }
                    result => return result,
                }
            }
        })
    }

    /// Waits for a random time that grows with each call. Fails if `deadline` leaves no room for it.
    pub(crate) async fn back_off(
        &self,
        backoff: &mut Duration,
        deadline: Instant,
    ) -> Result<(), Error> {
        if Instant::now() + *backoff >= deadline {
            return Err(Error::Contended);
        }
        let delay = lock(&self.shared.rng).between(Duration::ZERO, *backoff);
        *backoff = (*backoff * 2).min(BACKOFF.1);
        sleep(delay).await;
        Ok(())
    }

    /// One attempt, under its own number or this one.
    pub(crate) async fn attempt(
        &self,
        body: MiniTransaction,
        start_ts: StartTimestamp,
        deadline: Instant,
        mut id: Option<TxnId>,
    ) -> Result<Vec<OpResult>, Error> {
        let count = body.compares.len() + body.ops.len();
        if !(1..=MAX_OPERATIONS).contains(&count) || payload_bytes(&body) > MAX_BYTES {
            id.into_iter().for_each(|id| self.store.close_txn(id));
            return Err(Error::TooLarge);
        }
        loop {
            let txn_id = match id.take() {
                Some(id) if !self.store.is_stale() => id,
                old => {
                    old.into_iter().for_each(|old| self.store.close_txn(old));
                    self.store.open_txn().await?
                }
            };
            let map = self.map().await?;
            let coordinator = Coordinator::new(txn_id, start_ts, body.clone(), &map, self.ack_at);
            let participants = coordinator.participants().to_vec();
            if participants.len() > MAX_PARTICIPANTS {
                self.store.close_txn(txn_id);
                return Err(Error::TooLarge);
            }
            let handle = TxnHandle { id: txn_id, participants };
            let (sender, receiver) = oneshot::channel();
            self.shared.unfinished.send_modify(|unfinished| *unfinished += 1);
            spawn(Box::pin(self.clone().drive(coordinator, deadline, sender)));
            return match timeout_at(deadline + ABORT_GRACE, receiver).await {
                Ok(Ok(Outcome::Committed(results))) => Ok(results),
                Ok(Ok(Outcome::Aborted(AbortReason::TooLarge))) => Err(Error::TooLarge),
                Ok(Ok(Outcome::Aborted(reason))) => Err(Error::Aborted(reason)),
                Ok(Ok(Outcome::Forgotten)) => {
                    let _ = self.store.replace_id(txn_id.client).await; // The next one tries again.
                    Err(Error::Forgotten(handle))
                }
                Ok(Ok(Outcome::ClientExpired)) => {
                    self.store.replace_id(txn_id.client).await?;
                    continue;
                }
                _ => Err(Error::Unknown(handle)),
            };
        }
    }

    pub(crate) async fn map(&self) -> Result<ShardMap, Error> {
        match self.store.map() {
            Some(map) => Ok(map),
            None => Ok(self.store.latest_map().await?),
        }
    }

    /// Whether one transaction may touch all of these keys.
    pub(crate) async fn fits_in_txn(
        &self,
        keys: impl ExactSizeIterator<Item = &Bytes>,
    ) -> Result<bool, Error> {
        let (count, map) = (keys.len(), self.map().await?);
        let shards: BTreeSet<ShardId> = keys.map(|key| map.shard_of(key)).collect();
        Ok(count <= MAX_OPERATIONS && shards.len() <= MAX_PARTICIPANTS)
    }

    /// Brings a transaction to its end, whoever still waits for it.
    async fn drive(
        self,
        mut coordinator: Coordinator,
        deadline: Instant,
        sender: oneshot::Sender<Outcome>,
    ) {
        let (id, store) = (coordinator.id(), &self.store);
        let by_owner = |shards: &[ShardId]| store.group_by_owner(shards);
        let mut in_flight = FuturesUnordered::new();
        let (mut is_past_deadline, mut in_time, mut sender) = (false, false, Some(sender));
        let mut requests = coordinator.start(&by_owner);
        loop {
            in_flight.extend(requests.into_iter().map(|outgoing| send_request(store, outgoing)));
            if let Some(outcome) = coordinator.outcome()
                && let Some(sender) = sender.take()
            {
                let _ = sender.send(outcome.clone());
                in_time = Instant::now() < deadline + ABORT_GRACE;
            }
            if coordinator.is_finished() {
                break;
            }
            requests = tokio::select! {
                Some((request_id, result)) = in_flight.next() => coordinator.on_result(request_id, result, &by_owner),
                () = sleep_until(deadline), if !is_past_deadline => {
                    is_past_deadline = true;
                    // As long as this is not over, nothing is forgotten that was done later under the
                    // same name, and there is only so much room for that.
                    let store = store.clone();
                    spawn(Box::pin(async move { drop(store.replace_id(id.client).await) }));
                    coordinator.on_deadline(&by_owner)
                }
            };
        }
        if in_time {
            store.close_txn(id);
        } else {
            spawn(Box::pin(self.clone().keep_outcome(id)));
        }
        self.shared.unfinished.send_modify(|unfinished| *unfinished -= 1);
    }

    /// Leaves the number of a finished transaction open, so that its caller can query the outcome.
    async fn keep_outcome(self, id: TxnId) {
        {
            let mut unknown = lock(&self.shared.unknown);
            unknown.insert(id);
            if unknown.len() > MAX_UNKNOWN
                && let Some(oldest) = unknown.pop_first()
            {
                self.store.close_txn(oldest);
            }
        }
        // The floor of this client id cannot rise any more. The rename at the deadline may have
        // failed, or was skipped because the last reply was ready at the same time.
        for _ in 0..REPLACE_ID_ATTEMPTS {
            if self.store.replace_id(id.client).await.is_ok() {
                break;
            }
        }
    }

    /// Waits until everything that was begun is over in every shard, or for five seconds: whoever ends
    /// his process after that leaves nothing behind that others must wait for.
    pub async fn drain(&self) {
        let mut unfinished = self.shared.unfinished.subscribe();
        // If a group cannot be reached, the others see to what is left.
        let _ =
            tokio::time::timeout(DRAIN_TIMEOUT, unfinished.wait_for(|unfinished| *unfinished == 0))
                .await;
    }

    /// The values of these keys, in their order, all as of one moment during the call, wherever they are.
    /// While others write them they are read in a transaction; if they are too large for one, the
    /// read is repeated.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn get_many(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Result<Vec<ReadResult>, Error>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(Vec::new());
            }
            if keys.len() > MAX_OPERATIONS {
                return Err(Error::TooLarge);
            }
            let (start_ts, deadline) =
                (self.store.start_timestamp(), Instant::now() + self.timeout);
            let (mut backoff, mut fits) = (BACKOFF.0, self.fits_in_txn(keys.iter()).await?);
            let results = loop {
                match self.read_snapshot(SnapshotRead::new(keys.clone(), &self.map().await?)).await
                {
                    SnapshotReadResult::Values(read) => return Ok(read),
                    SnapshotReadResult::TooLarge => {
                        return Err(shardkv::Error::ReplyTooLarge.into());
                    }
                    SnapshotReadResult::Timeout => {
                        return Err(shardkv::Error::Unreachable(String::new()).into());
                    }
                    SnapshotReadResult::Contended if fits => {
                        let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                        match self
                            .txn_started_at(start_ts, MiniTransaction { compares: Vec::new(), ops })
                            .await
                        {
                            Err(Error::TooLarge) => fits = false,
                            results => break results?,
                        }
                    }
                    SnapshotReadResult::Contended => self.back_off(&mut backoff, deadline).await?,
                }
            };
            let read = |result| if let OpResult::Read(read) = result { Some(read) } else { None };
            Ok(results.into_iter().filter_map(read).collect())
        })
    }

    pub(crate) async fn read_snapshot(&self, mut snapshot: SnapshotRead) -> SnapshotReadResult {
        self.run_driver(&mut snapshot).await;
        snapshot.result().cloned().unwrap_or(SnapshotReadResult::Timeout)
    }

    /// Goes for everything that somebody wants, until there is nothing left.
    async fn run_driver(&self, driver: &mut (dyn RequestDriver + Send)) {
        let by_owner = |shards: &[ShardId]| self.store.group_by_owner(shards);
        let mut in_flight = FuturesUnordered::new();
        let mut requests = driver.start(&by_owner);
        while !driver.is_finished() {
            in_flight
                .extend(requests.into_iter().map(|outgoing| send_request(&self.store, outgoing)));
            let Some((request_id, result)) = in_flight.next().await else { return };
            requests = driver.on_result(request_id, result, &by_owner);
        }
    }

    /// How a transaction ended, if it has. `None`: no shard knows it: it was never prepared, and may
    /// still be, or everybody has forgotten it.
    ///
    /// # Errors
    ///
    /// If a group cannot be reached.
    pub async fn status(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, false).await
    }

    /// The same, and it is brought to its end: where it is not prepared, it never will be.
    ///
    /// # Errors
    ///
    /// If a group cannot be reached.
    pub async fn resolve(&self, handle: &TxnHandle) -> Result<Option<GlobalTxnStatus>, Error> {
        self.run_resolver(handle, true).await
    }

    fn run_resolver<'a>(
        &'a self,
        handle: &'a TxnHandle,
        should_fence: bool,
    ) -> BoxFuture<'a, Result<Option<GlobalTxnStatus>, Error>> {
        Box::pin(async move {
            // Whoever says himself which shards have a say in it may err.
            let given = Some(&handle.participants).filter(|given| !given.is_empty()).cloned();
            let participants = match self.find_participants(handle.id).await {
                Ok(found) => found.or(given),
                Err(error) => Some(given.ok_or(error)?),
            };
            let Some(participants) = participants else { return Ok(None) };
            let shards = self.map().await?.assignments.len();
            if participants.iter().any(|shard| usize::from(shard.0) >= shards) {
                return Ok(None);
            }
            let mut resolver = Resolver::new(handle.id, participants, should_fence);
            let run = tokio::time::timeout(self.timeout, self.run_driver(&mut resolver));
            let _ = run.await; // It may know already, and not have told everybody.
            Ok(Some(resolver.status().unwrap_or(GlobalTxnStatus::Undecided)))
        })
    }

    /// The shards of a transaction, if any group knows it.
    async fn find_participants(&self, id: TxnId) -> Result<Option<Vec<ShardId>>, Error> {
        let groups = self.store.latest_map().await?.groups.into_keys();
        let query =
            |gid| self.store.request(ShardRequest::GroupQuery(gid, Query::Participants(id)));
        let mut replies: FuturesUnordered<_> = groups.map(query).collect();
        let mut last_error = None;
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(ShardReply::QueryResult(QueryResult::Participants(Some(shards)))) => {
                    return Ok(Some(shards));
                }
                Ok(_) => {}
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(None), |error| Err(error.into()))
    }
}

/// What a transaction says, in bytes.
fn payload_bytes(body: &MiniTransaction) -> usize {
    let ops = body.ops.iter().map(|(key, op)| match op {
        Op::Put(value) | Op::Append(value) => key.len() + value.len(),
        _ => key.len(),
    });
    let compares = body.compares.iter().map(|(key, compare)| match compare {
        shardkv::Compare::Value(value) => key.len() + value.len(),
        _ => key.len(),
    });
    ops.chain(compares).sum()
}
