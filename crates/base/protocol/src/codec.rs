//! Serialization for network frames and log records: bincode with fixed options and a size limit.
//!
//! Integers have variable length, trailing bytes are rejected, and lengths in the input are not
//! trusted.

use std::io;

use bincode::Options;
use serde::{Serialize, de::DeserializeOwned};

/// An encoding or decoding error.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode {type_name}: {reason}")]
pub struct Malformed {
    /// The expected type.
    pub type_name: &'static str,
    /// The error message from bincode.
    pub reason: String,
}

fn options(limit: u64) -> impl Options {
    bincode::DefaultOptions::new().with_limit(limit)
}

/// Encodes `value`.
///
/// # Errors
///
/// If the encoding exceeds `limit` bytes.
pub fn encode<T: Serialize>(value: &T, limit: u64) -> Result<Vec<u8>, Malformed> {
    options(limit).serialize(value).map_err(|e| malformed::<T>(&e))
}

/// Appends the encoding of `value` to `buf`.
///
/// # Errors
///
/// If the encoding exceeds `limit` bytes. `buf` may then contain a part of it.
pub fn encode_into<T: Serialize>(
    value: &T,
    limit: u64,
    buf: &mut impl io::Write,
) -> Result<(), Malformed> {
    options(limit).serialize_into(buf, value).map_err(|e| malformed::<T>(&e))
}

/// Returns the encoded size of `value` in bytes.
#[must_use]
pub fn size<T: Serialize>(value: &T) -> u64 {
    options(u64::MAX).serialized_size(value).unwrap_or(u64::MAX)
}

/// Decodes exactly one value.
///
/// # Errors
///
/// If the input exceeds `limit` bytes, is invalid, is truncated or has trailing bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: u64) -> Result<T, Malformed> {
    // bincode ignores its limit when it decodes a slice.
    if bytes.len() as u64 > limit {
        return Err(malformed::<T>(&bincode::ErrorKind::SizeLimit.into()));
    }
    options(limit).deserialize(bytes).map_err(|e| malformed::<T>(&e))
}

/// Decodes one value from the front of `bytes` and advances the slice past it.
///
/// # Errors
///
/// If the input does not start with a valid value.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, Malformed> {
    options(bytes.len() as u64).deserialize_from(bytes).map_err(|e| malformed::<T>(&e))
}

/// Writes the encoding of `value` to a stream, without a size limit.
///
/// # Errors
///
/// If the stream fails.
pub fn write<T: Serialize>(value: &T, output: &mut dyn io::Write) -> io::Result<()> {
    bincode::DefaultOptions::new().serialize_into(output, value).map_err(|error| match *error {
        bincode::ErrorKind::Io(error) => error,
        error => io::Error::other(error),
    })
}

/// Reads one value from a stream. Returns `None` if the stream fails or holds no valid value.
pub fn read<T: DeserializeOwned>(input: &mut io::Take<&mut dyn io::Read>) -> Option<T> {
    options(input.limit()).deserialize_from(input).ok()
}

fn malformed<T>(error: &bincode::Error) -> Malformed {
    Malformed { type_name: std::any::type_name::<T>(), reason: error.to_string() }
}
