//! Client sessions, which make each request take effect at most once (Raft thesis, section 6.3).
//!
//! A client registers through the log, so all replicas agree on its id. It numbers its commands and
//! has one in flight at a time. A duplicate receives the cached response.
//!
//! When the table is full, a new session evicts the least recently used one. The evicted client
//! then receives [`Response::Expired`], so its retries are never applied. The table is part of the
//! snapshot, because all replicas must make the same decisions.

mod production;

use std::{any::type_name, fmt, io};

use bytes::Bytes;
use hashlink::LruCache;
use net::{Caller, ConnectionLimits};
use protocol::{SeqNum, codec};
use serde::{Deserialize, Serialize};

use crate::state_machine::{
    Codec, CodecError, InvalidRequest, LazySnapshot, Reader, SnapshotReader, StateMachine,
    put_bytes, read_serde,
};
use crate::{
    consensus::RequestError,
    service::{MAX_REQUESTS, Service},
};

/// The default capacity of the session table.
pub const MAX_SESSIONS: usize = 131_072;

/// The format of the session table in a snapshot.
const FORMAT_VERSION: u8 = 2;

/// The highest id that a valid snapshot can contain. It keeps the id counter from overflowing.
const MAX_CLIENT_ID: u64 = 1 << 62;

/// A client's id, which is assigned through the log and never reused. Displayed as `NUMBER-NONCE`.
///
/// A group that is restored from a copy issues its later numbers again. Without the nonce, two
/// clients would then share an id, and a write of one would be taken for a retry of the other.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClientId {
    /// The number in the order of registration, starting at 1.
    pub number: u64,
    /// The random number that the client sent when it registered.
    pub nonce: u64,
}

impl ClientId {
    /// Returns the lowest id with this number: the one whose nonce is 0.
    #[must_use]
    pub const fn lowest(number: u64) -> Self {
        Self { number, nonce: 0 }
    }

    fn write(self, buf: &mut Vec<u8>) {
        buf.extend_from_slice(&self.number.to_le_bytes());
        buf.extend_from_slice(&self.nonce.to_le_bytes());
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self { number: reader.u64()?, nonce: reader.u64()? })
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.nonce {
            0 => write!(f, "{}", self.number),
            nonce => write!(f, "{}-{nonce:016x}", self.number),
        }
    }
}

/// A command of [`Sessions`]. `C` is the command type of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command<C> {
    /// Opens a session and returns its client id.
    Register {
        /// A random number, which becomes part of the id.
        nonce: u64,
    },
    /// Applies a command unless it is a duplicate.
    Execute {
        /// The client's id.
        client: ClientId,
        /// The sequence number, which is the same in every retry.
        seq: SeqNum,
        /// The command to apply.
        command: C,
    },
    /// Applies a command without deduplication. The command must be safe to repeat.
    Idempotent(C),
}

/// A response of [`Sessions`]. `R` is the response type of the service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response<R> {
    /// A session was opened with this client id.
    Registered(ClientId),
    /// The command was applied, by this attempt or an earlier one.
    Done(R),
    /// The session does not exist. This attempt was not applied, but an earlier one may have been.
    Expired,
    /// A later command of this client was already applied, so this attempt was ignored.
    Stale,
}

/// The sequence number and response of a client's last applied command. Initially 0 and `None`.
#[derive(Debug)]
struct Session<R> {
    seq: SeqNum,
    response: Option<R>,
    /// The encoded size of `response`, which stands for the memory of its contents.
    response_bytes: usize,
}

impl<R> Session<R> {
    /// Returns whether `seq` is a retry of the last command.
    fn is_duplicate(&self, seq: SeqNum) -> bool {
        seq == self.seq
    }
}

/// The state machine of the service `S`, which deduplicates its commands.
#[derive(Debug)]
pub struct Sessions<S: Service> {
    service: S,
    /// Ordered by last use. The order depends only on the log, not on hash values.
    sessions: LruCache<ClientId, Session<S::Response>>,
    next_client_id: u64,
    /// The encoded size of all cached responses.
    response_bytes: usize,
    /// The bytes that the service has freed.
    freed_bytes: u64,
}

impl<S: Service> Sessions<S> {
    /// Applies `command` only if `seq` is above the session's last number, by any amount. That counts
    /// as a use of the session, and a retry may count too.
    ///
    /// A retry of the last command receives the cached response. A lower number, or 0, is `Stale`.
    /// A client without a session receives `Expired`.
    fn execute(
        &mut self,
        client: ClientId,
        seq: SeqNum,
        command: S::Command,
    ) -> Response<S::Response> {
        let Some(session) = self.sessions.get_mut(&client) else { return Response::Expired };
        if session.is_duplicate(seq) {
            return session.response.clone().map_or(Response::Stale, Response::Done);
        }
        if seq < session.seq {
            return Response::Stale;
        }

        session.seq = seq;
        let response = self.service.apply(command);
        session.response = Some(response.clone());
        Response::Done(response)
    }

    /// Opens a session under the next id. A full table evicts its least recently used session.
    fn register(&mut self, nonce: u64) -> ClientId {
        let client = ClientId { number: self.next_client_id, nonce };
        self.next_client_id += 1;
        self.sessions.insert(client, Session { seq: SeqNum(0), response: None, response_bytes: 0 });
        client
    }

    /// Wraps `service` with a table of [`MAX_SESSIONS`] sessions.
    #[must_use]
    pub fn new(service: S) -> Self {
        Self::with_limit(service, MAX_SESSIONS)
    }

    /// Wraps `service` with a table of `limit` sessions, but at least one.
    ///
    /// Each session caches a full response, which counts toward the [memory limit](crate::Builder::memory).
    /// Large responses therefore call for a small `limit`.
    #[must_use]
    pub fn with_limit(service: S, limit: usize) -> Self {
        Self {
            service,
            sessions: LruCache::new(limit.max(1)),
            next_client_id: 1,
            response_bytes: 0,
            freed_bytes: 0,
        }
    }

    /// Returns the service.
    #[must_use]
    pub fn service(&self) -> &S {
        &self.service
    }

    /// Returns the service, to change it before any replica runs it.
    pub fn service_mut(&mut self) -> &mut S {
        &mut self.service
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns whether there are no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl<S: Service> StateMachine for Sessions<S> {
    type Command = Command<S::Command>;
    type Response = Response<S::Response>;
    type Query = S::Query;
    type QueryResult = S::QueryResult;
    type Scheduler = ();

    const SERVICE: &'static str = S::NAME;
    /// A client needs one more request for its pings.
    const LIMITS: ConnectionLimits =
        ConnectionLimits { max_in_flight: MAX_REQUESTS + 1, ..ConnectionLimits::CLIENT };

    fn apply(&mut self, command: Self::Command) -> Self::Response {
        let response = match command {
            Command::Register { nonce } => {
                // A full table is about to evict its first session, whose response then counts no more.
                if self.sessions.len() == self.sessions.capacity()
                    && let Some((_, evicted)) = self.sessions.iter().next()
                {
                    self.response_bytes -= evicted.response_bytes;
                }
                Response::Registered(self.register(nonce))
            }
            Command::Execute { client, seq, command } => {
                let response = self.execute(client, seq, command);
                self.count_response(client);
                response
            }
            Command::Idempotent(command) => Response::Done(self.service.apply(command)),
        };
        self.freed_bytes += self.service.take_freed_bytes();
        response
    }

    /// Returns the response if `command` is a retry of its session's last command, and else `None`.
    ///
    /// Only this replica sees the lookup, so it must [keep](LruCache::peek) the eviction order. It may
    /// also lag behind the log, so a missing session proves nothing.
    fn cached_response(&self, command: &Self::Command) -> Option<Self::Response> {
        let Command::Execute { client, seq, .. } = *command else { return None };
        let session = self.sessions.peek(&client)?;
        if !session.is_duplicate(seq) {
            return None;
        }
        session.response.clone().map(Response::Done)
    }

    /// A command needs a session, unless it is idempotent.
    fn validate_command(caller: Caller, command: &Self::Command) -> Result<(), InvalidRequest> {
        let (Command::Execute { command: inner, .. } | Command::Idempotent(inner)) = command else {
            return Ok(());
        };
        caller.require(S::role_for(inner))?;
        if matches!(command, Command::Idempotent(_)) && !S::is_idempotent(inner) {
            return Err(RequestError::Malformed.into());
        }
        Ok(S::validate_command(caller.node, inner)?)
    }

    fn validate_query(_: Caller, query: &S::Query) -> Result<(), InvalidRequest> {
        Ok(S::validate_query(query)?)
    }

    fn allows_stale_read(query: &S::Query) -> bool {
        S::allows_stale_read(query)
    }

    fn query(&self, query: Self::Query) -> Self::QueryResult {
        self.service.query(query)
    }

    /// Writes the next client id, the table's capacity, the number of sessions, each session in
    /// eviction order, and finally the service.
    fn snapshot(&self) -> LazySnapshot {
        let mut table = Vec::new();
        table.extend_from_slice(&self.next_client_id.to_le_bytes());
        table.extend_from_slice(&(self.sessions.capacity() as u64).to_le_bytes());
        table.extend_from_slice(&(self.sessions.len() as u64).to_le_bytes());

        let mut response = Vec::new();
        for (client, session) in &self.sessions {
            client.write(&mut table);
            table.extend_from_slice(&session.seq.0.to_le_bytes());
            response.clear();
            if let Some(cached) = &session.response {
                cached.encode(&mut response);
            }
            put_bytes(&mut table, &response);
        }

        let table = Bytes::from(table);
        let write = move |output: &mut dyn io::Write| {
            // The log must not be truncated for a snapshot whose responses cannot be read.
            if read_table::<S::Response>(&table).is_none() {
                return Err(io::Error::other(CodecError(type_name::<S::Response>())));
            }
            codec::write(&(FORMAT_VERSION, table), output)
        };
        LazySnapshot::new(write).chain(self.service.snapshot())
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        let (sessions, next_client_id) = read_table(&read_serde(FORMAT_VERSION, input)?)?;
        let response_bytes = sessions.iter().map(|(_, session)| session.response_bytes).sum();
        let service = S::read_snapshot(input)?;
        Some(Self { service, sessions, next_client_id, response_bytes, freed_bytes: 0 })
    }
}

/// Decodes the sessions of a snapshot, and the next client id.
fn read_table<R: Codec>(table: &Bytes) -> Option<(LruCache<ClientId, Session<R>>, u64)> {
    let mut reader = Reader::new(table);
    let next_client_id = reader.u64()?;
    let limit = usize::try_from(reader.u64()?).ok()?;
    let count = reader.u64()?;
    if count > limit as u64 || next_client_id > MAX_CLIENT_ID {
        return None;
    }

    let mut sessions = LruCache::new(limit);
    for _ in 0..count {
        let client = ClientId::read(&mut reader)?;
        let seq = SeqNum(reader.u64()?);
        let cached = reader.bytes()?;
        // A response may encode to zero bytes, so `seq` tells whether there is one.
        let response = match seq {
            SeqNum(0) => None,
            _ => Some(R::decode(&cached)?),
        };

        let is_issued = (1..next_client_id).contains(&client.number);
        let session = Session { seq, response, response_bytes: cached.len() };
        if !is_issued || sessions.insert(client, session).is_some() {
            return None; // The id was never issued, or occurs twice.
        }
    }
    reader.finish((sessions, next_client_id))
}

// The first byte of an encoded `Command`.
const REGISTER: u8 = 0;
const EXECUTE: u8 = 1;
const IDEMPOTENT: u8 = 2;

// The first byte of an encoded `Response`.
const REGISTERED: u8 = 0;
const DONE: u8 = 1;
const EXPIRED: u8 = 2;
const STALE: u8 = 3;

impl<C: Codec> Codec for Command<C> {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Register { nonce } => {
                buf.push(REGISTER);
                buf.extend_from_slice(&nonce.to_le_bytes());
            }
            Self::Execute { client, seq, command } => {
                buf.push(EXECUTE);
                client.write(buf);
                buf.extend_from_slice(&seq.0.to_le_bytes());
                command.encode(buf);
            }
            Self::Idempotent(command) => {
                buf.push(IDEMPOTENT);
                command.encode(buf);
            }
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            REGISTER => {
                let nonce = reader.u64()?;
                reader.finish(Self::Register { nonce })
            }
            EXECUTE => {
                let client = ClientId::read(&mut reader)?;
                let seq = SeqNum(reader.u64()?);
                Some(Self::Execute { client, seq, command: C::decode(&reader.remaining())? })
            }
            IDEMPOTENT => Some(Self::Idempotent(C::decode(&reader.remaining())?)),
            _ => None,
        }
    }
}

impl<R: Codec> Codec for Response<R> {
    fn encode(&self, buf: &mut Vec<u8>) {
        match self {
            Self::Registered(client) => {
                buf.push(REGISTERED);
                client.write(buf);
            }
            Self::Done(response) => {
                buf.push(DONE);
                response.encode(buf);
            }
            Self::Expired => buf.push(EXPIRED),
            Self::Stale => buf.push(STALE),
        }
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            REGISTERED => {
                let client = ClientId::read(&mut reader)?;
                reader.finish(Self::Registered(client))
            }
            DONE => Some(Self::Done(R::decode(&reader.remaining())?)),
            EXPIRED => reader.finish(Self::Expired),
            STALE => reader.finish(Self::Stale),
            _ => None,
        }
    }
}
