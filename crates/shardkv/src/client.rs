//! The client of a sharded store: any number of requests at once, each routed by the map, repeated
//! safely, and answered with what is known.

mod many;
mod parcels;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use kvpaxos::{Expect, Version};
use net::{Addr, Network};
use paxosrsm::{ClientId, clerk, front};
use protocol::{Gid, NodeId};
use shardmaster::ShardMap;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    Body, Clerk, Cond, Failure, Group, Op, Out, Seen,
    clerk::{Done, Job, Step, Try, Why},
    server::addrs,
    session::Told,
};

/// How long the shardmaster may take to answer once.
const ASKING: Duration = Duration::from_secs(1);

/// How long to wait before the shardmaster is asked once more.
const PAUSE: Duration = Duration::from_millis(20);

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
    renewed: Mutex<Instant>,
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

    /// When it last showed that it lives.
    fn renewed(&self) -> MutexGuard<'_, Instant> {
        self.renewed.lock().unwrap_or_else(PoisonError::into_inner)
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
            renewed: Mutex::new(Instant::now()),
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
            Ok(mut outs) => written(outs.remove(0)).map(Ok),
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
        match self.run(|clerk| clerk.exec(body)).await? {
            Done::Told(Told::Done(outs)) => Ok(Ok(outs)),
            Done::Told(Told::Failed(failure)) => Ok(Err(failure)),
            _ => Err(Error::Unknown),
        }
    }

    /// The value of `key` and its version, as of some moment during the call.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn get(&self, key: Bytes) -> Result<Option<(Bytes, Version)>, Error> {
        let mut found = self.get_many(vec![key]).await?;
        found.pop().ok_or(Error::Malformed)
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
        match self.run(|clerk| clerk.read(keys)).await? {
            Done::Read(found) => {
                let there = |seen: Seen| seen.value.map(|value| (value, seen.version));
                Ok(found.into_iter().map(there).collect())
            }
            _ => Err(Error::Malformed),
        }
    }

    /// The newest map.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached.
    pub async fn newest_map(&self) -> Result<ShardMap, Error> {
        let map = self.shared.master.lock().await.map(None).await;
        let map =
            map.map_err(|error| Error::Unreachable(format!(": asking the shardmaster: {error}")))?;
        self.shared.clerk().learn(map.clone());
        Ok(map)
    }

    async fn one(&self, key: Bytes, op: Op) -> Result<Out, Error> {
        match self.exec(Body::one(key, op)).await? {
            Ok(mut outs) if outs.len() == 1 => Ok(outs.remove(0)),
            Ok(_) => Err(Error::Unknown),
            Err(_) => Err(Error::TooLarge),
        }
    }

    /// Goes on until there is an answer or the time is up.
    async fn run(&self, begin: impl FnOnce(&mut Clerk) -> (Job, Step)) -> Result<Done, Error> {
        let deadline = Instant::now() + self.budget;
        let (job, mut step) = begin(&mut self.shared.clerk());
        let mut guard = Guard { shared: &self.shared, job };
        let mut why = String::new();
        loop {
            if Instant::now() >= deadline {
                let exposed = guard.job.exposed();
                return Err(if exposed { Error::Unknown } else { Error::Unreachable(why) });
            }
            step = match step {
                Step::Send(attempt) => {
                    let (heard, refusal) = self.send(attempt, deadline).await;
                    why = refusal.unwrap_or(why);
                    self.shared.clerk().heard(&mut guard.job, heard)
                }
                Step::Map(known, pause) => {
                    sleep(pause).await;
                    if let Err(error) = self.learn(known, deadline).await {
                        why = error;
                    }
                    self.shared.clerk().step(&mut guard.job)
                }
                Step::Name(old) => {
                    if let Err(error) = self.register(old, deadline).await {
                        why = error;
                        sleep(PAUSE).await;
                    }
                    self.shared.clerk().step(&mut guard.job)
                }
                Step::Done(done) => {
                    self.renew();
                    return Ok(done);
                }
                Step::Unknown => return Err(Error::Unknown),
                Step::Refused(why) => {
                    return Err(match why {
                        Why::Spread => Error::Refused(Spread),
                        Why::TooLarge => Error::TooLarge,
                        Why::TooMuch => Error::TooMuch,
                        Why::Malformed => Error::Malformed,
                    });
                }
            };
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

    /// Gets a newer map than this, unless somebody else just did.
    async fn learn(&self, known: shardmaster::ConfigNum, deadline: Instant) -> Result<(), String> {
        let Ok(mut master) = timeout_at(deadline, self.shared.master.lock()).await else {
            return Ok(());
        };
        if self.shared.clerk().map().is_some_and(|map| map.num > known) {
            return Ok(());
        }
        match timeout_at(deadline, master.map(None)).await {
            Ok(Ok(map)) => {
                self.shared.clerk().learn(map);
                Ok(())
            }
            Ok(Err(error)) => Err(format!(": asking the shardmaster: {error}")),
            Err(_) => Ok(()),
        }
    }

    /// Gets a name in place of this one, unless somebody else just did.
    async fn register(&self, old: Option<ClientId>, deadline: Instant) -> Result<(), String> {
        let Ok(mut master) = timeout_at(deadline, self.shared.master.lock()).await else {
            return Ok(());
        };
        if self.shared.clerk().client() != old {
            return Ok(());
        }
        match timeout_at(deadline, master.register()).await {
            Ok(Ok(client)) => {
                self.shared.clerk().name(client);
                *self.shared.renewed() = Instant::now();
                Ok(())
            }
            Ok(Err(error)) => Err(format!(": asking the shardmaster: {error}")),
            Err(_) => Ok(()),
        }
    }
}

fn written(out: Out) -> Result<Version, Error> {
    match out {
        Out::Written(version) => Ok(version),
        _ => Err(Error::Unknown),
    }
}
