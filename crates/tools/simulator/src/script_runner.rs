//! Golden scripts: tests that control every delivery, timer and crash, and compare the trace with a
//! file.
//!
//! The trace shows saved records as well as messages and outputs, so a reader can see that a node
//! saves before it sends.

use std::{collections::BTreeMap, fmt::Write as _, fs, path::Path, time::Duration};

use goldenscript::Runner;
use protocol::{Action, CallId, Core, DurableCore, Lsn, NodeId, Time};

use crate::{golden::tolerate_file, world::Record};

/// The maximum length of a script, in lines.
const MAX_LINES: usize = 120;

/// The maximum number of requests in a script. Nodes that exceed it would never stop sending.
const MAX_REQUESTS: u64 = 100_000;

/// Runs each script in `folder`, relative to the crate, with a new runner. Returns the text of all
/// scripts.
///
/// # Panics
///
/// If a script's output differs from its file, or the script is too long or does not start with a
/// comment.
pub fn run_scripts<R: Runner>(folder: &str, runner: impl Fn() -> R) -> String {
    let mut scripts = String::new();
    for entry in fs::read_dir(Path::new(folder)).expect("the folder of scripts") {
        let path = entry.expect("an entry of the folder").path();
        eprintln!("{}", path.display());
        let text = fs::read_to_string(&path).expect("a script");
        assert!(text.starts_with("# "), "a script must start with a comment that describes it");
        assert!(text.lines().count() <= MAX_LINES, "the script is too long");

        crate::begin_run();
        crate::event!("the commands of {}", path.display());
        // A command that fails, such as the delivery of a message that was not sent, is a difference too.
        let output =
            goldenscript::generate(&mut runner(), &text).unwrap_or_else(|error| error.to_string());
        if output != text && !tolerate_file(&path, &text, &output) {
            // This shows the difference and panics, or records the script anew.
            goldenscript::run(&mut runner(), &path).expect("the script runs");
        }

        scripts += &fs::read_to_string(&path).expect("a script");
    }
    assert!(!scripts.is_empty(), "{folder} has no scripts");
    scripts
}

/// Whether a caller learns that its request, or the reply to it, was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The caller keeps waiting.
    Silent,
    /// The caller is told at once that its call has failed.
    Reported,
}

/// A message in flight.
struct Envelope<C: Core> {
    from: NodeId,
    to: NodeId,
    /// The caller's crash count when it made the call. Replies from before a crash are dropped.
    incarnation: u64,
    call: CallId,
    request_id: u64,
    message: Message<C>,
}

enum Message<C: Core> {
    Request(C::Request),
    Reply(C::Reply),
}

/// A call of one node to another.
struct PeerCall {
    caller: NodeId,
    /// The caller's crash count when it made the call.
    incarnation: u64,
    call: CallId,
}

struct ScriptNode<C: Core> {
    /// `None` while the node is down.
    durable_core: Option<DurableCore<C>>,
    durable: Vec<Record<C>>,
    /// The records that are saved but not yet durable.
    pending: Vec<Record<C>>,
    /// The LSN of the last saved record.
    saved: Lsn,
    incarnation: u64,
    /// Whether records become durable as soon as they are saved.
    auto_sync: bool,
}

/// A set of nodes that advance only when a script tells them to.
///
/// A message `filter` receives the sender, the receiver and the message's `Debug` text.
pub struct ScriptRunner<C: Core> {
    nodes: BTreeMap<NodeId, ScriptNode<C>>,
    in_flight: Vec<Envelope<C>>,
    now: Time,
    /// Where the reply to each request of a peer must go, by request id.
    peer_requests: BTreeMap<u64, PeerCall>,
    last_request_id: u64,
    output: String,
    is_silent: bool,
    /// Selects messages and outputs to leave out of the trace, such as heartbeats.
    is_hidden: fn(&str) -> bool,
}

impl<C: Core> ScriptRunner<C> {
    /// Returns a runner without nodes. Messages that match `is_hidden` are delivered but not
    /// printed.
    #[must_use]
    pub fn new(is_hidden: fn(&str) -> bool) -> Self {
        Self {
            nodes: BTreeMap::new(),
            in_flight: Vec::new(),
            now: Time::ZERO,
            peer_requests: BTreeMap::new(),
            last_request_id: 1000,
            output: String::new(),
            is_silent: false,
            is_hidden,
        }
    }

    /// Returns the trace printed since the previous call.
    pub fn take_output(&mut self) -> String {
        std::mem::take(&mut self.output)
    }

    /// Suppresses or resumes printing.
    pub fn set_silent(&mut self, is_silent: bool) {
        self.is_silent = is_silent;
    }

    /// Replaces the predicate that hides messages.
    pub fn set_hidden(&mut self, is_hidden: fn(&str) -> bool) {
        self.is_hidden = is_hidden;
    }

    /// Adds `line` to the trace.
    pub fn print(&mut self, line: &str) {
        self.print_line(line.to_owned());
    }

    /// Starts or restarts `node`. `recover` builds its core from its durable records.
    pub fn start_node(&mut self, node: NodeId, recover: impl FnOnce(Vec<Record<C>>) -> C) {
        let state = self.nodes.entry(node).or_insert_with(|| ScriptNode {
            durable_core: None,
            durable: Vec::new(),
            pending: Vec::new(),
            saved: Lsn(0),
            incarnation: 0,
            auto_sync: true,
        });

        let core = recover(state.durable.clone());
        state.saved = state.durable.last().map_or(Lsn(0), |(lsn, _)| *lsn);
        state.durable_core = Some(DurableCore::new(node, core, state.saved));
        self.process_actions(node);
    }

    /// Returns the core of `node`, if it is up.
    #[must_use]
    pub fn core(&self, node: NodeId) -> Option<&C> {
        self.nodes.get(&node)?.durable_core.as_ref().map(DurableCore::core)
    }

    /// Sets whether the records of `node` become durable immediately, or only on
    /// [`sync`](Self::sync).
    pub fn set_auto_sync(&mut self, node: NodeId, auto_sync: bool) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.auto_sync = auto_sync;
        }
    }

    /// Makes all records of `node` durable.
    pub fn sync(&mut self, node: NodeId) {
        let now = self.now;
        let Some(state) = self.nodes.get_mut(&node) else { return };
        state.durable.append(&mut state.pending);
        let upto = state.saved;
        self.print_line(format!("{node} has synced up to {}", upto.0));

        if let Some(durable_core) = self.durable_core_mut(node) {
            durable_core.on_durable(now, upto);
        }
        self.process_actions(node);
    }

    /// Delivers a client request to `node`.
    pub fn submit(&mut self, node: NodeId, request: C::Request) {
        let now = self.now;
        let request_id = self.next_request_id();
        if let Some(durable_core) = self.durable_core_mut(node) {
            durable_core.on_request(now, request_id, None, request);
        }
        self.process_actions(node);
    }

    /// Delivers `request` to `node` as if `from` had sent it. The reply is only printed.
    pub fn inject_request(&mut self, from: NodeId, node: NodeId, request: C::Request) {
        let now = self.now;
        let request_id = self.next_request_id();
        self.print_line(format!("{from} -> {node}  {request:?}"));
        if let Some(durable_core) = self.durable_core_mut(node) {
            durable_core.on_request(now, request_id, Some(from), request);
        }
        self.process_actions(node);
    }

    /// Delivers `reply` to `node` as if `from` had sent it.
    pub fn inject_reply(&mut self, from: NodeId, node: NodeId, call: CallId, reply: C::Reply) {
        let now = self.now;
        self.print_line(format!("{from} -> {node}  {reply:?}"));
        if let Some(durable_core) = self.durable_core_mut(node) {
            durable_core.on_reply(now, from, call, reply);
        }
        self.process_actions(node);
    }

    /// Advances the clock by `after`, and wakes `node` if its deadline has passed.
    pub fn wake(&mut self, node: NodeId, after: Duration) {
        self.now = self.now.plus(after);
        let now = self.now;
        if let Some(durable_core) = self.durable_core_mut(node)
            && durable_core.deadline().is_some_and(|deadline| deadline <= now)
        {
            durable_core.wake(now);
        }
        self.process_actions(node);
    }

    /// Wakes due nodes and delivers messages until none are in flight. The clock does not advance.
    pub fn deliver_all(&mut self) {
        loop {
            self.wake_due();
            if self.in_flight.is_empty() {
                return;
            }
            self.deliver_one(0);
        }
    }

    /// Delivers the oldest message that matches `filter`. Returns whether there was one.
    pub fn deliver(&mut self, filter: impl Fn(NodeId, NodeId, &str) -> bool) -> bool {
        let found = self.in_flight.iter().position(|envelope| {
            let text = format_message(&envelope.message);
            filter(envelope.from, envelope.to, &text)
        });
        let Some(index) = found else { return false };
        self.deliver_one(index);
        true
    }

    /// Delivers the oldest request that matches `filter` and leaves a duplicate in flight. Returns
    /// whether there was one.
    pub fn deliver_copy(&mut self, filter: impl Fn(NodeId, NodeId, &str) -> bool) -> bool {
        let Some(index) = self.find_request(filter) else { return false };
        let Envelope { from, to, incarnation, call, ref message, .. } = self.in_flight[index];
        let Message::Request(request) = message else { return false };

        let message = Message::Request(request.clone());
        let request_id = self.next_request_id();
        self.peer_requests.insert(request_id, PeerCall { caller: from, incarnation, call });
        self.in_flight
            .insert(index + 1, Envelope { from, to, incarnation, call, request_id, message });
        self.deliver_one(index);
        true
    }

    /// Intercepts the oldest request that matches `filter` and answers it with `reply`. Returns
    /// whether there was one.
    pub fn forge_reply(
        &mut self,
        filter: impl Fn(NodeId, NodeId, &str) -> bool,
        reply: C::Reply,
    ) -> bool {
        let Some(index) = self.find_request(filter) else { return false };
        let envelope = self.in_flight.remove(index);
        self.inject_reply(envelope.to, envelope.from, envelope.call, reply);
        true
    }

    /// Drops all messages that match `filter`.
    pub fn drop_messages(&mut self, loss: Loss, filter: impl Fn(NodeId, NodeId, &str) -> bool) {
        let in_flight = std::mem::take(&mut self.in_flight);
        for envelope in in_flight {
            let description = format_message(&envelope.message);
            if !filter(envelope.from, envelope.to, &description) {
                self.in_flight.push(envelope);
                continue;
            }

            if !(self.is_hidden)(&description) {
                self.print_line(format!(
                    "{} -> {}  {description}   LOST",
                    envelope.from, envelope.to
                ));
            }

            let (caller, callee) = match envelope.message {
                Message::Request(_) => (envelope.from, envelope.to),
                Message::Reply(_) => (envelope.to, envelope.from),
            };
            let now = self.now;
            if loss == Loss::Reported
                && let Some(state) = self.nodes.get_mut(&caller)
                && state.incarnation == envelope.incarnation
                && let Some(durable_core) = state.durable_core.as_mut()
            {
                durable_core.on_call_failed(now, callee, envelope.call);
                self.process_actions(caller);
            }
        }
    }

    /// Crashes `node`. The first `keep` of its unsynced records survive.
    pub fn crash(&mut self, node: NodeId, keep: usize) {
        if let Some(state) = self.nodes.get_mut(&node) {
            state.durable_core = None;
            let kept = keep.min(state.pending.len());
            state.durable.extend(state.pending.drain(..kept));
            state.pending.clear();
            state.incarnation += 1;
        }
        self.print_line(format!("{node} loses power"));
    }

    /// Wakes every node whose deadline has passed.
    pub fn wake_due(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            let now = self.now;
            while let Some(durable_core) = self.durable_core_mut(node)
                && durable_core.deadline().is_some_and(|deadline| deadline <= now)
            {
                durable_core.wake(now);
                self.process_actions(node);
            }
        }
    }

    /// Returns the index of the oldest request in flight that matches `filter`.
    fn find_request(&self, filter: impl Fn(NodeId, NodeId, &str) -> bool) -> Option<usize> {
        self.in_flight.iter().position(|envelope| {
            let is_request = matches!(envelope.message, Message::Request(_));
            is_request && filter(envelope.from, envelope.to, &format_message(&envelope.message))
        })
    }

    fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    fn durable_core_mut(&mut self, node: NodeId) -> Option<&mut DurableCore<C>> {
        self.nodes.get_mut(&node)?.durable_core.as_mut()
    }

    fn deliver_one(&mut self, index: usize) {
        assert!(self.last_request_id < MAX_REQUESTS, "the nodes never stop sending");
        let envelope = self.in_flight.remove(index);
        let now = self.now;
        let from = envelope.from;
        let to = envelope.to;

        let description = format_message(&envelope.message);
        if !(self.is_hidden)(&description) {
            self.print_line(format!("{from} -> {to}  {description}"));
        }

        let Some(state) = self.nodes.get_mut(&to) else { return };
        let Some(durable_core) = state.durable_core.as_mut() else { return };
        match envelope.message {
            Message::Request(request) => {
                durable_core.on_request(now, envelope.request_id, Some(from), request);
            }
            Message::Reply(reply) if state.incarnation == envelope.incarnation => {
                durable_core.on_reply(now, from, envelope.call, reply);
            }
            Message::Reply(_) => return,
        }
        self.process_actions(to);
    }

    fn process_actions(&mut self, node: NodeId) {
        loop {
            let Some(state) = self.nodes.get_mut(&node) else { return };
            let Some(durable_core) = state.durable_core.as_mut() else { return };

            let records: Vec<C::Record> = durable_core.drain_records().collect();
            let has_records = !records.is_empty();
            for record in records {
                state.saved.0 += 1;
                let line = format!("{node} saves {record:?}");
                state.pending.push((state.saved, record));
                crate::event!("{line}");
                if !self.is_silent {
                    let _ = writeln!(self.output, "{line}");
                }
            }

            // A sync is an input, on which the core may save further records.
            if state.auto_sync && has_records {
                state.durable.append(&mut state.pending);
                durable_core.on_durable(self.now, state.saved);
                continue;
            }

            let incarnation = state.incarnation;
            let Some(action) = durable_core.next_action() else { return };
            self.execute(node, incarnation, action);
        }
    }

    fn execute(&mut self, node: NodeId, incarnation: u64, action: Action<C>) {
        match action {
            Action::Send { to, call, request } => {
                let request_id = self.next_request_id();
                self.peer_requests.insert(request_id, PeerCall { caller: node, incarnation, call });
                self.in_flight.push(Envelope {
                    from: node,
                    to,
                    incarnation,
                    call,
                    request_id,
                    message: Message::Request(request),
                });
            }
            Action::Reply { request_id, reply } => match self.peer_requests.remove(&request_id) {
                Some(PeerCall { caller, incarnation, call }) => {
                    self.in_flight.push(Envelope {
                        from: node,
                        to: caller,
                        incarnation,
                        call,
                        request_id,
                        message: Message::Reply(reply),
                    });
                }
                None => self.print_line(format!("{node} answers {reply:?}")),
            },
            Action::Output(output) => {
                let description = format!("{output:?}");
                if !(self.is_hidden)(&description) {
                    self.print_line(format!("{node} outputs {description}"));
                }
            }
            Action::TruncateLog(first_needed) => {
                if let Some(state) = self.nodes.get_mut(&node) {
                    state.durable.retain(|(lsn, _)| *lsn >= first_needed);
                }
                self.print_line(format!("{node} truncates its log below {}", first_needed.0));
            }
        }
    }

    fn print_line(&mut self, line: String) {
        crate::event!("{line}");
        if !self.is_silent {
            let _ = writeln!(self.output, "{line}");
        }
    }
}

fn format_message<C: Core>(message: &Message<C>) -> String {
    match message {
        Message::Request(request) => format!("{request:?}"),
        Message::Reply(reply) => format!("{reply:?}"),
    }
}
