//! The [`StateMachine`] trait, which a replica runs, and the encoding of commands and snapshots.

pub mod scheduler;

use std::{fmt, io};

use bytes::Bytes;
use net::{Caller, ConnectionLimits, Denied};
use protocol::codec;
pub use protocol::codec::read;
use serde::{Serialize, de::DeserializeOwned};
pub use wal::snapshots::SnapshotReader;
use wal::snapshots::WritePayload;

use crate::consensus::RequestError;
use scheduler::Scheduler;

/// A value with a binary encoding. Every serde type has one: that of bincode.
///
/// For another encoding, implement this trait instead of deriving `Serialize` and `Deserialize`.
/// Decoding must not panic on any input. It can keep slices of the input instead of copies.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be sent or logged",
    note = "derive serde's `Serialize` and `Deserialize` for it, or implement `Codec`"
)]
pub trait Codec: Sized {
    /// Appends the encoding to `buf`.
    fn encode(&self, buf: &mut Vec<u8>);

    /// Decodes a value. Returns `None` unless `bytes` is exactly one valid encoding.
    fn decode(bytes: &Bytes) -> Option<Self>;

    /// Returns the encoding in a new buffer.
    fn to_bytes(&self) -> Bytes {
        // Most values fit without a reallocation.
        let mut bytes = Vec::with_capacity(32);
        self.encode(&mut bytes);
        Bytes::from(bytes)
    }

    /// Returns a copy of this value, which was decoded from `bytes`. A [`Scheduler`] gets the copy of a request
    /// that the state machine has consumed. The default decodes again; a type that is `Clone` can do better.
    #[must_use]
    fn duplicate(&self, bytes: &Bytes) -> Self {
        Self::decode(bytes).expect("these bytes were decoded before")
    }
}

#[diagnostic::do_not_recommend]
impl<T: Serialize + DeserializeOwned> Codec for T {
    fn encode(&self, buf: &mut Vec<u8>) {
        encode(self, buf);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        decode(bytes)
    }
}

/// The name of a type that was encoded, and could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot decode `{0}`: give it the same definition in all programs, and avoid what bincode cannot \
     read (serde's `untagged`, `tag`, `flatten` and `skip_serializing_if`, and `serde_json::Value`)"
)]
pub struct CodecError(pub &'static str);

/// Bytes that are their own encoding, such as a command that is encoded already.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raw(pub Bytes);

impl Codec for Raw {
    fn encode(&self, buf: &mut Vec<u8>) {
        buf.extend_from_slice(&self.0);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(Self(bytes.clone()))
    }
}

/// Appends the serde encoding of `value` to `buf`, without a size limit.
///
/// # Panics
///
/// If `value` cannot be serialized, as with `#[serde(flatten)]`.
pub fn encode<T: Serialize>(value: &T, buf: &mut Vec<u8>) {
    if let Err(codec::Malformed { type_name, reason }) = codec::encode_into(value, u64::MAX, buf) {
        panic!("cannot encode `{type_name}` ({reason}): use a type that bincode supports");
    }
}

/// Reverses [`encode`]. Returns `None` unless `bytes` is exactly one valid encoding.
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    // The limit keeps a forged length from causing a large allocation.
    codec::decode(bytes, bytes.len() as u64).ok()
}

/// A deterministic state machine: the same commands produce the same state and responses.
///
/// It must not depend on a clock, randomness or hash order, and must report failures as responses.
///
/// [`Sessions`](crate::sessions::Sessions) makes one of a [`Service`](crate::Service). Implement this
/// trait only to schedule requests or to detect retries in another way. In both cases there are no
/// sessions, so `apply` itself must recognize a command that a client has repeated.
///
/// A server also needs [`Metered`](crate::Metered), whose methods all have defaults.
///
/// A state machine that wraps another one must pass every method on, because a default would hide that
/// of the inner machine. Mark its `impl` with `#[deny(clippy::missing_trait_methods)]`. That lint does
/// not check the three constants, which must be passed on too.
pub trait StateMachine: Sized + Send + 'static {
    /// A request that may change the state. Commands go through the log.
    type Command: Codec;
    /// The result of a command.
    type Response: Codec + Clone + Send;
    /// A read-only request. Queries are not logged.
    type Query: Codec;
    /// The result of a query.
    type QueryResult: Codec;
    /// The leader's [`Scheduler`] for conflicting requests, or `()` to admit all requests at once.
    type Scheduler: Scheduler<Self>;

    /// The name of the RPC service, which clients send in the handshake.
    const SERVICE: &'static str = "service";
    /// The limits of one client's connection.
    const LIMITS: ConnectionLimits = ConnectionLimits::CLIENT;
    /// Whether the scheduler needs the [group's time](crate::scheduler::Now::group). The replicas then
    /// exchange the readings of their clocks, four times a second.
    const NEEDS_GROUP_TIME: bool = false;

    /// Applies a committed command. An invalid command must produce a response, not a panic.
    fn apply(&mut self, command: Self::Command) -> Self::Response;

    /// Evaluates a query on the current state.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// Checks that `caller` may send this command, and that the command is within its limits.
    ///
    /// The replica that receives a command from the network checks it, before it is forwarded or
    /// logged. The commands of the node's own tasks are not checked. A command that an older release
    /// cannot decode is [`Malformed`](RequestError::Malformed) unless [`Caller::version`] has it.
    fn validate_command(_caller: Caller, _command: &Self::Command) -> Result<(), InvalidRequest> {
        Ok(())
    }

    /// Checks a query, as [`validate_command`](Self::validate_command) checks a command.
    fn validate_query(_caller: Caller, _query: &Self::Query) -> Result<(), InvalidRequest> {
        Ok(())
    }

    /// Returns the response to this command if it was applied before. The replica then replies without
    /// proposing the command again.
    fn cached_response(&self, _command: &Self::Command) -> Option<Self::Response> {
        None
    }

    /// Returns whether any replica may answer this query from its own state, without a leader. Such a
    /// query is not linearizable.
    #[must_use]
    fn allows_stale_read(_query: &Self::Query) -> bool {
        false
    }

    /// Captures the current state, to be serialized later on another thread.
    ///
    /// The replica waits for this call, so keep large data in a persistent collection, such as
    /// those of `imbl`, whose clones share their contents.
    fn snapshot(&self) -> LazySnapshot;

    /// Reads what [`snapshot`](Self::snapshot) wrote. Returns `None` if the input is invalid.
    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self>;
}

/// The reason why a request has failed its [validation](StateMachine::validate_command).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub enum InvalidRequest {
    /// The caller lacks a role.
    Denied(#[from] Denied),
    /// The request is [`Malformed`](RequestError::Malformed) or [`TooLarge`](RequestError::TooLarge).
    Refused(#[from] RequestError),
}

/// Like [`StateMachine::read_snapshot`], but from memory. Rejects trailing bytes.
#[must_use]
pub fn restore<M: StateMachine>(snapshot: &Bytes) -> Option<M> {
    read_all(snapshot, M::read_snapshot)
}

/// Reads a snapshot from memory with `read`. Rejects trailing bytes.
pub(crate) fn read_all<T>(
    snapshot: &[u8],
    read: fn(&mut SnapshotReader<'_>) -> Option<T>,
) -> Option<T> {
    let bytes: &mut dyn io::Read = &mut &snapshot[..];
    let mut input = io::Read::take(bytes, snapshot.len() as u64);
    let value = read(&mut input)?;
    (input.limit() == 0).then_some(value)
}

/// A point-in-time view of a state whose serialization is deferred to the snapshot worker.
pub struct LazySnapshot(WritePayload<'static>);

impl LazySnapshot {
    /// Creates a snapshot from a closure, whose output must not depend on later changes of the
    /// state. For equal states, the closure must make identical `write` calls, because
    /// [`into_hash`](Self::into_hash) depends on how the bytes are split.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static) -> Self {
        Self(Box::new(write))
    }

    /// Creates a snapshot that consists of the byte `format` and the serde encoding of `state`.
    pub fn from_serde(format: u8, state: impl Serialize + Send + 'static) -> Self {
        Self::new(move |output| codec::write(&(format, state), output))
    }

    /// Returns a snapshot that consists of this one and then `next`.
    #[must_use]
    pub fn chain(self, next: Self) -> Self {
        Self::new(|output| {
            (self.0)(output)?;
            (next.0)(output)
        })
    }

    /// Returns the function that serializes the snapshot.
    pub fn into_payload(self) -> WritePayload<'static> {
        self.0
    }

    /// Serializes the snapshot into memory.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::new();
        (self.0)(&mut bytes).expect("writing to memory succeeds");
        bytes
    }

    /// Returns a hash of the serialized snapshot.
    #[must_use]
    pub fn into_hash(self) -> u64 {
        let mut hash = HashWriter(0);
        // The error of a state that cannot be written is reported when a snapshot is due.
        let _ = (self.0)(&mut hash);
        hash.0
    }
}

/// Reverses [`LazySnapshot::from_serde`]. Returns `None` for another format or invalid input.
pub fn read_serde<T: DeserializeOwned>(format: u8, input: &mut SnapshotReader<'_>) -> Option<T> {
    if read::<u8>(input)? != format {
        return None;
    }
    read(input)
}

/// Chains the hashes of all that is written to it.
struct HashWriter(u64);

impl io::Write for HashWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = fingerprint(self.0, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the sum of the hashes of all fields of `state`, unless it exceeds [`MAX_CHECKSUM_BYTES`]. A sum
/// does not depend on the order of a `HashMap`, and so misses values that have only changed places.
pub(crate) fn checksum(state: &impl Serialize) -> Option<u64> {
    let mut writer = SumWriter { sum: 0, room: MAX_CHECKSUM_BYTES };
    codec::write(state, &mut writer).ok()?;
    Some(writer.sum)
}

/// The size of the largest state that has a checksum.
const MAX_CHECKSUM_BYTES: usize = 256 << 10;

/// Adds up the hashes of all that is written to it, and fails after `room` bytes.
struct SumWriter {
    sum: u64,
    room: usize,
}

impl io::Write for SumWriter {
    fn write(&mut self, field: &[u8]) -> io::Result<usize> {
        self.room = self.room.checked_sub(field.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        self.sum = self.sum.wrapping_add(fingerprint(0, field));
        Ok(field.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl fmt::Debug for LazySnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LazySnapshot")
    }
}

/// Returns a non-cryptographic 64-bit hash of `bytes`, chained onto the hash `previous`.
#[must_use]
pub fn fingerprint(previous: u64, bytes: &[u8]) -> u64 {
    const MIX: u64 = 0x9E37_79B9_7F4A_7C15;
    let mix = |hash: u64, word: u64| (hash.rotate_left(29) ^ word).wrapping_mul(MIX);

    // Every replica hashes every command. Four independent lanes let the CPU overlap the
    // multiplications.
    let seed = (previous ^ bytes.len() as u64).wrapping_mul(MIX);
    let mut lanes = [seed, seed.rotate_left(16), seed.rotate_left(32), seed.rotate_left(48)];
    let (blocks, remainder) = bytes.as_chunks::<32>();
    for block in blocks {
        let (words, _) = block.as_chunks::<8>();
        for (lane, word) in lanes.iter_mut().zip(words) {
            *lane = mix(*lane, u64::from_le_bytes(*word));
        }
    }

    let mut hash = lanes.into_iter().fold(seed, mix);
    for byte in remainder {
        hash = mix(hash, u64::from(*byte));
    }
    hash ^ (hash >> 32)
}

/// A cursor that reads fields from a buffer. A read past the end returns `None`.
#[derive(Debug)]
pub struct Reader<'a> {
    bytes: &'a Bytes,
    offset: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[must_use]
    pub fn new(bytes: &'a Bytes) -> Self {
        Self { bytes, offset: 0 }
    }

    /// Reads one byte.
    pub fn u8(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.offset)?;
        self.offset += 1;
        Some(byte)
    }

    /// Reads a little-endian `u64`.
    pub fn u64(&mut self) -> Option<u64> {
        let end = self.offset.checked_add(8)?;
        let field = self.bytes.get(self.offset..end)?;
        self.offset = end;
        Some(u64::from_le_bytes(field.try_into().ok()?))
    }

    /// Reads a byte string written by [`put_bytes`], without copying it.
    pub fn bytes(&mut self) -> Option<Bytes> {
        let start = self.offset.checked_add(4)?;
        let length =
            u32::from_le_bytes(self.bytes.get(self.offset..start)?.try_into().ok()?) as usize;
        let end = start.checked_add(length).filter(|end| *end <= self.bytes.len())?;
        self.offset = end;
        Some(self.bytes.slice(start..end))
    }

    /// Returns the unread bytes.
    #[must_use]
    pub fn remaining(self) -> Bytes {
        self.bytes.slice(self.offset..)
    }

    /// Returns `value` if all bytes were read.
    pub fn finish<T>(self, value: T) -> Option<T> {
        (self.offset == self.bytes.len()).then_some(value)
    }
}

/// Appends `bytes` to `buf`, preceded by their length as a little-endian `u32`.
///
/// # Panics
///
/// If `bytes` is 4 GiB or longer, which is far above the limits of every layer.
pub fn put_bytes(buf: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("a field is smaller than 4 GiB");
    buf.extend_from_slice(&length.to_le_bytes());
    buf.extend_from_slice(bytes);
}
