//! The simulated cluster: the view service, servers, clients and messages in flight.
//!
//! Each server has its own clock with an arbitrary rate, since safety must not depend on time.
//! Clients do not look up the primary: they may send or resend a request to any server.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pbservice::{
    ClientReply, Command, Get, OpenSession, Output, Replica, Reply, Request, RequestError,
    SessionId, Submit,
    internals::{BACKUP_TIMEOUT, FORWARD_BACKOFF},
};
use protocol::SeqNum;
use protocol::{Action, CallId, DurableCore, Lsn, NodeId, Time};
use viewservice::{PING_INTERVAL, SERVICE_NODE, View, ViewService};

use super::{
    actors::{Client, Endpoint, Message, Payload, Process, Reductions},
    canonical::CanonicalState,
    history::{History, Op, OpResult},
    model::{FaultBudget, UNLIMITED},
};

/// The number of ping rounds after which all silent servers are suspected.
const SUSPICION_ROUNDS: u32 = 3;
/// The time between those rounds.
const SUSPICION_ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a node id may join again.
const REJOIN_DELAY: Duration = Duration::from_millis(150);
/// The only key in the model.
const KEY: &[u8] = b"k";
/// The request id for peer requests, which are answered within the same step.
const PEER_REQUEST_ID: u64 = u64::MAX;
/// The request id for sessions opened before the search starts.
const SETUP_REQUEST_ID: u64 = u64::MAX - 1;
/// The maximum number of operations per client.
const MAX_PROGRAM_LEN: usize = 100;

/// One state of the model.
#[derive(Clone)]
pub(crate) struct ModelState {
    pub(crate) service: Arc<ViewService>,
    service_now: Time,
    /// A cache, cleared when the service or its clock changes.
    service_digest: Option<u64>,
    pub(crate) processes: Vec<Process>,
    pub(crate) messages: Vec<Message>,
    pub(crate) clients: Vec<Client>,
    pub(crate) history: History,
    /// Violation: a server without the state was appointed primary.
    pub(crate) has_stateless_primary: bool,
    /// Violation: a client's current request was rejected as expired or stale.
    pub(crate) has_lost_session: bool,
    /// The node whose messages are all dropped.
    pub(crate) isolated: Option<NodeId>,
    pub(crate) reductions: Reductions,
    /// The faults that may still occur.
    pub(crate) budget: FaultBudget,
    pub(crate) digest: u64,
}

impl ModelState {
    /// Starts `servers` servers, and one client for each program (a list of operations).
    pub(crate) fn new(servers: u16, programs: &[&[Op]]) -> Self {
        let client = |(index, program): (usize, &&[Op])| Client {
            program: Arc::from(*program),
            session: index as u64 + 1,
            completed: 0,
            attempts: 0,
            last_read: None,
        };
        let mut cluster = Self {
            service: Arc::new(ViewService::recover([]).expect("an empty log is valid")),
            service_now: Time::ZERO,
            service_digest: None,
            processes: Vec::new(),
            messages: Vec::new(),
            clients: programs.iter().enumerate().map(client).collect(),
            history: History::new(),
            has_stateless_primary: false,
            has_lost_session: false,
            isolated: None,
            reductions: Reductions::default(),
            budget: FaultBudget::default(),
            digest: 0,
        };

        cluster.start_service();
        for node in 1..=servers {
            cluster.start(NodeId(node));
        }
        cluster.canonicalize();
        cluster
    }

    /// Waits until the id of `node` is free, then starts another process with it.
    pub(crate) fn start_new_incarnation(&mut self, node: NodeId) {
        self.advance_service(REJOIN_DELAY);
        self.start(node);
    }

    /// Starts a process with the id `node`.
    pub(crate) fn start(&mut self, node: NodeId) {
        let index = self.processes.len();
        self.processes.push(Process::new(node, format!("a{index}")));
        self.run_until_idle(index, None);
    }

    /// Restarts the view service from its persistent state.
    pub(crate) fn restart_service(&mut self) {
        let checkpoint = viewservice::Record::Checkpoint(self.service.state().clone());
        let service = ViewService::recover([(Lsn(1), checkpoint)]);
        self.service = Arc::new(service.expect("the checkpoint is valid"));
        self.start_service();
    }

    fn start_service(&mut self) {
        let mut durable_core = DurableCore::new(SERVICE_NODE, (*self.service).clone(), Lsn(0));
        durable_core.wake(self.service_now);
        self.store_service(&durable_core);
    }

    /// Runs ping rounds until the view service suspects every process that is not in `pinging`.
    /// Only the last round's replies stay in flight.
    pub(crate) fn suspect_all_except(&mut self, pinging: &[usize]) {
        let mut pings = Vec::new();
        for process in pinging {
            self.tick(*process);
            let ping = |message: &Message| {
                message.from == Endpoint::Process(*process) && message.to == Endpoint::Service
            };
            let index = self.messages.iter().rposition(ping).expect("a ping was just sent");
            pings.push(self.messages.remove(index));
        }

        let mut replies = Vec::new();
        for _ in 0..SUSPICION_ROUNDS {
            self.advance_service(SUSPICION_ROUND_INTERVAL);
            replies.clear();
            for ping in &pings {
                let before = self.messages.len();
                self.deliver(ping, 0);
                replies.extend(self.messages.drain(before..));
            }
        }
        self.messages.append(&mut replies);
    }

    fn store_service(&mut self, durable_core: &DurableCore<ViewService>) {
        self.service = Arc::new(durable_core.core().clone());
        self.service_digest = None;
    }

    /// Returns a hash that is equal for equivalent states of the view service.
    pub(crate) fn service_digest(&mut self) -> u64 {
        let service = &self.service;
        let now = self.service_now;
        *self.service_digest.get_or_insert_with(|| CanonicalState::new(service, now).digest)
    }

    /// Advances the view service's clock.
    pub(crate) fn advance_service(&mut self, duration: Duration) {
        self.service_now = self.service_now.plus(duration);
        self.service_digest = None;
    }

    /// Handles a request at the view service, whose records are durable immediately.
    fn call_service(&mut self, process: usize, call: CallId, request: viewservice::Request) {
        let mut durable_core = DurableCore::new(SERVICE_NODE, (*self.service).clone(), Lsn(0));
        let node = self.processes[process].node;
        durable_core.on_request(self.service_now, PEER_REQUEST_ID, Some(node), request);
        let records = durable_core.drain_records().count();
        durable_core.on_durable(self.service_now, Lsn(records as u64));
        while let Some(action) = durable_core.next_action() {
            if let Action::Reply { reply, .. } = action {
                let payload = Payload::Reply(Reply::View(reply));
                self.messages.push(Message::new(
                    Endpoint::Service,
                    Endpoint::Process(process),
                    call,
                    payload,
                ));
            }
        }
        self.store_service(&durable_core);
    }

    /// Delivers the client's operation `op_index` to `process`.
    pub(crate) fn send_request(&mut self, client: usize, op_index: usize, process: usize) {
        let op = self.clients[client].program[op_index];
        if op_index == self.clients[client].completed {
            if self.clients[client].attempts == 0 {
                self.history.on_invoke(client, op);
            }
            let attempts = &mut self.clients[client].attempts;
            // Do not count unlimited attempts, or no state would ever repeat.
            *attempts = if self.budget.attempts == UNLIMITED { 1 } else { *attempts + 1 };
        }

        let key = Bytes::from_static(KEY);
        let request = match op {
            Op::Open => Request::OpenSession(OpenSession { nonce: 0 }),
            Op::Get => Request::Get(Get { key }),
            Op::Append(suffix) => Request::Submit(Submit {
                session: SessionId::lowest(self.clients[client].session),
                seq: SeqNum(op_index as u64 + 1),
                command: Command::Append(key, Bytes::from(suffix.to_string())),
            }),
        };

        let request_id = (client * MAX_PROGRAM_LEN + op_index) as u64;
        self.step(process, None, |durable_core, now| {
            durable_core.on_request(now, request_id, None, request);
        });
    }

    /// Opens a session for each client at `process`, which must be the primary.
    pub(crate) fn open_sessions(&mut self, process: usize) {
        for _ in 0..self.clients.len() {
            let open = Request::OpenSession(OpenSession { nonce: 0 });
            self.step(process, None, |durable_core, now| {
                durable_core.on_request(now, SETUP_REQUEST_ID, None, open);
            });
        }
    }

    /// Advances the clock of `process`.
    fn advance(&mut self, process: usize, duration: Duration) {
        let state = &mut self.processes[process];
        state.now = state.now.plus(duration);
        self.run_until_idle(process, None);
    }

    /// Advances `process` by one ping interval.
    pub(crate) fn tick(&mut self, process: usize) {
        self.advance(process, PING_INTERVAL);
    }

    /// Advances a primary until it retries its forward (its call to the backup).
    pub(crate) fn end_backoff(&mut self, process: usize) {
        self.advance(process, FORWARD_BACKOFF);
    }

    /// Advances a primary until it reports its backup lost.
    pub(crate) fn time_out_backup(&mut self, process: usize) {
        self.advance(process, BACKUP_TIMEOUT + PING_INTERVAL);
    }

    /// Fails the pending forward at the caller. The message may still arrive.
    pub(crate) fn fail_forward(&mut self, process: usize) {
        let Some(call) = self.processes[process].canonical().forward else { return };
        let backup = self.processes[process].core().view().backup.clone();
        let to = backup.map_or(SERVICE_NODE, |server| server.member.node);
        self.step(process, None, |durable_core, now| durable_core.on_call_failed(now, to, call));
        self.advance(process, FORWARD_BACKOFF);
    }

    /// Crashes `process`.
    pub(crate) fn kill(&mut self, process: usize) {
        self.processes[process].is_up = false;
    }

    /// Delivers `message`. For a forward, `process` selects the recipient; otherwise it is unused.
    pub(crate) fn deliver(&mut self, message: &Message, process: usize) {
        let Message { from, call, payload, .. } = message;
        let from = *from;
        let call = *call;

        match (&**payload, from, message.to) {
            (Payload::Request(Request::View(request)), Endpoint::Process(sender), _) => {
                self.call_service(sender, call, request.clone());
            }
            (Payload::Request(request), Endpoint::Process(sender), _) => {
                let node = self.processes[sender].node;
                let request = request.clone();
                self.step(process, Some((sender, call)), |durable_core, now| {
                    durable_core.on_request(now, PEER_REQUEST_ID, Some(node), request);
                });
            }
            (Payload::Reply(reply), _, Endpoint::Process(to)) => {
                let node = match from {
                    Endpoint::Process(sender) => self.processes[sender].node,
                    _ => SERVICE_NODE,
                };
                self.step(to, None, |durable_core, now| {
                    durable_core.on_reply(now, node, call, reply.clone());
                });
            }
            (Payload::ClientReply { op_index, result }, _, Endpoint::Client(client)) => {
                if self.clients[client].completed == *op_index {
                    self.history.on_return(client, result.clone());
                    let client = &mut self.clients[client];
                    client.completed = op_index + 1;
                    client.attempts = 0;
                    match result {
                        OpResult::Opened(session) => client.session = *session,
                        OpResult::Value(value) => client.last_read = Some(value.clone()),
                        OpResult::Done => {}
                    }
                }
            }
            (payload, from, to) => panic!("unexpected {payload:?} from {from:?} to {to:?}"),
        }
    }

    /// Applies `input` to the node of `process` and dispatches the resulting actions. For a peer's
    /// request, `caller` is the process and call to reply to.
    fn step(
        &mut self,
        process: usize,
        caller: Option<(usize, CallId)>,
        input: impl FnOnce(&mut DurableCore<Replica>, Time),
    ) {
        let state = &mut self.processes[process];
        input(&mut Arc::make_mut(&mut state.durable_core).0, state.now);
        self.run_until_idle(process, caller);
    }

    /// Fires the due timers of a process and dispatches all its actions.
    fn run_until_idle(&mut self, index: usize, caller: Option<(usize, CallId)>) {
        let mut actions = Vec::new();
        let process = &mut self.processes[index];
        process.canonical = None;
        loop {
            let is_due = process.deadline() <= process.now;
            let durable_core = &mut Arc::make_mut(&mut process.durable_core).0;
            while let Some(action) = durable_core.next_action() {
                actions.push(action);
            }
            if !is_due {
                break;
            }
            durable_core.wake(process.now);
        }
        for action in actions {
            self.dispatch(index, caller, action);
        }
    }

    fn dispatch(&mut self, index: usize, caller: Option<(usize, CallId)>, action: Action<Replica>) {
        let from = Endpoint::Process(index);
        match action {
            Action::Send { to, call, request } => {
                let to = if to == SERVICE_NODE { Endpoint::Service } else { Endpoint::Server(to) };
                self.messages.push(Message::new(from, to, call, Payload::Request(request)));
            }
            Action::Reply { request_id: PEER_REQUEST_ID, reply } => {
                let (caller, call) = caller.expect("a peer is answered within the step");
                let to = Endpoint::Process(caller);
                self.messages.push(Message::new(from, to, call, Payload::Reply(reply)));
            }
            Action::Reply { request_id: SETUP_REQUEST_ID, .. } => {}
            Action::Reply { request_id, reply } => {
                let client = request_id as usize / MAX_PROGRAM_LEN;
                let op_index = request_id as usize % MAX_PROGRAM_LEN;
                let result = match reply {
                    Reply::Client(Ok(ClientReply::Applied(_))) => OpResult::Done,
                    Reply::Client(Ok(ClientReply::Value(value))) => {
                        let value = value.unwrap_or_default();
                        OpResult::Value(String::from_utf8_lossy(&value).into_owned())
                    }
                    Reply::Client(Ok(ClientReply::SessionOpened(session))) => {
                        OpResult::Opened(session.number)
                    }
                    Reply::Client(Err(
                        RequestError::SessionExpired | RequestError::StaleRequest,
                    )) => {
                        self.has_lost_session |= op_index == self.clients[client].completed;
                        return;
                    }
                    // The client retries after any other error.
                    _ => return,
                };
                let payload = Payload::ClientReply { op_index, result };
                self.messages.push(Message::new(
                    from,
                    Endpoint::Client(client),
                    CallId(0),
                    payload,
                ));
            }
            Action::Output(Output::Superseded(_)) => self.processes[index].is_up = false,
            Action::Output(Output::MissingState(_)) => self.has_stateless_primary = true,
            Action::Output(_) | Action::TruncateLog(_) => {}
        }
    }
}

/// The number of fault-free ping intervals within which the cluster must make progress.
const MAX_INTERVALS: usize = 50;

impl ModelState {
    /// Runs without faults until `condition` holds.
    pub(crate) fn run_until(mut self, condition: impl Fn(&Self) -> bool) -> Self {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            if condition(&self) {
                return self;
            }
            self.tick_all();
        }
        panic!("condition not reached: {}", self.describe());
    }

    /// Runs without faults while clients retry at the primary. Returns whether all of them finish.
    pub(crate) fn run_to_completion(&mut self) -> bool {
        for _ in 0..MAX_INTERVALS {
            self.deliver_all();
            for client in 0..self.clients.len() {
                let primary = self.primary().map(|node| self.newest_process(node));
                let primary = primary.expect("the view has a primary");
                let state = &self.clients[client];
                if !state.is_done() {
                    self.send_request(client, state.completed, primary);
                }
            }
            self.deliver_all();
            if self.is_done() {
                return true;
            }
            self.tick_all();
        }
        false
    }

    /// Delivers messages until none is in flight.
    fn deliver_all(&mut self) {
        self.canonicalize();
        let mut delivered = 0;
        while !self.messages.is_empty() {
            delivered += 1;
            assert!(delivered < 10_000, "progress: the servers never stop sending");
            let message = self.messages.remove(0);
            let process = match message.to {
                Endpoint::Server(to) => self.newest_process(to),
                _ => 0,
            };
            self.deliver(&message, process);
            self.canonicalize();
        }
    }

    /// Advances all clocks by one ping interval.
    fn tick_all(&mut self) {
        for process in 0..self.processes.len() {
            if self.processes[process].is_up {
                self.tick(process);
            }
        }
        self.advance_service(PING_INTERVAL);
    }

    /// Returns the index of the newest process with this node id.
    fn newest_process(&self, node: NodeId) -> usize {
        let runs_node = |process: &Process| process.node == node;
        self.processes.iter().rposition(runs_node).expect("every server has run")
    }

    /// Runs until a view with a backup is acknowledged, then opens the clients' sessions.
    pub(crate) fn paired(self) -> Self {
        let mut cluster =
            self.run_until(|state| state.view().backup.is_some() && state.is_acknowledged());
        cluster.open_sessions(0);
        cluster.deliver_all();
        cluster
    }

    /// Runs until the only server is primary, then opens the clients' sessions.
    pub(crate) fn alone(self) -> Self {
        let mut cluster = self.run_until(Self::is_acknowledged);
        cluster.open_sessions(0);
        cluster.deliver_all();
        cluster
    }

    /// Returns the view service's current view.
    pub(crate) fn view(&self) -> &View {
        self.service.view()
    }

    /// Returns whether the current view is acknowledged.
    pub(crate) fn is_acknowledged(&self) -> bool {
        self.service.state().is_acknowledged
    }

    /// Returns the primary of the current view.
    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.view().primary.as_ref().map(|server| server.member.node)
    }

    /// Returns whether every client has finished its program.
    pub(crate) fn is_done(&self) -> bool {
        self.clients.iter().all(|client| client.is_done())
    }

    /// Returns a one-line summary for failure messages.
    pub(crate) fn describe(&self) -> String {
        let servers = self.processes.iter().map(|process| {
            let core = process.core();
            let suffix = if process.is_up { "" } else { ", down" };
            let value = core.state().get(b"k").map_or(&b"-"[..], |value| value);
            let value = String::from_utf8_lossy(value);
            format!("; {}: {:?} of {} has {value}{suffix}", process.node, core.role(), core.view())
        });
        let acknowledged = if self.is_acknowledged() { ", acknowledged" } else { "" };
        let servers: String = servers.collect();
        format!("{}{acknowledged}{servers}", self.view())
    }
}
