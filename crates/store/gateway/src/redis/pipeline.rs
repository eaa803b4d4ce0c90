//! Answers so that a stock client library sends no write a second time.
//!
//! redis-py and go-redis give up on a reply after 5 s, and send the whole *pipeline* again: all requests
//! that they had sent without waiting for a reply. An `INCR` would then count twice. So a write is answered
//! within 4.5 s, and so is each later command of its pipeline. go-redis also repeats a pipeline whose first
//! reply is `TRYAGAIN`.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::reply::Reply;

/// The time after which a write is answered, whatever the store does. Sending the reply needs the rest
/// of the 4.5 s.
const REPLY_TIME: Duration = Duration::from_millis(4450);
/// The end of that time, in which the store's client learns whether a write that has timed out was applied.
const SETTLE_TIME: Duration = Duration::from_millis(1050);
/// The time for which a write is retried.
pub(super) const RETRY_TIME: Duration = REPLY_TIME.saturating_sub(SETTLE_TIME);
/// The least time for retries with which a write still begins. With less, its outcome would often be unknown.
const MIN_RETRY_TIME: Duration = Duration::from_millis(250);
/// For how long a connection may collect replies before it sends them.
const MAX_REPLY_DELAY: Duration = Duration::from_millis(50);

/// What a connection knows of the requests since it was last idle.
pub(super) struct Pipeline {
    /// The time since which the client has had no reply.
    silent_since: Instant,
    has_write: bool,
    /// Whether the client's time is used up. It gets no more for the rest of the pipeline.
    is_overdue: bool,
}

impl Pipeline {
    pub(super) fn new() -> Self {
        Self { silent_since: Instant::now(), has_write: false, is_overdue: false }
    }

    /// Begins the next pipeline, because all requests are answered.
    pub(super) fn end(&mut self) {
        self.has_write = false;
        self.is_overdue = false;
    }

    /// Gives the next requests their full time if the earlier ones have used some of it. Returns whether
    /// it has: the caller must then send the earlier replies, for which the client would still be waiting.
    pub(super) fn renew(&mut self) -> bool {
        let now = Instant::now();
        let is_due = !self.is_overdue && now - self.silent_since > MAX_REPLY_DELAY;
        if is_due {
            self.silent_since = now;
        }
        is_due
    }

    pub(super) fn note_write(&mut self) {
        self.has_write = true;
    }

    /// Notes that a request has got no answer from the store. If that took long, the rest of the pipeline
    /// must not take as long again: go-redis has one time limit for all replies.
    pub(super) fn note_failure(&mut self) {
        if self.silent_since.elapsed() + MIN_RETRY_TIME >= RETRY_TIME {
            self.is_overdue = true;
        }
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Returns whether the client may have given up, and sent the pipeline again on another connection.
    pub(super) fn may_be_repeated(&self) -> bool {
        !self.is_overdue && self.silent_since.elapsed() > REPLY_TIME
    }

    /// Notes that the client has given up, so its remaining writes must not run.
    pub(super) fn note_repeated(&mut self) {
        self.is_overdue = true;
    }

    /// Returns the deadline of the present requests.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline(self.has_write.then(|| self.silent_since + REPLY_TIME))
    }
}

/// The time by which a request must be answered, if it has one besides the timeouts of the store's client.
#[derive(Clone, Copy, Default)]
pub(super) struct Deadline(Option<Instant>);

impl Deadline {
    pub(super) const NONE: Self = Self(None);

    /// Returns the time that is left for retries, if there is a deadline.
    pub(super) fn retry_time(self) -> Option<Duration> {
        Some(self.0?.saturating_duration_since(Instant::now() + SETTLE_TIME))
    }

    /// Returns whether it is too late to begin a request.
    pub(super) fn is_near(self) -> bool {
        self.retry_time().is_some_and(|left| left < MIN_RETRY_TIME)
    }

    /// Returns the result of `work`, or `None` at the deadline.
    pub(super) async fn limit<T>(self, work: impl Future<Output = T>) -> Option<T> {
        match self.0 {
            Some(deadline) => timeout_at(deadline, work).await.ok(),
            None => Some(work.await),
        }
    }
}

/// Changes the code of `first`, the first reply of a pipeline, so that go-redis does not repeat the rest.
pub(super) fn forbid_repeat(first: &mut Reply) {
    if let Reply::Error(text) = first
        && let Some(cause) = text.strip_prefix("TRYAGAIN ")
    {
        *text = format!("UNAVAILABLE {cause}");
    }
}
