//! A client session: acquires and releases locks, renews its lease and reports lost locks.
//!
//! Two background tasks keep the client and the service in agreement about who holds a lock:
//!
//! - `keep_alive` renews the lease. The client counts from the time at which it *sent* the renewal. A lease
//!   of 10 s whose renewal is sent at second 3 and arrives at second 4 ends at 13 for the client, and at 14
//!   for the leader. So the client stops relying on its locks first, if both clocks run at the same rate.
//! - `clean_up_abandoned` settles a request whose outcome is unknown, by sending its *cleanup command*:
//!   a `Cancel` for an acquire, and the same `Release` again for a release. Otherwise the session could
//!   hold a lock without knowing it, and its renewals would keep that lock held forever.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use protocol::SeqNum;
use tokio::{
    sync::{Mutex, MutexGuard, Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    Acquire, CancelReason, Command, Connections, Error, Grant, InvalidCommand, LockRequestId,
    LockSpec, Locker, LockerOptions, Name, Refusal, Release, Reply, Token, WaitPolicy,
    client::Client,
    command::MAX_DURATION,
    message::{LockServiceReply, Query},
};

/// The timeout for cancelling an overdue wait, and the shortest timeout of a background call.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed background call is retried.
const BACKGROUND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a session can no longer rely on a lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockLoss {
    /// The lease may have expired. A later renewal can show that it has not.
    #[error("no renewal was acknowledged for a whole lease")]
    Unconfirmed,
    /// The session has ended, and all its locks are lost.
    #[error("the session's lease has expired")]
    Expired,
    /// The deadlock policy revoked this lock. Reported until the session releases the lock or
    /// acquires it again.
    #[error("`{0}` was revoked in favor of another session")]
    Revoked(Name),
}

/// The client's view of its session.
struct Status {
    /// The send time of the last acknowledged renewal, plus the lease.
    valid_until: Instant,
    is_expired: bool,
    held: BTreeMap<Name, Token>,
    /// The service has revoked the session's locks whose tokens are at most this token.
    revoked_up_to: Token,
}

impl Status {
    fn loss(&self) -> Option<LockLoss> {
        if self.is_expired {
            return Some(LockLoss::Expired);
        }
        let revoked = self.held.iter().find(|(_, token)| **token <= self.revoked_up_to);
        if let Some((name, _)) = revoked {
            return Some(LockLoss::Revoked(name.clone()));
        }
        if Instant::now() >= self.valid_until {
            return Some(LockLoss::Unconfirmed);
        }
        None
    }
}

/// The state of the one request that a session makes at a time.
struct Requests {
    calls: Client,
    polls: Client,
    latest: LockRequestId,
    /// The command that cancels or completes the latest request if its outcome is unknown.
    cleanup: Option<Command>,
}

impl Requests {
    /// Submits the cleanup command, if there is one. Fails if the service does not answer.
    async fn clean_up(&mut self, timeout: Duration) -> Result<(), Error> {
        let Some(command) = self.cleanup.clone() else { return Ok(()) };
        if is_unanswered(&self.calls.submit(command, timeout).await) {
            return Err(Error::Unreachable(": an earlier request is still unresolved".to_owned()));
        }
        self.cleanup = None;
        Ok(())
    }

    /// Polls for the outcome of the latest request, and cancels it if `limit` passes first.
    async fn await_outcome(&mut self, limit: Duration) -> Result<LockServiceReply, Error> {
        let started = Instant::now();
        loop {
            let timeout = limit.saturating_sub(started.elapsed());
            match self.polls.query(Query::AwaitOutcome(self.latest), timeout).await {
                Ok(LockServiceReply::Outcome(Reply::Waiting)) => {}
                outcome @ (Ok(_) | Err(Error::Refused(_))) => return outcome,
                Err(_) => break,
            }
        }

        self.clean_up(BACKGROUND_TIMEOUT).await.map_err(|_| Error::OutcomeUnknown)?;
        Err(Refusal::TimedOut.into())
    }
}

fn is_unanswered(result: &Result<LockServiceReply, Error>) -> bool {
    matches!(result, Err(Error::OutcomeUnknown | Error::Unreachable(_)))
}

/// Exclusive access to [`Requests`]. If dropped while the outcome is unknown, wakes the cleanup
/// task.
struct RequestGuard<'a> {
    requests: MutexGuard<'a, Requests>,
    abandoned: &'a Notify,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        if self.requests.cleanup.is_some() {
            self.abandoned.notify_one();
        }
    }
}

/// The state that a session shares with its renewal and cleanup tasks.
struct Shared {
    locker: Locker,
    lease: Duration,
    connections: Connections,
    status: watch::Sender<Status>,
    requests: Mutex<Requests>,
    abandoned: Notify,
}

impl Shared {
    /// Updates the session's status from the reply to a call that started at `sent_at`.
    fn on_reply(&self, sent_at: Instant, reply: &Result<LockServiceReply, Error>) {
        self.status.send_modify(|status| match reply {
            Ok(LockServiceReply::Renewed { revoked_up_to }) => {
                status.valid_until = status.valid_until.max(sent_at + self.lease);
                status.revoked_up_to = status.revoked_up_to.max(*revoked_up_to);
            }
            Ok(LockServiceReply::Outcome(Reply::Granted(grants))) => {
                for grant in grants {
                    if let Some(token) = grant.token {
                        status.held.insert(grant.name.clone(), token);
                    }
                }
            }
            Err(Error::Refused(Refusal::Wounded { .. })) => {
                // A wounded session has lost every lock that it held.
                if let Some(&highest) = status.held.values().max() {
                    status.revoked_up_to = status.revoked_up_to.max(highest);
                }
            }
            Err(Error::Refused(Refusal::UnknownLocker(_))) => status.is_expired = true,
            _ => {}
        });
    }

    fn client(&self) -> Client {
        Client::new(&self.connections.calls, self.locker.client)
    }

    async fn renew(&self, client: &mut Client, timeout: Duration) -> Result<(), Error> {
        let sent_at = Instant::now();
        let reply = client.query(Query::Renew(self.locker), timeout).await;
        self.on_reply(sent_at, &reply);
        reply.map(drop)
    }

    /// Renews the lease each time a third of it has passed.
    async fn keep_alive(self: Arc<Self>) {
        let mut client = self.client();
        // Wait up to a whole lease: a reply within that time still extends `valid_until`.
        let timeout = self.lease.max(BACKGROUND_TIMEOUT);
        while !self.status.borrow().is_expired {
            let deadline = self.status.borrow().valid_until - self.lease * 2 / 3;
            sleep_until(deadline).await;
            if self.renew(&mut client, timeout).await.is_err() {
                sleep(BACKGROUND_RETRY_INTERVAL).await;
            }
        }
    }

    /// Submits the cleanup command of each abandoned request until the service replies.
    ///
    /// `requests` is not locked during the call, so a slow reply cannot make the session's next
    /// request exceed its timeout. The table ignores a cleanup that arrives after a newer request.
    async fn clean_up_abandoned(self: Arc<Self>) {
        let mut client = self.client();
        let timeout = self.lease.max(BACKGROUND_TIMEOUT);
        loop {
            let Some(command) = self.requests.lock().await.cleanup.clone() else {
                self.abandoned.notified().await;
                continue;
            };

            if is_unanswered(&client.submit(command.clone(), timeout).await) {
                sleep(BACKGROUND_RETRY_INTERVAL).await;
            } else {
                // A newer request may have set its own cleanup command during the call.
                self.requests.lock().await.cleanup.take_if(|pending| *pending == command);
            }
        }
    }
}

/// A session of a lock service. It renews its lease until it is closed or dropped.
///
/// A session makes one request at a time: concurrent calls run one after the other. To wait for
/// two locks independently, open two sessions.
pub struct Session {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    /// The time for which a request is retried, in addition to the time that it may wait for its
    /// locks.
    pub timeout: Duration,
}

impl Session {
    /// Opens a session. `options` must have a lease.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn open(
        connections: Connections,
        options: LockerOptions,
        timeout: Duration,
        seed: u64,
    ) -> Result<Self, Error> {
        let lease = options.lease.ok_or(Refusal::Invalid(InvalidCommand::Duration))?;

        let mut calls = Client::new(&connections.calls, seed);
        let sent_at = Instant::now();
        let open = Command::Open { options, nonce: net::random_nonce() };
        let reply = calls.submit(open, timeout).await?;
        let LockServiceReply::Outcome(Reply::Opened(locker)) = reply else {
            return Err(Error::OutcomeUnknown);
        };

        // The leader starts its timer after `sent_at`, so the client's count ends first.
        let status = Status {
            valid_until: sent_at + lease,
            is_expired: false,
            held: BTreeMap::new(),
            revoked_up_to: Token(0),
        };
        let requests = Requests {
            calls,
            polls: Client::new(&connections.polls, seed),
            latest: LockRequestId { locker, seq: SeqNum(0) },
            cleanup: None,
        };
        let shared = Arc::new(Shared {
            locker,
            lease,
            connections,
            status: watch::Sender::new(status),
            requests: Mutex::new(requests),
            abandoned: Notify::new(),
        });
        Ok(Self::start(shared, timeout))
    }

    fn start(shared: Arc<Shared>, timeout: Duration) -> Self {
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&shared).keep_alive());
        tasks.spawn(Arc::clone(&shared).clean_up_abandoned());
        Self { shared, tasks, timeout }
    }

    /// Returns the session's id.
    #[must_use]
    pub fn locker(&self) -> Locker {
        self.shared.locker
    }

    /// Returns the time before which the lease cannot expire. Each renewal moves it forward.
    #[must_use]
    pub fn valid_until(&self) -> Instant {
        self.shared.status.borrow().valid_until
    }

    /// Returns the token of a held lock, unless the lock is lost or the lease may have expired.
    #[must_use]
    pub fn token(&self, name: &Name) -> Option<Token> {
        let status = self.shared.status.borrow();
        if status.is_expired || Instant::now() >= status.valid_until {
            return None;
        }
        status.held.get(name).copied().filter(|token| *token > status.revoked_up_to)
    }

    /// Acquires all of these locks or none, waiting up to `wait` for them.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After [`Error::OutcomeUnknown`], or if the future is dropped, the session
    /// cancels the request in the background, which also undoes a grant.
    pub async fn acquire(&self, specs: Vec<LockSpec>, wait: Duration) -> Result<Vec<Grant>, Error> {
        self.acquire_with(specs, WaitPolicy::Timeout(wait)).await
    }

    /// Acquires all of these locks if that is possible without waiting.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn try_acquire(&self, specs: Vec<LockSpec>) -> Result<Vec<Grant>, Error> {
        self.acquire_with(specs, WaitPolicy::NoWait).await
    }

    async fn acquire_with(
        &self,
        specs: Vec<LockSpec>,
        wait_policy: WaitPolicy,
    ) -> Result<Vec<Grant>, Error> {
        let guard = self.next_request().await?;
        let request_id = guard.requests.latest;
        let acquire = Command::Acquire(Acquire { request_id, specs, wait_policy });
        let cancel = Command::Cancel { request_id, reason: CancelReason::Requested };
        match self.request(guard, acquire, cancel, wait_policy.timeout()).await? {
            LockServiceReply::Outcome(Reply::Granted(grants)) => Ok(grants),
            _ => Err(Error::OutcomeUnknown),
        }
    }

    /// Releases a lock. With a `token`, it does so only if the lock is held with that token.
    ///
    /// # Errors
    ///
    /// See [`Error`]; [`Refusal::NotHeld`] if the lock was lost. After [`Error::OutcomeUnknown`],
    /// or if the future is dropped, the session completes the release in the background. But if the
    /// future is dropped while it waits for an earlier request, nothing is released, and
    /// [`token`](Self::token) still returns the lock's token.
    pub async fn release(&self, name: Name, token: Option<Token>) -> Result<(), Error> {
        let guard = self.next_request().await?;

        // The session stops relying on the lock before the service can grant it to another locker.
        self.shared.status.send_modify(|status| {
            if token.is_none() || status.held.get(&name) == token.as_ref() {
                status.held.remove(&name);
            }
        });

        // A release is its own cleanup command, because the table applies it at most once.
        let release = Command::Release(Release { request_id: guard.requests.latest, name, token });
        self.request(guard, release.clone(), release, Duration::ZERO).await?;
        Ok(())
    }

    /// Cleans up the previous request and allocates the next sequence number.
    async fn next_request(&self) -> Result<RequestGuard<'_>, Error> {
        let mut requests = self.shared.requests.lock().await;
        requests.clean_up(self.timeout).await?;
        requests.latest.seq.0 += 1;
        Ok(RequestGuard { requests, abandoned: &self.shared.abandoned })
    }

    /// Submits `command` and waits for its outcome. If that stays unknown, `cleanup` is submitted
    /// in the background.
    async fn request(
        &self,
        mut guard: RequestGuard<'_>,
        command: Command,
        cleanup: Command,
        wait: Duration,
    ) -> Result<LockServiceReply, Error> {
        let sent_at = Instant::now();
        let limit = wait.min(MAX_DURATION).saturating_add(self.timeout);

        // Set the cleanup command first, because this future may be dropped at any await.
        let requests = &mut *guard.requests;
        requests.cleanup = Some(cleanup);

        let is_release = matches!(command, Command::Release(_));
        let reply = match requests.calls.submit(command, limit).await {
            Ok(LockServiceReply::Outcome(Reply::Waiting)) => {
                requests.await_outcome(limit.saturating_sub(sent_at.elapsed())).await
            }
            // Keep retrying in the background: the session no longer tracks the lock, and
            // lease renewals would otherwise keep the lock held forever.
            Err(Error::Unreachable(_)) if is_release => Err(Error::OutcomeUnknown),
            reply => reply,
        };

        if !matches!(reply, Err(Error::OutcomeUnknown)) {
            requests.cleanup = None;
        }
        self.shared.on_reply(sent_at, &reply);
        reply
    }

    /// Renews the lease now.
    ///
    /// # Errors
    ///
    /// See [`Error`]; [`Refusal::UnknownLocker`] if the lease has expired.
    pub async fn renew(&self) -> Result<(), Error> {
        self.shared.renew(&mut self.shared.client(), self.timeout).await
    }

    /// Releases all locks and ends the session.
    ///
    /// # Errors
    ///
    /// See [`Error`]. The session then ends when its lease expires.
    pub async fn close(mut self) -> Result<(), Error> {
        self.tasks.abort_all();
        let mut requests = self.shared.requests.lock().await;
        requests.calls.submit(Command::Close(self.locker()), self.timeout).await?;
        Ok(())
    }

    /// Returns the reason if a lock is lost or may be lost.
    #[must_use]
    pub fn loss(&self) -> Option<LockLoss> {
        self.shared.status.borrow().loss()
    }

    /// Waits until a lock is lost or may be lost.
    pub async fn wait_for_loss(&self) -> LockLoss {
        self.wait_for_loss_matching(|_| true).await
    }

    /// Waits until the service has confirmed that a lock is lost.
    pub async fn wait_for_confirmed_loss(&self) -> LockLoss {
        self.wait_for_loss_matching(|loss| *loss != LockLoss::Unconfirmed).await
    }

    async fn wait_for_loss_matching(&self, predicate: fn(&LockLoss) -> bool) -> LockLoss {
        let mut status = self.shared.status.subscribe();
        loop {
            let valid_until = status.borrow_and_update().valid_until;
            match self.loss() {
                Some(loss) if predicate(&loss) => return loss,
                Some(_) => {
                    let _ = status.changed().await;
                }
                // The status does not change when the lease runs out, so also wake at that time.
                None => {
                    let _ = timeout_at(valid_until, status.changed()).await;
                }
            }
        }
    }
}
