//! The one interface of all logic that sends requests to groups. Does no I/O.
//!
//! A [`Task`] is like a protocol core without a log and without callers: it gets replies and timeouts,
//! and returns the calls to make. The [`Migrator`](crate::migrator::Migrator) is one, and higher layers
//! add theirs. A [`Runner`](crate::layer::Runner) runs every task, in a server and in a simulation alike.

#![deny(clippy::disallowed_methods)]

use std::{collections::BTreeMap, time::Duration};

pub use protocol::CallId;
use protocol::Time;
use shardmaster::ShardId;

/// Deterministic logic that sends requests and handles their replies.
pub trait Task {
    /// What the task sends.
    type Request;
    /// The reply to a request, or its failure. Each call gets exactly one.
    type Reply;

    /// Handles one input, and returns the calls to make. The first input is [`Input::Wake`].
    fn step(
        &mut self,
        now: Time,
        input: Input<Self::Reply>,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call<Self::Request>>;

    /// Returns the time of the next [`Input::Wake`]. A time in the past means at once.
    fn deadline(&self) -> Option<Time> {
        None
    }

    /// Returns whether the task needs no further input.
    fn is_finished(&self) -> bool;
}

/// An input to [`Task::step`].
#[derive(Clone, Debug, PartialEq)]
pub enum Input<Reply> {
    /// The task has just started, or its deadline has passed.
    Wake,
    /// A call has ended.
    Reply(CallId, Reply),
}

/// A request that a [`Task`] wants to have sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Call<Request> {
    /// The id that comes back with the reply.
    pub id: CallId,
    /// How long to wait before sending.
    pub delay: Duration,
    /// The request.
    pub request: Request,
}

/// A function that partitions shards by the group believed to serve them.
pub type GroupByOwner<'a> = &'a dyn Fn(&[ShardId]) -> Vec<Vec<ShardId>>;

/// The calls that a task waits for, each with its purpose `P`: the context for handling its reply.
#[derive(Clone, Debug)]
pub struct PendingCalls<P> {
    last_id: CallId,
    purposes: BTreeMap<CallId, P>,
}

impl<P> Default for PendingCalls<P> {
    fn default() -> Self {
        Self { last_id: CallId(0), purposes: BTreeMap::new() }
    }
}

impl<P> PendingCalls<P> {
    /// Returns a call with a new id, and remembers its purpose.
    pub fn issue<R>(&mut self, purpose: P, delay: Duration, request: R) -> Call<R> {
        self.last_id.0 += 1;
        self.purposes.insert(self.last_id, purpose);
        Call { id: self.last_id, delay, request }
    }

    /// Assigns new ids to the calls of a nested task. `purpose` receives each original id.
    pub fn nest<R>(&mut self, calls: Vec<Call<R>>, purpose: impl Fn(CallId) -> P) -> Vec<Call<R>> {
        calls
            .into_iter()
            .map(|call| self.issue(purpose(call.id), call.delay, call.request))
            .collect()
    }

    /// Removes a call and returns its purpose, if the task still waits for it.
    pub fn take(&mut self, id: CallId) -> Option<P> {
        self.purposes.remove(&id)
    }

    /// Stops waiting for the calls that `should_keep` does not select.
    pub fn retain(&mut self, should_keep: impl Fn(&P) -> bool) {
        self.purposes.retain(|_, purpose| should_keep(purpose));
    }

    /// Returns whether the task waits for this call.
    #[must_use]
    pub fn contains(&self, id: CallId) -> bool {
        self.purposes.contains_key(&id)
    }

    /// Returns whether the task waits for a call with such a purpose.
    pub fn any(&self, predicate: impl Fn(&P) -> bool) -> bool {
        self.purposes.values().any(predicate)
    }

    /// Returns whether the task waits for no call.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.purposes.is_empty()
    }
}
