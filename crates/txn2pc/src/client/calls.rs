//! Sends single requests through the client of `shardkv`.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use protocol::Time;
use shardkv::{
    Error,
    layer::{OpenRequests, ReplyKind, Request, Route, Runner},
    task::Task,
};
use table::Timestamp;

use super::Client;
use crate::{
    command::{Command, Query, QueryResult, Response},
    commit::{driver::RequestResult, statuses::Outcome},
    request::{ShardReply, ShardRequest},
    txn::{AbortReason, Compare, MiniTransaction, Op, OpResult, TxnId},
};

impl Client {
    /// Sends `request` to the group that serves its shards, retrying until it is answered or the
    /// [timeout](Self::with_timeout) expires.
    ///
    /// # Errors
    ///
    /// See [`Error`]. If the listed shards are in several groups, the call succeeds with
    /// [`ShardReply::Split`].
    pub async fn request(&self, request: ShardRequest) -> Result<ShardReply, Error> {
        if let ShardRequest::Command(_, Command::Decide { decisions, can_wait: true }) = &request
            && let Some(statuses) = self.decide_in_batch(decisions).await?
        {
            return Ok(ShardReply::Response(Response::TxnStatus(statuses)));
        }
        self.request_alone(request).await
    }

    /// Sends `request` outside of any batch. Boxed, so that it is compiled only in this crate.
    #[inline(never)]
    pub(super) fn request_alone(
        &self,
        request: ShardRequest,
    ) -> BoxFuture<'_, Result<ShardReply, Error>> {
        Box::pin(async move {
            self.request_until(request, self.store.deadline(), &mut Attempts::default()).await
        })
    }

    /// Sends `request` until `deadline`, and notes in `attempts` what has happened on the way.
    async fn request_until(
        &self,
        request: ShardRequest,
        deadline: Time,
        attempts: &mut Attempts,
    ) -> Result<ShardReply, Error> {
        let reply = self.store.request(OwnRequest { request, client: self, attempts }, deadline);
        Ok(reply.await?.unwrap_or(ShardReply::Split))
    }

    /// Prepares `task` to send its requests through this client.
    pub(crate) fn runner<T>(&self, task: T) -> Runner<'_, T>
    where
        T: Task<Request = ShardRequest, Reply = RequestResult>,
    {
        Runner::new(&self.store, task, |request| Box::pin(self.send(request)))
    }

    async fn send(&self, request: ShardRequest) -> RequestResult {
        let result = self.request(request).await;
        if let Err(Error::NoSpace(node)) = result {
            *self.shared.unfinished.refusal.lock() = Some((node, self.now()));
        }
        to_request_result(result)
    }

    /// Sends a request of a coordinator whose caller waits until `deadline`.
    ///
    /// An `Exec` or a `Prepare` ends at that deadline, and its result says whether any attempt can have
    /// been applied. If no attempt can, the coordinator may abort without asking that group, and the
    /// caller learns of the abort at once.
    pub(super) async fn send_for_coordinator(
        &self,
        request: ShardRequest,
        deadline: Time,
    ) -> RequestResult {
        let ShardRequest::Command(_, Command::Exec { .. } | Command::Prepare { .. }) = request
        else {
            return self.send(request).await;
        };

        // End the request at the caller's deadline, unless that has passed. A prepare that is sent
        // later only fetches the results of a commit, and gets the client's usual timeout.
        let mut end = self.store.deadline();
        if self.now() < deadline {
            end = end.min(deadline);
        }

        let mut attempts = Attempts::default();
        let result = self.request_until(request, end, &mut attempts).await;
        if attempts.may_have_applied {
            return result.map_or(RequestResult::Timeout, RequestResult::Reply);
        }

        match result {
            Ok(reply) => RequestResult::OnlyReply(reply),
            Err(Error::Unreachable(_)) if attempts.was_turned_away => RequestResult::Busy,
            Err(Error::Unreachable(_)) => RequestResult::Unreachable,
            Err(error) => to_request_result(Err(error)),
        }
    }

    /// Applies `ops` to one key if all `compares` hold. The inner result holds the operations' results,
    /// or the reason for the abort.
    ///
    /// It [needs no coordinator](ShardRequest::one_key), and fails like a put: if the group cannot be
    /// reached, it is known not to be applied.
    ///
    /// # Errors
    ///
    /// See [`Error`].
    pub async fn update(
        &self,
        key: Bytes,
        compares: Vec<Compare>,
        ops: Vec<Op>,
    ) -> Result<Result<Vec<OpResult>, AbortReason>, Error> {
        let compares = compares.into_iter().map(|compare| (key.clone(), compare)).collect();
        let ops = ops.into_iter().map(|op| (key.clone(), op)).collect();

        self.store.renew_id_if_due().await;
        let request = ShardRequest::one_key(MiniTransaction { compares, ops }, self.txn_start());
        let ShardReply::Response(Response::Outcome(outcome)) = self.request_alone(request).await?
        else {
            return Err(Error::OutcomeUnknown);
        };
        Ok(match outcome {
            Outcome::Committed(results) => Ok(results),
            Outcome::Aborted(reason) => Err(reason),
        })
    }

    /// Returns the time of the group that serves `key`. Only that time decides the key's deadline.
    ///
    /// # Errors
    ///
    /// [`Error::NoTime`] if too few clocks of the group agree. See also [`Error`].
    pub async fn time(&self, key: &[u8]) -> Result<Timestamp, Error> {
        let shard = self.store.fixed_map().await?.shard_of(key);
        match self.request(ShardRequest::Query(vec![shard], Query::Time(shard))).await? {
            ShardReply::QueryResult(QueryResult::Time(time)) => time.ok_or(Error::NoTime),
            _ => Err(Error::Malformed),
        }
    }
}

fn to_request_result(result: Result<ShardReply, Error>) -> RequestResult {
    match result {
        Ok(reply) => RequestResult::Reply(reply),
        Err(Error::TooLarge) => RequestResult::TooLarge,
        Err(Error::NoSpace(node)) => RequestResult::NoSpace(node),
        Err(Error::Unavailable(cause)) => RequestResult::Unavailable(cause),
        Err(_) => RequestResult::Timeout,
    }
}

/// What has happened to the attempts of one request, apart from the reply.
#[derive(Default)]
struct Attempts {
    /// Whether an attempt has ended without saying if it was applied.
    may_have_applied: bool,
    /// Whether a leader has told an attempt to come back later.
    was_turned_away: bool,
}

/// A `ShardRequest` together with the client that sends it.
///
/// The wrapper corrects the client's clock if a leader finds that clock behind, and fills in
/// `attempts`. It also exempts a transaction that holds locks from the client's limit on waiting calls,
/// because the calls that use up that limit may be waiting for those locks.
struct OwnRequest<'a> {
    request: ShardRequest,
    client: &'a Client,
    attempts: &'a mut Attempts,
}

impl Request for OwnRequest<'_> {
    type Reply = ShardReply;

    fn on_reply(&mut self, bytes: &Bytes) -> Option<(ReplyKind, ShardReply)> {
        let (kind, reply) = self.request.on_reply(bytes)?;
        if let ShardReply::Response(Response::ClockBehind(time))
        | ShardReply::QueryResult(QueryResult::ClockBehind(time)) = reply
        {
            self.client.correct_clock(time);
        }
        if kind == ReplyKind::Retry {
            self.attempts.was_turned_away = true;
        }
        Some((kind, reply))
    }

    fn may_wait(&self) -> bool {
        !self.client.has_locks && self.request.may_wait()
    }

    fn route(&self) -> Route {
        self.request.route()
    }

    fn is_command(&self) -> bool {
        self.request.is_command()
    }

    fn next_attempt(&mut self, open: &OpenRequests) -> Option<Bytes> {
        self.request.next_attempt(open)
    }

    fn assigned_id(&mut self) -> Option<&mut TxnId> {
        self.request.assigned_id()
    }

    fn on_busy(&mut self) {
        self.attempts.was_turned_away = true;
        self.request.on_busy();
    }

    fn on_unknown_outcome(&mut self) {
        self.attempts.may_have_applied = true;
    }
}
