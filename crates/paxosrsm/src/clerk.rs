//! What a client does about silence, redirects and expired sessions: the same request again, to
//! somebody else, under the same number, until it is answered. Pure: no socket, no clock.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::{NodeId, Rng, planted};

use crate::{
    agreement::Refused,
    machine::Coded,
    message::{Ask, Reply},
    sessions::{ClientId, Command, RequestNo, Response},
};

/// How long to wait before the next try, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// What to send next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Try {
    /// To whom.
    pub to: NodeId,
    /// After this pause.
    pub after: Duration,
    /// The command or query.
    pub ask: Ask,
}

/// How a call to a server ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// It answered; and who leads, if it had to ask him.
    Done(Bytes, Option<NodeId>),
    /// It refused.
    Refused(Refused),
    /// No connection: certainly nothing was sent.
    Unreachable,
    /// Sent, and not answered: anything may have happened.
    Silence,
}

impl<R> From<Reply<R>> for Heard {
    fn from(reply: Reply<R>) -> Self {
        match reply {
            Reply::Done(done) => Self::Done(done.bytes, done.leader),
            Reply::Refused(refused) => Self::Refused(refused),
            _ => Self::Silence,
        }
    }
}

/// What to do now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Try again like this.
    Try(Try),
    /// The machine's response or answer.
    Done(Bytes),
    /// It may have happened, and nobody will ever tell: the session expired meanwhile.
    Unknown,
    /// It certainly did not happen, and trying again will not help.
    Refused(Refused),
}

/// How the current request is wrapped, and so how its response is unwrapped.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Session,
    Bare,
    Plain,
    Query,
}

/// So many hints to somebody who could not be reached are not followed: others may reach him.
const DISTRUST: u32 = 256;

/// Whom to believe about who leads.
#[derive(Clone, Debug, Default)]
pub struct Hints(BTreeMap<NodeId, u32>);

impl Hints {
    /// This one could not be reached, or said nothing.
    pub fn failed(&mut self, node: NodeId) {
        self.0.insert(node, DISTRUST);
    }

    /// This one has answered.
    pub fn reached(&mut self, node: NodeId) {
        if !self.0.is_empty() {
            self.0.remove(&node);
        }
    }

    /// Somebody says who leads: whom to ask from now on, if it is worth a try.
    pub fn follow(&mut self, leader: Option<NodeId>) -> Option<NodeId> {
        let leader = leader?;
        match self.0.get_mut(&leader) {
            Some(left @ 1..) => {
                *left -= 1;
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
    favourite: usize,
    client: Option<ClientId>,
    number: RequestNo,
    kind: Kind,
    /// The current request, encoded once for all attempts.
    bytes: Bytes,
    /// Whether a command of this number was sent under this session and may have arrived.
    exposed: bool,
    pause: Duration,
    rng: Rng,
    hints: Hints,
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
        let favourite = rng.below(servers.len() as u64) as usize;
        Self {
            servers,
            favourite,
            client: None,
            number: RequestNo(0),
            kind: Kind::Query,
            bytes: Bytes::new(),
            exposed: false,
            pause: BACKOFF.0,
            rng,
            hints: Hints::default(),
        }
    }

    /// Whom it would ask now.
    #[must_use]
    pub fn favourite(&self) -> NodeId {
        self.servers[self.favourite]
    }

    /// Whether the command under way may have had an effect already.
    #[must_use]
    pub fn exposed(&self) -> bool {
        self.exposed
    }

    /// Begins a command, encoded as the machine's own. One at a time.
    pub fn submit(&mut self, command: impl Coded) -> Try {
        self.number.0 += 1;
        let (client, request) = (self.client.unwrap_or_default(), self.number);
        self.begin(Kind::Session, Command::Do { client, request, command }.to_bytes())
    }

    /// Begins a command without a session. It is repeated like any other, and every try may take
    /// effect: only for commands that are harmless the second time. One at a time.
    pub fn bare(&mut self, command: impl Coded) -> Try {
        self.begin(Kind::Bare, Command::Bare(command).to_bytes())
    }

    /// Begins a command of a machine that wears no coat of sessions. It is repeated like any other,
    /// and whether it takes effect more than once is between its words and the machine. One at a time.
    pub fn plain(&mut self, command: Bytes) -> Try {
        self.begin(Kind::Plain, command)
    }

    /// Begins a query. One at a time.
    pub fn query(&mut self, query: Bytes) -> Try {
        self.begin(Kind::Query, query)
    }

    /// Gives the errand up. A later command takes the next number, so nothing of this one can be
    /// mistaken for it.
    pub fn give_up(&mut self) {
        self.bytes = Bytes::new();
        self.exposed = false;
    }

    fn begin(&mut self, kind: Kind, bytes: Bytes) -> Try {
        (self.kind, self.bytes) = (kind, bytes);
        self.exposed = false;
        self.pause = BACKOFF.0;
        self.attempt(Duration::ZERO)
    }

    fn is_registering(&self) -> bool {
        self.kind == Kind::Session && self.client.is_none()
    }

    fn attempt(&self, after: Duration) -> Try {
        let bytes = match self.is_registering() {
            true => Command::<Bytes>::Register.to_bytes(),
            false => self.bytes.clone(),
        };
        Try { to: self.favourite(), after, ask: Ask { changes: self.kind != Kind::Query, bytes } }
    }

    /// Puts the current session and request number in front of the encoded command.
    fn rewrite_header(&mut self) {
        if let Some(Command::Do { command, .. }) = Command::<Bytes>::decode(&self.bytes) {
            let (client, request) = (self.client.unwrap_or_default(), self.number);
            self.bytes = Command::Do { client, request, command }.to_bytes();
        }
    }

    /// What the last try led to, and what to do now. A try is heard of once, before the next one:
    /// what still comes of a try that was given up must not be told here.
    pub fn heard(&mut self, heard: Heard) -> Next {
        match heard {
            Heard::Done(bytes, leader) => {
                self.hints.reached(self.favourite());
                let leader = self.hints.follow(leader);
                self.favourite = leader.and_then(|it| self.place(it)).unwrap_or(self.favourite);
                self.done(bytes)
            }
            Heard::Refused(Refused::NotLeading(leader)) => {
                let known = leader.and_then(|leader| self.place(leader));
                match known.filter(|known| *known != self.favourite) {
                    Some(known) => {
                        self.favourite = known;
                        let soon = self.rng.between(Duration::ZERO, BACKOFF.0);
                        Next::Try(self.attempt(soon))
                    }
                    None => self.elsewhere(),
                }
            }
            Heard::Refused(Refused::Busy) => {
                let pause = self.rest();
                Next::Try(self.attempt(pause))
            }
            Heard::Refused(Refused::Unknown) | Heard::Silence => {
                self.exposed |= !self.is_registering() && self.kind != Kind::Query;
                if planted::is("retries-under-a-new-number") && self.kind == Kind::Session {
                    self.number.0 += 1;
                    self.rewrite_header();
                }
                if heard == Heard::Silence {
                    self.hints.failed(self.favourite());
                }
                self.elsewhere()
            }
            Heard::Unreachable => {
                self.hints.failed(self.favourite());
                self.elsewhere()
            }
            Heard::Refused(refused) => self.refuse(refused),
        }
    }

    fn place(&self, server: NodeId) -> Option<usize> {
        self.servers.iter().position(|it| *it == server)
    }

    fn done(&mut self, bytes: Bytes) -> Next {
        let response = match self.kind {
            Kind::Query | Kind::Plain => Some(Response::Done(bytes)),
            Kind::Session | Kind::Bare => Response::decode(&bytes),
        };
        match response {
            Some(Response::Done(response)) => self.finish(Next::Done(response)),
            Some(Response::Registered(client)) if self.is_registering() => {
                self.client = Some(client);
                self.rewrite_header();
                Next::Try(self.attempt(Duration::ZERO))
            }
            Some(Response::Expired) => {
                self.client = None;
                match self.exposed {
                    // An earlier attempt may have been applied before the session was evicted.
                    true => self.finish(Next::Unknown),
                    false => Next::Try(self.attempt(Duration::ZERO)),
                }
            }
            _ => self.refuse(Refused::Malformed),
        }
    }

    /// A refusal is about one attempt; an earlier attempt may have been applied.
    fn refuse(&mut self, refused: Refused) -> Next {
        self.finish(if self.exposed { Next::Unknown } else { Next::Refused(refused) })
    }

    fn finish(&mut self, outcome: Next) -> Next {
        self.give_up();
        outcome
    }

    /// The next server, after a pause that grows.
    fn elsewhere(&mut self) -> Next {
        self.favourite = (self.favourite + 1) % self.servers.len();
        let pause = self.rest();
        Next::Try(self.attempt(pause))
    }

    fn rest(&mut self) -> Duration {
        let pause = self.rng.between(self.pause / 2, self.pause);
        self.pause = (self.pause * 2).min(BACKOFF.1);
        pause
    }
}
