//! What a client does about silence, redirects and expired sessions: the same request again, to
//! somebody else, under the same number, until it is answered. Pure: no socket, no clock.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{NodeId, Rng, mutants};

use crate::{
    agreement::RequestError,
    message::{ClientRequest, Reply},
    sessions::{ClientId, Command, Response, SeqNum},
    state_machine::Codec,
};

/// How long to wait before the next try, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// What to send next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// To whom.
    pub to: NodeId,
    /// After this pause.
    pub delay: Duration,
    /// The command or query.
    pub request: ClientRequest,
}

/// How a call to a server ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// It answered; and who leads, if it had to ask him.
    Done(Bytes, Option<NodeId>),
    /// It refused.
    Error(RequestError),
    /// No connection: certainly nothing was sent.
    Unreachable,
    /// Sent, and not answered: anything may have happened.
    NoReply,
}

impl<R> From<Reply<R>> for AttemptResult {
    fn from(reply: Reply<R>) -> Self {
        match reply {
            Reply::Done(done) => Self::Done(done.bytes, done.leader_hint),
            Reply::Error(error) => Self::Error(error),
            _ => Self::NoReply,
        }
    }
}

/// What to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Try again like this.
    Retry(Attempt),
    /// The machine's response or answer.
    Done(Bytes),
    /// It may have happened, and nobody will ever tell: the session expired meanwhile.
    Unknown,
    /// It certainly did not happen, and trying again will not help.
    Error(RequestError),
}

/// How the current request is wrapped, and so how its response is unwrapped.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RequestKind {
    Session,
    Idempotent,
    WithoutSession,
    Query,
}

/// So many hints to somebody who could not be reached are not followed: others may reach him.
const HINTS_TO_IGNORE: u32 = 256;

/// Whom to believe about who leads.
#[derive(Clone, Debug, Default)]
pub struct LeaderHints(BTreeMap<NodeId, u32>);

impl LeaderHints {
    /// This one could not be reached, or said nothing.
    pub fn on_unreachable(&mut self, node: NodeId) {
        self.0.insert(node, HINTS_TO_IGNORE);
    }

    /// This one has answered.
    pub fn on_reply(&mut self, node: NodeId) {
        if !self.0.is_empty() {
            self.0.remove(&node);
        }
    }

    /// Somebody says who leads: whom to ask from now on, if it is worth a try.
    pub fn filter(&mut self, leader: Option<NodeId>) -> Option<NodeId> {
        let leader = leader?;
        match self.0.get_mut(&leader) {
            Some(remaining @ 1..) => {
                *remaining -= 1;
                None
            }
            _ => Some(leader),
        }
    }
}

/// A client: its name, its numbers, whom it asks.
#[derive(Clone, Debug)]
pub struct Clerk {
    servers: Vec<NodeId>,
    leader_hint: usize,
    client: Option<ClientId>,
    seq: SeqNum,
    kind: RequestKind,
    /// The current request, encoded once for all attempts.
    bytes: Bytes,
    /// Whether a command of this number was sent under this session and may have arrived.
    may_have_applied: bool,
    backoff: Duration,
    rng: Rng,
    hints: LeaderHints,
}

impl Clerk {
    /// A client of these servers. `seed` spreads its first choice and its pauses.
    ///
    /// # Panics
    ///
    /// Without servers.
    #[must_use]
    pub fn new(servers: Vec<NodeId>, seed: u64) -> Self {
        assert!(!servers.is_empty(), "a client needs somebody to ask");
        let mut rng = Rng::new(seed);
        let leader_hint = rng.below(servers.len() as u64) as usize;
        Self {
            servers,
            leader_hint,
            client: None,
            seq: SeqNum(0),
            kind: RequestKind::Query,
            bytes: Bytes::new(),
            may_have_applied: false,
            backoff: BACKOFF.0,
            rng,
            hints: LeaderHints::default(),
        }
    }

    /// Whom it would ask now.
    #[must_use]
    pub fn leader_hint(&self) -> NodeId {
        self.servers[self.leader_hint]
    }

    /// Whether the command under way may have had an effect already.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }

    /// Begins a command, encoded as the machine's own. One at a time.
    pub fn submit(&mut self, command: impl Codec) -> Attempt {
        self.seq.0 += 1;
        let (client, seq) = (self.client.unwrap_or_default(), self.seq);
        self.start(RequestKind::Session, Command::Execute { client, seq, command }.to_bytes())
    }

    /// Begins a command without a session. It is repeated like any other, and every try may take
    /// effect: only for commands that are harmless the second time. One at a time.
    pub fn submit_idempotent(&mut self, command: impl Codec) -> Attempt {
        self.start(RequestKind::Idempotent, Command::Idempotent(command).to_bytes())
    }

    /// Begins a command of a machine that wears no coat of sessions. It is repeated like any other,
    /// and whether it takes effect more than once is between its words and the machine. One at a time.
    pub fn submit_without_session(&mut self, command: Bytes) -> Attempt {
        self.start(RequestKind::WithoutSession, command)
    }

    /// Begins a query. One at a time.
    pub fn query(&mut self, query: Bytes) -> Attempt {
        self.start(RequestKind::Query, query)
    }

    /// Gives the errand up. A later command takes the next number, so nothing of this one can be
    /// mistaken for it.
    pub fn abandon(&mut self) {
        self.bytes = Bytes::new();
        self.may_have_applied = false;
    }

    fn start(&mut self, kind: RequestKind, bytes: Bytes) -> Attempt {
        (self.kind, self.bytes) = (kind, bytes);
        self.may_have_applied = false;
        self.backoff = BACKOFF.0;
        self.attempt(Duration::ZERO)
    }

    fn is_registering(&self) -> bool {
        self.kind == RequestKind::Session && self.client.is_none()
    }

    fn attempt(&self, delay: Duration) -> Attempt {
        let bytes = match self.is_registering() {
            true => Command::<Bytes>::Register.to_bytes(),
            false => self.bytes.clone(),
        };
        Attempt {
            to: self.leader_hint(),
            delay,
            request: ClientRequest { is_command: self.kind != RequestKind::Query, bytes },
        }
    }

    /// Puts the current session and request number in front of the encoded command.
    fn rewrite_header(&mut self) {
        if let Some(Command::Execute { command, .. }) = Command::<Bytes>::decode(&self.bytes) {
            let (client, seq) = (self.client.unwrap_or_default(), self.seq);
            self.bytes = Command::Execute { client, seq, command }.to_bytes();
        }
    }

    /// What the last try led to, and what to do now. A try is heard of once, before the next one:
    /// what still comes of a try that was given up must not be told here.
    pub fn on_result(&mut self, result: AttemptResult) -> NextStep {
        match result {
            AttemptResult::Done(bytes, leader) => {
                self.hints.on_reply(self.leader_hint());
                let leader = self.hints.filter(leader);
                self.leader_hint =
                    leader.and_then(|it| self.index_of(it)).unwrap_or(self.leader_hint);
                self.on_done(bytes)
            }
            AttemptResult::Error(RequestError::NotLeader(leader)) => {
                let index = leader.and_then(|leader| self.index_of(leader));
                match index.filter(|index| *index != self.leader_hint) {
                    Some(index) => {
                        self.leader_hint = index;
                        let jitter = self.rng.between(Duration::ZERO, BACKOFF.0);
                        NextStep::Retry(self.attempt(jitter))
                    }
                    None => self.try_next_server(),
                }
            }
            AttemptResult::Error(RequestError::Busy) => {
                let delay = self.next_backoff();
                NextStep::Retry(self.attempt(delay))
            }
            AttemptResult::Error(RequestError::Unknown) | AttemptResult::NoReply => {
                self.may_have_applied |= !self.is_registering() && self.kind != RequestKind::Query;
                if mutants::is_enabled("retries-under-a-new-number")
                    && self.kind == RequestKind::Session
                {
                    self.seq.0 += 1;
                    self.rewrite_header();
                }
                if result == AttemptResult::NoReply {
                    self.hints.on_unreachable(self.leader_hint());
                }
                self.try_next_server()
            }
            AttemptResult::Unreachable => {
                self.hints.on_unreachable(self.leader_hint());
                self.try_next_server()
            }
            AttemptResult::Error(error) => self.fail(error),
        }
    }

    fn index_of(&self, server: NodeId) -> Option<usize> {
        self.servers.iter().position(|it| *it == server)
    }

    fn on_done(&mut self, bytes: Bytes) -> NextStep {
        let response = match self.kind {
            RequestKind::Query | RequestKind::WithoutSession => Some(Response::Done(bytes)),
            RequestKind::Session | RequestKind::Idempotent => Response::decode(&bytes),
        };
        match response {
            Some(Response::Done(response)) => self.finish(NextStep::Done(response)),
            Some(Response::Registered(client)) if self.is_registering() => {
                self.client = Some(client);
                self.rewrite_header();
                NextStep::Retry(self.attempt(Duration::ZERO))
            }
            Some(Response::Expired) => {
                self.client = None;
                match self.may_have_applied {
                    // An earlier attempt may have been applied before the session was evicted.
                    true => self.finish(NextStep::Unknown),
                    false => NextStep::Retry(self.attempt(Duration::ZERO)),
                }
            }
            _ => self.fail(RequestError::Malformed),
        }
    }

    /// A refusal is about one attempt; an earlier attempt may have been applied.
    fn fail(&mut self, error: RequestError) -> NextStep {
        self.finish(if self.may_have_applied { NextStep::Unknown } else { NextStep::Error(error) })
    }

    fn finish(&mut self, outcome: NextStep) -> NextStep {
        self.abandon();
        outcome
    }

    /// The next server, after a pause that grows.
    fn try_next_server(&mut self) -> NextStep {
        self.leader_hint = (self.leader_hint + 1) % self.servers.len();
        let delay = self.next_backoff();
        NextStep::Retry(self.attempt(delay))
    }

    fn next_backoff(&mut self) -> Duration {
        let delay = self.rng.between(self.backoff / 2, self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF.1);
        delay
    }
}
