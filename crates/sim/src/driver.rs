//! Drives one core by hand, with a log in memory.

use protocol::{CallId, Core, Desk, Lsn, NodeId, Time, Word};

/// One core, and everything that it saved, sent, answered and put out.
///
/// Give events to [`desk`](Self::desk), then call [`sync`](Self::sync), or
/// [`collect`](Self::collect) to keep the disk waiting.
pub struct Driver<C: Core> {
    /// The core.
    pub desk: Desk<C>,
    /// The current time.
    pub now: Time,
    /// The records that the core saved, oldest first.
    pub records: Vec<C::Record>,
    /// Records below this one are no longer needed.
    pub keep_from: Lsn,
    /// Calls to other nodes.
    pub sent: Vec<(NodeId, CallId, C::Request)>,
    /// Replies that were not taken yet, each with the number of its request.
    pub replies: Vec<(u64, C::Reply)>,
    /// Outputs for the layer above.
    pub outputs: Vec<C::Output>,
    requests: u64,
}

impl<C: Core> Driver<C> {
    /// Starts at time zero.
    pub fn new(desk: Desk<C>) -> Self {
        Self {
            desk,
            now: Time::ZERO,
            records: Vec::new(),
            keep_from: Lsn(0),
            sent: Vec::new(),
            replies: Vec::new(),
            outputs: Vec::new(),
            requests: 0,
        }
    }

    /// The core, to look at.
    pub fn core(&self) -> &C {
        self.desk.core()
    }

    /// Takes new records and whatever may leave, without making anything durable.
    pub fn collect(&mut self) {
        self.records.extend(self.desk.records());
        while let Some(word) = self.desk.next_word() {
            match word {
                Word::Send { to, call, request } => self.sent.push((to, call, request)),
                Word::Answer { ticket, reply } => self.replies.push((ticket, reply)),
                Word::Output(output) => self.outputs.push(output),
                Word::Forget(keep) => self.keep_from = keep,
            }
        }
    }

    /// Makes every record durable, until the core saves no more.
    pub fn sync(&mut self) {
        while self.desk.durable_up_to() < self.desk.saved() {
            self.desk.durable(self.now, self.desk.saved());
        }
        self.collect();
    }

    /// Delivers a request from a peer or a client, without a sync. Returns its number, from 1.
    pub fn submit(&mut self, from: Option<NodeId>, request: C::Request) -> u64 {
        self.requests += 1;
        self.desk.request(self.now, self.requests, from, request);
        self.collect();
        self.requests
    }

    /// Removes the reply to the request with this number, if it has come.
    pub fn take_reply(&mut self, request: u64) -> Option<C::Reply> {
        let at = self.replies.iter().position(|(number, _)| *number == request)?;
        Some(self.replies.remove(at).1)
    }

    /// Delivers a request and syncs. Returns the reply, unless the core keeps the caller waiting.
    pub fn call(&mut self, from: Option<NodeId>, request: C::Request) -> Option<C::Reply> {
        let number = self.submit(from, request);
        self.sync();
        self.take_reply(number)
    }

    /// Lets time pass until `end`, waking the core and syncing at each of its deadlines.
    pub fn run_until(&mut self, end: Time) {
        while let Some(deadline) = self.desk.deadline().filter(|deadline| *deadline <= end) {
            self.now = self.now.max(deadline);
            self.desk.wake(self.now);
            self.sync();
        }
        self.now = self.now.max(end);
    }
}
