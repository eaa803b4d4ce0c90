//! The client's calls to the shardmaster: it fetches shard maps and renews its client id.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::BoxFuture;
use paxosrsm::ClientId;
use protocol::Time;
use shardmaster::{Command, ConfigNum, Gid, Query, QueryResult, Response};
use tokio::sync::oneshot;

use super::{Client, Error};
use crate::limits::Limits;

/// The delay after a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The timeout for getting a client id, which includes a write to the shardmaster's log. That write
/// may wait for two syncs of a slow disk. The unit is [`Limits::master_timeout`].
const REGISTER_TIMEOUTS: u32 = 8;

/// For this long after a failed renewal, requests use the old id without waiting for another
/// renewal. The unit is [`Limits::master_timeout`].
const NO_WAIT_TIMEOUTS: u32 = 10;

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
    renewal: parking_lot::Mutex<Renewal>,
}

/// Fetches either maps or client ids. Its mutex is held for a whole call, and the requests that
/// waited for the mutex reuse the call's result.
struct Caller {
    last_result: Result<(), String>,
    /// Requests that were made before this time share `last_result`.
    shared_until: Time,
}

struct Renewal {
    next_attempt: Time,
    /// From this time on, a request waits for the renewal.
    wait_from: Time,
}

impl Renewal {
    /// A client takes a new id after half of the old one's lifetime. After three quarters, the old id
    /// may expire during the next request.
    fn new(issued_at: Time, limits: &Limits) -> Self {
        Self {
            next_attempt: issued_at.plus(limits.id_lifetime / 2),
            wait_from: issued_at.plus(limits.id_lifetime * 3 / 4),
        }
    }

    fn should_wait(&self, now: Time) -> bool {
        now >= self.wait_from
    }
}

impl MasterCalls {
    pub(super) fn new(now: Time, limits: &Limits) -> Self {
        let new_caller =
            || tokio::sync::Mutex::new(Caller { last_result: Ok(()), shared_until: now });
        Self {
            maps: new_caller(),
            ids: new_caller(),
            renewal: parking_lot::Mutex::new(Renewal::new(now, limits)),
        }
    }
}

impl Client {
    /// Returns whether the next request waits for a new client id, as this one may have expired.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.shared.master.renewal.lock().should_wait(self.environment().now())
    }

    /// Renews the client id in the background, and waits for that only if the id may have expired.
    ///
    /// After a failure the old id is used: it stays valid if the shardmaster is down. But if only
    /// this client is cut off, the shardmaster will expire the id, so the attempts go on until one
    /// succeeds.
    pub async fn renew_id_if_due(&self) {
        let now = self.environment().now();
        let timeout = self.limits().master_timeout;
        let should_wait = {
            let mut renewal = self.shared.master.renewal.lock();
            let should_wait = renewal.should_wait(now);
            if now < renewal.next_attempt && !should_wait {
                return;
            }
            renewal.next_attempt = now.plus(timeout);
            should_wait
        };

        let request = MasterRequest::Register(self.shared.clerk().client_id());
        let client = self.clone();
        let attempt = self.spawn(async move {
            if client.call_master(request, now.plus(timeout * REGISTER_TIMEOUTS)).await.is_err() {
                client.stop_waiting_for_renewal();
            }
        });

        if should_wait && self.environment().timeout(timeout, attempt).await.is_none() {
            self.stop_waiting_for_renewal();
        }
    }

    /// Returns whether this store has issued `client`, and that id has not expired.
    ///
    /// # Errors
    ///
    /// If the shardmaster cannot be reached in time.
    pub async fn is_valid_id(&self, client: ClientId) -> Result<bool, Error> {
        match self.environment().query_master(Query::IsValid(client), self.timeout).await? {
            QueryResult::IsValid(is_valid) => Ok(is_valid),
            _ => Err(Error::Malformed),
        }
    }

    /// Fetches a map newer than `known` in the background.
    pub(super) fn spawn_map_fetch(&self, known: ConfigNum) -> oneshot::Receiver<()> {
        let client = self.clone();
        self.spawn(async move {
            // If the fetch fails, the client goes on with its cached map.
            let _ = client.call_or_share(MasterRequest::FetchMap(known)).await;
        })
    }

    /// Runs `future` in the background. The result tells when it has ended.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> oneshot::Receiver<()> {
        let (sender, ended) = oneshot::channel();
        self.environment().spawn(Box::pin(async move {
            future.await;
            _ = sender.send(());
        }));
        ended
    }

    /// Returns the groups that have left but may still have shards, if the shardmaster answers.
    pub(super) async fn draining_groups(&self) -> Option<BTreeSet<Gid>> {
        match self.environment().query_master(Query::Overview, self.limits().master_timeout).await {
            Ok(QueryResult::Overview(overview)) => Some(overview.draining_groups()),
            _ => None,
        }
    }

    fn stop_waiting_for_renewal(&self) {
        self.environment().trace("client id not renewed in time");
        let until = self.environment().now().plus(self.limits().master_timeout * NO_WAIT_TIMEOUTS);
        let mut renewal = self.shared.master.renewal.lock();
        renewal.wait_from = renewal.wait_from.max(until);
    }

    /// Fetches a map or client id, unless a concurrent request just tried. The error is the text
    /// for `Error::Unreachable`: `": <cause>"`.
    #[inline(never)]
    pub(super) fn call_master(
        &self,
        request: MasterRequest,
        deadline: Time,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let call = self.environment().timeout_at(deadline, self.call_or_share(request));
            let result = call.await.ok_or_else(|| self.master_timeout_cause())?;
            if result.is_err() {
                self.pause(RETRY_DELAY, deadline).await;
            }
            result
        })
    }

    /// Makes one call at a time for maps, and one for ids. A request that has waited for another call
    /// takes the result of that call if it can.
    async fn call_or_share(&self, request: MasterRequest) -> Result<(), String> {
        let shared = &self.shared;
        let requested_at = self.environment().now();
        let mut caller = match request {
            MasterRequest::FetchMap(_) => shared.master.maps.lock().await,
            MasterRequest::Register(_) => shared.master.ids.lock().await,
        };

        // An earlier call may have brought what this request needs.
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
            let started = self.environment().now();
            let result = match request {
                MasterRequest::FetchMap(_) => self.fetch_map().await,
                MasterRequest::Register(_) => self.register().await,
            };
            // Requests made during the call share only a failure: they may need a newer map.
            caller.shared_until = if result.is_ok() { started } else { self.environment().now() };
            caller.last_result =
                result.map_err(|error| format!(": shardmaster request failed: {error}"));
        }
        caller.last_result.clone()
    }

    async fn fetch_map(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let environment = self.environment();
        match environment.query_master(Query::Map(None), shared.limits.master_timeout).await {
            Ok(QueryResult::Map(map)) => shared.clerk().set_latest_map(shared.common.share(map)),
            Ok(_) => return Err(Error::Malformed),
            // An outdated map is safe, because groups refuse shards that they do not serve.
            Err(error) => {
                let known = environment.query_each_master(Query::LocalMap).await;
                self.update_map(QueryResult::newest_map(known).ok_or(error)?);
            }
        }
        Ok(())
    }

    async fn register(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let environment = self.environment();
        let started = environment.now();
        let nonce = environment.nonce();
        let timeout = shared.limits.master_timeout * REGISTER_TIMEOUTS;
        let response = environment.submit_to_master(Command::Register { nonce }, timeout).await?;
        let Response::Registered(id) = response else { return Err(Error::Malformed) };

        shared.clerk().set_client_id(id);
        *shared.master.renewal.lock() = Renewal::new(started, &shared.limits);
        Ok(())
    }
}
