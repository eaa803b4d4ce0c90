//! The encoding of every core's log records: a version byte, then the record in [`codec`] form.

use serde::{Serialize, de::DeserializeOwned};

use crate::{Lsn, codec};

const VERSION: u8 = 5;

/// An error from decoding a record.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The record has an unsupported format version.
    #[error("a record of version {0}; this program reads version {VERSION}")]
    Version(u8),
    /// The bytes are not a record of the expected type.
    #[error(transparent)]
    Malformed(#[from] codec::Malformed),
}

/// Appends the encoding of `record` to `buf`. The log enforces the size limit.
///
/// # Panics
///
/// If the record's `Serialize` implementation fails.
pub fn encode<R: Serialize>(record: &R, buf: &mut Vec<u8>) {
    buf.push(VERSION);
    codec::encode_into(record, u64::MAX, buf).expect("every record can be serialized");
}

/// Decodes one record.
///
/// # Errors
///
/// If the bytes are not exactly one record of this type and version.
pub fn decode<R: DeserializeOwned>(bytes: &[u8]) -> Result<R, RecordError> {
    match bytes {
        [VERSION, record @ ..] => Ok(codec::decode(record, record.len() as u64)?),
        [version, ..] => Err(RecordError::Version(*version)),
        [] => Err(RecordError::Version(0)),
    }
}

/// Decodes `records`, which start at LSN `first`, and passes them to `recover`. Returns the result
/// of `recover` and the last record's LSN.
///
/// Records are decoded and freed one at a time, since a log may be much larger than the state.
///
/// # Errors
///
/// If a record cannot be decoded. The result of `recover` is then discarded.
pub fn replay<R: DeserializeOwned, T>(
    first: Lsn,
    records: Vec<Vec<u8>>,
    recover: impl FnOnce(&mut dyn Iterator<Item = (Lsn, R)>) -> T,
) -> Result<(T, Lsn), RecordError> {
    let last = Lsn(first.0 + records.len() as u64 - 1);

    // `recover` sees only decoded records. A record that cannot be decoded ends the iterator, and
    // its error is returned afterwards.
    let mut failure = None;
    let mut decoded = (first.0..).zip(records).map_while(|(lsn, bytes)| match decode(&bytes) {
        Ok(record) => Some((Lsn(lsn), record)),
        Err(error) => {
            failure = Some(error);
            None
        }
    });
    let recovered = recover(&mut decoded);

    match failure {
        Some(error) => Err(error),
        None => Ok((recovered, last)),
    }
}
