//! Runs each [`TxnAttempt`] to its end in the background, and bounds the number of those that
//! cannot end.
//!
//! An attempt goes through up to three stages:
//!
//! 1. Its coordinator collects the votes, while the caller waits.
//! 2. The caller has the outcome, or has timed out. The transaction now counts as *unfinished*, and the
//!    coordinator delivers the decision.
//! 3. The coordinator has given up, because a group does not answer. The attempt then takes turns with
//!    the other attempts in this stage, and tries again until every shard has confirmed the decision.
//!
//! This file has the only two places that close a transaction's id: before any vote is requested
//! ([`UnusedId`]), and after the attempt has given the id back.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use protocol::{NodeId, Time};
use shardkv::{
    ShardId,
    layer::{OpenRequest, Runner},
};
use tokio::sync::{oneshot, watch};

use super::{Client, Error};
use crate::{
    command::Query,
    commit::{
        attempt::TxnAttempt, coordinator::Coordinator, driver::ClientExpired,
        recovery::RETRY_DELAY, statuses::Outcome,
    },
    request::ShardRequest,
    txn::TxnId,
};

/// The longest time that [`Client::drain`] waits.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a group counts as unable to end transactions after it has refused to.
const REFUSAL_TIME: Duration = Duration::from_secs(1);

/// An open id under which no shard has been asked to vote. Dropping it closes the id.
pub(super) struct UnusedId {
    store: shardkv::Client,
    /// `None` once an attempt has taken the id over.
    open: Option<OpenRequest>,
}

impl UnusedId {
    pub(super) async fn open(store: &shardkv::Client) -> Result<Self, Error> {
        Ok(Self { open: Some(store.open_request().await?), store: store.clone() })
    }

    pub(super) fn id(&self) -> TxnId {
        self.open.as_ref().expect("the id is unused").id()
    }

    fn into_open(mut self) -> OpenRequest {
        self.open.take().expect("the id is unused")
    }
}

impl Drop for UnusedId {
    fn drop(&mut self) {
        if let Some(open) = self.open.take() {
            self.store.close_request(open);
        }
    }
}

/// What a client keeps of its transactions after they have returned to their callers.
#[derive(Default)]
pub(super) struct Unfinished {
    /// The number of running coordinators: the attempts in stages 1 and 2.
    coordinators: watch::Sender<usize>,
    /// The number of attempts in stages 2 and 3, which [`max_unfinished`](crate::Limits::max_unfinished) bounds.
    count: AtomicUsize,
    /// Makes the attempts whose coordinators have given up run one at a time, in turn.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The finished transactions whose callers got [`Error::OutcomeUnknown`].
    unknown: Mutex<BTreeMap<TxnId, OpenRequest>>,
    /// The node that has last refused to record an abort or a forced vote, and when.
    pub(super) refusal: Mutex<Option<(NodeId, Time)>>,
}

impl Client {
    /// Refuses a new transaction if too many are unfinished, and it may not end either. That is so if one of its `shards`
    /// does not answer, or it spans groups while one of them is too full to record aborts.
    pub(super) async fn admit(&self, shards: &[ShardId], deadline: Time) -> Result<(), Error> {
        let count = self.shared.unfinished.count.load(Relaxed);
        if count < self.shared.limits.max_unfinished {
            return Ok(());
        }

        let refusal = *self.shared.unfinished.refusal.lock();
        if let Some((node, time)) = refusal
            && self.now().since(time) < REFUSAL_TIME
            && self.store.group_by_owner(shards).len() > 1
        {
            return Err(shardkv::Error::NoSpace(node).into());
        }

        let replies =
            try_join_all(shards.iter().map(|shard| self.ping(*shard)).collect::<Vec<_>>());
        if let Some(Ok(_)) = self.environment().timeout_at(deadline, replies).await {
            return Ok(());
        }

        self.environment().trace("limit of unfinished transactions reached");
        let cause = format!(
            ": a group of this transaction does not answer, and {count} earlier transactions are \
             unfinished; try again when the group is back"
        );
        Err(shardkv::Error::Unreachable(cause).into())
    }

    /// Waits until the group that serves `shard` has answered a query that never waits for a lock.
    async fn ping(&self, shard: ShardId) -> Result<(), Error> {
        let any_status = Query::TxnStatus(TxnId::NONE, shard);
        self.request_alone(ShardRequest::Query(vec![shard], any_status)).await?;
        Ok(())
    }

    /// Starts `coordinator`, which goes on even if the caller stops waiting. The result is the outcome,
    /// or `None` if it is still unknown shortly after `deadline`.
    pub(super) fn start_attempt(
        &self,
        id: UnusedId,
        coordinator: Coordinator,
        deadline: Time,
    ) -> oneshot::Receiver<Option<Result<Outcome, ClientExpired>>> {
        let txn = id.id();
        let (caller, outcome) = oneshot::channel();
        let attempt = TxnAttempt::new(id.into_open(), coordinator, deadline, self.shared.limits);

        self.shared.unfinished.coordinators.send_modify(|count| *count += 1);
        self.environment()
            .spawn(Box::pin(self.clone().run_attempt(txn, attempt, deadline, caller)));
        outcome
    }

    /// Runs `attempt`, gives `caller` the outcome, and goes on until the decision is delivered.
    async fn run_attempt(
        self,
        id: TxnId,
        attempt: TxnAttempt,
        deadline: Time,
        caller: oneshot::Sender<Option<Result<Outcome, ClientExpired>>>,
    ) {
        let unfinished = &self.shared.unfinished;
        let mut runner = Runner::new(&self.store, attempt, |request| {
            Box::pin(self.send_for_coordinator(request, deadline))
        });

        while runner.task.is_caller_waiting() {
            runner.step().await;
        }

        // From here on the transaction counts as unfinished, until `on_finished`.
        let is_unknown = runner.task.outcome().is_none();
        unfinished.count.fetch_add(1, Relaxed);
        let _ = caller.send(runner.task.outcome().cloned());

        // Deliver the decision. The attempt gives its id back only if every shard has confirmed the
        // decision. Otherwise `into_id` returns the attempt itself, to be tried again.
        runner.finish().await;
        let ended = runner.task.into_id();
        if is_unknown || ended.is_err() {
            // A shard normally discards the statuses below the client's lowest open id. This id will
            // stay open for long, so later statuses would pile up until the session is full. Under a
            // new client id they do not. That only saves memory, so a failure is ignored.
            let store = self.store.clone();
            let renewal = async move {
                let _ = store.replace_id(id.client).await;
            };
            self.environment().spawn(Box::pin(renewal));
        }

        match ended {
            Ok(open) => self.on_finished(open, is_unknown),
            Err(attempt) => self.environment().spawn(self.finish_later(attempt, is_unknown)),
        }
        unfinished.coordinators.send_modify(|count| *count -= 1);
    }

    /// Repeats an attempt whose coordinator has given up, until it finishes or the client is dropped.
    ///
    /// The groups' recovery managers release the transaction's locks. This only serves to close its id.
    fn finish_later(
        &self,
        mut attempt: Box<TxnAttempt>,
        is_unknown: bool,
    ) -> BoxFuture<'static, ()> {
        self.environment().trace("coordinator gave up");

        // While the task waits for its turn, it holds the client only weakly, so that the client can be dropped.
        let shared = Arc::downgrade(&self.shared);
        let mut store = self.store.clone();
        store.timeout = self.shared.limits.recovery_timeout;
        let turn = Arc::clone(&self.shared.unfinished.turn);

        Box::pin(async move {
            loop {
                let _turn = turn.lock().await;
                let Some(shared) = shared.upgrade() else { return };
                let client = Self::from_parts(store.clone(), shared);

                let mut runner = client.runner(*attempt);
                runner.finish().await;
                match runner.task.into_id() {
                    Ok(open) => {
                        client.on_finished(open, is_unknown);
                        return;
                    }
                    Err(next) => attempt = next,
                }
                store.environment().sleep(RETRY_DELAY).await;
            }
        })
    }

    /// Closes the id of a finished transaction, unless its caller may still ask for the outcome.
    fn on_finished(&self, open: OpenRequest, is_unknown: bool) {
        self.shared.unfinished.count.fetch_sub(1, Relaxed);
        if !is_unknown {
            self.store.close_request(open);
            return;
        }

        // While the id is open, the shards keep the outcome.
        let mut unknown = self.shared.unfinished.unknown.lock();
        unknown.insert(open.id(), open);
        if unknown.len() > self.shared.limits.max_unknown
            && let Some((_, oldest)) = unknown.pop_first()
        {
            self.environment().trace("limit of unknown outcomes reached");
            self.store.close_request(oldest);
        }
    }

    /// Waits up to five seconds for all decisions to reach their participants, and then
    /// [closes](shardkv::Client::close_finished) the finished transactions. Call this before exiting, so
    /// that no locks are left for recovery to release, and no results for the shards to keep.
    pub async fn drain(&self) {
        let mut coordinators = self.shared.unfinished.coordinators.subscribe();
        let ended = async {
            let _ = coordinators.wait_for(|count| *count == 0).await;
        };
        // After the timeout, the groups' recovery managers resolve what is left.
        self.environment().timeout(DRAIN_TIMEOUT, ended).await;
        self.store.close_finished().await;
    }
}
