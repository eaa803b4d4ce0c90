//! The clients of the sharded store, and their plain operations: gets and writes of one key.

use std::{sync::Arc, time::Duration};

use futures_util::{future::BoxFuture, stream::FuturesUnordered};
use history_checker::{Completion, Invocation};
use protocol::NodeId;
use shardkv::{Error, Limits, layer::Environment};

use super::{Io, ShardedStore, process::Process};
use crate::{
    history::OperationResult,
    kv::clients::{get_result, to_command, write_result},
};

/// The timeout of an operation that the run must finish, however long the faults last.
pub(super) const NO_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The time after which an impatient client gives up on a plain operation.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// A process with a client of the sharded store.
pub(super) struct Client {
    pub shardkv: shardkv::Client,
    /// Shares the session of `shardkv`.
    #[cfg(feature = "txn2pc")]
    pub txn2pc: txn2pc::Client,
    pub process: Arc<Process>,
    pub futures: FuturesUnordered<BoxFuture<'static, ()>>,
    /// The node on which the client runs, if any.
    pub node: Option<NodeId>,
    pub is_dead: bool,
    /// The request ids of the client's attempts.
    pub sent: Vec<u64>,
}

/// How long a caller waits for the result of a plain operation.
#[derive(Clone, Copy)]
enum Patience {
    /// The caller waits until the operation ends.
    Unlimited,
    /// The caller gives the client a short timeout, so the client ends the operation with an error.
    ShortTimeout,
    /// The caller drops the operation's future after a short time, without telling the client.
    DropsFuture,
}

impl ShardedStore {
    /// Adds a client. If it runs on a `node`, that node's partitions and pauses apply to it.
    pub fn add_client(&mut self, node: Option<NodeId>) -> usize {
        self.add_client_with(node, self.params.limits.shardkv, self.params.epoch)
    }

    /// Adds a client whose clock may be slow, and which may not notice that its id gets old.
    pub(super) fn add_random_client(&mut self) -> usize {
        let mut limits = self.params.limits.shardkv;
        if self.rng.chance(self.params.expiring_client_rate) {
            limits.id_lifetime = Limits::DEFAULT.id_lifetime;
        }
        let lag = if self.rng.chance(100) { Duration::from_secs(1) } else { Duration::ZERO };
        self.add_client_with(None, limits, self.params.epoch.saturating_sub(lag))
    }

    fn add_client_with(&mut self, node: Option<NodeId>, limits: Limits, epoch: Duration) -> usize {
        let index = self.clients.len();
        let seed = self.rng.next_u64();
        let process = self.executor.process(index, node, epoch, self.params.version);
        let shardkv = shardkv::Client::in_environment(process.clone(), limits, seed);
        self.clients.push(Client {
            #[cfg(feature = "txn2pc")]
            txn2pc: txn2pc::Client::wrap(shardkv.clone(), self.params.limits.txn2pc, seed),
            shardkv,
            process,
            futures: FuturesUnordered::new(),
            node,
            is_dead: false,
            sent: Vec::new(),
        });
        index
    }

    /// Runs `future` in the process of `client`, and then `callback` with its result.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        client: usize,
        future: impl Future<Output = T> + Send + 'static,
        callback: impl FnOnce(&mut Self, &mut Io, T) + Send + 'static,
    ) {
        let process = Arc::clone(&self.clients[client].process);
        self.clients[client].process.spawn(Box::pin(async move {
            let result = future.await;
            process.post(|store, io| callback(store, io, result));
        }));
    }

    /// Kills a client and returns how many of its requests were dropped.
    ///
    /// `is_lost` receives the index of each unanswered request and decides whether to drop it.
    pub fn kill_client(&mut self, client: usize, is_lost: impl Fn(usize) -> bool) -> usize {
        let state = &mut self.clients[client];
        state.is_dead = true;
        state.futures.clear();

        state.sent.retain(|request_id| self.pending.callbacks.contains_key(request_id));
        let mut dropped = 0;
        for (index, request_id) in state.sent.iter().enumerate() {
            // A request that has already arrived cannot be dropped.
            if is_lost(index) && self.pending.in_transit.remove(request_id) {
                dropped += 1;
            }
        }
        dropped
    }

    /// Adds a caller, which runs one operation at a time, to `client`. The history records each
    /// caller as a separate client.
    pub fn add_caller(&mut self, client: usize) -> usize {
        self.caller_clients.push(client);
        self.workload.history.add_client()
    }

    /// Begins the next operation of a caller, if it has one.
    pub fn begin_operation(&mut self, io: &mut Io, caller: usize) {
        let Some(action) = self.workload.begin(caller, io.now, &mut io.rng) else { return };
        let patience = self.random_patience(io);

        let client = self.caller_clients[caller];
        let operation = run_with_patience(self.clients[client].shardkv.clone(), action, patience);
        self.spawn(client, operation, move |store, io, result| {
            store.end_operation(io, caller, result);
        });
    }

    /// Draws how long a caller waits for its next operation.
    fn random_patience(&self, io: &mut Io) -> Patience {
        // Once the faults have ended, the store must finish every operation.
        if io.now >= self.fault_phase_end {
            return Patience::Unlimited;
        }

        let is_impatient = io.rng.chance(self.params.workload.abandon_rate);
        if !is_impatient {
            Patience::Unlimited
        } else if io.rng.chance(500) {
            Patience::DropsFuture
        } else {
            Patience::ShortTimeout
        }
    }

    /// Records the end of a caller's operation in the history, and schedules its next operation.
    ///
    /// `result` is `None` if the caller has dropped the operation.
    fn end_operation(
        &mut self,
        io: &mut Io,
        caller: usize,
        result: Option<Result<OperationResult, Error>>,
    ) {
        let result = match result {
            Some(Ok(result)) => result,
            Some(Err(error)) => OperationResult::unversioned(self.completion_of(&error)),
            None => {
                // A request that the client has already sent may still be applied.
                self.probes.hit("client gave up");
                OperationResult::UNKNOWN
            }
        };
        self.workload.history.end(caller, io.now.0, result);

        let max_think_time = self.params.workload.max_think_time;
        self.schedule_within(io, max_think_time, move |store, io| {
            store.begin_operation(io, caller);
        });
    }

    /// Returns what the error of a plain operation says about its effect.
    pub(super) fn completion_of(&mut self, error: &Error) -> Completion {
        match error {
            Error::OutcomeUnknown => {
                self.probes.hit("outcome unknown");
                Completion::Unknown
            }
            Error::Unreachable(_) | Error::TooLarge => Completion::Fail,
            Error::NoSpace(_) => {
                self.probes.hit("write refused for space");
                Completion::Fail
            }
            other => panic!("an operation has failed with {other:?}"),
        }
    }
}

/// Runs a plain operation for as long as `patience` allows. Returns `None` if the operation was
/// dropped before its end.
async fn run_with_patience(
    mut client: shardkv::Client,
    action: Invocation,
    patience: Patience,
) -> Option<Result<OperationResult, Error>> {
    client.timeout = match patience {
        Patience::ShortTimeout => SHORT_TIMEOUT,
        Patience::Unlimited | Patience::DropsFuture => NO_TIMEOUT,
    };

    let operation = run_plain(&client, action);
    match patience {
        Patience::Unlimited | Patience::ShortTimeout => Some(operation.await),
        Patience::DropsFuture => client.environment().timeout(SHORT_TIMEOUT, operation).await,
    }
}

/// Runs a plain operation, and returns its result for a history.
pub(super) async fn run_plain(
    client: &shardkv::Client,
    action: Invocation,
) -> Result<OperationResult, Error> {
    if let Invocation::Get { key } = action {
        let found = client.get(key.into()).await?;
        return Ok(get_result(found));
    }
    let response = client.write(to_command(action.clone())).await?;
    Ok(write_result(&action, response))
}
