//! What is replicated: a machine that turns commands into responses, the same ones everywhere.

use std::fmt;

use bytes::Bytes;
use protocol::codec;
use serde::{Serialize, de::DeserializeOwned};

use crate::scheduler::Scheduler;

/// A value that has a form in bytes of its own. Decoding is total: whatever a stranger sent, it
/// answers `None` rather than panic, and keeps slices of the bytes it was given instead of copies.
pub trait Codec: Sized {
    /// Adds its bytes to `into`.
    fn encode(&self, into: &mut Vec<u8>);

    /// The value that exactly these bytes mean.
    fn decode(bytes: &Bytes) -> Option<Self>;

    /// Its bytes.
    fn to_bytes(&self) -> Bytes {
        // Room for the small ones, which are most, in one piece.
        let mut bytes = Vec::with_capacity(32);
        self.encode(&mut bytes);
        Bytes::from(bytes)
    }
}

/// Bytes that are encoded already.
impl Codec for Bytes {
    fn encode(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(self);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(bytes.clone())
    }
}

/// Adds the bytes that the codec makes of a value, however many. See [`impl_codec!`](crate::impl_codec).
///
/// # Panics
///
/// If a part of it does not know its own length, which no part of a machine may.
pub fn encode<T: Serialize>(value: &T, into: &mut Vec<u8>) {
    codec::encode_into(value, u64::MAX, into).expect("every part knows its length");
}

/// The value that exactly these bytes mean to the codec, if they mean any. See
/// [`impl_codec!`](crate::impl_codec).
#[must_use]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    // Nothing in them can be longer than they are.
    codec::decode(bytes, bytes.len() as u64).ok()
}

/// Gives types that serde knows the form of the codec: for machines whose words are many and whose
/// commands are not counted by the hundred thousand.
#[macro_export]
macro_rules! impl_codec {
    ($($word:ty),* $(,)?) => {
        $(impl $crate::Codec for $word {
            fn encode(&self, into: &mut Vec<u8>) {
                $crate::state_machine::encode(self, into);
            }

            fn decode(bytes: &bytes::Bytes) -> Option<Self> {
                $crate::state_machine::decode(bytes)
            }
        })*
    };
}

impl_codec!(u64);

/// A deterministic machine. Equal machines given equal commands stay equal and answer equally:
/// no clock, no chance, no order that differs from run to run, no failure that is not a response.
pub trait StateMachine: Sized {
    /// What changes it.
    type Command: Codec;
    /// What a change answers.
    type Response: Codec + Clone;
    /// What only looks at it.
    type Query: Codec;
    /// What a look shows.
    type QueryResult: Codec;
    /// Who lets commands in at the leader; `()` where none is ever in another's way.
    type Scheduler: Scheduler<Self>;

    /// Changes the machine. Total: a command that makes no sense has a response that says so.
    fn apply(&mut self, command: Self::Command) -> Self::Response;

    /// The final response to this encoded command, if it was applied before. A replica returns it
    /// without proposing the command again.
    fn cached_response(&self, _command: &Bytes) -> Option<Self::Response> {
        None
    }

    /// Looks at it.
    fn query(&self, query: Self::Query) -> Self::QueryResult;

    /// A view of the state as it is now, to be written down later and elsewhere.
    fn snapshot(&self) -> LazySnapshot;

    /// Bytes that commands have freed since this was asked last, as far as it is worth telling: the
    /// latest snapshot may still hold them. Whoever frees much at once wants them gone from the disk
    /// too, even if nobody asks anything of it any more.
    fn take_freed_bytes(&mut self) -> u64 {
        0
    }

    /// The machine that was frozen into these bytes; `None` if they are not an image of it.
    fn restore(snapshot: &Bytes) -> Option<Self>;
}

/// A state as it was at one moment, not yet written out: the slow part runs on another thread.
pub struct LazySnapshot(Box<dyn FnOnce() -> Vec<u8> + Send>);

impl LazySnapshot {
    /// An image that `write` will produce. It must not depend on anything that changes later.
    #[must_use]
    pub fn new(serialize: impl FnOnce() -> Vec<u8> + Send + 'static) -> Self {
        Self(Box::new(serialize))
    }

    /// An image of `state` in the codec's encoding, after the byte `format`.
    pub fn from_serde(format: u8, state: impl Serialize + Send + 'static) -> Self {
        Self::new(move || {
            let mut snapshot = vec![format];
            encode(&state, &mut snapshot);
            snapshot
        })
    }

    /// Its bytes. Equal states have equal bytes.
    #[must_use]
    pub fn into_bytes(self) -> Vec<u8> {
        (self.0)()
    }
}

impl fmt::Debug for LazySnapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Image")
    }
}

/// A 64-bit fingerprint of bytes, chained onto `previous`. Not for secrets; equal replicas have equal
/// ones, and unequal ones differ but for an accident in 2^64.
#[must_use]
pub fn fingerprint(previous: u64, bytes: &[u8]) -> u64 {
    const MIX: u64 = 0x9E37_79B9_7F4A_7C15;
    let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap_or_default());
    let mix = |hash: u64, word: u64| (hash.rotate_left(29) ^ word).wrapping_mul(MIX);
    // Four chains side by side: every replica does this to every byte of every command, and one
    // chain would wait for its own multiplications.
    let seed = (previous ^ bytes.len() as u64).wrapping_mul(MIX);
    let mut lanes = [seed, seed.rotate_left(16), seed.rotate_left(32), seed.rotate_left(48)];
    let mut blocks = bytes.chunks_exact(32);
    for block in &mut blocks {
        for (lane, part) in lanes.iter_mut().zip(block.chunks_exact(8)) {
            *lane = mix(*lane, word(part));
        }
    }
    let mut hash = lanes.into_iter().fold(seed, mix);
    for byte in blocks.remainder() {
        hash = mix(hash, u64::from(*byte));
    }
    hash ^ (hash >> 32)
}

/// Reads fields off the front of bytes. Every step is checked: what is not there is `None`.
#[derive(Debug)]
pub struct Reader<'a> {
    bytes: &'a Bytes,
    position: usize,
}

impl<'a> Reader<'a> {
    /// A reader at the first byte.
    #[must_use]
    pub fn new(bytes: &'a Bytes) -> Self {
        Self { bytes, position: 0 }
    }

    /// One byte.
    pub fn u8(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.position)?;
        self.position += 1;
        Some(byte)
    }

    /// A number of eight bytes, little endian.
    pub fn u64(&mut self) -> Option<u64> {
        let end = self.position.checked_add(8)?;
        let field = self.bytes.get(self.position..end)?;
        self.position = end;
        Some(u64::from_le_bytes(field.try_into().ok()?))
    }

    /// A length of four bytes and as many bytes: a slice of what is read, not a copy.
    pub fn bytes(&mut self) -> Option<Bytes> {
        let start = self.position.checked_add(4)?;
        let length =
            u32::from_le_bytes(self.bytes.get(self.position..start)?.try_into().ok()?) as usize;
        let end = start.checked_add(length).filter(|end| *end <= self.bytes.len())?;
        self.position = end;
        Some(self.bytes.slice(start..end))
    }

    /// Everything that is left.
    #[must_use]
    pub fn remaining(self) -> Bytes {
        self.bytes.slice(self.position..)
    }

    /// `value`, if nothing is left over.
    pub fn finish<T>(self, value: T) -> Option<T> {
        (self.position == self.bytes.len()).then_some(value)
    }
}

/// Adds a length of four bytes and the bytes.
///
/// # Panics
///
/// If they are 4 GiB or more; the limits of every layer lie far below.
pub fn put_bytes(into: &mut Vec<u8>, bytes: &[u8]) {
    let length = u32::try_from(bytes.len()).expect("no field comes near 4 GiB");
    into.extend_from_slice(&length.to_le_bytes());
    into.extend_from_slice(bytes);
}
