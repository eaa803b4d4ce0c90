//! The client's retry logic, without I/O.
//!
//! A request is resent to the current primary, with the same sequence number, until it gets a final
//! reply.

use std::time::Duration;

use bytes::Bytes;
use protocol::{Rng, SeqNum};
use viewservice::{MemberAddr, View};

use crate::message::{
    ClientReply, Command, Get, OpenSession, Request, RequestError, Response, SessionId, Submit,
};

const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(50);

/// The next call to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The time to wait before the call.
    pub delay: Duration,
    /// The recipient and the request.
    pub target: Target,
}

/// The recipient of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Fetch the current view.
    ViewService,
    /// Send this request to this server.
    Server(MemberAddr, Request),
}

/// The result of an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The view service returned this view.
    View(View),
    /// The request succeeded.
    Reply(ClientReply),
    /// The server returned an error.
    Error(RequestError),
    /// There was no connection, so nothing was sent.
    Unreachable,
    /// The request was sent but not answered. It may have been applied.
    NoReply,
    /// The attempt was abandoned because this view [has a new primary](Clerk::has_new_primary). The
    /// request may have been applied.
    PrimaryChanged(View),
}

/// The clerk's decision after an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Make another attempt.
    Retry(Attempt),
    /// The command was applied, with this response.
    Applied(Response),
    /// The get returned this value.
    Value(Option<Bytes>),
    /// The outcome is unknown: an attempt went unanswered and a retry failed permanently, typically
    /// because the session expired.
    OutcomeUnknown,
    /// The command was not applied, and retrying will not help.
    Error(RequestError),
}

/// What the application has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Operation {
    Command(Command),
    Get(Bytes),
}

/// A client's session, cached view and current operation. Runs one operation at a time.
#[derive(Clone, Debug)]
pub struct Clerk {
    view: View,
    /// `None` until the first command, and after the session has expired.
    session: Option<SessionId>,
    nonce: u64,
    /// The sequence number of the latest command.
    seq: SeqNum,
    operation: Option<Operation>,
    /// Whether an earlier attempt may have applied the current command.
    may_have_applied: bool,
    /// Whether the attempt in flight carries the command.
    is_submitting: bool,
    /// Whether the attempt in flight goes to the view service.
    is_fetching_view: bool,
    /// The upper bound of the next random delay.
    backoff: Duration,
    rng: Rng,
}

impl Clerk {
    /// Creates a clerk without a view or session. `seed` determines the backoff jitter. `nonce`
    /// becomes part of its [`SessionId`], and must be random outside a simulation.
    #[must_use]
    pub fn new(seed: u64, nonce: u64) -> Self {
        Self {
            view: View::default(),
            session: None,
            nonce,
            seq: SeqNum(0),
            operation: None,
            may_have_applied: false,
            is_submitting: false,
            is_fetching_view: false,
            backoff: MIN_BACKOFF,
            rng: Rng::new(seed),
        }
    }

    /// Returns whether the current command may already have been applied.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// Returns the cached view.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns whether `view` is newer than the cached view and has a different primary.
    #[must_use]
    pub fn has_new_primary(&self, view: &View) -> bool {
        view.number > self.view.number && view.primary != self.view.primary
    }

    /// Starts a command and returns its first attempt.
    pub fn submit(&mut self, command: Command) -> Attempt {
        self.seq.0 += 1;
        self.begin(Operation::Command(command))
    }

    /// Starts a get and returns its first attempt.
    pub fn get(&mut self, key: Bytes) -> Attempt {
        self.begin(Operation::Get(key))
    }

    /// Abandons the current operation. Its sequence number is not reused.
    pub fn abandon(&mut self) {
        self.clear_operation();
    }

    fn clear_operation(&mut self) {
        self.operation = None;
        self.may_have_applied = false;
    }

    fn begin(&mut self, operation: Operation) -> Attempt {
        self.operation = Some(operation);
        self.may_have_applied = false;
        self.backoff = MIN_BACKOFF;
        self.attempt(Duration::ZERO)
    }

    /// Returns the next attempt at the current operation. An operation needs a view with a primary
    /// first, and a command also needs a session.
    fn attempt(&mut self, delay: Duration) -> Attempt {
        self.is_submitting = false;
        self.is_fetching_view = self.view.primary.is_none();
        let Some(primary) = &self.view.primary else {
            return Attempt { delay, target: Target::ViewService };
        };

        let request = match (&self.operation, self.session) {
            (Some(Operation::Get(key)), _) => Request::Get(Get { key: key.clone() }),
            (Some(Operation::Command(command)), Some(session)) => {
                self.is_submitting = true;
                Request::Submit(Submit { session, seq: self.seq, command: command.clone() })
            }
            (Some(Operation::Command(_)) | None, _) => {
                Request::OpenSession(OpenSession { nonce: self.nonce })
            }
        };
        Attempt { delay, target: Target::Server(primary.clone(), request) }
    }

    /// Handles the result of the latest attempt.
    ///
    /// Call this once for each attempt. Never pass the late result of an abandoned attempt.
    pub fn on_result(&mut self, result: AttemptResult) -> NextStep {
        match result {
            AttemptResult::View(view) => self.on_view(view),
            AttemptResult::Reply(reply) => self.on_reply(reply),
            AttemptResult::Error(RequestError::Interrupted) | AttemptResult::NoReply => {
                self.mark_may_have_applied();
                self.fetch_view()
            }
            AttemptResult::PrimaryChanged(view) => {
                self.mark_may_have_applied();
                if !self.has_new_primary(&view) {
                    return self.fetch_view();
                }
                self.adopt(view);
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            // The view service is down, but the cached primary may still be serving.
            AttemptResult::Unreachable if self.is_fetching_view => {
                let delay = self.next_backoff();
                NextStep::Retry(self.attempt(delay))
            }
            // A busy primary may have been replaced, for example because its disk stalled.
            AttemptResult::Error(RequestError::NotPrimary(_) | RequestError::Busy)
            | AttemptResult::Unreachable => self.fetch_view(),
            AttemptResult::Error(RequestError::SessionExpired) => self.on_session_expired(),
            AttemptResult::Error(error) => {
                self.operation = None;
                // The error covers only this attempt; an earlier one may have been applied.
                if self.may_have_applied {
                    NextStep::OutcomeUnknown
                } else {
                    NextStep::Error(error)
                }
            }
        }
    }

    fn on_view(&mut self, view: View) -> NextStep {
        if view.number > self.view.number {
            self.adopt(view);
            NextStep::Retry(self.attempt(Duration::ZERO))
        } else if view == self.view {
            // Back off if the view is unchanged, to avoid a busy loop.
            let delay = self.next_backoff();
            NextStep::Retry(self.attempt(delay))
        } else {
            // This view or the cached one came from a view service with an outdated log. Drop the
            // session, because this view's primary may have given its id to another client.
            self.adopt(view);
            self.on_session_expired()
        }
    }

    /// Drops the session, and retries with a new session if that cannot apply the command twice.
    fn on_session_expired(&mut self) -> NextStep {
        self.session = None;
        if self.may_have_applied {
            // An earlier attempt may have been applied before the session was evicted.
            self.operation = None;
            return NextStep::OutcomeUnknown;
        }
        NextStep::Retry(self.attempt(Duration::ZERO))
    }

    /// Caches a view and resets the backoff, since failures in the old view say nothing about
    /// the new one.
    fn adopt(&mut self, view: View) {
        self.view = view;
        self.backoff = MIN_BACKOFF;
    }

    fn on_reply(&mut self, reply: ClientReply) -> NextStep {
        match (reply, &self.operation) {
            (ClientReply::SessionOpened(session), Some(Operation::Command(_)))
                if self.session.is_none() =>
            {
                self.session = Some(session);
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            (ClientReply::Applied(response), Some(Operation::Command(_))) => {
                self.clear_operation();
                NextStep::Applied(response)
            }
            (ClientReply::Value(value), Some(Operation::Get(_))) => {
                self.clear_operation();
                NextStep::Value(value)
            }
            // Treat a reply of the wrong type like a lost reply.
            _ => {
                self.mark_may_have_applied();
                self.fetch_view()
            }
        }
    }

    /// Records that the outcome of the latest attempt is unknown.
    fn mark_may_have_applied(&mut self) {
        if self.is_submitting {
            self.may_have_applied = true;
        }
    }

    /// Schedules a call to the view service. Backs off only if the failed attempt was also such a
    /// call.
    fn fetch_view(&mut self) -> NextStep {
        let delay = if self.is_fetching_view { self.next_backoff() } else { Duration::ZERO };
        self.is_submitting = false;
        self.is_fetching_view = true;
        NextStep::Retry(Attempt { delay, target: Target::ViewService })
    }

    /// Returns a random delay, and doubles the range of the next delay up to [`MAX_BACKOFF`].
    fn next_backoff(&mut self) -> Duration {
        let delay = self.rng.between(self.backoff / 2, self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        delay
    }
}
