//! The client's calls to the shardmaster: it fetches shard maps and renews its client id.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::BoxFuture;
use paxosrsm::ClientId;
use shardmaster::{ConfigNum, Gid, LIFETIME_TICKS, server::TICK_INTERVAL};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{Client, lock};

/// How long the client waits for a map from the shardmaster's leader. After that it accepts a
/// possibly outdated map from any replica.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for getting a client id, which includes a write to the shardmaster's log.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(4);

/// The delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A client takes a new id after half of the old one's lifetime.
const RENEW_AFTER: Duration = TICK_INTERVAL.saturating_mul(LIFETIME_TICKS / 2);

/// An id of this age may expire during the next request.
const STALE_AFTER: Duration = TICK_INTERVAL.saturating_mul(LIFETIME_TICKS * 3 / 4);

/// The interval between renewal attempts, and the longest time that a request waits for one.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// For this long after a failed renewal, requests use the old id without waiting for another
/// renewal.
const NO_WAIT_PERIOD: Duration = Duration::from_secs(10);

/// A request from the client to the shardmaster.
#[derive(Clone, Copy)]
pub(super) enum MasterRequest {
    /// Fetch a map newer than this configuration.
    FetchMap(ConfigNum),
    /// Replace this client id.
    Register(Option<ClientId>),
}

/// The state of a client's calls to the shardmaster.
pub(super) struct MasterCalls {
    maps: tokio::sync::Mutex<Caller>,
    ids: tokio::sync::Mutex<Caller>,
    renewal: std::sync::Mutex<Renewal>,
}

/// Fetches either maps or client ids. Its mutex is held for a whole call, and the requests that
/// waited for the mutex reuse the call's result.
struct Caller {
    master: shardmaster::Client,
    last_result: Result<(), String>,
    /// Requests that were made before this time share `last_result`.
    shared_until: Instant,
}

struct Renewal {
    /// The start of the call that returned the client id.
    issued_at: Instant,
    next_attempt: Instant,
    no_wait_until: Instant,
}

impl Renewal {
    fn new(issued_at: Instant) -> Self {
        Self { issued_at, next_attempt: issued_at + RENEW_AFTER, no_wait_until: issued_at }
    }

    fn should_wait(&self, now: Instant) -> bool {
        now >= self.issued_at + STALE_AFTER && now >= self.no_wait_until
    }
}

impl MasterCalls {
    pub(super) fn new(connections: &shardmaster::Connections, seed: u64) -> Self {
        let now = Instant::now();
        let caller = |timeout| {
            let mut master = shardmaster::Client::new(connections.clone(), seed);
            master.timeout = timeout;
            Caller { master, last_result: Ok(()), shared_until: now }.into()
        };
        Self {
            maps: caller(MAP_TIMEOUT),
            ids: caller(REGISTER_TIMEOUT),
            renewal: Renewal::new(now).into(),
        }
    }
}

impl Client {
    /// Returns whether the next request waits for a new client id, as this one may have expired.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        lock(&self.shared.master.renewal).should_wait(Instant::now())
    }

    /// Renews the client id in the background, and waits for that only if the id may have expired.
    ///
    /// After a failure the old id is used: it stays valid if the shardmaster is down. But if only
    /// this client is cut off, the shardmaster will expire the id, so the attempts go on until one
    /// succeeds.
    pub async fn renew_id_if_due(&self) {
        let (now, state) = (Instant::now(), &self.shared.master.renewal);
        let should_wait = {
            let mut renewal = lock(state);
            let should_wait = renewal.should_wait(now);
            if now < renewal.next_attempt && !should_wait {
                return;
            }
            renewal.next_attempt = now + RENEW_INTERVAL;
            should_wait
        };
        let request = MasterRequest::Register(self.shared.clerk().client_id());
        let client = self.clone();
        let attempt = tokio::spawn(async move {
            if client.call_master(request, now + REGISTER_TIMEOUT).await.is_err() {
                client.stop_waiting_for_renewal();
            }
        });
        if should_wait && timeout(RENEW_INTERVAL, attempt).await.is_err() {
            self.stop_waiting_for_renewal();
        }
    }

    /// Fetches a map newer than `known` in the background.
    pub(super) fn spawn_map_fetch(&self, known: ConfigNum) -> JoinHandle<Result<(), String>> {
        let client = self.clone();
        tokio::spawn(async move { client.call_or_share(MasterRequest::FetchMap(known)).await })
    }

    /// Returns the groups that have left but may still have shards, if the shardmaster answers.
    pub(super) async fn draining_groups(&self) -> Option<BTreeSet<Gid>> {
        let overview = self.shared.master.maps.lock().await.master.overview().await;
        Some(overview.ok()?.draining_groups())
    }

    fn stop_waiting_for_renewal(&self) {
        lock(&self.shared.master.renewal).no_wait_until = Instant::now() + NO_WAIT_PERIOD;
    }

    /// Fetches a map or client id, unless a concurrent request just tried. The error is the text
    /// for `Error::Unreachable`: `": <cause>"`.
    #[inline(never)]
    pub(super) fn call_master(
        &self,
        request: MasterRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let call = timeout_at(deadline, self.call_or_share(request));
            let result = call.await.map_err(|_| self.master_timeout_cause())?;
            if result.is_err() {
                sleep(RETRY_DELAY).await;
            }
            result
        })
    }

    async fn call_or_share(&self, request: MasterRequest) -> Result<(), String> {
        let (shared, requested_at) = (&self.shared, Instant::now());
        let is_fetch = matches!(request, MasterRequest::FetchMap(_));
        let caller = if is_fetch { &shared.master.maps } else { &shared.master.ids };
        let mut caller = caller.lock().await;
        let is_needed = match request {
            MasterRequest::FetchMap(known) => {
                shared.clerk().map().is_none_or(|map| map.num <= known)
            }
            MasterRequest::Register(old) => shared.clerk().client_id() == old,
        };
        if !is_needed {
            return Ok(());
        }
        if requested_at >= caller.shared_until {
            let started = Instant::now();
            let result = if is_fetch {
                // An outdated map is safe, because groups refuse shards that they do not serve.
                match caller.master.map(None).await {
                    Err(error) => {
                        let known = caller.master.newest_known_map().await;
                        known.map(|map| shared.clerk().update_map(map)).ok_or(error)
                    }
                    latest => latest
                        .map(|map| shared.clerk().set_latest_map(shared.connections.share(map))),
                }
            } else {
                caller.master.register().await.map(|id| {
                    shared.clerk().set_client_id(id);
                    *lock(&shared.master.renewal) = Renewal::new(started);
                })
            };
            // Requests made during the call share only a failure: they may need a newer map.
            caller.shared_until = if result.is_ok() { started } else { Instant::now() };
            caller.last_result =
                result.map_err(|error| format!(": shardmaster request failed: {error}"));
        }
        caller.last_result.clone()
    }
}
