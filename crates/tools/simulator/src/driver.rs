//! Steps a single core from a test, with an in-memory log.

use std::fmt;

use protocol::{Action, CallId, Core, DiskHealth, DurableCore, Lsn, NodeId, Time};

/// The maximum number of times that a core is woken at one instant.
const MAX_WAKES_AT_ONCE: u32 = 100_000;

/// A call that a core has made to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SentCall<Request> {
    /// The node that is called.
    pub to: NodeId,
    /// The id under which the core expects the reply.
    pub call: CallId,
    /// What the core asks.
    pub request: Request,
}

/// An I/O-free protocol core, with the records, messages and outputs it has produced.
///
/// Pass it inputs, then call [`sync`](Self::sync). Call
/// [`collect`](Self::collect) instead to model a sync that has not finished.
pub struct Driver<C: Core> {
    /// The node under test.
    pub durable_core: DurableCore<C>,
    /// The current time.
    pub now: Time,
    /// The records that the core saved, oldest first.
    pub records: Vec<C::Record>,
    /// Records below this one are no longer needed.
    pub first_needed: Lsn,
    /// Calls to other nodes.
    pub sent: Vec<SentCall<C::Request>>,
    /// Replies not yet taken, with their request ids.
    pub replies: Vec<(u64, C::Reply)>,
    /// Outputs for the application.
    pub outputs: Vec<C::Output>,
    last_request_id: u64,
}

impl<C: Core> Driver<C> {
    /// Returns a driver whose clock starts at zero.
    pub fn new(durable_core: DurableCore<C>) -> Self {
        crate::event!("the node starts, with its log up to record {}", durable_core.saved_lsn().0);
        Self {
            durable_core,
            now: Time::ZERO,
            records: Vec::new(),
            first_needed: Lsn(0),
            sent: Vec::new(),
            replies: Vec::new(),
            outputs: Vec::new(),
            last_request_id: 0,
        }
    }

    /// Returns the core.
    pub fn core(&self) -> &C {
        self.durable_core.core()
    }

    /// Collects new records, and the actions that do not wait for a sync. Makes nothing durable.
    pub fn collect(&mut self) {
        let records: Vec<C::Record> = self.durable_core.drain_records().collect();
        for record in records {
            self.trace(format_args!("  it saves {record:?}"));
            self.records.push(record);
        }

        while let Some(action) = self.next_action() {
            match action {
                Action::Send { to, call, request } => {
                    self.sent.push(SentCall { to, call, request });
                }
                Action::Reply { request_id, reply } => self.replies.push((request_id, reply)),
                Action::Output(output) => self.outputs.push(output),
                Action::TruncateLog(first_needed) => self.first_needed = first_needed,
            }
        }
    }

    /// Takes the next action that does not wait for a sync, for a test that collects them itself.
    pub fn next_action(&mut self) -> Option<Action<C>> {
        let action = self.durable_core.next_action()?;
        match &action {
            Action::Send { to, request, .. } => {
                self.trace(format_args!("  it sends {to} {request:?}"));
            }
            Action::Reply { request_id, reply } => {
                self.trace(format_args!("  it answers #{request_id}: {reply:?}"));
            }
            Action::Output(output) => self.trace(format_args!("  it outputs {output:?}")),
            Action::TruncateLog(lsn) => self.trace(format_args!("  it truncates below {lsn:?}")),
        }
        Some(action)
    }

    /// Makes every record durable, until the core saves no more.
    pub fn sync(&mut self) {
        while self.durable_core.durable_lsn() < self.durable_core.saved_lsn() {
            self.durable_core.on_durable(self.now, self.durable_core.saved_lsn());
        }
        self.collect();
    }

    /// Delivers a request from a peer or client without syncing. Returns its request id; ids start
    /// at 1.
    pub fn submit(&mut self, from: Option<NodeId>, request: C::Request) -> u64 {
        self.last_request_id += 1;
        let sender: &dyn fmt::Display = match &from {
            Some(node) => node,
            None => &"a client",
        };
        self.trace(format_args!("{sender} requests #{}: {request:?}", self.last_request_id));

        self.durable_core.on_request(self.now, self.last_request_id, from, request);
        self.collect();
        self.last_request_id
    }

    /// Delivers the reply to a call of the core.
    pub fn on_reply(&mut self, from: NodeId, call: CallId, reply: C::Reply) {
        self.trace(format_args!("{from} replies {reply:?}"));
        self.durable_core.on_reply(self.now, from, call, reply);
    }

    /// Tells the core that a call has failed.
    pub fn on_call_failed(&mut self, to: NodeId, call: CallId) {
        self.trace(format_args!("a call to {to} fails"));
        self.durable_core.on_call_failed(self.now, to, call);
    }

    /// Tells the core that the health of its disk has changed.
    pub fn on_disk_health(&mut self, health: DiskHealth) {
        self.trace(format_args!("the disk is {health:?}"));
        self.durable_core.on_disk_health(self.now, health);
    }

    fn trace(&self, event: fmt::Arguments<'_>) {
        crate::event!("{:>12}  {event}", self.now.to_string());
    }

    /// Removes and returns the reply to `request_id`, if there is one.
    pub fn take_reply(&mut self, request_id: u64) -> Option<C::Reply> {
        let index = self.replies.iter().position(|(id, _)| *id == request_id)?;
        let (_, reply) = self.replies.remove(index);
        Some(reply)
    }

    /// Delivers a request and syncs. Returns the reply, or `None` if the core has not replied yet.
    pub fn call(&mut self, from: Option<NodeId>, request: C::Request) -> Option<C::Reply> {
        let request_id = self.submit(from, request);
        self.sync();
        self.take_reply(request_id)
    }

    /// Advances time to `end`, waking the core and syncing at each of its deadlines.
    ///
    /// # Panics
    ///
    /// If the core keeps asking to be woken without time passing.
    pub fn run_until(&mut self, end: Time) {
        let mut wakes = 0;
        while let Some(deadline) = self.durable_core.deadline()
            && deadline <= end
        {
            wakes = if deadline > self.now { 0 } else { wakes + 1 };
            assert!(wakes < MAX_WAKES_AT_ONCE, "the core's deadline does not advance");

            self.now = self.now.max(deadline);
            self.durable_core.wake(self.now);
            self.sync();
        }
        self.now = self.now.max(end);
    }
}
