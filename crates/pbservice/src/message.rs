//! Commands, stream items, requests, replies, outputs and log records.

use bytes::Bytes;
use protocol::{DiskHealth, Immediate, NodeId, SeqNum};
use serde::{Deserialize, Deserializer, Serialize, de::Error};
use viewservice::{Incarnation, Member, View, ViewNum};

/// The maximum key length, in bytes.
pub const MAX_KEY: usize = 1 << 10;
/// The maximum value length, in bytes.
pub const MAX_VALUE: usize = 1 << 20;

/// Identifies a client session. Ids are never reused, so a request from an evicted session is
/// always detected.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SessionId {
    /// The number in the order of opening, starting at 1.
    pub number: u64,
    /// The client's random number. It keeps ids distinct if a store that was restored from a copy
    /// issues `number` again.
    pub nonce: u64,
}

impl SessionId {
    /// Returns the lowest id with this number: the one whose nonce is 0.
    #[must_use]
    pub const fn lowest(number: u64) -> Self {
        Self { number, nonce: 0 }
    }
}

/// A write to the store.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Sets the key to the value.
    Put(Bytes, Bytes),
    /// Appends to the key's value, creating the key if needed.
    Append(Bytes, Bytes),
    /// Removes the key.
    Delete(Bytes),
}

/// The result of applying a [`Command`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Response {
    /// The put or append took effect.
    Written,
    /// The key is now absent. Holds whether it existed.
    Deleted(bool),
    /// The append would have exceeded [`MAX_VALUE`]. The value is unchanged.
    TooLarge,
}

impl Command {
    /// Returns the key that the command writes.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(key, _) | Self::Append(key, _) | Self::Delete(key) => key,
        }
    }

    /// Returns the combined length of key and value, in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Put(key, value) | Self::Append(key, value) => key.len() + value.len(),
            Self::Delete(key) => key.len(),
        }
    }

    /// Returns whether the command respects [`MAX_KEY`] and [`MAX_VALUE`].
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Put(key, value) | Self::Append(key, value) => {
                key.len() <= MAX_KEY && value.len() <= MAX_VALUE
            }
            Self::Delete(key) => key.len() <= MAX_KEY,
        }
    }
}

/// The size at which a chunk of keys is full. Its last pair may exceed the limit.
pub const MAX_CHUNK_BYTES: usize = 128 << 10;
/// The maximum number of sessions in a chunk.
pub const MAX_CHUNK_ROWS: usize = 2_048;
/// An upper bound on the encoding overhead of a key/value pair, in bytes.
pub const PAIR_OVERHEAD: usize = 16;
/// An upper bound on the encoding overhead of an item or session row, in bytes.
pub(crate) const ITEM_OVERHEAD: usize = 48;
/// The largest counter value accepted from a peer or a log. It is low enough that counting on from it
/// cannot overflow.
const MAX_CLOCK: u64 = u64::MAX / 2;

/// The number of an item in the replication stream of one view, starting at 1.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct OpNum(pub u64);

/// An operation or a chunk of the state. The primary sends its backup a sequence of items, the
/// *replication stream*, and a durable server logs the same items.
///
/// A chunk reflects all operations before it in the stream. A receiver that applies the items in
/// order therefore matches the sender on the range that the chunks have covered so far.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StreamItem {
    /// A no-op. Its confirmation proves that the backup was still in the view.
    Probe,
    /// Opens the next session.
    OpenSession {
        /// The client's part of the id.
        nonce: u64,
        /// The least recently used session, if the table is full.
        evict: Option<SessionId>,
    },
    /// Applies a command that is not a duplicate.
    Apply {
        /// The client's session.
        session: SessionId,
        /// The sequence number within the session.
        seq: SeqNum,
        /// The command.
        command: Command,
    },
    /// Starts a state transfer or checkpoint.
    Begin {
        /// The number of sessions opened so far.
        sessions_opened: u64,
        /// The session table's logical clock.
        clock: u64,
    },
    /// A chunk of keys that starts where the previous chunk ended.
    Keys {
        /// The key/value pairs, in key order.
        pairs: Vec<(Bytes, Bytes)>,
        /// The exclusive upper bound; `None` in the last chunk of keys.
        up_to: Option<Bytes>,
    },
    /// A chunk of sessions that starts where the previous chunk ended. Sessions follow all keys.
    Sessions {
        /// The sessions, in id order.
        rows: Vec<SessionRow>,
        /// The exclusive upper bound; `None` in the last chunk, which completes the state.
        up_to: Option<SessionId>,
    },
}

/// One entry of the session table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SessionRow {
    /// The session id.
    pub session: SessionId,
    /// The latest applied sequence number; 0 before the first command.
    pub seq: SeqNum,
    /// The response to that command.
    pub response: Response,
    /// The table's logical clock at the session's last use.
    pub last_used: u64,
}

impl StreamItem {
    /// Returns the approximate size in bytes, encoded or in memory.
    #[must_use]
    pub fn size(&self) -> usize {
        let payload = match self {
            Self::Probe | Self::OpenSession { .. } | Self::Begin { .. } => 0,
            Self::Apply { command, .. } => command.size(),
            Self::Keys { pairs, .. } => {
                pairs.iter().map(|(key, value)| pair_size(key, value)).sum()
            }
            Self::Sessions { rows, .. } => rows.len() * ITEM_OVERHEAD,
        };
        ITEM_OVERHEAD + payload
    }

    /// Returns whether this is part of a state transfer rather than an operation.
    #[must_use]
    pub fn is_chunk(&self) -> bool {
        matches!(self, Self::Begin { .. } | Self::Keys { .. } | Self::Sessions { .. })
    }

    /// Returns whether this is a probe, which need not be logged.
    #[must_use]
    pub fn is_probe(&self) -> bool {
        matches!(self, Self::Probe)
    }

    /// Returns whether the item respects all limits. Items from a correct primary always do.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::Probe | Self::OpenSession { .. } => true,
            Self::Apply { command, .. } => command.is_within_limits(),
            Self::Begin { sessions_opened, clock } => {
                *sessions_opened <= MAX_CLOCK && *clock <= MAX_CLOCK
            }
            Self::Keys { pairs, up_to } => {
                // Only the last pair may take a chunk beyond `MAX_CHUNK_BYTES`.
                let bytes_before_last: usize =
                    pairs.iter().rev().skip(1).map(|(key, value)| pair_size(key, value)).sum();
                let pairs_fit = pairs
                    .iter()
                    .all(|(key, value)| key.len() <= MAX_KEY && value.len() <= MAX_VALUE);
                let bound_fits = up_to.as_ref().is_none_or(|key| key.len() <= MAX_KEY);
                bytes_before_last < MAX_CHUNK_BYTES && pairs_fit && bound_fits
            }
            Self::Sessions { rows, .. } => {
                rows.len() <= MAX_CHUNK_ROWS && rows.iter().all(|row| row.last_used <= MAX_CLOCK)
            }
        }
    }
}

/// Returns the bytes that a key and its value take in a chunk.
fn pair_size(key: &[u8], value: &[u8]) -> usize {
    key.len() + value.len() + PAIR_OVERHEAD
}

/// A client's request for a new session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct OpenSession {
    /// A random number, which becomes part of the id.
    pub nonce: u64,
}

/// A client's request to apply a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Submit {
    /// The client's session.
    pub session: SessionId,
    /// The sequence number, unchanged in a retry.
    pub seq: SeqNum,
    /// The command.
    pub command: Command,
}

/// A client's request to read a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Get {
    /// The key to read.
    pub key: Bytes,
}

/// A batch of the replication stream, sent by the primary to its backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ForwardBatch {
    /// The view that the stream belongs to.
    pub view: ViewNum,
    /// The primary of that view.
    pub from: Member,
    /// The op number of the first item.
    pub first: OpNum,
    /// The items, at consecutive op numbers.
    pub items: Vec<StreamItem>,
}

impl Immediate for ForwardBatch {
    const SAFE_BECAUSE: &'static str = "the backup may be ahead of the primary's disk: replies wait for both, and a restarted \
         primary transfers its state again";
}

/// The backup's cumulative confirmation. A durable backup sends it after syncing its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ForwardAck {
    /// The view that the stream belongs to.
    pub view: ViewNum,
    /// The last op number that the backup has.
    pub up_to: OpNum,
}

/// The reason why a forward was rejected. None of its items were applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum ForwardError {
    /// The receiver is in a newer view. The sender must stop serving in its own.
    #[error("view {} is stale: this server is in view {}", .stale.0, .known.0)]
    StaleView {
        /// The view of the forward.
        stale: ViewNum,
        /// The receiver's view.
        known: ViewNum,
    },
    /// The receiver has not adopted the view yet, or is not its backup.
    #[error("this server is not, or not yet, the backup of that view")]
    NotBackup,
    /// The sender is not the view's primary, or does not match the connection's handshake.
    #[error("the sender is not the primary of that view")]
    NotFromPrimary,
    /// The forward exceeds a limit, starts a stream without [`StreamItem::Begin`], or has chunks
    /// out of order.
    #[error("the forward is malformed or too large")]
    Malformed,
}

/// The reply to a successful client request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClientReply {
    /// The session was opened with this id.
    SessionOpened(SessionId),
    /// The command was applied, now or by an earlier attempt.
    Applied(Response),
    /// The value read, or `None` if the key is absent.
    Value(Option<Bytes>),
}

/// The reason why a client request failed. It describes this attempt only; an earlier attempt may
/// have been applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// Not applied: the server is not the primary. Holds the newest view number that it knows.
    #[error("this server is not serving as primary; its newest known view is {}", .0.0)]
    NotPrimary(ViewNum),
    /// Outcome unknown: the server stopped being primary while the request was pending.
    #[error("outcome unknown: the primary stepped down; retry at the new primary")]
    Interrupted,
    /// Not applied: a queue is full or the disk is stalled.
    #[error("the server is busy; retry later")]
    Busy,
    /// Not applied: the key or value exceeds its limit.
    #[error("the key or value is too large")]
    TooLarge,
    /// Not applied: the session was evicted or never opened.
    #[error("the session has expired; open a new one")]
    SessionExpired,
    /// Not applied: the session has already applied a higher sequence number, or the number is 0.
    #[error("stale request: the session has applied a newer one")]
    StaleRequest,
    /// Not applied: the primary's disk is nearly full. Deletes are still accepted.
    #[error("{0} is out of space")]
    NoSpace(NodeId),
}

/// A rejection that may be sent without waiting for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlyRejection {
    /// [`RequestError::NotPrimary`].
    NotPrimary(ViewNum),
    /// [`RequestError::Busy`].
    Busy,
}

impl Immediate for EarlyRejection {
    const SAFE_BECAUSE: &'static str = "it only reports that this attempt was not applied";
}

impl From<EarlyRejection> for Reply {
    fn from(rejection: EarlyRejection) -> Self {
        Self::Client(Err(match rejection {
            EarlyRejection::NotPrimary(known) => RequestError::NotPrimary(known),
            EarlyRejection::Busy => RequestError::Busy,
        }))
    }
}

/// A server's role, with the primary's replication phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ServerRole {
    /// Not in the view, or appointed primary without the state.
    Idle,
    /// A primary without a backup.
    Alone,
    /// A primary that is sending its state to a new backup.
    Transferring,
    /// A primary whose backup has the full state. Every reply waits for the backup.
    PairedPrimary,
    /// A primary that has learned that its view has ended, or that the view service has no record
    /// of it. It rejects all client requests.
    Deposed,
    /// A backup, initialized or still receiving the state.
    Backup,
}

/// The status of a server's core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The server's identity, once it has joined.
    pub member: Option<Member>,
    /// The newest view that it has adopted.
    pub view: View,
    /// Its role in that view.
    pub role: ServerRole,
    /// Whether it has the complete state.
    pub is_complete: bool,
    /// The number of keys.
    pub keys: u64,
    /// The total size of keys and values.
    pub bytes: u64,
    /// The number of sessions.
    pub sessions: u64,
    /// The last op number, assigned (primary) or received (backup).
    pub last: OpNum,
    /// The last op number that the backup has confirmed.
    pub confirmed: OpNum,
    /// How well the disk keeps up with the log.
    pub disk: DiskHealth,
    /// Whether the server is out of space. As primary it then refuses all writes but deletes.
    pub is_full: bool,
}

/// The status of a running server, with log and network statistics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The status of the core.
    pub server: Status,
    /// Log statistics; `None` for an in-memory server.
    pub log: Option<wal::Stats>,
    /// The number of connections accepted since startup.
    pub connections: u64,
}

impl Immediate for NodeStatus {
    const SAFE_BECAUSE: &'static str = "it is diagnostic and promises nothing";
}

impl From<NodeStatus> for Reply {
    fn from(status: NodeStatus) -> Self {
        Self::Status(Box::new(status))
    }
}

/// A hash of a server's state, for comparing primary and backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The newest view that the server has adopted.
    pub view: ViewNum,
    /// The last op number, assigned (primary) or received (backup).
    pub last: OpNum,
    /// Whether the server has the complete state.
    pub is_complete: bool,
    /// See [`State::digest`](crate::state::State::digest).
    pub state: u64,
}

/// A request that a server receives or sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Opens a session. A retry opens another one.
    OpenSession(OpenSession),
    /// Applies a command. Safe to retry.
    Submit(Submit),
    /// Reads a key linearizably.
    Get(Get),
    /// Reads the [`NodeStatus`].
    Status,
    /// Hashes the entire state. Meant for tests.
    Digest,
    /// Replicates a batch to the backup. Safe to duplicate, drop and reorder.
    Forward(ForwardBatch),
    /// An outgoing request to the view service.
    #[serde(skip)]
    View(viewservice::Request),
    /// Sent by the server to its own core: reports the [available
    /// bytes](wal::space::Space::available_bytes) of the disk.
    #[serde(skip)]
    Space(u64),
}

impl From<ForwardBatch> for Request {
    fn from(forward: ForwardBatch) -> Self {
        Self::Forward(forward)
    }
}

/// A reply that a server sends or receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to a client's `OpenSession`, `Submit` or `Get`.
    Client(Result<ClientReply, RequestError>),
    /// The reply to [`Request::Status`].
    Status(Box<NodeStatus>),
    /// The reply to [`Request::Digest`].
    Digest(Digest),
    /// The reply to [`Request::Forward`].
    Forward(Result<ForwardAck, ForwardError>),
    /// An incoming reply from the view service.
    #[serde(skip)]
    View(viewservice::Reply),
}

/// An event that the core reports to its own process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The server adopted this view and may now call its backup.
    ViewAdopted(View),
    /// This newer incarnation has taken over the node id. The server must shut down.
    Superseded(Member),
    /// The view service rejected a join or ping.
    Rejected(viewservice::RequestError),
    /// The server was appointed primary of this view without the matching state, and does not
    /// serve.
    MissingState(ViewNum),
    /// A message was ignored, entirely or in part.
    Ignored(Ignored),
}

impl Immediate for Output {
    const SAFE_BECAUSE: &'static str =
        "outputs only relay the view service's decisions or report diagnostics";
}

/// The reason why a message was ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Ignored {
    /// The view is older than the current one.
    OldView,
    /// The reply belongs to an abandoned call or another view, or has the wrong type.
    StaleReply,
    /// The backup confirmed an op number outside the primary's queue.
    InvalidAck,
    /// The forward contains items that were already applied.
    Duplicate,
    /// The forward starts beyond the next expected op number.
    Gap,
    /// The request is meant for the view service.
    WrongService,
}

/// A log record of a durable server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// This incarnation inherits the logged state. The record is durable before its first ping.
    Joined(Incarnation),
    /// This incarnation starts with a complete, empty state.
    StartedEmpty(Incarnation),
    /// This incarnation became a backup and gave up its state. Earlier records are kept until the
    /// new state is complete.
    Wiped(Incarnation),
    /// A checkpoint begins; its chunks follow between the operations. Lists the incarnations whose
    /// state it includes.
    Checkpoint(Vec<Incarnation>),
    /// These items were applied, in order.
    Items(#[serde(deserialize_with = "read_in_range")] Vec<StreamItem>),
    /// The server was primary or backup of this view. It reports the number after a restart, so
    /// that a view service with an outdated log notices.
    ViewAdopted(ViewNum),
}

/// Refuses logged items whose counters exceed [`MAX_CLOCK`].
fn read_in_range<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<StreamItem>, D::Error> {
    let items = Vec::<StreamItem>::deserialize(input)?;
    for item in &items {
        if matches!(item, StreamItem::Begin { .. }) && !item.is_within_limits() {
            return Err(D::Error::custom("a counter is out of range"));
        }
    }
    Ok(items)
}
