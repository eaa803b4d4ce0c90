//! The client of a sharded store: any number of requests at once, each routed by the map, repeated
//! safely, and answered with what is known.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvpaxos::{Expect, Version};
use net::{Addr, Network};
use paxosrsm::{ClientId, clerk, front};
use protocol::{Gid, NodeId};
use shardmaster::{ConfigNum, ShardId, ShardMap, TICK, roster::LIFETIME_TICKS};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    Answer, Birth, Body, Clerk, Cond, Failure, Group, Op, Out, Question, Response, Seen, TxnId,
    clerk::{Job, Parcel, Said, Step, Try, Why},
    server::addrs,
    session::Told,
};

/// How long the shardmaster may take to answer once.
const ASKING: Duration = Duration::from_secs(1);

/// How long to wait before the shardmaster is asked once more.
const PAUSE: Duration = Duration::from_millis(20);

/// A client takes a new id after half of the old one's lifetime.
const RENEW_AFTER: Duration = TICK.saturating_mul(LIFETIME_TICKS / 2);
/// The pause between two attempts at that while the shardmaster is down.
const RENEW_RETRY: Duration = Duration::from_secs(60);
/// An id whose renewal is overdue by this much may expire during the next request.
const STALE_AFTER: Duration = TICK.saturating_mul(LIFETIME_TICKS / 4);

/// Why an operation failed, and whether it may have been applied.
pub type Error = net::ClientError<Spread>;

/// The keys of an operation belong to several groups.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "it did not happen: these keys are in several groups; what belongs together has the same tag, \
     as in {{7}}/name and {{7}}/age"
)]
pub struct Spread;

/// Connections to a sharded store, shared by as many clients as wanted.
#[derive(Clone)]
pub struct Connections {
    groups: front::Connections<Group>,
    master: shardmaster::Connections,
}

impl Connections {
    /// To the store whose shardmaster has these replicas. Everybody else is found on its map.
    #[must_use]
    pub fn new(
        network: Arc<dyn Network>,
        cluster: u64,
        master: BTreeMap<NodeId, Addr>,
        seed: u64,
    ) -> Self {
        let groups = front::Connections::new(Arc::clone(&network), cluster, BTreeMap::new(), seed);
        let master = shardmaster::Connections::new(network, cluster, master, seed ^ 1);
        Self { groups, master }
    }

    /// Those of a node, which may ask what clients may not.
    pub(crate) fn of_node(
        groups: front::Connections<Group>,
        master: shardmaster::Connections,
    ) -> Self {
        Self { groups, master }
    }

    /// The shardmaster.
    #[must_use]
    pub fn master(&self) -> &shardmaster::Connections {
        &self.master
    }

    /// The replicas of a group that may not be on any map yet.
    #[must_use]
    pub fn at(&self, gid: Gid, addrs: BTreeMap<NodeId, Addr>) -> front::Connections<Group> {
        self.groups.to_group(gid, &addrs)
    }

    /// The replicas of one group, as a map says where they are.
    #[must_use]
    pub fn group(&self, gid: Gid, map: &ShardMap) -> front::Connections<Group> {
        self.groups.to_group(gid, &map.members(gid).map(addrs).unwrap_or_default())
    }
}

/// One client of a sharded store. It may have any number of requests under way; clones are the same
/// client.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    /// How long an operation is tried for before it is given up.
    pub budget: Duration,
}

struct Shared {
    clerk: Mutex<Clerk>,
    connections: Connections,
    /// One who asks the shardmaster is enough: the others wait for what he hears.
    master: tokio::sync::Mutex<shardmaster::Client>,
    renew_at: Mutex<Instant>,
}

/// What a client needs from the shardmaster.
#[derive(Clone, Copy)]
enum Need {
    /// A newer map than this one.
    Map(ConfigNum),
    /// A client id in place of this one.
    Id(Option<ClientId>),
}

/// A request under way. Whoever drops it has given it up.
struct Guard<'a> {
    shared: &'a Shared,
    job: Job,
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.shared.clerk().give_up(&self.job);
    }
}

impl Shared {
    fn clerk(&self) -> MutexGuard<'_, Clerk> {
        self.clerk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When to take a new client id.
    fn renew_at(&self) -> MutexGuard<'_, Instant> {
        self.renew_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// A client over these connections. `seed` should differ from client to client.
    #[must_use]
    pub fn new(connections: Connections, seed: u64) -> Self {
        let mut master = shardmaster::Client::new(connections.master.clone(), seed ^ 0x3A57);
        master.budget = ASKING;
        let shared = Shared {
            clerk: Mutex::new(Clerk::new(seed)),
            connections,
            master: tokio::sync::Mutex::new(master),
            renew_at: Mutex::new(Instant::now() + RENEW_AFTER),
        };
        Self { shared: Arc::new(shared), budget: Duration::from_secs(5) }
    }

    /// The map that it goes by, if it has needed one.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        self.shared.clerk().map().cloned()
    }

    /// Sets `key` to `value`.
    ///
    /// # Errors
    ///
    /// See [`Error`]: each variant says whether it may have happened.
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<Version, Error> {
        written(self.one(key, Op::Put(value)).await?)
    }

    /// Adds `tail` to the end of what `key` has.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn append(&self, key: Bytes, tail: Bytes) -> Result<Version, Error> {
        written(self.one(key, Op::Append(tail)).await?)
    }

    /// Forgets `key`. Whether there was anything.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn delete(&self, key: Bytes) -> Result<bool, Error> {
        match self.one(key, Op::Delete).await? {
            Out::Deleted(existed) => Ok(existed),
            _ => Err(Error::Unknown),
        }
    }

    /// Sets `key` to `value` if it is as expected: the new version, or the one that is there.
    ///
    /// # Errors
    ///
    /// See [`Error`]. That something else was there is no error.
    pub async fn cas(
        &self,
        key: Bytes,
        expect: Expect,
        value: Bytes,
    ) -> Result<Result<Version, Option<Version>>, Error> {
        let cond = match expect {
            Expect::Absent => vec![Cond::Absent],
            Expect::Value(value) => vec![Cond::Value(value)],
            Expect::Version(version) => vec![Cond::Exists, Cond::Version(version)],
        };
        let conds = cond.into_iter().map(|cond| (key.clone(), cond)).collect();
        let body = Body { conds, ops: vec![(key, Op::Put(value))] };
        match self.exec(body).await? {
            Ok(mut outs) => written(outs.pop().ok_or(Error::Unknown)?).map(Ok),
            Err(Failure::Condition(_, seen)) => Ok(Err(seen)),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Does all of it, or nothing: the conditions and operations are on keys of one group.
    ///
    /// # Errors
    ///
    /// See [`Error`]. That a condition does not hold, or a value does not fit, is no error.
    pub async fn exec(&self, body: Body) -> Result<Result<Vec<Out>, Failure>, Error> {
        self.renew().await;
        let begun = self.shared.clerk().exec(body, self.birth());
        match self.run(begun, self.deadline()).await? {
            Said::Response(Response::Told(Told::Done(outs))) => Ok(Ok(outs)),
            Said::Response(Response::Told(Told::Failed(failure))) => Ok(Err(failure)),
            _ => Err(Error::Unknown),
        }
    }

    /// The value of `key` and its version, as of some moment during the call.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&self, key: Bytes) -> Result<Option<(Bytes, Version)>, Error> {
        let found = self.read(vec![key], self.deadline()).await?;
        found.and_then(|mut found| found.pop()).map(present).ok_or(Error::Malformed)
    }

    /// The values of these keys and their versions, in their order and all as of one moment during
    /// the call. They are in one group.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get_many(&self, keys: Vec<Bytes>) -> Result<Vec<Option<(Bytes, Version)>>, Error> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let (deadline, mut can_queue) = (self.deadline(), true);
        loop {
            if let Some(found) = self.read(keys.clone(), deadline).await? {
                return Ok(found.into_iter().map(present).collect());
            }
            // A command queues for all keys. It has lower limits than a read and needs a client id,
            // so its failure is not the result: the remaining time is for further reads.
            if std::mem::take(&mut can_queue) {
                let ops = keys.iter().map(|key| (key.clone(), Op::Get)).collect();
                let command = self.exec(Body { conds: Vec::new(), ops });
                if let Ok(Ok(Ok(outs))) = timeout((deadline - Instant::now()) / 2, command).await {
                    let seen = |out| if let Out::Seen(seen) = out { Some(seen) } else { None };
                    return Ok(outs.into_iter().filter_map(seen).map(present).collect());
                }
            }
        }
    }

    /// Returns `None` if there are several keys and they were never unlocked together.
    async fn read(&self, keys: Vec<Bytes>, deadline: Instant) -> Result<Option<Vec<Seen>>, Error> {
        let begun = self.shared.clerk().read(keys);
        match self.run(begun, deadline).await? {
            Said::Answer(Answer::Read(found)) => Ok(Some(found)),
            Said::Answer(Answer::Blocked(_)) => Ok(None),
            Said::Answer(Answer::TooMuch) => Err(Error::TooMuch),
            _ => Err(Error::Malformed),
        }
    }

    /// A page of the keys of one shard that begin with `prefix`, and where the next one begins. A key
    /// that is there all the while is found. If the shard moves meanwhile it is looked through from the
    /// beginning, and keys may come twice.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn scan(
        &self,
        shard: ShardId,
        prefix: Bytes,
        from: Option<u64>,
    ) -> Result<(Vec<(Bytes, Seen)>, Option<u64>), Error> {
        match self.bring(Parcel::Ask(vec![shard], Question::Scan(shard, prefix, from))).await? {
            Said::Answer(Answer::Page(found, next)) => Ok((found, next)),
            _ => Err(Error::Malformed),
        }
    }

    /// Brings a parcel to the group that has its shards, again and again until it is answered or this
    /// client's [`budget`](Self::budget) is used up. It may have arrived all the same.
    ///
    /// # Errors
    ///
    /// [`Spread`] if its shards are with several groups now; see [`Error`].
    pub async fn bring(&self, parcel: Parcel) -> Result<Said, Error> {
        let begun = self.shared.clerk().bring(parcel);
        self.run(begun, self.deadline()).await
    }

    /// The next number, for something that is more than one request. It is to be
    /// [closed](Self::close) when it is over in every shard, and not before.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn open(&self) -> Result<TxnId, Error> {
        self.renew().await;
        let deadline = self.deadline();
        loop {
            let need = {
                let mut clerk = self.shared.clerk();
                if clerk.map().is_none() {
                    Need::Map(ConfigNum(0))
                } else if let Some(id) = clerk.open() {
                    return Ok(id);
                } else {
                    Need::Id(None)
                }
            };
            let asked = self.ask_master(need, deadline).await;
            if Instant::now() >= deadline {
                return Err(Error::Unreachable(asked.err().unwrap_or_default()));
            }
        }
    }

    /// Nobody will ask about this number again, and it is over in every shard.
    pub fn close(&self, id: TxnId) {
        self.shared.clerk().close(id);
    }

    /// These shards, sorted by the group that has them now, as far as is known.
    #[must_use]
    pub fn sorted(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        self.shared.clerk().sorted(shards)
    }

    /// Takes a new client id, unless `old` was replaced already.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn rename(&self, old: ClientId) -> Result<(), Error> {
        let asked = self.ask_master(Need::Id(Some(old)), self.deadline()).await;
        asked.map_err(Error::Unreachable)
    }

    /// The start time of a request that begins now, in microseconds. It only orders waiting requests.
    #[must_use]
    pub fn birth(&self) -> Birth {
        Birth(UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64))
    }

    /// Whether the client was idle for so long that its id may have expired.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.shared.renew_at().elapsed() >= STALE_AFTER
    }

    /// Takes a new id if that is due. Only a stale client waits for it. While the shardmaster is down
    /// the client keeps its id, which cannot expire then.
    async fn renew(&self) {
        let now = Instant::now();
        if now < *self.shared.renew_at() {
            return;
        }
        let (need, client) = (Need::Id(self.shared.clerk().client()), self.clone());
        let renewal = tokio::spawn(async move { client.ask_master(need, now + ASKING).await });
        if self.is_stale() {
            let _ = renewal.await;
        }
        let mut renew_at = self.shared.renew_at();
        *renew_at = (*renew_at).max(now + RENEW_RETRY);
    }

    /// The newest map.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached.
    pub async fn newest_map(&self) -> Result<ShardMap, Error> {
        let asked = self.ask_master(Need::Map(ConfigNum(u64::MAX)), self.deadline());
        asked.await.map_err(Error::Unreachable)?;
        self.map().ok_or(Error::Malformed)
    }

    /// The deadline of an operation that begins now.
    fn deadline(&self) -> Instant {
        Instant::now() + self.budget
    }

    async fn one(&self, key: Bytes, op: Op) -> Result<Out, Error> {
        match self.exec(Body::one(key, op)).await? {
            Ok(mut outs) if outs.len() == 1 => Ok(outs.remove(0)),
            Ok(_) => Err(Error::Unknown),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Retries until there is an answer or the time is up. Boxed, so that it is compiled only here.
    #[inline(never)]
    fn run(
        &self,
        (job, step): (Job, Step),
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Said, Error>> {
        Box::pin(self.retry(Guard { shared: &self.shared, job }, step, deadline))
    }

    async fn retry(
        &self,
        mut guard: Guard<'_>,
        mut step: Step,
        deadline: Instant,
    ) -> Result<Said, Error> {
        let mut why = String::new();
        loop {
            let need = match step {
                Step::Done(said) => return Ok(said),
                Step::Unknown => return Err(Error::Unknown),
                Step::Refused(Why::Spread) => return Err(Error::Refused(Spread)),
                Step::Refused(Why::TooLarge) => return Err(Error::TooLarge),
                Step::Refused(Why::Malformed) => return Err(Error::Malformed),
                // Only after the final steps: a request whose reply comes late has been applied.
                _ if Instant::now() >= deadline => {
                    let exposed = guard.job.exposed();
                    return Err(if exposed { Error::Unknown } else { Error::Unreachable(why) });
                }
                Step::Send(attempt) => {
                    let (heard, refusal) = self.send(attempt, deadline).await;
                    why = refusal.unwrap_or(why);
                    step = self.shared.clerk().heard(&mut guard.job, heard);
                    continue;
                }
                Step::Map(known, pause) => {
                    sleep(pause).await;
                    Need::Map(known)
                }
                Step::Name(old) => Need::Id(old),
            };
            if let Err(error) = self.ask_master(need, deadline).await
                && !error.is_empty()
            {
                why = error;
            }
            step = self.shared.clerk().step(&mut guard.job);
        }
    }

    async fn send(&self, attempt: Try, deadline: Instant) -> (clerk::Heard, Option<String>) {
        if !attempt.after.is_zero() {
            sleep(attempt.after).await;
        }
        let Try { gid, to, bytes, changes, .. } = attempt;
        let group = {
            let clerk = self.shared.clerk();
            clerk.map().map(|map| self.shared.connections.group(gid, map))
        };
        let Some(group) = group else { return (clerk::Heard::Unreachable, None) };
        let tried = timeout_at(deadline, group.attempt(to, paxosrsm::Ask { changes, bytes })).await;
        tried.unwrap_or((clerk::Heard::Silence, None))
    }

    /// Gets what the clerk needs, unless another request just did. After a timeout the error is empty.
    #[inline(never)]
    fn ask_master(&self, need: Need, deadline: Instant) -> BoxFuture<'_, Result<(), String>> {
        let shared = &self.shared;
        let ask = async move {
            let mut master = shared.master.lock().await;
            match need {
                Need::Map(known) if shared.clerk().map().is_none_or(|map| map.num <= known) => {
                    master.map(None).await.map(|map| shared.clerk().learn(map))
                }
                Need::Id(old) if shared.clerk().client() == old => {
                    master.register().await.map(|id| {
                        shared.clerk().name(id);
                        *shared.renew_at() = Instant::now() + RENEW_AFTER;
                    })
                }
                _ => Ok(()),
            }
        };
        Box::pin(async move {
            if let Err(error) = timeout_at(deadline, ask).await.map_err(|_| String::new())? {
                sleep(PAUSE).await;
                return Err(format!(": asking the shardmaster: {error}"));
            }
            Ok(())
        })
    }
}

fn present(seen: Seen) -> Option<(Bytes, Version)> {
    Some((seen.value?, seen.version))
}

fn written(out: Out) -> Result<Version, Error> {
    match out {
        Out::Written(version) => Ok(version),
        _ => Err(Error::Unknown),
    }
}
