//! The lock table as a replicated state machine.
//!
//! The replicas apply the clients' commands to the table, and read no clock. Only the leader runs
//! timers (`leader.rs`), and logs the resulting commands as `Timeouts`, together with its *epoch*. Each
//! new leader starts a new epoch, and the replicas ignore the timeouts of earlier epochs.
//!
//! Suppose that n1 proposes the expiry of a session in epoch 4, and crashes. n2 starts epoch 5, and
//! renews the session's lease. If n1's proposal is chosen after that, it must not end the lease.

#![deny(clippy::disallowed_methods)]

mod leader;

use std::time::Duration;

use net::{Caller, ConnectionLimits, Role};
use paxosrsm::{
    LazySnapshot,
    RequestError::Malformed,
    SnapshotReader, StateMachine,
    state_machine::{InvalidRequest, read_serde},
};
use serde::{Deserialize, Serialize};

use crate::{
    CancelReason, Command, LockEvent, Locker, LockerOptions, Policy, Refusal, Reply, TableState,
    Token,
    message::{LockServiceReply, LogEntry, Query},
    production::grace,
};
pub use leader::LockScheduler;

/// The maximum number of deadlock victims in one reply.
const MAX_VICTIMS: usize = 16;
/// The highest token to which a client may skip. Later tokens then still fit a signed 64-bit integer.
const MAX_SKIPPED_TOKEN: Token = Token(1 << 62);
/// The format of a snapshot of the service.
const FORMAT_VERSION: u8 = 2;

/// The state of one replica of the lock service.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockStateMachine {
    state: TableState,
    /// The current epoch: the number of times that a leader has restarted all timers with
    /// [`LogEntry::NewEpoch`].
    epoch: u64,
    /// The number of entries applied. The leader uses it to detect that its timers missed an entry.
    applied: u64,
}

/// One command and its effects.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The command.
    pub command: Command,
    /// The command's result.
    pub reply: Reply,
    /// The side effects on other requests and lockers.
    pub events: Vec<LockEvent>,
}

/// The result of a [`LogEntry`]. Only `reply` is serialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    /// The reply for the caller.
    pub reply: LockServiceReply,
    /// The commands of the entry, for the leader's timers.
    #[serde(skip)]
    pub applied: Vec<Applied>,
}

impl Default for LockStateMachine {
    fn default() -> Self {
        Self { state: TableState::with_tokens(Policy::default()), epoch: 0, applied: 0 }
    }
}

impl LockStateMachine {
    /// Returns the holders and queues.
    #[must_use]
    pub fn state(&self) -> &TableState {
        &self.state
    }

    /// Prepares a state that lacks the end of its log for new use: ends all sessions, skips `count`
    /// tokens, and opens no session for `grace_period`. Returns that period, which is longer if a known
    /// session has a longer lease and lock delay.
    ///
    /// The missing entries may have granted a lock to a session. If that session survived, its client
    /// would go on renewing and relying on a lock that this state can grant to others.
    pub fn revoke_all(&mut self, count: u64, grace_period: Duration) -> Duration {
        let sessions = self.state.options_of(..);
        let known = sessions.filter_map(|(_, options)| Some(options.lease? + options.lock_delay));
        let grace_period = known.fold(grace_period, Duration::max);

        self.state.revoke_all(count);
        for command in grace::begin(grace_period) {
            self.execute(command);
        }
        grace::time_left(&self.state)
    }

    fn execute(&mut self, command: Command) -> Applied {
        let mut events = Vec::new();
        let reply = self.state.apply(&command, &mut events);
        Applied { command, reply, events }
    }
}

/// Returns the first [`MAX_VICTIMS`] lockers whose requests were refused to break a deadlock.
fn deadlock_victims(applied: &[Applied]) -> Vec<(Locker, Refusal)> {
    applied
        .iter()
        .flat_map(|applied| &applied.events)
        .filter_map(|event| match event {
            LockEvent::Refused(request_id, refusal @ Refusal::Deadlock(_)) => {
                Some((request_id.locker, refusal.clone()))
            }
            _ => None,
        })
        .take(MAX_VICTIMS)
        .collect()
}

impl StateMachine for LockStateMachine {
    type Command = LogEntry;
    type Response = Response;
    type Query = Query;
    type QueryResult = LockServiceReply;
    type Scheduler = LockScheduler;

    const SERVICE: &'static str = "lock";
    /// Many sessions may share a connection, each with a long poll.
    const LIMITS: ConnectionLimits =
        ConnectionLimits { max_in_flight: 1_024, ..ConnectionLimits::CLIENT };

    fn apply(&mut self, entry: LogEntry) -> Response {
        self.applied = self.applied.wrapping_add(1);

        let mut applied = Vec::new();
        let reply = match entry {
            LogEntry::Client(command) => {
                applied.push(self.execute(command));
                LockServiceReply::Outcome(applied[0].reply.clone())
            }
            LogEntry::NewEpoch(policy) => {
                if self.epoch == 0 {
                    self.state.set_policy(policy);
                }
                self.epoch = self.epoch.saturating_add(1);
                LockServiceReply::Policy(self.state.policy())
            }
            LogEntry::Timeouts { epoch, commands } => {
                // Timers of an earlier epoch do not count: a leader may have acknowledged a
                // renewal since they fired.
                if epoch == self.epoch {
                    for command in commands {
                        applied.push(self.execute(command));
                    }
                }
                LockServiceReply::Victims(deadlock_victims(&applied))
            }
            LogEntry::SkipTokens(token) => {
                LockServiceReply::LastToken(self.state.skip_tokens(token))
            }
        };
        Response { reply, applied }
    }

    /// Clients cannot expire sessions, or create lockers that never expire. Only an administrator can
    /// skip tokens.
    fn validate_command(caller: Caller, entry: &LogEntry) -> Result<(), InvalidRequest> {
        let command = match entry {
            LogEntry::Client(command) => command,
            LogEntry::SkipTokens(token) if *token <= MAX_SKIPPED_TOKEN => {
                return Ok(caller.require(Role::Admin)?);
            }
            _ => return Err(Malformed.into()),
        };

        match command {
            Command::Open { options: LockerOptions { lease: Some(_), .. }, .. }
            | Command::Acquire(_)
            | Command::Release(_)
            | Command::Cancel { reason: CancelReason::Requested, .. }
            | Command::Close(_) => command.validate().map_err(|_| Malformed.into()),
            _ => Err(Malformed.into()),
        }
    }

    fn query(&self, query: Query) -> LockServiceReply {
        match query {
            Query::Renew(locker) => match self.state.revoked_up_to(locker) {
                Ok(revoked_up_to) => LockServiceReply::Renewed { revoked_up_to },
                Err(refusal) => LockServiceReply::Outcome(Reply::Refused(refusal)),
            },
            Query::Outcome(request_id) | Query::AwaitOutcome(request_id) => {
                LockServiceReply::Outcome(self.state.outcome_of(request_id))
            }
            Query::Inspect(name) => LockServiceReply::Lock(self.state.inspect(&name)),
            Query::View => LockServiceReply::View(self.state.view()),
            Query::GracePeriod => LockServiceReply::GracePeriod(grace::time_left(&self.state)),
        }
    }

    fn snapshot(&self) -> LazySnapshot {
        let copy = Self { state: self.state.without_index(), ..*self };
        LazySnapshot::from_serde(FORMAT_VERSION, copy)
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        let snapshot: Self = read_serde(FORMAT_VERSION, input)?;
        Some(Self { state: snapshot.state.with_index()?, ..snapshot })
    }
}
