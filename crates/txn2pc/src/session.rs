//! Transactions that go step by step: read, think, write, and commit at the end.
//!
//! Nothing is written before the commit, which is a transaction like any other: if what was read is still
//! the same, write this. So whoever is too late loses a try and nothing else.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lockmgr::Token;
use shardkv::{
    Answer, Birth, Body, Cond, Failure, Op, Out, Question, Seen, ShardId, TxnId, Version,
    clerk::{Parcel, Said},
    plan::plan,
};
use tokio::time::Instant;

use crate::{
    Client, Error, Look, Snapshot,
    client::{BACKOFF, lock, spawn},
};

/// Attempts after which what is read is kept from others as well.
const OPTIMISM: u32 = 2;

/// A transaction under way: what it reads, and what it is about to do.
pub struct Txn(Arc<Session>);

/// One that its owner ends himself. Whoever drops it has written nothing.
pub struct OpenTxn(Txn);

impl std::ops::Deref for OpenTxn {
    type Target = Txn;

    fn deref(&self) -> &Txn {
        &self.0
    }
}

struct Session {
    client: Client,
    birth: Birth,
    deadline: Option<Instant>,
    /// Keeps what it reads from being written by others.
    careful: bool,
    work: Mutex<Work>,
}

/// What one has done so far.
#[derive(Default)]
struct Work {
    id: Option<TxnId>,
    taken: BTreeSet<ShardId>,
    /// What others are kept from.
    kept: BTreeSet<Bytes>,
    seen: BTreeMap<Bytes, Seen>,
    /// Keys whose versions were looked at, also where there is nothing.
    exact: BTreeSet<Bytes>,
    ops: Vec<(Bytes, Op)>,
    /// It has seen something that is not so any more.
    stale: bool,
    /// Its owner has decided that nothing is to be written.
    cancelled: bool,
    /// Committed or given up; whoever still has it in his hands comes too late.
    over: bool,
}

/// What is said to whoever comes too late.
const TOO_LATE: Error = Error::Aborted(Failure::Stopped);

impl Client {
    /// Begins a transaction that goes step by step. However long that takes, its commit has as much time
    /// as any other transaction.
    #[must_use]
    pub fn begin(&self) -> OpenTxn {
        self.begin_as(self.store.birth(), None, false)
    }

    fn begin_as(&self, birth: Birth, deadline: Option<Instant>, careful: bool) -> OpenTxn {
        let (client, work) = (self.clone(), Mutex::default());
        OpenTxn(Txn(Arc::new(Session { client, birth, deadline, careful, work })))
    }

    /// Does `work` in a transaction and commits it; if somebody else was faster, all of it again, from
    /// new reads. It keeps its age, and after a few tries it keeps others away from what it reads, so
    /// that its turn comes. Whoever finds that there is nothing to do calls [`Txn::cancel`].
    ///
    /// # Errors
    ///
    /// Those of `work`, which end it at once, and those of the commit: see [`Error`].
    pub async fn run<T, Working>(&self, mut work: impl FnMut(Txn) -> Working) -> Result<T, Error>
    where
        Working: Future<Output = Result<T, Error>>,
    {
        let (birth, deadline) = (self.store.birth(), Instant::now() + self.budget);
        let (mut tries, mut pause) = (0, BACKOFF.0);
        loop {
            let txn = self.begin_as(birth, Some(deadline), tries >= OPTIMISM);
            let worked = work(Txn(Arc::clone(&txn.0.0))).await;
            let ended = match worked {
                Ok(value) => txn.commit().await.map(|_| value),
                Err(_) if txn.work().stale => {
                    txn.abort();
                    Err(TOO_LATE)
                }
                // What it was told because of what it had read counts only if all of that was so.
                Err(error @ Error::Aborted(_)) => match txn.look_back().await {
                    Ok(()) => return Err(error),
                    Err(Error::Aborted(_)) => Err(TOO_LATE),
                    Err(unknown) => return Err(unknown),
                },
                Err(error) => return Err(error),
            };
            match ended {
                Err(Error::Aborted(
                    Failure::Conflict(_) | Failure::Stopped | Failure::Condition(..),
                )) => {
                    tries += 1;
                    self.back_off(&mut pause, deadline).await?;
                }
                ended => return ended,
            }
        }
    }
}

impl Txn {
    /// The value of `key`, with what this transaction is about to do to it.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), self.0.careful).await
    }

    /// The same for a key that is about to be written: nobody else should write it first. It costs less
    /// where many want the same key, and is lost if the transaction is silent for long; then another
    /// may be faster all the same.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time, or if it has read the key before and somebody has written
    /// it since.
    pub async fn get_for_update(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        self.read(key.into(), true).await
    }

    /// The value and the version that `key` has in the store, without what this transaction is about to
    /// do to it.
    ///
    /// # Errors
    ///
    /// If nobody who serves it answers in time.
    pub async fn stored(&self, key: impl Into<Bytes>) -> Result<Seen, Error> {
        let key = key.into();
        self.work().exact.insert(key.clone());
        self.once(&key, self.0.careful).await
    }

    /// What this transaction has seen of `key`: the same every time.
    fn once<'a>(&'a self, key: &'a Bytes, take: bool) -> BoxFuture<'a, Result<Seen, Error>> {
        Box::pin(async move {
            let known = {
                let work = self.work();
                work.seen.get(key).filter(|_| !take || work.kept.contains(key)).cloned()
            };
            if let Some(seen) = known {
                return Ok(seen);
            }
            let fresh = if take { self.take(key).await? } else { self.look(key).await? };
            let mut work = self.work();
            let seen = work.seen.entry(key.clone()).or_insert_with(|| fresh.clone()).clone();
            // Where there is nothing, the version tells of other keys as well.
            let same = seen.value == fresh.value
                && (seen.value.is_none() || seen.version == fresh.version);
            if take && !same {
                // It has read this before, and cannot be committed any more.
                work.stale = true;
                return Err(TOO_LATE);
            }
            if take {
                work.kept.insert(key.clone());
            }
            Ok(seen)
        })
    }

    async fn read(&self, key: Bytes, take: bool) -> Result<Option<Bytes>, Error> {
        let mine: Vec<_> = self.work().ops.iter().filter(|(it, _)| *it == key).cloned().collect();
        let covered = matches!(mine.first(), Some((_, Op::Put(_) | Op::Delete)));
        let seen = match covered {
            true => Seen { value: None, version: Version::default() },
            false => self.once(&key, take).await?,
        };
        if mine.is_empty() {
            return Ok(seen.value);
        }
        let mut ops = mine;
        ops.push((key, Op::Get));
        let body = Body { conds: Vec::new(), ops };
        let stored = |_: &Bytes| (seen.value.as_ref(), seen.version);
        let planned = plan(&body, stored).map_err(Error::Aborted)?;
        Ok(match planned.outs.last() {
            Some(Out::Seen(seen)) => seen.value.clone(),
            _ => None,
        })
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        lock(&self.0.work)
    }

    async fn look(&self, key: &Bytes) -> Result<Seen, Error> {
        let shard = self.0.client.map().await?.shard_of(key);
        let parcel = Parcel::Ask(vec![shard], Question::Read(vec![key.clone()]));
        self.0.ask(parcel).await
    }

    /// Reads a key, and keeps others from writing it for a while.
    async fn take(&self, key: &Bytes) -> Result<Seen, Error> {
        let client = &self.0.client;
        let shard = client.map().await?.shard_of(key);
        let known = self.work().id;
        let opened = match known {
            Some(id) => id,
            None => client.store.open().await?,
        };
        let id = {
            let mut work = self.work();
            let id = if work.over { None } else { Some(*work.id.get_or_insert(opened)) };
            work.taken.insert(shard);
            id
        };
        if known.is_none() && id != Some(opened) {
            client.store.close(opened); // Another read was faster, or the whole is over.
        }
        let question = Question::Take(id.ok_or(TOO_LATE)?, self.0.birth, vec![key.clone()]);
        self.0.ask(Parcel::Ask(vec![shard], question)).await
    }

    fn will(&self, key: impl Into<Bytes>, op: Op) {
        self.work().ops.push((key.into(), op));
    }

    /// Will set `key` to `value`.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.will(key, Op::Put(value.into()));
    }

    /// Will add `tail` to what `key` has then, without a look at it.
    pub fn append(&self, key: impl Into<Bytes>, tail: impl Into<Bytes>) {
        self.will(key, Op::Append(tail.into()));
    }

    /// Will add to the number that `key` is then, without a look at it; a sum outside the bounds fails
    /// the whole.
    pub fn add(&self, key: impl Into<Bytes>, delta: i64, (min, max): (i64, i64)) {
        self.will(key, Op::Add { delta, min, max });
    }

    /// Will remember at `key` the token of the lock under which this is done; the whole fails if
    /// somebody has been there under a later one.
    pub fn token(&self, key: impl Into<Bytes>, token: Token) {
        self.will(key, Op::Token(token));
    }

    /// Nothing of it will be written, whatever else it was about to do: what [`Client::run`] is told
    /// then counts all the same, and rests on what was so at one moment.
    pub fn cancel(&self) {
        self.work().cancelled = true;
    }

    /// Will forget `key`.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.will(key, Op::Delete);
    }
}

impl OpenTxn {
    /// Gives up what it was about to do. Whether all that it has read was so at one moment.
    async fn look_back(self) -> Result<(), Error> {
        let work = self.0.0.end();
        self.0.0.let_go(work.id, work.taken);
        self.0.0.confirm(work.seen).await
    }

    /// Makes everything happen at one moment, if all that was read is still the same. What each write
    /// was told, in their order.
    ///
    /// # Errors
    ///
    /// [`Error::Aborted`] if it is not; see [`Error`].
    pub fn commit(self) -> BoxFuture<'static, Result<Vec<Out>, Error>> {
        Box::pin(async move {
            let Work { id, taken, seen, exact, ops, cancelled, .. } = self.0.0.end();
            let session = &self.0.0;
            let ops = if cancelled { Vec::new() } else { ops };
            // Whoever was too late a few times has his turn among those who write.
            let queues =
                session.careful && seen.len() > 1 && session.client.takes(seen.keys()).await?;
            if ops.is_empty() && !queues {
                session.let_go(id, taken);
                return session.confirm(seen).await.map(|()| Vec::new());
            }
            // Where there is nothing, the version tells of other keys as well.
            let same = |(key, seen): (Bytes, Seen)| match seen.value {
                None if !exact.contains(&key) => (key, Cond::Absent),
                _ => (key, Cond::Version(seen.version)),
            };
            let body = Body { conds: seen.into_iter().map(same).collect(), ops };
            let deadline =
                session.deadline.unwrap_or_else(|| Instant::now() + session.client.budget);
            let ended = session.client.attempt(body, session.birth, deadline, id).await;
            if ended == Err(Error::TooLarge) {
                session.let_go(id, taken); // No shard has heard of its end.
            }
            ended
        })
    }

    /// Writes nothing, and lets go of everything.
    pub fn abort(self) {}
}

impl Session {
    async fn ask(&self, parcel: Parcel) -> Result<Seen, Error> {
        match self.client.store.bring(parcel).await? {
            Said::Answer(Answer::Read(mut seen)) if seen.len() == 1 => Ok(seen.remove(0)),
            _ => Err(Error::Store(shardkv::Error::Malformed)),
        }
    }

    /// Whether everything that was read was so at one moment.
    fn confirm(&self, seen: BTreeMap<Bytes, Seen>) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            if seen.len() < 2 {
                return Ok(());
            }
            let map = self.client.map().await?;
            match self.client.look(Snapshot::confirm(seen, &map)).await {
                Look::Seen(_) => Ok(()),
                Look::Restless => Err(TOO_LATE),
                _ => Err(Error::Store(shardkv::Error::Unreachable(String::new()))),
            }
        })
    }

    /// Takes the work done so far. A [`Txn`] that outlives this call takes no more locks.
    fn end(&self) -> Work {
        std::mem::replace(&mut *lock(&self.work), Work { over: true, ..Work::default() })
    }

    /// Others may write what it had taken.
    fn let_go(&self, id: Option<TxnId>, taken: BTreeSet<ShardId>) {
        let Some(id) = id else { return };
        let (client, birth) = (self.client.clone(), self.birth);
        if tokio::runtime::Handle::try_current().is_err() {
            return client.store.close(id); // What was taken is free again after a while.
        }
        spawn(Box::pin(async move {
            for shard in taken {
                // Where it is not heard, what was taken is free again after a while.
                let parcel = Parcel::Ask(vec![shard], Question::Take(id, birth, Vec::new()));
                let _ = client.store.bring(parcel).await;
            }
            client.store.close(id);
        }));
    }
}

impl Drop for OpenTxn {
    fn drop(&mut self) {
        let work = self.0.0.end();
        self.0.0.let_go(work.id, work.taken);
    }
}
