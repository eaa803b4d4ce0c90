//! The life of a transaction's id: it stays open until every participant has the decision. Does no I/O.
//!
//! A shard forgets a transaction once the client has closed its id. Suppose that shard 1 has applied a
//! commit and forgotten it, while shard 2 was down. Shard 2 returns with its yes vote, finds no record
//! at shard 1, and aborts its half. So an [`Attempt`] owns the id, and gives it back only when no shard
//! can have such a question any more.
//!
//! ```text
//!           deadline            abort_grace             finish_timeout
//!   Voting ─────────▶ Aborting ────────────▶ Finishing ───────────────▶ GivenUp
//!     └── outcome ───────┴── outcome ───────────▲ ▲                        │
//!                                                 └── later, a resolver ───┘
//! ```

use protocol::Time;
use shardkv::{
    ShardId,
    layer::OpenRequest,
    task::{CallId, GroupByOwner, Input, Task},
};

use super::{
    coordinator::Coordinator,
    driver::{Call, ClientExpired, GlobalTxnStatus, RequestResult},
    records::Outcome,
    recovery::{RETRY_DELAY, Resolver},
};
use crate::{limits::Limits, request::ShardRequest};

/// One attempt at a transaction, from its first request until its id may be closed.
pub(crate) struct Attempt {
    open: OpenRequest,
    participants: Vec<ShardId>,
    driver: Driver,
    stage: Stage,
    /// The caller's deadline.
    deadline: Time,
    limits: Limits,
}

enum Driver {
    Coordinator(Box<Coordinator>),
    /// Replaces a coordinator that has given up. It holds no keys or values.
    Resolver(Resolver),
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    New,
    Voting,
    /// The deadline has passed, and the coordinator fences the shards that have not voted. The caller
    /// waits until this time.
    Aborting(Time),
    /// The caller no longer waits. The driver goes on until this time.
    Finishing(Time),
    GivenUp,
}

impl Attempt {
    /// Takes over the id of the transaction that `coordinator` is about to start.
    pub(crate) fn new(
        mut open: OpenRequest,
        coordinator: Coordinator,
        deadline: Time,
        limits: Limits,
    ) -> Self {
        assert_eq!(open.id(), coordinator.id(), "the coordinator uses another id");
        let participants = coordinator.participants().to_vec();
        open.set_shards(participants.clone());
        let driver = Driver::Coordinator(Box::new(coordinator));
        Self { open, participants, driver, stage: Stage::New, deadline, limits }
    }

    /// Returns the id if it may be closed. Otherwise returns an attempt that must be run again later.
    pub(crate) fn into_id(self) -> Result<OpenRequest, Box<Self>> {
        if self.is_decided_everywhere() {
            return Ok(self.open);
        }
        let id = self.open.id();
        let participants = self.participants.clone();
        let should_fence = true;
        let log_first = false;
        // The shard whose vote has decided may be the one that is down, so a known decision is kept.
        let resolver = match self.is_committed() {
            Some(commit) => Resolver::decided(id, participants, commit, log_first),
            None => Resolver::new(id, participants, should_fence),
        };
        Err(Box::new(Self { driver: Driver::Resolver(resolver), stage: Stage::New, ..self }))
    }

    fn is_decided_everywhere(&self) -> bool {
        match &self.driver {
            Driver::Coordinator(coordinator) => coordinator.is_finished(),
            Driver::Resolver(resolver) => {
                resolver.is_finished() && resolver.status() != Some(GlobalTxnStatus::Undecided)
            }
        }
    }

    /// Returns the decision, if it is known.
    fn is_committed(&self) -> Option<bool> {
        match &self.driver {
            Driver::Coordinator(coordinator) => match coordinator.outcome()? {
                Ok(outcome) => Some(outcome.is_committed()),
                Err(expired) => (!expired.is_forgotten).then_some(false),
            },
            Driver::Resolver(resolver) => match resolver.status()? {
                GlobalTxnStatus::Committed => Some(true),
                GlobalTxnStatus::Aborted => Some(false),
                GlobalTxnStatus::Undecided | GlobalTxnStatus::Forgotten => None,
            },
        }
    }

    /// Returns whether the outcome is not known yet, and the caller still has time to wait for it.
    pub(crate) fn is_caller_waiting(&self) -> bool {
        matches!(self.stage, Stage::New | Stage::Voting | Stage::Aborting(_))
    }

    /// Returns the outcome, if the coordinator knows it.
    pub(crate) fn outcome(&self) -> Option<&Result<Outcome, ClientExpired>> {
        match &self.driver {
            Driver::Coordinator(coordinator) => coordinator.outcome(),
            Driver::Resolver(_) => None,
        }
    }

    fn on_wake(&mut self, now: Time, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        let finishing = |from: Time| Stage::Finishing(from.plus(self.limits.finish_timeout));
        // The grace counts from now, because the process may have been stopped for longer than that.
        let aborting = Stage::Aborting(now.plus(self.limits.abort_grace));
        let (stage, requests) = match (self.stage, &mut self.driver) {
            // A request without any time for its reply would only make the outcome unknown.
            (Stage::New, Driver::Coordinator(it)) if now >= self.deadline => {
                (aborting, it.on_deadline(by_owner))
            }
            (Stage::New, Driver::Coordinator(it)) => (Stage::Voting, it.start(by_owner)),
            (Stage::New, Driver::Resolver(it)) => (finishing(now), it.start(by_owner)),
            (Stage::Voting, Driver::Coordinator(it)) => (aborting, it.on_deadline(by_owner)),
            (Stage::Aborting(_), Driver::Coordinator(it)) => {
                (finishing(self.deadline), it.abandon_if_read_only(by_owner))
            }
            _ => (Stage::GivenUp, Vec::new()),
        };
        self.stage = stage;
        requests
    }

    fn on_result(
        &mut self,
        id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let has_failed = matches!(result, RequestResult::Timeout | RequestResult::NoSpace(_));
        let mut requests = match &mut self.driver {
            Driver::Coordinator(coordinator) => coordinator.on_result(id, result, by_owner),
            Driver::Resolver(resolver) => resolver.on_result(id, result, by_owner),
        };
        // A request can also fail at once, and repeating it without a pause would then occupy the thread.
        if has_failed {
            for request in &mut requests {
                request.delay = RETRY_DELAY;
            }
        }
        requests
    }
}

impl Task for Attempt {
    type Request = ShardRequest;
    type Reply = RequestResult;

    fn step(
        &mut self,
        now: Time,
        input: Input<RequestResult>,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let requests = match input {
            Input::Wake => self.on_wake(now, by_owner),
            Input::Reply(id, result) => self.on_result(id, result, by_owner),
        };
        if self.is_caller_waiting() && self.outcome().is_some() {
            self.stage = Stage::Finishing(now.plus(self.limits.finish_timeout));
        }
        requests
    }

    fn deadline(&self) -> Option<Time> {
        match self.stage {
            Stage::Voting => Some(self.deadline),
            Stage::Aborting(until) | Stage::Finishing(until) => Some(until),
            Stage::New | Stage::GivenUp => None,
        }
    }

    fn is_finished(&self) -> bool {
        match &self.driver {
            _ if self.stage == Stage::GivenUp => true,
            Driver::Coordinator(coordinator) => coordinator.is_finished(),
            Driver::Resolver(resolver) => resolver.is_finished(),
        }
    }
}
