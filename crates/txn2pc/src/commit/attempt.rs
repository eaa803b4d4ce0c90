//! The life of a transaction's id: it stays open until every participant has the decision. Does no I/O.
//!
//! A shard forgets a transaction once the client has closed its id. Suppose that shard 1 has applied a
//! commit and forgotten it, while shard 2 was down. Shard 2 returns with its yes vote, finds no
//! stored status at shard 1, and aborts its half. So a [`TxnAttempt`] owns the id, and gives it back
//! only when no shard can have such a question any more.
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
    recovery::{OnMissingVote, RETRY_DELAY, Resolver},
    statuses::{DecisionKind, Outcome},
};
use crate::{limits::Limits, request::ShardRequest};

/// One attempt at a transaction, from its first request until its id may be closed.
pub(crate) struct TxnAttempt {
    open: OpenRequest,
    participants: Vec<ShardId>,
    driver: Driver,
    stage: Stage,
    /// The caller's deadline.
    deadline: Time,
    limits: Limits,
}

/// The task that sends the attempt's requests.
enum Driver {
    Coordinator(Box<Coordinator>),
    /// Replaces a coordinator that has given up. It holds no keys or values.
    Resolver(Resolver),
}

/// How far an attempt has got. The module documentation has the diagram.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    New,
    Voting,
    /// The deadline has passed, and the coordinator forces the missing votes. The caller
    /// waits until this time.
    Aborting(Time),
    /// The caller no longer waits. The driver goes on until this time.
    Finishing(Time),
    GivenUp,
}

impl TxnAttempt {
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
        // If the decision is known, the new resolver only delivers it. Counting the votes again could
        // fail, because the shard whose vote has decided the transaction may be down.
        let mut resolver = match self.known_decision() {
            Some(decision) => Resolver::decided(id, participants, decision).urgent(),
            None => Resolver::new(id, participants, OnMissingVote::ForceVote),
        };
        resolver.skip(match &self.driver {
            Driver::Coordinator(coordinator) => coordinator.unreached(),
            Driver::Resolver(earlier) => earlier.skipped.clone(),
        });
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
    fn known_decision(&self) -> Option<DecisionKind> {
        match &self.driver {
            Driver::Coordinator(coordinator) => match coordinator.outcome()? {
                Ok(outcome) => Some(outcome.decision()),
                Err(ClientExpired { is_forgotten: false }) => Some(DecisionKind::Abort),
                Err(ClientExpired { is_forgotten: true }) => None,
            },
            Driver::Resolver(resolver) => match resolver.status()? {
                GlobalTxnStatus::Committed => Some(DecisionKind::Commit),
                GlobalTxnStatus::Aborted => Some(DecisionKind::Abort),
                GlobalTxnStatus::Undecided | GlobalTxnStatus::Forgotten => None,
            },
        }
    }

    /// Returns whether the coordinator has yet to [settle](Coordinator::is_settled), and the caller still has time.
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

    /// Starts the attempt, or goes on to the next stage because the time of this stage is over.
    fn on_wake(&mut self, now: Time, by_owner: GroupByOwner<'_>) -> Vec<Call> {
        match (self.stage, &mut self.driver) {
            // A request without any time for its reply would only make the outcome unknown. So a
            // coordinator whose deadline has passed does not start, and takes the next arm.
            (Stage::New, Driver::Coordinator(coordinator)) if now < self.deadline => {
                self.stage = Stage::Voting;
                coordinator.start(by_owner)
            }
            (Stage::New | Stage::Voting, Driver::Coordinator(coordinator)) => {
                // The grace counts from now, because the process may have been stopped for longer
                // than the grace lasts.
                self.stage = Stage::Aborting(now.plus(self.limits.abort_grace));
                coordinator.on_deadline(by_owner)
            }
            (Stage::Aborting(_), Driver::Coordinator(coordinator)) => {
                self.stage = Stage::Finishing(self.deadline.plus(self.limits.finish_timeout));
                coordinator.abandon_if_read_only(by_owner)
            }
            (Stage::New, Driver::Resolver(resolver)) => {
                self.stage = Stage::Finishing(now.plus(self.limits.finish_timeout));
                resolver.start(by_owner)
            }
            _ => {
                self.stage = Stage::GivenUp;
                Vec::new()
            }
        }
    }

    fn on_result(
        &mut self,
        id: CallId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<Call> {
        let has_failed = matches!(
            result,
            RequestResult::Timeout | RequestResult::NoSpace(_) | RequestResult::Unavailable(_)
        );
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

impl Task for TxnAttempt {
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

        let is_settled =
            matches!(&self.driver, Driver::Coordinator(coordinator) if coordinator.is_settled());
        if self.is_caller_waiting() && is_settled {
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
        if self.stage == Stage::GivenUp {
            return true;
        }
        match &self.driver {
            Driver::Coordinator(coordinator) => coordinator.is_finished(),
            Driver::Resolver(resolver) => resolver.is_finished(),
        }
    }
}
