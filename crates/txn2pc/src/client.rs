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
    Answer, Birth, Body, Connections, Failure, MAX_OPERATIONS, MAX_PARTICIPANTS, Op, Out, Question,
    Seen, ShardId, ShardMap, TxnId,
    clerk::{Parcel, Said},
};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    AckAt, Coordinator, Driven, Look, Outcome, Receipt, Resolver, Ruling, Snapshot, server::carry,
};

/// A transaction has at most so many bytes, over all groups.
pub const MAX_BYTES: usize = 2 << 20;
/// How long after its time is up a transaction may take to be stopped.
const STOPPING: Duration = Duration::from_secs(1);
/// How long to wait before the next attempt, at first and at most.
pub(crate) const BACKOFF: (Duration, Duration) =
    (Duration::from_millis(1), Duration::from_millis(64));
/// For how many finished transactions with an unknown outcome a client keeps the number open.
pub const MAX_UNKNOWN: usize = 64;
/// How often a client tries to replace its id when such a transaction has finished.
const RENAME_ATTEMPTS: u32 = 3;
/// How long [`Client::quiet`] waits at most.
const QUIET: Duration = Duration::from_secs(5);

/// Why a client could not say *done*.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// It may have happened, or may still.
    #[error("it may or may not have happened: no answer came in time; ask how {0} ended")]
    Unknown(Receipt),
    /// It is over, and how is forgotten: its client was taken for dead meanwhile.
    #[error("{0} is over, and forgotten: its client id has expired")]
    Forgotten(Receipt),
    /// It certainly did not happen, and why.
    #[error("it did not happen: {0}")]
    Aborted(Failure),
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
    pub budget: Duration,
    /// When it is acknowledged.
    pub ack_at: AckAt,
}

struct Shared {
    rng: Mutex<Rng>,
    /// How many transactions are being brought to their end.
    busy: watch::Sender<usize>,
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
        Self::over(shardkv::Client::new(connections, seed), seed)
    }

    /// The same client as `store`, under the same name.
    #[must_use]
    pub fn over(store: shardkv::Client, seed: u64) -> Self {
        let shared = Shared {
            rng: Mutex::new(Rng::new(seed ^ 0x7C0)),
            busy: watch::Sender::new(0),
            unknown: Mutex::default(),
        };
        let budget = store.budget;
        Self { store, shared: Arc::new(shared), budget, ack_at: AckAt::default() }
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
    pub async fn txn(&self, body: Body) -> Result<Vec<Out>, Error> {
        self.txn_of(self.store.birth(), body).await
    }

    /// The same for one that was born earlier.
    fn txn_of(&self, birth: Birth, body: Body) -> BoxFuture<'_, Result<Vec<Out>, Error>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.budget;
            let mut pause = BACKOFF.0;
            loop {
                match self.attempt(body.clone(), birth, deadline, None).await {
                    Err(Error::Aborted(Failure::Conflict(_) | Failure::Stopped)) => {
                        self.back_off(&mut pause, deadline).await?;
                    }
                    ended => return ended,
                }
            }
        })
    }

    /// Waits for a random time that grows with each call. Fails if `deadline` leaves no room for it.
    pub(crate) async fn back_off(
        &self,
        pause: &mut Duration,
        deadline: Instant,
    ) -> Result<(), Error> {
        if Instant::now() + *pause >= deadline {
            return Err(Error::Contended);
        }
        let length = lock(&self.shared.rng).between(Duration::ZERO, *pause);
        *pause = (*pause * 2).min(BACKOFF.1);
        sleep(length).await;
        Ok(())
    }

    /// One attempt, under its own number or this one.
    pub(crate) async fn attempt(
        &self,
        body: Body,
        birth: Birth,
        deadline: Instant,
        mut id: Option<TxnId>,
    ) -> Result<Vec<Out>, Error> {
        let sizes = body.conds.len() + body.ops.len();
        if !(1..=MAX_OPERATIONS).contains(&sizes) || size(&body) > MAX_BYTES {
            id.into_iter().for_each(|id| self.store.close(id));
            return Err(Error::TooLarge);
        }
        loop {
            let named = match id.take() {
                Some(id) if !self.store.is_stale() => id,
                old => {
                    old.into_iter().for_each(|old| self.store.close(old));
                    self.store.open().await?
                }
            };
            let map = self.map().await?;
            let coordinator = Coordinator::new(named, birth, body.clone(), &map, self.ack_at);
            let participants = coordinator.participants().to_vec();
            if participants.len() > MAX_PARTICIPANTS {
                self.store.close(named);
                return Err(Error::TooLarge);
            }
            let receipt = Receipt { id: named, participants };
            let (tell, told) = oneshot::channel();
            self.shared.busy.send_modify(|busy| *busy += 1);
            spawn(Box::pin(self.clone().drive(coordinator, deadline, tell)));
            return match timeout_at(deadline + STOPPING, told).await {
                Ok(Ok(Outcome::Committed(outs))) => Ok(outs),
                Ok(Ok(Outcome::Aborted(Failure::TooLarge))) => Err(Error::TooLarge),
                Ok(Ok(Outcome::Aborted(failure))) => Err(Error::Aborted(failure)),
                Ok(Ok(Outcome::Forgotten)) => {
                    let _ = self.store.rename(named.client).await; // The next one tries again.
                    Err(Error::Forgotten(receipt))
                }
                Ok(Ok(Outcome::Nameless)) => {
                    self.store.rename(named.client).await?;
                    continue;
                }
                _ => Err(Error::Unknown(receipt)),
            };
        }
    }

    pub(crate) async fn map(&self) -> Result<ShardMap, Error> {
        match self.store.map() {
            Some(map) => Ok(map),
            None => Ok(self.store.newest_map().await?),
        }
    }

    /// Whether one transaction may touch all of these keys.
    pub(crate) async fn takes(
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
        tell: oneshot::Sender<Outcome>,
    ) {
        let (id, store) = (coordinator.id(), &self.store);
        let sort = |shards: &[ShardId]| store.sorted(shards);
        let mut under_way = FuturesUnordered::new();
        let (mut hurried, mut in_time, mut tell) = (false, false, Some(tell));
        let mut errands = coordinator.begin(&sort);
        loop {
            under_way.extend(errands.into_iter().map(|errand| carry(store, errand)));
            if let Some(outcome) = coordinator.outcome()
                && let Some(tell) = tell.take()
            {
                let _ = tell.send(outcome.clone());
                in_time = Instant::now() < deadline + STOPPING;
            }
            if coordinator.is_over() {
                break;
            }
            errands = tokio::select! {
                Some((no, heard)) = under_way.next() => coordinator.heard(no, heard, &sort),
                () = sleep_until(deadline), if !hurried => {
                    hurried = true;
                    // As long as this is not over, nothing is forgotten that was done later under the
                    // same name, and there is only so much room for that.
                    let store = store.clone();
                    spawn(Box::pin(async move { drop(store.rename(id.client).await) }));
                    coordinator.hurry(&sort)
                }
            };
        }
        if in_time {
            store.close(id);
        } else {
            spawn(Box::pin(self.clone().keep_outcome(id)));
        }
        self.shared.busy.send_modify(|busy| *busy -= 1);
    }

    /// Leaves the number of a finished transaction open, so that its caller can query the outcome.
    async fn keep_outcome(self, id: TxnId) {
        {
            let mut unknown = lock(&self.shared.unknown);
            unknown.insert(id);
            if unknown.len() > MAX_UNKNOWN
                && let Some(oldest) = unknown.pop_first()
            {
                self.store.close(oldest);
            }
        }
        // The floor of this client id cannot rise any more. The rename at the deadline may have
        // failed, or was skipped because the last reply was ready at the same time.
        for _ in 0..RENAME_ATTEMPTS {
            if self.store.rename(id.client).await.is_ok() {
                break;
            }
        }
    }

    /// Waits until everything that was begun is over in every shard, or for five seconds: whoever ends
    /// his process after that leaves nothing behind that others must wait for.
    pub async fn quiet(&self) {
        let mut busy = self.shared.busy.subscribe();
        // If a group cannot be reached, the others see to what is left.
        let _ = tokio::time::timeout(QUIET, busy.wait_for(|busy| *busy == 0)).await;
    }

    /// The values of these keys, in their order, all as of one moment during the call, wherever they are.
    /// While others write them they are read in a transaction; if they are too large for one, the
    /// read is repeated.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub fn get_many(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Result<Vec<Seen>, Error>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(Vec::new());
            }
            if keys.len() > MAX_OPERATIONS {
                return Err(Error::TooLarge);
            }
            let (birth, deadline) = (self.store.birth(), Instant::now() + self.budget);
            let (mut pause, mut fits) = (BACKOFF.0, self.takes(keys.iter()).await?);
            let outs = loop {
                match self.look(Snapshot::new(keys.clone(), &self.map().await?)).await {
                    Look::Seen(seen) => return Ok(seen),
                    Look::TooMuch => return Err(shardkv::Error::TooMuch.into()),
                    Look::Nothing => return Err(shardkv::Error::Unreachable(String::new()).into()),
                    Look::Restless if fits => {
                        let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                        match self.txn_of(birth, Body { conds: Vec::new(), ops }).await {
                            Err(Error::TooLarge) => fits = false,
                            outs => break outs?,
                        }
                    }
                    Look::Restless => self.back_off(&mut pause, deadline).await?,
                }
            };
            let seen = |out| if let Out::Seen(seen) = out { Some(seen) } else { None };
            Ok(outs.into_iter().filter_map(seen).collect())
        })
    }

    pub(crate) async fn look(&self, mut snapshot: Snapshot) -> Look {
        self.go(&mut snapshot).await;
        snapshot.look().cloned().unwrap_or(Look::Nothing)
    }

    /// Goes for everything that somebody wants, until there is nothing left.
    async fn go(&self, driven: &mut (dyn Driven + Send)) {
        let sort = |shards: &[ShardId]| self.store.sorted(shards);
        let mut under_way = FuturesUnordered::new();
        let mut errands = driven.begin(&sort);
        while !driven.is_over() {
            under_way.extend(errands.into_iter().map(|errand| carry(&self.store, errand)));
            let Some((no, heard)) = under_way.next().await else { return };
            errands = driven.heard(no, heard, &sort);
        }
    }

    /// How a transaction ended, if it has. `None`: no shard knows it: it was never prepared, and may
    /// still be, or everybody has forgotten it.
    ///
    /// # Errors
    ///
    /// If a group cannot be reached.
    pub async fn status(&self, receipt: &Receipt) -> Result<Option<Ruling>, Error> {
        self.ask(receipt, false).await
    }

    /// The same, and it is brought to its end: where it is not prepared, it never will be.
    ///
    /// # Errors
    ///
    /// If a group cannot be reached.
    pub async fn resolve(&self, receipt: &Receipt) -> Result<Option<Ruling>, Error> {
        self.ask(receipt, true).await
    }

    fn ask<'a>(
        &'a self,
        receipt: &'a Receipt,
        fence: bool,
    ) -> BoxFuture<'a, Result<Option<Ruling>, Error>> {
        Box::pin(async move {
            // Whoever says himself which shards have a say in it may err.
            let said = Some(&receipt.participants).filter(|said| !said.is_empty()).cloned();
            let participants = match self.find(receipt.id).await {
                Ok(found) => found.or(said),
                Err(error) => Some(said.ok_or(error)?),
            };
            let Some(participants) = participants else { return Ok(None) };
            let shards = self.map().await?.places.len();
            if participants.iter().any(|shard| usize::from(shard.0) >= shards) {
                return Ok(None);
            }
            let mut resolver = Resolver::new(receipt.id, participants, fence);
            let patience = tokio::time::timeout(self.budget, self.go(&mut resolver));
            let _ = patience.await; // It may know already, and not have told everybody.
            Ok(Some(resolver.ruling().unwrap_or(Ruling::Open)))
        })
    }

    /// The shards of a transaction, if any group knows it.
    async fn find(&self, id: TxnId) -> Result<Option<Vec<ShardId>>, Error> {
        let groups = self.store.newest_map().await?.groups.into_keys();
        let ask = |gid| self.store.bring(Parcel::AskGroup(gid, Question::Find(id)));
        let mut asked: FuturesUnordered<_> = groups.map(ask).collect();
        let mut silent = None;
        while let Some(said) = asked.next().await {
            match said {
                Ok(Said::Answer(Answer::Found(Some(shards)))) => return Ok(Some(shards)),
                Ok(_) => {}
                Err(error) => silent = Some(error),
            }
        }
        silent.map_or(Ok(None), |error| Err(error.into()))
    }
}

/// What a transaction says, in bytes.
fn size(body: &Body) -> usize {
    let ops = body.ops.iter().map(|(key, op)| match op {
        Op::Put(value) | Op::Append(value) => key.len() + value.len(),
        _ => key.len(),
    });
    let conds = body.conds.iter().map(|(key, cond)| match cond {
        shardkv::Cond::Value(value) => key.len() + value.len(),
        _ => key.len(),
    });
    ops.chain(conds).sum()
}
