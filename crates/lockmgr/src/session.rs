//! A client session: acquires and releases locks, renews its lease and reports lost locks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard, Notify, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::{
    Acquire, Command, Connections, Error, Grant, Name, Owner, Patience, Refusal, Release, Reply,
    RequestNo, Terms, Ticket, Token, Unsound, Want, Why,
    client::Client,
    message::{Answer, Query},
};

/// The budget of one renewal or cancellation that the session makes by itself.
const BACKGROUND_BUDGET: Duration = Duration::from_secs(2);
/// The pause before such a call is repeated.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(20);

/// Why a session can no longer rely on a lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// The lease may have expired. A later renewal can show that it has not.
    #[error("no renewal was acknowledged for a whole lease")]
    Silent,
    /// The session has ended, and all its locks are lost.
    #[error("the session's lease has expired")]
    Expired,
    /// The deadlock policy took this lock away. Reported until it is released or acquired again.
    #[error("`{0}` was taken away in favor of another session")]
    Revoked(Name),
}

/// What the client knows about its session.
struct Status {
    /// One lease after the last acknowledged renewal was sent.
    valid_until: Instant,
    is_expired: bool,
    held: BTreeMap<Name, Token>,
    /// The tokens up to this one are no longer valid.
    revoked: Token,
}

impl Status {
    fn loss(&self) -> Option<Loss> {
        if self.is_expired {
            return Some(Loss::Expired);
        }
        match self.held.iter().find(|(_, token)| **token <= self.revoked) {
            Some((name, _)) => Some(Loss::Revoked(name.clone())),
            None => (Instant::now() >= self.valid_until).then_some(Loss::Silent),
        }
    }
}

/// The state of the one request that a session makes at a time.
struct Requests {
    calls: Client,
    polls: Client,
    latest: Ticket,
    /// The command that settles the latest request if its outcome is unknown.
    cleanup: Option<Command>,
}

impl Requests {
    async fn clean_up(&mut self, budget: Duration) -> Result<(), Error> {
        let Some(command) = self.cleanup.clone() else { return Ok(()) };
        if let Err(Error::Unknown | Error::Unreachable(_)) =
            self.calls.submit(command, budget).await
        {
            return Err(Error::Unreachable(": an earlier request is still unsettled".to_owned()));
        }
        self.cleanup = None;
        Ok(())
    }

    /// Polls for the outcome of the latest request, and cancels it if `limit` passes first.
    async fn await_outcome(&mut self, limit: Duration) -> Result<Answer, Error> {
        let started = Instant::now();
        loop {
            let budget = limit.saturating_sub(started.elapsed());
            match self.polls.query(Query::AwaitOutcome(self.latest), budget).await {
                Ok(Answer::Reply(Reply::Waiting)) => {}
                outcome @ (Ok(_) | Err(Error::Refused(_))) => return outcome,
                Err(_) => break,
            }
        }
        self.clean_up(BACKGROUND_BUDGET).await.map_err(|_| Error::Unknown)?;
        Err(Refusal::TimedOut.into())
    }
}

/// The right to make a request. If it is dropped with the request unsettled, a task cleans up.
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

/// What a session shares with its two tasks.
struct Shared {
    owner: Owner,
    lease: Duration,
    connections: Connections,
    status: watch::Sender<Status>,
    requests: Mutex<Requests>,
    abandoned: Notify,
}

impl Shared {
    /// Records what the answer to a call that began at `sent` says about the session.
    fn on_answer(&self, sent: Instant, answer: &Result<Answer, Error>) {
        self.status.send_modify(|status| match answer {
            Ok(Answer::Renewed { revoked }) => {
                status.valid_until = status.valid_until.max(sent + self.lease);
                status.revoked = status.revoked.max(*revoked);
            }
            Ok(Answer::Reply(Reply::Granted(grants))) => {
                let tokens = grants.iter().filter_map(|it| Some((it.name.clone(), it.token?)));
                status.held.extend(tokens);
            }
            Err(Error::Refused(Refusal::Wounded { .. })) => {
                status.revoked = status.held.values().copied().fold(status.revoked, Token::max);
            }
            Err(Error::Refused(Refusal::Unknown(_))) => status.is_expired = true,
            _ => {}
        });
    }

    fn client(&self) -> Client {
        Client::new(&self.connections.calls, self.owner.client)
    }

    async fn renew(&self, client: &mut Client, budget: Duration) -> Result<(), Error> {
        let sent = Instant::now();
        let answer = client.query(Query::Renew(self.owner), budget).await;
        self.on_answer(sent, &answer);
        answer.map(drop)
    }

    /// Renews the lease each time a third of it has passed.
    async fn keep_alive(self: Arc<Self>) {
        let mut client = self.client();
        while !self.status.borrow().is_expired {
            let due = self.status.borrow().valid_until - self.lease * 2 / 3;
            sleep_until(due).await;
            if self.renew(&mut client, BACKGROUND_BUDGET).await.is_err() {
                sleep(BACKGROUND_PAUSE).await;
            }
        }
    }

    async fn clean_up_abandoned(self: Arc<Self>) {
        loop {
            self.abandoned.notified().await;
            while self.requests.lock().await.clean_up(BACKGROUND_BUDGET).await.is_err() {
                sleep(BACKGROUND_PAUSE).await;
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
    /// How long a request is retried, in addition to the time that it may wait for its locks.
    pub budget: Duration,
}

impl Session {
    /// Opens a session. Its terms must have a lease.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn open(
        connections: Connections,
        terms: Terms,
        budget: Duration,
        seed: u64,
    ) -> Result<Self, Error> {
        let lease = terms.lease.ok_or(Refusal::Unsound(Unsound::Term))?;
        let mut calls = Client::new(&connections.calls, seed);
        let sent = Instant::now();
        let Answer::Reply(Reply::Opened(owner)) =
            calls.submit(Command::Open(terms), budget).await?
        else {
            return Err(Error::Unknown);
        };
        let (valid_until, held) = (sent + lease, BTreeMap::new());
        let status = Status { valid_until, is_expired: false, held, revoked: Token(0) };
        let polls = Client::new(&connections.polls, seed);
        let latest = Ticket { owner, request: RequestNo(0) };
        let shared = Arc::new(Shared {
            owner,
            lease,
            connections,
            status: watch::Sender::new(status),
            requests: Mutex::new(Requests { calls, polls, latest, cleanup: None }),
            abandoned: Notify::new(),
        });
        Ok(Self::start(shared, budget))
    }

    fn start(shared: Arc<Shared>, budget: Duration) -> Self {
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&shared).keep_alive());
        tasks.spawn(Arc::clone(&shared).clean_up_abandoned());
        Self { shared, tasks, budget }
    }

    /// The session's id.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.shared.owner
    }

    /// The token of a lock that it holds, unless the lock is lost or the lease is in doubt.
    #[must_use]
    pub fn token(&self, name: &Name) -> Option<Token> {
        let status = self.shared.status.borrow();
        let is_alive = !status.is_expired && Instant::now() < status.valid_until;
        status.held.get(name).copied().filter(|token| is_alive && *token > status.revoked)
    }

    /// Acquires all of these locks or none, waiting up to `wait` for them.
    ///
    /// # Errors
    ///
    /// See [`Error`]. After [`Error::Unknown`], or if the future is dropped, the session cancels the
    /// request in the background, which also undoes a grant.
    pub async fn acquire(&self, wants: Vec<Want>, wait: Duration) -> Result<Vec<Grant>, Error> {
        self.acquire_with(wants, Patience::For(wait)).await
    }

    /// Acquires all of these locks if that is possible without waiting.
    ///
    /// # Errors
    ///
    /// As [`acquire`](Self::acquire).
    pub async fn try_acquire(&self, wants: Vec<Want>) -> Result<Vec<Grant>, Error> {
        self.acquire_with(wants, Patience::Try).await
    }

    async fn acquire_with(
        &self,
        wants: Vec<Want>,
        patience: Patience,
    ) -> Result<Vec<Grant>, Error> {
        let guard = self.next_request().await?;
        let ticket = guard.requests.latest;
        let acquire = Command::Acquire(Acquire { ticket, wants, patience });
        let cancel = Command::Cancel { ticket, why: Why::Asked };
        match self.request(guard, acquire, cancel, patience.timeout()).await? {
            Answer::Reply(Reply::Granted(grants)) => Ok(grants),
            _ => Err(Error::Unknown),
        }
    }

    /// Releases a lock. With a `token`, it does so only if the lock is held under that token.
    ///
    /// # Errors
    ///
    /// See [`Error`]; [`Refusal::NotHeld`] if the lock was lost. After [`Error::Unknown`], or if the
    /// future is dropped, the session completes the release in the background. The exception is a future
    /// that was still waiting for an earlier request: [`token`](Self::token) then still shows the lock.
    pub async fn release(&self, name: Name, token: Option<Token>) -> Result<(), Error> {
        let guard = self.next_request().await?;
        self.shared.status.send_modify(|status| {
            if token.is_none() || status.held.get(&name) == token.as_ref() {
                status.held.remove(&name);
            }
        });
        let release = Command::Release(Release { ticket: guard.requests.latest, name, token });
        self.request(guard, release.clone(), release, Duration::ZERO).await.map(drop)
    }

    /// Settles the previous request and takes the next number.
    async fn next_request(&self) -> Result<RequestGuard<'_>, Error> {
        let mut requests = self.shared.requests.lock().await;
        requests.clean_up(self.budget).await?;
        requests.latest.request.0 += 1;
        Ok(RequestGuard { requests, abandoned: &self.shared.abandoned })
    }

    async fn request(
        &self,
        mut guard: RequestGuard<'_>,
        command: Command,
        cleanup: Command,
        wait: Duration,
    ) -> Result<Answer, Error> {
        let (sent, limit) = (Instant::now(), wait.min(crate::MAX_TERM).saturating_add(self.budget));
        let requests = &mut *guard.requests;
        requests.cleanup = Some(cleanup);
        let is_release = matches!(command, Command::Release(_));
        let answer = match requests.calls.submit(command, limit).await {
            Ok(Answer::Reply(Reply::Waiting)) => {
                requests.await_outcome(limit.saturating_sub(sent.elapsed())).await
            }
            // The session has forgotten the lock already, and its renewals would keep it forever.
            Err(Error::Unreachable(_)) if is_release => Err(Error::Unknown),
            answer => answer,
        };
        if !matches!(answer, Err(Error::Unknown)) {
            requests.cleanup = None;
        }
        self.shared.on_answer(sent, &answer);
        answer
    }

    /// Renews the lease now.
    ///
    /// # Errors
    ///
    /// See [`Error`]; [`Refusal::Unknown`] if the lease has expired.
    pub async fn renew(&self) -> Result<(), Error> {
        self.shared.renew(&mut self.shared.client(), self.budget).await
    }

    /// Releases all locks and ends the session.
    ///
    /// # Errors
    ///
    /// See [`Error`]. The session then ends when its lease expires.
    pub async fn close(mut self) -> Result<(), Error> {
        self.tasks.abort_all();
        let mut requests = self.shared.requests.lock().await;
        requests.calls.submit(Command::Leave(self.owner()), self.budget).await.map(drop)
    }

    /// Why a lock is lost or in doubt, if one is.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.shared.status.borrow().loss()
    }

    /// Waits until a lock is lost or in doubt.
    pub async fn lost(&self) -> Loss {
        self.await_loss(|_| true).await
    }

    /// Waits until the service has confirmed that a lock is lost.
    pub async fn surely_lost(&self) -> Loss {
        self.await_loss(|loss| *loss != Loss::Silent).await
    }

    async fn await_loss(&self, is_wanted: fn(&Loss) -> bool) -> Loss {
        let mut status = self.shared.status.subscribe();
        loop {
            let valid_until = status.borrow_and_update().valid_until;
            match self.loss() {
                Some(loss) if is_wanted(&loss) => return loss,
                Some(_) => _ = status.changed().await,
                None => _ = timeout_at(valid_until, status.changed()).await,
            }
        }
    }
}
