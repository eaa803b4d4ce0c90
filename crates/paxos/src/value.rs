//! The value of a slot, and the encoding of several commands into one value.

use std::{fmt, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::Membership;

/// The maximum command count in a batch header. A higher count means the batch is malformed.
const MAX_COMMANDS: u32 = 1 << 20;

/// The value of a slot.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Value {
    /// A placeholder with which a new leader fills a gap in the log.
    Noop,
    /// Application data: a [batch](Self::batch) of commands, or the value of an instance.
    Data(Bytes),
    /// The group's next membership. To the application it is a no-op.
    Membership(Arc<Membership>),
}

impl Value {
    /// Encodes `commands` as a count followed by each command's length and bytes. Numbers are
    /// little-endian `u32`s.
    #[must_use]
    pub fn batch(commands: &[Bytes]) -> Self {
        let size: usize = commands.iter().map(|command| 4 + command.len()).sum();
        let mut batch = BytesMut::with_capacity(4 + size);

        batch.put_u32_le(commands.len() as u32);
        for command in commands {
            batch.put_u32_le(command.len() as u32);
            batch.put_slice(command);
        }
        Self::Data(batch.freeze())
    }

    /// Returns the commands of a batch without copying them, or `None` if it is malformed. A no-op
    /// has none.
    #[must_use]
    pub fn commands(&self) -> Option<Vec<Bytes>> {
        match self {
            Self::Noop | Self::Membership(_) => Some(Vec::new()),
            Self::Data(batch) => unpack(batch),
        }
    }

    /// Returns the bytes. A no-op has none.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Noop | Self::Membership(_) => &[],
            Self::Data(bytes) => bytes,
        }
    }

    /// Returns whether this is a membership.
    #[must_use]
    pub fn is_membership(&self) -> bool {
        matches!(self, Self::Membership(_))
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.as_bytes().len()
    }
}

/// Prints short values as text, short batches as lists, and anything else as its size.
impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Noop => write!(f, "no-op"),
            Self::Membership(membership) => write!(f, "{membership}"),
            Self::Data(bytes) if bytes.len() <= 24 && bytes.iter().all(u8::is_ascii_graphic) => {
                write!(f, "{:?}", String::from_utf8_lossy(bytes))
            }
            Self::Data(bytes) => {
                if bytes.len() <= 72
                    && let Some(commands) = unpack(bytes)
                {
                    f.debug_list().entries(commands).finish()
                } else {
                    write!(f, "<{} bytes>", bytes.len())
                }
            }
        }
    }
}

/// Splits a [batch](Value::batch) into its commands, or returns `None` if it is malformed.
fn unpack(batch: &Bytes) -> Option<Vec<Bytes>> {
    let mut offset = 0;
    let count = read_u32(batch, &mut offset)?;
    // Each command has a 4-byte length, so the size of the batch bounds the count.
    if count > MAX_COMMANDS || count as usize > batch.len() / 4 {
        return None;
    }

    let mut commands = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let length = read_u32(batch, &mut offset)? as usize;
        let end = offset.checked_add(length)?;
        if end > batch.len() {
            return None;
        }
        commands.push(batch.slice(offset..end));
        offset = end;
    }

    // A batch ends with its last command.
    (offset == batch.len()).then_some(commands)
}

/// Reads the number at `offset`, and moves `offset` past it.
fn read_u32(bytes: &[u8], offset: &mut usize) -> Option<u32> {
    let field = bytes.get(*offset..*offset + 4)?;
    *offset += 4;
    Some(u32::from_le_bytes(field.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_yields_its_commands() {
        let commands = [Bytes::from("a"), Bytes::new(), Bytes::from("ccc")];
        assert_eq!(Value::batch(&commands).commands().unwrap(), commands);
    }

    #[test]
    fn malformed_batch_has_no_commands() {
        let batch = Bytes::copy_from_slice(Value::batch(&["abc".into()]).as_bytes());
        for cut in 0..batch.len() {
            assert_eq!(Value::Data(batch.slice(..cut)).commands(), None, "cut at {cut}");
        }
        assert_eq!(Value::Data(Bytes::from_static(&[255; 8])).commands(), None);
    }
}
