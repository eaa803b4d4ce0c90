//! Simulated clients of the sharded store, which run the real clerks, coordinators and resolvers.

use std::{cell::RefCell, rc::Rc, time::Duration};

use histcheck::Invocation;
use paxosrsm::{
    ClientRequest, Codec,
    clerk::{Attempt, AttemptResult},
    sessions,
};
use protocol::NodeId;
use shardkv::{
    AbortReason, Clerk, Compare, MAX_MAP_WAIT, MiniTransaction, Op, OpResult, PendingRequest,
    RefusalReason, RequestOutcome, Response, ShardReply, StartTimestamp, Step, Version,
};
use shardmaster::{Command, Query, QueryResult};
use txn2pc::{
    AckAt, Coordinator, Outcome, OutgoingRequest, RequestDriver, RequestResult, SnapshotRead,
    SnapshotReadResult, TxnHandle, TxnRequestId,
};

use super::{
    Callback, Io, ShardedStore,
    network::{command, query},
    node::idempotent,
};
use crate::simulation::history::OperationResult;

/// A client of the sharded store.
pub struct Client {
    pub clerk: Clerk,
    /// The node on which the client runs, if any.
    pub node: Option<NodeId>,
    pub is_dead: bool,
    is_fetching_map: bool,
    is_registering: bool,
    /// The calls that wait for a map or a client id from the shardmaster.
    parked: Vec<Call>,
    /// Whether a timer is set that resumes all parked calls.
    is_resume_scheduled: bool,
    /// The request ids of the client's attempts.
    pub sent: Vec<u64>,
}

type Condition = Box<dyn Fn(&ShardedStore, &mut Io) -> bool>;

/// One request of a client, over all its attempts.
pub struct Call {
    pub client: usize,
    pub request: PendingRequest,
    /// Evaluated before each attempt.
    pub should_give_up: Condition,
    /// Receives the last step: a final one, or the one at which the client gave up.
    pub callback: Callback<Step>,
}

/// Handles the result of a request, and returns the next requests.
pub type Handler =
    Rc<dyn Fn(&mut ShardedStore, &mut Io, TxnRequestId, RequestResult) -> Vec<OutgoingRequest>>;

impl ShardedStore {
    /// Adds a client. If it runs on a `node`, that node's partitions apply to it.
    pub fn add_client(&mut self, node: Option<NodeId>) -> usize {
        self.clients.push(Client {
            clerk: Clerk::new(self.rng.next_u64()),
            node,
            is_dead: false,
            is_fetching_map: false,
            is_registering: false,
            parked: Vec::new(),
            is_resume_scheduled: false,
            sent: Vec::new(),
        });
        self.clients.len() - 1
    }

    /// Kills a client and returns how many of its requests were dropped.
    ///
    /// `is_lost` receives the index of each unanswered request and decides whether to drop it.
    pub fn kill_client(&mut self, client: usize, is_lost: impl Fn(usize) -> bool) -> usize {
        let state = &mut self.clients[client];
        state.is_dead = true;
        state.sent.retain(|request_id| self.pending.callbacks.contains_key(request_id));
        let unanswered = state.sent.iter().enumerate();
        unanswered
            .filter(|(index, request_id)| {
                is_lost(*index) && self.pending.in_transit.remove(*request_id)
            })
            .count()
    }

    /// Continues `call` with `step`. If the step sends a request, `pause` is added to its delay.
    pub fn advance_call(&mut self, io: &mut Io, mut call: Call, step: Step, pause: Duration) {
        let client = call.client;
        match step {
            _ if self.clients[client].is_dead => {}
            Step::Done(_) | Step::OutcomeUnknown | Step::Refused(_) => {
                (call.callback)(self, io, step)
            }
            _ if (call.should_give_up)(self, io) => {
                self.clients[client].clerk.abandon(&call.request);
                (call.callback)(self, io, step);
            }
            Step::Send(send) => {
                let shardkv::Attempt { bytes, is_command, membership, .. } = send;
                let request = ClientRequest { bytes, is_command, membership: Some(membership) };
                let attempt = Attempt { to: send.to, delay: pause + send.delay, request };
                let callback: Callback<_> = Box::new(move |store, io, result| {
                    if let AttemptResult::Members(_) = result {
                        store.probes.hit("client learned new members");
                    }
                    let step = store.clients[client].clerk.on_result(&mut call.request, result);
                    store.advance_call(io, call, step, Duration::ZERO);
                });
                let request_id = self.send(io, self.clients[client].node, attempt, callback);
                self.clients[client].sent.push(request_id);
            }
            Step::FetchMap(known_config, pause) => {
                self.probes.add("client used a stale shard map", (known_config.0 > 0).into());
                self.clients[client].parked.push(call);
                self.fetch_map(io, client, pause);
                let state = &mut self.clients[client];
                if state.clerk.map().is_some() && !state.is_resume_scheduled {
                    state.is_resume_scheduled = true;
                    self.schedule(io, pause + MAX_MAP_WAIT, move |store, io| {
                        store.clients[client].is_resume_scheduled = false;
                        let parked = std::mem::take(&mut store.clients[client].parked);
                        store.resume(io, parked);
                    });
                }
            }
            // Another call has obtained a new id in the meantime.
            Step::Register(old) if self.clients[client].clerk.client_id() != old => {
                self.resume(io, vec![call])
            }
            Step::Register(old) => {
                self.probes.add("client expired", old.is_some().into());
                self.clients[client].parked.push(call);
                self.register_client(io, client);
            }
        }
    }

    fn resume(&mut self, io: &mut Io, calls: Vec<Call>) {
        for mut call in calls {
            let step = self.clients[call.client].clerk.step(&mut call.request);
            self.advance_call(io, call, step, Duration::ZERO);
        }
    }

    fn fetch_map(&mut self, io: &mut Io, client: usize, pause: Duration) {
        if std::mem::replace(&mut self.clients[client].is_fetching_map, true) {
            return;
        }
        let client_request = query(Query::Map(None).to_bytes());
        self.schedule(io, pause, move |store, io| {
            store.call_master(io, client_request, move |store, io, reply| {
                let state = &mut store.clients[client];
                state.is_fetching_map = false;
                if let Some(QueryResult::Map(map)) = reply.as_ref().and_then(Codec::decode) {
                    state.clerk.update_map(map);
                }
                let parked = std::mem::take(&mut state.parked);
                store.resume(io, parked);
            });
        });
    }

    /// Gets a new id for `client`.
    pub fn register_client(&mut self, io: &mut Io, client: usize) {
        if std::mem::replace(&mut self.clients[client].is_registering, true) {
            return;
        }
        let client_request = command(idempotent(Command::Register { nonce: 0 }));
        self.call_master(io, client_request, move |store, io, reply| {
            let state = &mut store.clients[client];
            state.is_registering = false;
            let response = reply.as_ref().and_then(Codec::decode);
            if let Some(sessions::Response::Done(shardmaster::Response::Registered(id))) = response
            {
                state.clerk.set_client_id(id);
            }
            let parked = std::mem::take(&mut state.parked);
            store.resume(io, parked);
        });
    }

    /// Returns whether `client` can begin a transaction. If not, requests the missing shard map or
    /// id.
    pub fn prepare_client(&mut self, io: &mut Io, client: usize) -> bool {
        let clerk = &self.clients[client].clerk;
        let (has_map, has_id) = (clerk.map().is_some(), clerk.client_id().is_some());
        if !has_map {
            self.fetch_map(io, client, Duration::ZERO);
        }
        if !has_id {
            self.register_client(io, client);
        }
        has_map && has_id
    }

    /// Sends `requests`, and then the follow-up requests that `handler` returns for their results.
    pub fn send_all(
        &mut self,
        io: &mut Io,
        client: usize,
        requests: Vec<OutgoingRequest>,
        handler: &Handler,
    ) {
        // Recovery managers run on nodes, and give up sooner than external clients.
        let timeout = Duration::from_secs(if self.clients[client].node.is_some() { 2 } else { 5 });
        for OutgoingRequest { request_id, delay, request } in requests {
            let (deadline, handler) = (io.now.plus(delay + timeout), Rc::clone(handler));
            let (request, step) = self.clients[client].clerk.submit(request);
            let callback: Callback<Step> = Box::new(move |store, io, step| {
                let result = match step {
                    Step::Done(reply) => RequestResult::Reply(reply),
                    Step::Refused(RefusalReason::TooLarge) => RequestResult::TooLarge,
                    _ => RequestResult::Timeout,
                };
                let requests = handler(store, io, request_id, result);
                store.send_all(io, client, requests, &handler);
            });
            let should_give_up: Condition = Box::new(move |_, io| io.now >= deadline);
            self.advance_call(io, Call { client, request, should_give_up, callback }, step, delay);
        }
    }

    /// Runs `driver` to completion. Calls `poll` after each step, and passes its first `Some` value
    /// to `callback`.
    pub fn drive<D: RequestDriver + 'static, T: 'static>(
        &mut self,
        io: &mut Io,
        client: usize,
        mut driver: D,
        callback: Callback<T>,
        poll: fn(&D, &mut Clerk) -> Option<T>,
    ) {
        let requests = driver.start(&|shards| self.clients[client].clerk.group_by_owner(shards));
        let state = RefCell::new((driver, Some(callback)));
        let handler: Handler = Rc::new(move |store, io, request_id, result| {
            let (driver, callback) = &mut *state.borrow_mut();
            if driver.is_finished() {
                return Vec::new();
            }
            let clerk = &mut store.clients[client].clerk;
            let requests =
                driver.on_result(request_id, result, &|shards| clerk.group_by_owner(shards));
            if let Some(result) = poll(driver, clerk)
                && let Some(callback) = callback.take()
            {
                callback(store, io, result);
            }
            requests
        });
        self.send_all(io, client, requests, &handler);
    }

    /// Begins a transaction. `prepare_client` must have returned true for `client`.
    ///
    /// `ack_at` is the point at which the coordinator reports a commit. With `None`, this performs
    /// a snapshot read of the keys of `txn` instead, and returns no handle. A failed snapshot read
    /// counts as aborted.
    pub fn begin_txn(
        &mut self,
        io: &mut Io,
        client: usize,
        (start_ts, txn, ack_at): (StartTimestamp, MiniTransaction, Option<AckAt>),
        callback: Callback<Outcome>,
    ) -> Option<TxnHandle> {
        let clerk = &mut self.clients[client].clerk;
        let Some(ack_at) = ack_at else {
            let read =
                SnapshotRead::new(txn.keys().cloned().collect(), clerk.map().expect("a map"));
            self.drive(io, client, read, callback, |read, _| {
                Some(match read.result()?.clone() {
                    SnapshotReadResult::Values(reads) => {
                        Outcome::Committed(reads.into_iter().map(OpResult::Read).collect())
                    }
                    _ => Outcome::Aborted(AbortReason::Preempted),
                })
            });
            return None;
        };
        let id = clerk.open_txn().expect("an id");
        let coordinator = Coordinator::new(id, start_ts, txn, clerk.map().expect("a map"), ack_at);
        let participants = coordinator.participants().to_vec();
        self.drive(io, client, coordinator, callback, |coordinator, clerk| {
            if coordinator.is_finished() {
                clerk.close_txn(coordinator.id());
            }
            coordinator.outcome().cloned()
        });
        Some(TxnHandle { id, participants })
    }

    /// Adds a stream of sequential operations to `client`. The history records each stream as a
    /// separate client.
    pub fn add_stream(&mut self, client: usize) -> usize {
        self.stream_clients.push(client);
        self.workload.history.add_client()
    }

    /// Begins the next operation of a stream, if it has one.
    pub fn begin_operation(&mut self, io: &mut Io, stream: usize) {
        let Some(action) = self.workload.begin(stream, io.now, &mut io.rng) else { return };
        let client = self.stream_clients[stream];
        let clerk = &mut self.clients[client].clerk;
        let (request, step) = match action.clone() {
            // One get in eight goes through the log.
            Invocation::Get { key } if !self.workload.history.started.is_multiple_of(8) => {
                clerk.read(vec![key.into()])
            }
            action => clerk.exec(to_txn(action), StartTimestamp(io.now.0 / 1000)),
        };
        let should_give_up = Box::new(move |store: &Self, io: &mut Io| {
            store.workload.is_overdue(stream, io.now, Duration::from_millis(200))
                && io.rng.chance(store.params.workload.abandon_rate)
        });
        let callback: Callback<Step> = Box::new(move |store, io, step| {
            let result = match step {
                Step::Done(reply) => decode(&action, reply),
                Step::Refused(_) => (histcheck::Completion::Fail, None),
                step => {
                    let gave_up = !matches!(step, Step::OutcomeUnknown);
                    store.probes.hit(if gave_up { "client gave up" } else { "outcome unknown" });
                    (histcheck::Completion::Unknown, None)
                }
            };
            store.workload.history.end(stream, io.now.0, result);
            store.schedule_within(io, store.params.workload.max_think_time, move |store, io| {
                store.begin_operation(io, stream)
            });
        });
        self.advance_call(
            io,
            Call { client, request, should_give_up, callback },
            step,
            Duration::ZERO,
        );
    }
}

fn to_txn(action: Invocation) -> MiniTransaction {
    match action {
        Invocation::Get { key } => MiniTransaction::single(key.into(), Op::Get),
        Invocation::Put { key, value } => {
            MiniTransaction::single(key.into(), Op::Put(value.into()))
        }
        Invocation::Append { key, value } => {
            MiniTransaction::single(key.into(), Op::Append(value.into()))
        }
        Invocation::Delete { key } => MiniTransaction::single(key.into(), Op::Delete),
        Invocation::Cas { key, expect, value } => {
            let compare = expect.map_or(Compare::Absent, |value| Compare::Value(value.into()));
            MiniTransaction {
                compares: vec![(key.clone().into(), compare)],
                ..to_txn(Invocation::Put { key, value })
            }
        }
        Invocation::Txn { .. } => unreachable!("transactions have clients of their own"),
    }
}

fn decode(action: &Invocation, reply: ShardReply) -> OperationResult {
    let read = |result: shardkv::ReadResult| {
        let version = result.value.is_some().then_some(result.version.0);
        (
            histcheck::Completion::Ok(histcheck::ReturnValue::Value(result.value.map(Vec::from))),
            version,
        )
    };
    let is_cas = matches!(action, Invocation::Cas { .. });
    let written = histcheck::Completion::Ok(if is_cas {
        histcheck::ReturnValue::Swapped(true)
    } else {
        histcheck::ReturnValue::Done
    });
    match reply {
        ShardReply::QueryResult(shardkv::QueryResult::Read(mut found)) => read(found.remove(0)),
        ShardReply::Response(Response::Outcome(RequestOutcome::Committed(mut results))) => {
            match results.remove(0) {
                OpResult::Read(result) => read(result),
                OpResult::Written(Version(version)) => (written, Some(version)),
                _ => (written, None),
            }
        }
        ShardReply::Response(Response::Outcome(RequestOutcome::Aborted(
            AbortReason::CompareFailed(..),
        ))) if is_cas => (histcheck::Completion::Ok(histcheck::ReturnValue::Swapped(false)), None),
        ShardReply::Response(Response::Outcome(RequestOutcome::Aborted(_))) => {
            (histcheck::Completion::Fail, None)
        }
        other => panic!("{action:?} is answered with {other:?}"),
    }
}
