//! What a client does about silence, refusals and new views: the same request again, to whoever is
//! primary now, under the same number, until it is answered. Pure: no socket, no clock.

use std::time::Duration;

use bytes::Bytes;
use protocol::{Rng, mutants};
use viewservice::{Server, View};

use crate::{
    command::{Command, Response, SeqNum, SessionId},
    message::{ClientReply, Get, OpenSession, Request, RequestError, Submit},
};

/// How long to wait before the next try, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));

/// How long a try at a server may go unanswered before the view service is asked beside it who is
/// primary, and how long between two such questions. A server that hangs costs its clients little
/// more than the view service needs to notice; one that is only slow is not given up for it.
pub const VIEW_POLL: (Duration, Duration) =
    (Duration::from_millis(150), Duration::from_millis(100));

/// What to ask next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// After this pause.
    pub delay: Duration,
    /// Whom, and what.
    pub target: Target,
}

/// Whom to ask, and what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The view service: who is primary?
    ViewService,
    /// This server.
    Server(Server, Request),
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The view service said this.
    View(View),
    /// The server answered.
    Reply(ClientReply),
    /// The server refused.
    Error(RequestError),
    /// No connection: certainly nothing was sent.
    Unreachable,
    /// Sent, and not answered: anything may have happened.
    NoReply,
    /// Sent, and not answered yet; and this view, of which the view service was asked meanwhile,
    /// [leads elsewhere](Clerk::has_new_primary). The try is given up: anything may have happened.
    PrimaryChanged(View),
}

/// What to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Try again like this.
    Retry(Attempt),
    /// The change was made, and this came of it.
    Applied(Response),
    /// The value.
    Value(Option<Bytes>),
    /// It may have happened, and nobody will ever tell: the session was forgotten meanwhile.
    Unknown,
    /// It certainly did not happen, and trying again will not help.
    Error(RequestError),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Operation {
    Command(Command),
    Get(Bytes),
}

/// A client: its session, its numbers, and the view it believes in.
#[derive(Clone, Debug)]
pub struct Clerk {
    view: View,
    session: Option<SessionId>,
    seq: SeqNum,
    operation: Option<Operation>,
    /// Whether a change of this number was sent and may have arrived.
    may_have_applied: bool,
    /// Whether the try under way carries the change.
    is_submitting: bool,
    /// Whether the try under way asks the view service.
    is_fetching_view: bool,
    backoff: Duration,
    rng: Rng,
}

impl Clerk {
    /// A client that knows nobody yet. `seed` spreads its pauses.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            view: View::default(),
            session: None,
            seq: SeqNum(0),
            operation: None,
            may_have_applied: false,
            is_submitting: false,
            is_fetching_view: false,
            backoff: BACKOFF.0,
            rng: Rng::new(seed),
        }
    }

    /// Whether the change under way may have been made already.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// The view it believes in.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Whether `view` is newer than the one it believes in, and another server is primary in it:
    /// whoever waits for the old one waits in vain.
    #[must_use]
    pub fn has_new_primary(&self, view: &View) -> bool {
        view.number > self.view.number && view.primary != self.view.primary
    }

    /// Begins a change. One errand at a time.
    pub fn submit(&mut self, command: Command) -> Attempt {
        self.seq.0 += 1;
        self.begin(Operation::Command(command))
    }

    /// Begins a get. One errand at a time.
    pub fn get(&mut self, key: Bytes) -> Attempt {
        self.begin(Operation::Get(key))
    }

    /// Gives the errand up. A later change takes the next number, so nothing of this one can be
    /// mistaken for it.
    pub fn abandon(&mut self) {
        self.operation = None;
        self.may_have_applied = false;
    }

    fn begin(&mut self, operation: Operation) -> Attempt {
        self.operation = Some(operation);
        self.may_have_applied = false;
        self.backoff = BACKOFF.0;
        self.attempt(Duration::ZERO)
    }

    fn attempt(&mut self, delay: Duration) -> Attempt {
        (self.is_submitting, self.is_fetching_view) = (false, self.view.primary.is_none());
        let Some(primary) = &self.view.primary else {
            return Attempt { delay, target: Target::ViewService };
        };
        let request = match (&self.operation, self.session) {
            (Some(Operation::Get(key)), _) => Request::Get(Get { key: key.clone() }),
            (Some(Operation::Command(command)), Some(session)) => {
                self.is_submitting = true;
                let (seq, command) = (self.seq, command.clone());
                Request::Submit(Submit { session, seq, command })
            }
            (Some(Operation::Command(_)) | None, _) => Request::OpenSession(OpenSession),
        };
        Attempt { delay, target: Target::Server(primary.clone(), request) }
    }

    /// What the last try led to, and what to do now. A try is heard of once, before the next one:
    /// what still comes of a try that was given up must not be told here.
    pub fn on_result(&mut self, result: AttemptResult) -> NextStep {
        match result {
            AttemptResult::View(view) => {
                let is_newer = view.number > self.view.number;
                if is_newer {
                    self.view = view;
                }
                // Whoever answers with what is known already is not asked without a pause.
                let delay = if is_newer { Duration::ZERO } else { self.next_backoff() };
                NextStep::Retry(self.attempt(delay))
            }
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
                self.view = view;
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            // The view service is away. Those who know each other go on without it.
            AttemptResult::Unreachable if self.is_fetching_view => {
                let delay = self.next_backoff();
                NextStep::Retry(self.attempt(delay))
            }
            // Whoever is busy may have been replaced because of what keeps it busy.
            AttemptResult::Error(RequestError::NotPrimary(_) | RequestError::Busy)
            | AttemptResult::Unreachable => self.fetch_view(),
            AttemptResult::Error(RequestError::SessionExpired) => {
                self.session = None;
                if self.may_have_applied {
                    // An earlier try may have been done before the session was forgotten.
                    self.operation = None;
                    return NextStep::Unknown;
                }
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            AttemptResult::Error(reason) => {
                self.operation = None;
                // It speaks of this try; an earlier one may have been done.
                if self.may_have_applied { NextStep::Unknown } else { NextStep::Error(reason) }
            }
        }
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
                self.abandon();
                NextStep::Applied(response)
            }
            (ClientReply::Value(value), Some(Operation::Get(_))) => {
                self.abandon();
                NextStep::Value(value)
            }
            // An answer of another kind than the question: it says nothing.
            _ => {
                self.mark_may_have_applied();
                self.fetch_view()
            }
        }
    }

    /// What was just tried may have been done.
    fn mark_may_have_applied(&mut self) {
        self.may_have_applied |= self.is_submitting;
        if mutants::is_enabled("repeats-under-a-new-number") {
            self.seq.0 += 1;
        }
    }

    /// The view that is known is no good: another one is asked for. At once, since a pause follows
    /// if there is none; but not if it was the view service itself that said nothing.
    fn fetch_view(&mut self) -> NextStep {
        let delay = if self.is_fetching_view { self.next_backoff() } else { Duration::ZERO };
        (self.is_submitting, self.is_fetching_view) = (false, true);
        NextStep::Retry(Attempt { delay, target: Target::ViewService })
    }

    fn next_backoff(&mut self) -> Duration {
        let delay = self.rng.between(self.backoff / 2, self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF.1);
        delay
    }
}
