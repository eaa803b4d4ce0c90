//! Simulated clients of the sharded store, which run the real clerk.

use std::time::Duration;

use histcheck::{Completion, Invocation};
use paxosrsm::{
    ClientRequest, Codec,
    clerk::{Attempt, AttemptResult},
    sessions,
};
use protocol::NodeId;
use shardkv::{Clerk, Get, MAX_MAP_WAIT, PendingRequest, Request, Step, WriteRequest};
use shardmaster::{Command, Query, QueryResult};

use super::{
    Callback, Io, ShardedStore,
    network::{command, query},
    node::idempotent,
};
use crate::simulation::{
    history::OperationResult,
    kv::clients::{get_result, to_command, write_result},
};

/// A client of the sharded store.
pub struct Client {
    pub clerk: Clerk,
    /// The node on which the client runs, if any.
    pub node: Option<NodeId>,
    pub is_dead: bool,
    is_fetching_map: bool,
    is_registering: bool,
    /// The calls that wait for a map or a client id from the shardmaster.
    parked: Vec<Callback<()>>,
    /// Whether a timer is set that resumes all parked calls.
    is_resume_scheduled: bool,
    /// The request ids of the client's attempts.
    pub sent: Vec<u64>,
}

pub(super) type Condition = Box<dyn Fn(&ShardedStore, &mut Io) -> bool>;

/// One request of a client, over all its attempts.
pub(super) struct Call<R: Request> {
    pub client: usize,
    pub request: PendingRequest<R>,
    /// Evaluated before each attempt.
    pub should_give_up: Condition,
    /// Receives the last step: a final one, or the one at which the client gave up.
    pub callback: Callback<Step<R::Reply>>,
}

impl<R: Request + 'static> Call<R> {
    /// Returns the code that continues the call with the clerk's map and id of that moment.
    fn into_continuation(mut self) -> Callback<()> {
        Box::new(move |store, io, ()| {
            let step = store.clients[self.client].clerk.step(&mut self.request);
            store.advance_call(io, self, step, Duration::ZERO);
        })
    }
}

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
    pub(super) fn advance_call<R: Request + 'static>(
        &mut self,
        io: &mut Io,
        mut call: Call<R>,
        step: Step<R::Reply>,
        pause: Duration,
    ) {
        let client = call.client;
        match step {
            _ if self.clients[client].is_dead => {}
            Step::Done(_) | Step::Split | Step::OutcomeUnknown | Step::Refused(_) => {
                (call.callback)(self, io, step)
            }
            _ if (call.should_give_up)(self, io) => {
                self.clients[client].clerk.abandon(&mut call.request);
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
                self.clients[client].parked.push(call.into_continuation());
                self.fetch_map(io, client, pause);
                let state = &mut self.clients[client];
                if state.clerk.map().is_some() && !state.is_resume_scheduled {
                    state.is_resume_scheduled = true;
                    self.schedule(io, pause + MAX_MAP_WAIT, move |store, io| {
                        store.clients[client].is_resume_scheduled = false;
                        store.resume(io, client);
                    });
                }
            }
            // Another call has obtained a new id in the meantime.
            Step::Register(old) if self.clients[client].clerk.client_id() != old => {
                call.into_continuation()(self, io, ())
            }
            Step::Register(old) => {
                self.probes.add("client expired", old.is_some().into());
                self.clients[client].parked.push(call.into_continuation());
                self.register_client(io, client);
            }
        }
    }

    /// Continues the parked calls of `client`.
    fn resume(&mut self, io: &mut Io, client: usize) {
        for continuation in std::mem::take(&mut self.clients[client].parked) {
            continuation(self, io, ());
        }
    }

    pub(super) fn fetch_map(&mut self, io: &mut Io, client: usize, pause: Duration) {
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
                store.resume(io, client);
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
            store.resume(io, client);
        });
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
        let should_give_up = Box::new(move |store: &Self, io: &mut Io| {
            store.workload.is_overdue(stream, io.now, Duration::from_millis(200))
                && io.rng.chance(store.params.workload.abandon_rate)
        });
        let callback: Callback<OperationResult> = Box::new(move |store, io, result| {
            store.workload.history.end(stream, io.now.0, result);
            store.schedule_within(io, store.params.workload.max_think_time, move |store, io| {
                store.begin_operation(io, stream)
            });
        });
        self.begin_plain(io, (self.stream_clients[stream], should_give_up), action, callback);
    }

    /// Begins a plain operation: a get or a write of one key, outside any transaction.
    pub(super) fn begin_plain(
        &mut self,
        io: &mut Io,
        caller: (usize, Condition),
        action: Invocation,
        callback: Callback<OperationResult>,
    ) {
        if let Invocation::Get { key } = action {
            let decode = |result| match result {
                shardkv::QueryResult::Value(found) => get_result(found),
                other => panic!("a get is answered with {other:?}"),
            };
            return self.submit_plain(io, caller, Get(key.into()), decode, callback);
        }
        let request = WriteRequest::new(to_command(action.clone()));
        let decode = move |response| match response {
            shardkv::Response::Done(response) => write_result(&action, response),
            other => panic!("{action:?} is answered with {other:?}"),
        };
        self.submit_plain(io, caller, request, decode, callback);
    }

    /// Submits a request for one key, whose reply `decode` turns into a result for a history.
    pub(super) fn submit_plain<R: Request + 'static>(
        &mut self,
        io: &mut Io,
        (client, should_give_up): (usize, Condition),
        request: R,
        decode: impl FnOnce(R::Reply) -> OperationResult + 'static,
        on_result: Callback<OperationResult>,
    ) {
        let callback: Callback<Step<R::Reply>> = Box::new(move |store, io, step| {
            let result = match step {
                Step::Done(reply) => decode(reply),
                Step::Refused(_) => (Completion::Fail, None),
                step => {
                    let gave_up = !matches!(step, Step::OutcomeUnknown);
                    store.probes.hit(if gave_up { "client gave up" } else { "outcome unknown" });
                    (Completion::Unknown, None)
                }
            };
            on_result(store, io, result);
        });
        let (request, step) = self.clients[client].clerk.submit(request);
        let call = Call { client, request, should_give_up, callback };
        self.advance_call(io, call, step, Duration::ZERO);
    }
}
