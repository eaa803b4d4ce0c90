//! The program's unfinished requests, with their clients and timeouts.
//!
//! A request waits in a queue until a leader is known, and then goes to the core. Its *client* is the
//! value that the program has passed along with the request, and gets back in one event. The error
//! after a timeout tells whether a retry is safe: a request that is still queued, or a read, has had no
//! effect, but a command that the core has seen may still be chosen.

use std::collections::{BTreeMap, VecDeque};

use protocol::Time;

use super::RawNode;
use crate::{Event, RequestError, config::MAX_COMMAND_BYTES, core::LocalRequest};

/// The requests whose clients have not come back in an event.
pub(super) struct Requests<C> {
    /// The requests by id, which is also the order of their deadlines.
    pending: BTreeMap<u64, Pending<C>>,
    /// The requests that the core has not seen, oldest first.
    queue: VecDeque<Queued>,
    queue_bytes: usize,
}

struct Queued {
    id: u64,
    request: LocalRequest,
}

struct Pending<C> {
    client: C,
    is_read: bool,
    /// `None` until the next `poll`, which knows the time.
    deadline: Option<Time>,
}

impl<C> Requests<C> {
    pub(super) fn new() -> Self {
        Self { pending: BTreeMap::new(), queue: VecDeque::new(), queue_bytes: 0 }
    }

    /// Removes the client of a request, unless the request has timed out.
    pub(super) fn finish(&mut self, id: u64) -> Option<C> {
        Some(self.pending.remove(&id)?.client)
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        let (_, oldest) = self.pending.first_key_value()?;
        oldest.deadline
    }

    /// Fails the oldest request if it has timed out.
    pub(super) fn next_expired(&mut self, now: Time) -> Option<Event<C>> {
        if self.deadline()? > now {
            return None;
        }

        let (id, Pending { client, is_read, .. }) = self.pending.pop_first()?;
        let is_queued = self.queue.front().is_some_and(|first| first.id == id);
        if is_queued {
            self.dequeue();
        }

        // A read has no effect, and neither has a request that the core has never seen.
        let error = if is_queued || is_read {
            RequestError::NotLeader(None)
        } else {
            RequestError::OutcomeUnknown
        };
        Some(Event::Failed { client, error })
    }

    fn dequeue(&mut self) -> Option<Queued> {
        let queued = self.queue.pop_front()?;
        self.queue_bytes -= size(&queued.request);
        Some(queued)
    }
}

fn size(request: &LocalRequest) -> usize {
    if let LocalRequest::Propose(command) = request { command.len() } else { 0 }
}

impl<C> RawNode<C> {
    /// Queues a request that only the leader serves.
    pub(super) fn add_request(&mut self, request: LocalRequest, client: C) {
        self.start_turn();
        let bytes = size(&request);
        let is_full = self.requests.pending.len() >= self.config().tuning.max_queue_commands
            || self.requests.queue_bytes + bytes > self.config().tuning.max_queue_bytes;
        if bytes > MAX_COMMAND_BYTES {
            self.events.push_back(Event::Failed { client, error: RequestError::TooLarge });
            return;
        }
        if is_full {
            self.events.push_back(Event::Failed { client, error: RequestError::Busy });
            return;
        }

        let id = self.next_id().seq;
        let is_read = matches!(request, LocalRequest::ReadIndex(_));
        self.requests.pending.insert(id, Pending { client, is_read, deadline: None });
        self.requests.queue.push_back(Queued { id, request });
        self.requests.queue_bytes += bytes;
    }

    /// Gives a deadline to each request that was added since the last `poll`.
    pub(super) fn start_request_timers(&mut self, now: Time) {
        let timeout = self.config().request_timeout;
        let newest_first = self.requests.pending.values_mut().rev();
        for request in newest_first.take_while(|request| request.deadline.is_none()) {
            request.deadline = Some(now.plus(timeout));
        }
    }

    /// Passes the queued requests to the core once a leader is known. A follower's core refuses
    /// them and names that leader.
    pub(super) fn submit_requests(&mut self, now: Time) {
        while self.leader().is_some()
            && let Some(Queued { id, request }) = self.requests.dequeue()
        {
            self.paxos.on_request(now, id, None, request.into());
        }
    }
}
