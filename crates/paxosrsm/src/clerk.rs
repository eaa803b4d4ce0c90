//! The client's retry logic, without I/O.
//!
//! A [`Clerk`] follows redirects, backs off and renews expired sessions. It retries a command with
//! the same sequence number, so that the replicas can detect the duplicate.
//!
//! Each attempt names the membership that the clerk knows. A replica that has a newer one answers
//! with its members, so a client learns of a change from its next request.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{NodeId, Rng, SeqNum};

use crate::{
    Members,
    consensus::RequestError,
    message::{ClientRequest, Reply},
    sessions::{ClientId, Command, Response},
    state_machine::{Codec, Raw},
};

/// The first pause between two attempts.
pub const MIN_BACKOFF: Duration = Duration::from_millis(2);
/// The longest pause between two attempts.
pub const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// One attempt to deliver a request, for the caller of the clerk to carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The server to call.
    pub to: NodeId,
    /// The time to wait before the call.
    pub delay: Duration,
    /// The command or query.
    pub request: ClientRequest,
}

/// The result of an [`Attempt`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The server returned a result.
    Done {
        /// The encoded response of a command, or result of a query.
        bytes: Bytes,
        /// The leader, if the server is a follower that forwarded the request.
        leader_hint: Option<NodeId>,
    },
    /// The server returned an error.
    Error(RequestError),
    /// The server did not serve the request, because the group now has these members.
    Members(Members),
    /// There was no connection, so the request was not sent.
    Unreachable,
    /// The request was sent but no reply arrived. It may have been applied.
    NoReply,
}

impl<R> From<Reply<R>> for AttemptResult {
    fn from(reply: Reply<R>) -> Self {
        match reply {
            Reply::Done(done) => Self::Done { bytes: done.bytes, leader_hint: done.leader_hint },
            Reply::Error(error) => Self::Error(error),
            Reply::Unavailable(_) => Self::Error(RequestError::Busy),
            Reply::Members(members) => Self::Members(members),
            _ => Self::NoReply,
        }
    }
}

/// The clerk's decision after an attempt: retry, or finish the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// The request needs another attempt.
    Retry(Attempt),
    /// The request succeeded with this encoded response or query result.
    Done(Bytes),
    /// Outcome unknown: an earlier attempt may have been applied, and then the session expired or a
    /// retry failed permanently.
    OutcomeUnknown,
    /// Not applied, and a retry would fail as well.
    Error(RequestError),
}

/// The kind of the current request, which determines how its response is decoded.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestKind {
    Session,
    Idempotent,
    WithoutSession,
    Query,
}

/// After failing to reach a node, a client ignores this many hints that name it as the leader.
const HINTS_TO_IGNORE: u32 = 256;

/// A filter that drops leader hints to nodes that this client recently failed to reach.
///
/// In a partial partition a follower can still forward to a leader that the client cannot reach.
/// Following each hint would then cost one timeout per request.
#[derive(Clone, Debug, Default)]
pub struct LeaderHints {
    /// The number of hints to each node that are still to be ignored.
    to_ignore: BTreeMap<NodeId, u32>,
}

impl LeaderHints {
    /// Records that `node` was unreachable or did not reply.
    pub fn on_unreachable(&mut self, node: NodeId) {
        self.to_ignore.insert(node, HINTS_TO_IGNORE);
    }

    /// Records a reply from `node`, so that hints to it are followed again.
    pub fn on_reply(&mut self, node: NodeId) {
        if !self.to_ignore.is_empty() {
            self.to_ignore.remove(&node);
        }
    }

    /// Returns the hint if the client should follow it, and otherwise counts it as ignored.
    pub fn filter(&mut self, leader: Option<NodeId>) -> Option<NodeId> {
        let leader = leader?;
        match self.to_ignore.get_mut(&leader) {
            Some(remaining @ 1..) => {
                *remaining -= 1;
                None
            }
            _ => Some(leader),
        }
    }
}

/// The growing pauses between the attempts of one request, from [`MIN_BACKOFF`] to [`MAX_BACKOFF`].
#[derive(Clone, Copy, Debug)]
pub struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(MIN_BACKOFF)
    }
}

impl Backoff {
    /// Returns the pause after a server has refused the request for now. It doubles each time, to
    /// relieve that server.
    pub fn after_refusal(&mut self, rng: &mut Rng) -> Duration {
        self.next(self.0, rng)
    }

    /// Returns the pause after an attempt that found no leader. It grows by an eighth each time, so
    /// that a client waits little longer than the election takes.
    pub fn after_failure(&mut self, rng: &mut Rng) -> Duration {
        self.next(self.0 / 8, rng)
    }

    fn next(&mut self, growth: Duration, rng: &mut Rng) -> Duration {
        let pause = rng.between(self.0 / 2, self.0);
        self.0 = (self.0 + growth).min(MAX_BACKOFF);
        pause
    }
}

/// The session, leader hint and retry state of one client, which has one request in flight.
#[derive(Clone, Debug)]
pub struct Clerk {
    servers: Vec<NodeId>,
    /// The number of the membership that `servers` are from. Those given at the start count as 0.
    membership: u64,
    /// The index in `servers` of the server to try next.
    server_index: usize,
    /// The id of the session, or `None` until one is registered.
    client: Option<ClientId>,
    nonce: u64,
    seq: SeqNum,
    kind: RequestKind,
    /// The current request, encoded once for all attempts.
    bytes: Bytes,
    /// Whether an attempt of the current command ended with an unknown outcome.
    may_have_applied: bool,
    backoff: Backoff,
    rng: Rng,
    hints: LeaderHints,
}

impl Clerk {
    /// Creates a clerk. `seed` determines the first server to try and the backoff jitter.
    /// `nonce` becomes part of its [`ClientId`], and must be random outside a simulation.
    ///
    /// # Panics
    ///
    /// If `servers` is empty.
    #[must_use]
    pub fn new(servers: Vec<NodeId>, seed: u64, nonce: u64) -> Self {
        assert!(!servers.is_empty(), "a clerk needs at least one server");
        let mut rng = Rng::new(seed);
        let server_index = rng.below(servers.len() as u64) as usize;
        Self {
            servers,
            membership: 0,
            server_index,
            client: None,
            nonce,
            seq: SeqNum(0),
            kind: RequestKind::Query,
            bytes: Bytes::new(),
            may_have_applied: false,
            backoff: Backoff::default(),
            rng,
            hints: LeaderHints::default(),
        }
    }

    /// Returns the server that the next attempt goes to.
    pub(crate) fn leader_hint(&self) -> NodeId {
        self.servers[self.server_index]
    }

    /// Returns whether the current command may already have been applied.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// Starts a command that is applied at most once, registering a session first if necessary.
    pub fn submit(&mut self, command: &impl Codec) -> Attempt {
        self.seq.0 += 1;
        // Without a session the id is a placeholder, which `rewrite_header` replaces.
        let client = self.client.unwrap_or_default();
        let header = Command::Execute { client, seq: self.seq, command: () };
        self.start(RequestKind::Session, encode(&header, command))
    }

    /// Starts a command that bypasses deduplication. Every attempt may be applied, so the command
    /// must be safe to repeat.
    pub fn submit_idempotent(&mut self, command: &impl Codec) -> Attempt {
        self.start(RequestKind::Idempotent, encode(&Command::Idempotent(()), command))
    }

    /// Starts a command for a state machine that is not wrapped in [`Sessions`](crate::sessions::Sessions).
    /// The state machine must detect retries itself.
    pub fn submit_without_session(&mut self, command: Bytes) -> Attempt {
        self.start(RequestKind::WithoutSession, command)
    }

    /// Starts a query.
    pub fn query(&mut self, query: Bytes) -> Attempt {
        self.start(RequestKind::Query, query)
    }

    /// Abandons the current request. The next command gets a new sequence number, so it cannot be
    /// mistaken for a retry.
    pub fn abandon(&mut self) {
        self.bytes = Bytes::new();
        self.may_have_applied = false;
    }

    fn start(&mut self, kind: RequestKind, bytes: Bytes) -> Attempt {
        self.kind = kind;
        self.bytes = bytes;
        self.may_have_applied = false;
        self.backoff = Backoff::default();
        self.attempt(Duration::ZERO)
    }

    /// Returns whether the current command must wait until the clerk has a session.
    fn is_registering(&self) -> bool {
        self.kind == RequestKind::Session && self.client.is_none()
    }

    /// Returns the next attempt: the current request, or the registration that must precede it.
    fn attempt(&self, delay: Duration) -> Attempt {
        let bytes = if self.is_registering() {
            Command::<Raw>::Register { nonce: self.nonce }.to_bytes()
        } else {
            self.bytes.clone()
        };
        let request = ClientRequest {
            is_command: self.kind != RequestKind::Query,
            bytes,
            membership: Some(self.membership),
        };
        Attempt { to: self.leader_hint(), delay, request }
    }

    /// Updates the client id and sequence number in the encoded command.
    fn rewrite_header(&mut self) {
        if let Some(Command::Execute { command, .. }) = Command::<Raw>::decode(&self.bytes) {
            let client = self.client.unwrap_or_default();
            self.bytes = Command::Execute { client, seq: self.seq, command }.to_bytes();
        }
    }

    /// Handles the result of the latest attempt and returns what to do next.
    ///
    /// Call it once per attempt. Late replies to earlier or abandoned attempts must be discarded.
    pub fn on_result(&mut self, result: AttemptResult) -> NextStep {
        match &result {
            AttemptResult::Done { leader_hint: leader, .. } => {
                self.hints.on_reply(self.leader_hint());
                // A follower that has forwarded the request names the leader, which saves a hop next time.
                if let Some(leader) = self.hints.filter(*leader)
                    && let Some(index) = self.index_of(leader)
                {
                    self.server_index = index;
                }
            }
            AttemptResult::NoReply | AttemptResult::Unreachable => {
                self.hints.on_unreachable(self.leader_hint());
            }
            AttemptResult::Members(members) => {
                if let Some(attempt) = self.on_members(members) {
                    return NextStep::Retry(attempt);
                }
            }
            AttemptResult::Error(_) => {}
        }
        self.next_step(result)
    }

    /// Decides whether and where to repeat the request. A retry keeps its sequence number.
    ///
    /// - A response goes to [`on_done`](Self::on_done).
    /// - A redirect to another known server is followed. After `Busy`, the clerk [backs off](Backoff).
    /// - A server that reports the first unknown outcome of a command is asked again at once. It has
    ///   usually seen the leader change, and the next server may be the one that has failed.
    /// - A [`paxos::RequestError`] other than `NotLeader`, `Busy` and `OutcomeUnknown`
    ///   [ends the request](Self::fail).
    /// - In all remaining cases, the clerk [tries the next server](Self::try_next_server).
    ///
    /// An unknown outcome of a command, reported or for lack of a reply, sets `may_have_applied` until
    /// the request ends. That of a query or a registration does not.
    fn next_step(&mut self, result: AttemptResult) -> NextStep {
        let is_command = !self.is_registering() && self.kind != RequestKind::Query;
        match result {
            AttemptResult::Done { bytes, .. } => self.on_done(bytes),
            AttemptResult::Error(RequestError::NotLeader(leader)) => {
                if let Some(leader) = leader
                    && let Some(index) = self.index_of(leader)
                    && index != self.server_index
                {
                    self.server_index = index;
                    let jitter = self.rng.between(Duration::ZERO, MIN_BACKOFF);
                    NextStep::Retry(self.attempt(jitter))
                } else {
                    self.try_next_server()
                }
            }
            AttemptResult::Error(RequestError::Busy) => {
                let delay = self.backoff.after_refusal(&mut self.rng);
                NextStep::Retry(self.attempt(delay))
            }
            AttemptResult::Error(RequestError::OutcomeUnknown)
                if is_command && !self.may_have_applied =>
            {
                self.may_have_applied = true;
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            AttemptResult::Error(RequestError::OutcomeUnknown) | AttemptResult::NoReply => {
                if is_command {
                    self.may_have_applied = true;
                }
                self.try_next_server()
            }
            AttemptResult::Unreachable | AttemptResult::Members(_) => self.try_next_server(),
            AttemptResult::Error(error) => self.fail(error),
        }
    }

    /// Adopts `members` if they are newer, and then returns an attempt that replaces the one that
    /// was to be sent next. Do not call it while an attempt is in flight.
    pub fn on_members(&mut self, members: &Members) -> Option<Attempt> {
        if members.is_newer_than(self.membership) { self.set_members(members) } else { None }
    }

    /// Like [`on_members`](Self::on_members), but also adopts members with a lower or equal number.
    pub(crate) fn set_members(&mut self, members: &Members) -> Option<Attempt> {
        if members.number == self.membership && members.addrs.keys().eq(&self.servers) {
            return None;
        }

        // The clerk stays with its server if that is still a member.
        let current = self.leader_hint();
        self.servers = members.addrs.keys().copied().collect();
        self.membership = members.number;
        self.server_index =
            self.index_of(current).unwrap_or(self.server_index % self.servers.len());
        Some(self.attempt(Duration::ZERO))
    }

    fn index_of(&self, server: NodeId) -> Option<usize> {
        self.servers.iter().position(|id| *id == server)
    }

    /// Handles a server's response. For a query or a request without a session, `bytes` are the
    /// result. Otherwise they encode a [`Response`] that has the result as [`Raw`] bytes.
    ///
    /// After a registration, the command is sent [under the new id](Self::rewrite_header). An expired
    /// session is given up. The command moves to a new one only if no attempt may have been applied;
    /// otherwise its outcome is unknown. A response that is `Stale`, does not decode or registers twice
    /// [fails](Self::fail) as `Malformed`.
    fn on_done(&mut self, bytes: Bytes) -> NextStep {
        let response = match self.kind {
            RequestKind::Query | RequestKind::WithoutSession => Some(Response::Done(Raw(bytes))),
            RequestKind::Session | RequestKind::Idempotent => Response::decode(&bytes),
        };

        match response {
            Some(Response::Done(Raw(response))) => self.finish(NextStep::Done(response)),
            Some(Response::Registered(client)) if self.is_registering() => {
                self.client = Some(client);
                self.rewrite_header();
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            Some(Response::Expired) => {
                self.client = None;
                if self.may_have_applied {
                    self.finish(NextStep::OutcomeUnknown)
                } else {
                    NextStep::Retry(self.attempt(Duration::ZERO))
                }
            }
            _ => self.fail(RequestError::Malformed),
        }
    }

    /// Ends the request. An error covers one attempt only; an earlier one may have been applied.
    fn fail(&mut self, error: RequestError) -> NextStep {
        if self.may_have_applied {
            self.finish(NextStep::OutcomeUnknown)
        } else {
            self.finish(NextStep::Error(error))
        }
    }

    /// Ends the request, whatever its outcome.
    fn finish(&mut self, outcome: NextStep) -> NextStep {
        self.abandon();
        outcome
    }

    /// Repeats the request at the next server, after a backoff.
    fn try_next_server(&mut self) -> NextStep {
        self.server_index = (self.server_index + 1) % self.servers.len();
        let delay = self.backoff.after_failure(&mut self.rng);
        NextStep::Retry(self.attempt(delay))
    }
}

/// Encodes `command` in place of the `()` of `header`, which comes last and has no bytes.
fn encode(header: &Command<()>, command: &impl Codec) -> Bytes {
    let mut bytes = Vec::with_capacity(64);
    header.encode(&mut bytes);
    command.encode(&mut bytes);
    bytes.into()
}
