//! A coat for any machine: each request takes effect at most once.
//!
//! A client registers once and gets its name from the log itself, so which names exist, and which
//! has gone unused the longest, is the same on every replica. It numbers its requests and has one
//! under way at a time. A request that comes again is answered from memory; nothing happens twice.
//!
//! The table is bounded. When it is full a new client takes the place of the one that was silent
//! longest; that one hears *expired* if it ever comes back, and never has a request run again
//! unawares. The table travels in the snapshot: a replica restored without it would run old
//! requests a second time.

use bytes::Bytes;
use hashlink::LruCache;
use protocol::mutants;
use serde::{Deserialize, Serialize};

use crate::state_machine::{Codec, LazySnapshot, Reader, StateMachine, put_bytes};

/// The most clients remembered.
pub const MAX_SESSIONS: usize = 131_072;

/// Names beyond this one are never reached by counting; an image that claims them is not ours.
const MAX_CLIENT_ID: u64 = 1 << 62;

/// A client, named by the log.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClientId(pub u64);

/// The requests of one client, counted from 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SeqNum(pub u64);

/// What goes into the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command<C> {
    /// A new client asks for a name.
    Register,
    /// A request of a client.
    Execute {
        /// Whose.
        client: ClientId,
        /// Which of its requests. It must not begin another before this one is answered.
        seq: SeqNum,
        /// What it wants done.
        command: C,
    },
    /// A request without a name: nothing is remembered of it, and it is applied as often as it
    /// arrives. Only for commands that are harmless the second time by what they say themselves.
    Idempotent(C),
}

/// What comes out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response<R> {
    /// The client's name.
    Registered(ClientId),
    /// Done, now or at an earlier try of the same request.
    Done(R),
    /// This client is not remembered: whether an earlier try had an effect is not known.
    Expired,
    /// A later request of this client was done already; the answer to this one is gone.
    Stale,
}

const REGISTER: u8 = 0;
const EXECUTE: u8 = 1;
const IDEMPOTENT: u8 = 2;

impl<C: Codec> Codec for Command<C> {
    fn encode(&self, into: &mut Vec<u8>) {
        match self {
            Self::Register => into.push(REGISTER),
            Self::Execute { client, seq, command } => {
                into.push(EXECUTE);
                into.extend_from_slice(&client.0.to_le_bytes());
                into.extend_from_slice(&seq.0.to_le_bytes());
                command.encode(into);
            }
            Self::Idempotent(command) => {
                into.push(IDEMPOTENT);
                command.encode(into);
            }
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            REGISTER => reader.finish(Self::Register),
            EXECUTE => {
                let client = ClientId(reader.u64()?);
                let seq = SeqNum(reader.u64()?);
                Some(Self::Execute { client, seq, command: C::decode(&reader.remaining())? })
            }
            IDEMPOTENT => Some(Self::Idempotent(C::decode(&reader.remaining())?)),
            _ => None,
        }
    }
}

impl<R: Codec> Codec for Response<R> {
    fn encode(&self, into: &mut Vec<u8>) {
        match self {
            Self::Registered(client) => {
                into.push(0);
                into.extend_from_slice(&client.0.to_le_bytes());
            }
            Self::Done(response) => {
                into.push(1);
                response.encode(into);
            }
            Self::Expired => into.push(2),
            Self::Stale => into.push(3),
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            0 => {
                let client = ClientId(reader.u64()?);
                reader.finish(Self::Registered(client))
            }
            1 => Some(Self::Done(R::decode(&reader.remaining())?)),
            2 => reader.finish(Self::Expired),
            3 => reader.finish(Self::Stale),
            _ => None,
        }
    }
}

/// The last request of a client that was applied (0 before the first), and its response.
#[derive(Debug)]
struct Session<R> {
    seq: SeqNum,
    response: Option<R>,
}

impl<R> Session<R> {
    fn is_duplicate(&self, seq: SeqNum) -> bool {
        seq == self.seq && !mutants::is_enabled("runs-duplicates")
    }
}

/// A machine in its coat.
#[derive(Debug)]
pub struct Sessions<M: StateMachine> {
    machine: M,
    /// Ordered by last use, which the log alone decides; the hashes have no influence on it.
    sessions: LruCache<ClientId, Session<M::Response>>,
    /// The next name to give.
    next_client_id: u64,
}

impl<M: StateMachine> Sessions<M> {
    /// `machine` in a new coat that remembers [`MAX_SESSIONS`] clients.
    #[must_use]
    pub fn new(machine: M) -> Self {
        Self::with_limit(machine, MAX_SESSIONS)
    }

    /// `machine` in a new coat that remembers `limit` clients, one at least.
    #[must_use]
    pub fn with_limit(machine: M, limit: usize) -> Self {
        Self { machine, sessions: LruCache::new(limit.max(1)), next_client_id: 1 }
    }

    /// The machine inside.
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// How many clients are remembered.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether none is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn register(&mut self) -> ClientId {
        let client = ClientId(self.next_client_id);
        self.next_client_id += 1;
        self.sessions.insert(client, Session { seq: SeqNum(0), response: None });
        client
    }

    fn execute(
        &mut self,
        client: ClientId,
        seq: SeqNum,
        command: M::Command,
    ) -> Response<M::Response> {
        let Some(session) = self.sessions.get_mut(&client) else { return Response::Expired };
        if session.is_duplicate(seq) {
            return session.response.clone().map_or(Response::Stale, Response::Done);
        }
        if seq < session.seq {
            return Response::Stale;
        }
        session.seq = seq;
        let response = self.machine.apply(command);
        session.response = Some(response.clone());
        Response::Done(response)
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    type Command = Command<M::Command>;
    type Response = Response<M::Response>;
    type Query = M::Query;
    type QueryResult = M::QueryResult;
    type Scheduler = ();

    fn apply(&mut self, command: Self::Command) -> Self::Response {
        match command {
            Command::Register => Response::Registered(self.register()),
            Command::Execute { client, seq, command } => self.execute(client, seq, command),
            Command::Idempotent(command) => Response::Done(self.machine.apply(command)),
        }
    }

    fn cached_response(&self, command: &Bytes) -> Option<Self::Response> {
        let Command::Execute { client, seq, .. } = Command::<Bytes>::decode(command)? else {
            return None;
        };
        // `peek` leaves the order of eviction alone: the other replicas do not see this request.
        let session = self.sessions.peek(&client).filter(|session| session.is_duplicate(seq))?;
        session.response.clone().map(Response::Done)
    }

    fn query(&self, query: Self::Query) -> Self::QueryResult {
        self.machine.query(query)
    }

    fn take_freed_bytes(&mut self) -> u64 {
        self.machine.take_freed_bytes()
    }

    fn snapshot(&self) -> LazySnapshot {
        let mut table = Vec::new();
        for number in [self.next_client_id, self.sessions.capacity() as u64] {
            table.extend_from_slice(&number.to_le_bytes());
        }
        let count =
            if mutants::is_enabled("snapshot-forgets-sessions") { 0 } else { self.sessions.len() };
        table.extend_from_slice(&(count as u64).to_le_bytes());
        let mut response = Vec::new();
        for (client, session) in self.sessions.iter().take(count) {
            for number in [client.0, session.seq.0] {
                table.extend_from_slice(&number.to_le_bytes());
            }
            response.clear();
            if let Some(cached) = &session.response {
                cached.encode(&mut response);
            }
            put_bytes(&mut table, &response);
        }
        let machine = self.machine.snapshot();
        LazySnapshot::new(move || {
            table.extend_from_slice(&machine.into_bytes());
            table
        })
    }

    fn restore(snapshot: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(snapshot);
        let next_client_id = reader.u64()?;
        let limit = usize::try_from(reader.u64()?).ok()?;
        let count = reader.u64()?;
        if count > limit as u64 || next_client_id > MAX_CLIENT_ID {
            return None;
        }
        let mut sessions = LruCache::new(limit);
        for _ in 0..count {
            let client = ClientId(reader.u64()?);
            let seq = SeqNum(reader.u64()?);
            let cached = reader.bytes()?;
            // A response is never empty bytes only if its code says so; no request yet means none.
            let response = match seq {
                SeqNum(0) => None,
                _ => Some(M::Response::decode(&cached)?),
            };
            let is_issued = (1..next_client_id).contains(&client.0);
            if !is_issued || sessions.insert(client, Session { seq, response }).is_some() {
                return None; // A name that was never given, or given twice.
            }
        }
        let machine = M::restore(&reader.remaining())?;
        Some(Self { machine, sessions, next_client_id })
    }
}
