//! A [`Scheduler`] decides at the leader when a request enters consensus, and when it is answered.
//!
//! Suppose that a put finds its key locked. Without a scheduler the state machine refuses the put, the
//! client repeats it, and every attempt costs a log entry on every replica. A scheduler holds the put at
//! the leader instead, and proposes it once the key is free. Safety must not depend on that: the
//! scheduler's state is in memory, and is lost with the leader.
//!
//! A request normally visits the scheduler twice. Each time, the scheduler can take the usual [`Action`],
//! take another one, or hold the request until a later step.
//!
//! ```text
//!   Event::Command → Action::Propose → (log, apply)           → Event::Applied   → Action::Reply
//!   Event::Query   → Action::Read    → (confirm leader, query) → Event::Evaluated → Action::Reply
//! ```
//!
//! # Example
//!
//! This scheduler collects commands for 10 ms, and then proposes them together.
//!
//! ```
//! use std::time::Duration;
//!
//! use paxosrsm::scheduler::{Action, Event, Now, Pending, Scheduler};
//! use paxosrsm::{StateMachine, paxos::Time};
//!
//! #[derive(Debug, Default)]
//! struct Collector {
//!     held: Vec<Pending>,
//!     due: Option<Time>,
//! }
//!
//! impl<M: StateMachine> Scheduler<M> for Collector {
//!     fn step(&mut self, now: Now, _: &M, event: Event<M>, out: &mut Vec<Action>) {
//!         match event {
//!             Event::Command(request, _) if self.held.len() < 100 => {
//!                 self.held.push(request);
//!                 self.due.get_or_insert(now.local.plus(Duration::from_millis(10)));
//!             }
//!             Event::Wake if self.due.is_some_and(|due| due <= now.local) => {
//!                 self.due = None;
//!                 out.extend(self.held.drain(..).map(Action::Propose));
//!             }
//!             Event::StoppedLeading => out.extend(self.held.drain(..).map(Action::Reject)),
//!             event => event.proceed(out),
//!         }
//!     }
//!
//!     fn deadline(&self) -> Option<Time> {
//!         self.due
//!     }
//! }
//! ```
//!
//! To make a query wait for a change, hold it at `Evaluated`, and release it with [`Action::Evaluate`] at
//! `EntryApplied` or `Wake`. It then comes back in another `Evaluated`, with its [`Pending::held_since`].
//!
//! # Wrapping another scheduler
//!
//! If a state machine wraps another one, its scheduler owns the inner scheduler.
//!
//! - `step` ends with [`Event::pass_down`], and `deadline` returns the earlier of the two deadlines.
//! - An inner request or reply must have the same bytes in the wrapper, because actions carry bytes.
//!   A derived encoding of `enum { Own, Inner(..) }` adds a tag, so implement [`Codec`] by hand.
//! - The wrapper needs reply types of its own, whose `TryInto` gives back a reply that is not an inner one.
//!
//! # What is left to the scheduler
//!
//! - **Bounds.** Limit the held requests, and hold none for more than half a second. A client then soon
//!   repeats its request, and the scheduler is not told that the first attempt has ended. For a longer
//!   wait, reply in time and let the client ask again.
//! - **Lost proposals.** A proposal can fail without an event, so a note about it needs a timeout.
//! - **An old state.** The state lacks the commands that are only proposed, and at a new leader even
//!   committed ones. Reply only with the result in an `Applied` or `Evaluated` event, or reject the request.

use std::{fmt, time::Duration};

use bytes::Bytes;
use protocol::{Responder, Time};

use crate::{Codec, StateMachine};

/// The leader's logic for the state machine `M`. Like a [core](protocol::Core), it does no I/O.
///
/// The unit type `()` takes the usual action for every event.
pub trait Scheduler<M: StateMachine>: fmt::Debug + Default + Send + 'static {
    /// Whether every event [proceeds](Event::proceed). The replica then replies by itself, and saves the
    /// [copy](Codec::duplicate) of the request that `Applied` and `Evaluated` carry.
    const ALWAYS_PROCEEDS: bool = false;

    /// Handles one event, and appends what the replica must do to `out`.
    ///
    /// Match the events of interest, and end with [`Event::proceed`]. The scheduler of a state machine that
    /// wraps another one ends with [`Event::pass_down`] instead.
    fn step(&mut self, now: Now, state: &M, event: Event<M>, out: &mut Vec<Action>);

    /// Returns the time at which the scheduler needs an [`Event::Wake`]. After that event, it must be
    /// `None` or in the future.
    fn deadline(&self) -> Option<Time>;
}

impl<M: StateMachine> Scheduler<M> for () {
    const ALWAYS_PROCEEDS: bool = true;

    fn step(&mut self, _: Now, _: &M, event: Event<M>, out: &mut Vec<Action>) {
        event.proceed(out);
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

/// The time of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// This replica's monotonic time, for timeouts.
    pub local: Time,
    /// The [group's time](crate::core::GroupClock) since 1970. `None` while too few of its clocks agree,
    /// and unless the state machine [asks for it](StateMachine::NEEDS_GROUP_TIME).
    pub group: Option<Duration>,
}

/// A command or query that has no reply yet. A scheduler must return it in an [`Action`].
#[derive(Debug)]
#[must_use = "dropping a request leaves it unanswered"]
pub struct Pending {
    pub(crate) responder: Responder,
    /// Whether this is a read of this process, which also learns how far the state has got.
    pub(crate) is_local: bool,
    /// The encoded command or query. A scheduler may replace it before it is proposed or evaluated.
    pub bytes: Bytes,
    /// How often the query was evaluated since leadership was confirmed for it.
    pub evaluations: u32,
    /// A scheduler can note here when it first held the query. Only `Propose` and `Read` drop the note.
    pub held_since: Option<Time>,
}

impl Pending {
    /// Creates a request of the scheduler itself, whose reply is dropped.
    pub fn own(request: &impl Codec) -> Self {
        Self::new(Responder::detached(), request.to_bytes())
    }

    pub(crate) fn new(responder: Responder, bytes: Bytes) -> Self {
        Self { responder, is_local: false, bytes, evaluations: 0, held_since: None }
    }
}

/// The input of [`Scheduler::step`].
#[derive(Debug)]
pub enum Event<M: StateMachine> {
    /// A valid command without a [cached response](StateMachine::cached_response) has arrived at the leader.
    Command(Pending, M::Command),
    /// A valid query has arrived at the leader.
    Query(Pending, M::Query),
    /// A command that this replica has proposed was just applied. The replica may no longer lead.
    Applied(Pending, M::Command, M::Response),
    /// A proposed command was committed, but a wrapper of `M` has refused it, so `M` never saw it.
    Skipped(Pending),
    /// A query was evaluated. A [stale read](StateMachine::allows_stale_read) causes only this event, on
    /// any replica.
    Evaluated(Pending, M::Query, M::QueryResult),
    /// All commands of a log entry are applied. Followers get this event too.
    EntryApplied,
    /// This replica has become the leader.
    StartedLeading,
    /// This replica is no longer the leader. Reject all held requests.
    StoppedLeading,
    /// Time has passed. This event comes at the deadline, and before any other event of a later time.
    Wake,
}

/// The output of [`Scheduler::step`].
#[derive(Debug)]
pub enum Action {
    /// Propose the command. Commands enter the log in the order of these actions. If the proposal fails,
    /// the client gets the error, and the scheduler gets no event.
    Propose(Pending),
    /// Confirm the leadership, and then evaluate the query.
    Read(Pending),
    /// Evaluate the query without confirming the leadership, once the committed entries are applied. The
    /// result is linearizable only if the query has been through a `Read`.
    Evaluate(Pending),
    /// Like `Evaluate`, but before the next command is applied, unless the queries that were released with
    /// this one have produced 4 MiB of results already.
    EvaluateNow(Pending),
    /// Send this encoded response or query result to the client.
    Reply(Pending, Bytes),
    /// Tell the client to try again: with `Busy`, or with `NotLeader` if this replica does not lead.
    Reject(Pending),
    /// Tell the client to give up, for this cause. A client of release 0.1 gets `Busy`.
    RejectForGood(Pending, &'static str),
    /// Send this message to [another task](crate::message::Output::Notification) of this process.
    Notify(Bytes),
}

impl<M: StateMachine> Event<M> {
    /// Takes the usual action, so that the event's request goes on as if there were no scheduler.
    pub fn proceed(self, out: &mut Vec<Action>) {
        let action = match self {
            Self::Command(request, _) => Action::Propose(request),
            Self::Query(request, _) => Action::Read(request),
            Self::Applied(request, _, response) => Action::Reply(request, response.to_bytes()),
            Self::Evaluated(request, _, result) => Action::Reply(request, result.to_bytes()),
            Self::Skipped(request) => Action::Reject(request),
            Self::EntryApplied | Self::StartedLeading | Self::StoppedLeading | Self::Wake => return,
        };
        out.push(action);
    }

    /// Passes the event to the scheduler of the state machine `inner`, which `M` wraps. A request or reply
    /// that only `M` knows [proceeds](Self::proceed) instead.
    ///
    /// The actions need no conversion, provided that `M` keeps the encoding of the inner requests and replies.
    pub fn pass_down<I>(
        self,
        scheduler: &mut I::Scheduler,
        now: Now,
        inner: &I,
        out: &mut Vec<Action>,
    ) where
        I: StateMachine,
        M::Command: TryInto<I::Command>,
        M::Query: TryInto<I::Query>,
        M::Response: TryInto<I::Response, Error = M::Response>,
        M::QueryResult: TryInto<I::QueryResult, Error = M::QueryResult>,
    {
        let event = match self {
            Self::Command(request, command) => match command.try_into() {
                Ok(command) => Event::Command(request, command),
                Err(_) => {
                    out.push(Action::Propose(request));
                    return;
                }
            },
            Self::Query(request, query) => match query.try_into() {
                Ok(query) => Event::Query(request, query),
                Err(_) => {
                    out.push(Action::Read(request));
                    return;
                }
            },
            Self::Applied(request, command, response) => match lower(command, response) {
                Ok((command, response)) => Event::Applied(request, command, response),
                Err(reply) => {
                    out.push(Action::Reply(request, reply));
                    return;
                }
            },
            Self::Evaluated(request, query, result) => match lower(query, result) {
                Ok((query, result)) => Event::Evaluated(request, query, result),
                Err(reply) => {
                    out.push(Action::Reply(request, reply));
                    return;
                }
            },
            Self::Skipped(request) => Event::Skipped(request),
            Self::EntryApplied => Event::EntryApplied,
            Self::StartedLeading => Event::StartedLeading,
            Self::StoppedLeading => Event::StoppedLeading,
            Self::Wake => Event::Wake,
        };
        scheduler.step(now, inner, event, out);
    }
}

/// Converts a request and its reply to those of an inner state machine. If either is the wrapper's own,
/// returns the encoded reply instead.
fn lower<Request, Reply: Codec, Outer: Codec + TryInto<Reply, Error = Outer>>(
    request: impl TryInto<Request>,
    reply: Outer,
) -> Result<(Request, Reply), Bytes> {
    match (request.try_into(), reply.try_into()) {
        (Ok(request), Ok(reply)) => Ok((request, reply)),
        (Err(_), Ok(reply)) => Err(reply.to_bytes()),
        (_, Err(own)) => Err(own.to_bytes()),
    }
}
