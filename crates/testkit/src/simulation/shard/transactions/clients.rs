//! Runs the real coordinators, snapshot reads and resolvers at simulated clients.

use std::{cell::RefCell, rc::Rc, time::Duration};

use shardkv::{Clerk, RefusalReason, Step};
use txn2pc::{
    AbortReason, AckAt, Coordinator, MiniTransaction, OpResult, Outcome, OutgoingRequest,
    RequestDriver, RequestResult, ShardReply, SnapshotRead, SnapshotReadResult, StartTimestamp,
    TxnHandle, TxnRequestId,
};

use crate::simulation::shard::{
    Callback, Io, ShardedStore,
    clients::{Call, Condition},
};

/// Handles the result of a request, and returns the next requests.
pub(super) type Handler =
    Rc<dyn Fn(&mut ShardedStore, &mut Io, TxnRequestId, RequestResult) -> Vec<OutgoingRequest>>;

impl ShardedStore {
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
    pub(super) fn send_all(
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
            let callback: Callback<_> = Box::new(move |store, io, step| {
                let result = match step {
                    Step::Done(reply) => RequestResult::Reply(reply),
                    Step::Split => RequestResult::Reply(ShardReply::Split),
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
        let id = clerk.open_request().expect("an id");
        let coordinator = Coordinator::new(id, start_ts, txn, clerk.map().expect("a map"), ack_at);
        let participants = coordinator.participants().to_vec();
        self.drive(io, client, coordinator, callback, |coordinator, clerk| {
            if coordinator.is_finished() {
                clerk.close_request(coordinator.id());
            }
            coordinator.outcome().cloned()
        });
        Some(TxnHandle { id, participants })
    }
}
