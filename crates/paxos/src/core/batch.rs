//! Encoding of several commands into the value of one slot.

use bytes::{Bytes, BytesMut};

/// The maximum command count in a batch header. A higher count means the batch is malformed.
const MAX_COMMANDS: u32 = 1 << 20;

/// The maximum size in bytes of a buffer that consecutive small batches share.
const SHARED_BUFFER_BYTES: usize = 8 << 10;

/// Encodes `commands` as a count followed by each command's length and bytes. Numbers are
/// little-endian `u32`s.
#[must_use]
pub fn pack<'a>(commands: impl ExactSizeIterator<Item = &'a Bytes>) -> Bytes {
    let mut buffer = BytesMut::from(&(commands.len() as u32).to_le_bytes()[..]);
    commands.for_each(|command| push(&mut buffer, command));
    buffer.freeze()
}

/// Begins a batch of `count` commands with `bytes` in total in the empty `buffer`. Small batches
/// share an allocation: the caller splits each one off, and keeps the rest for the next.
pub(super) fn begin(buffer: &mut BytesMut, count: usize, bytes: usize) {
    let size = 4 + 4 * count + bytes;
    if buffer.capacity() < size {
        *buffer = BytesMut::with_capacity(size * (SHARED_BUFFER_BYTES / size).max(1));
    }
    buffer.extend_from_slice(&(count as u32).to_le_bytes());
}

/// Adds `command` to the batch in `buffer`.
#[inline]
pub(super) fn push(buffer: &mut BytesMut, command: &[u8]) {
    buffer.extend_from_slice(&(command.len() as u32).to_le_bytes());
    buffer.extend_from_slice(command);
}

/// Returns the commands of `batch` without copying them, or `None` if it is malformed.
#[must_use]
pub fn unpack(batch: &Bytes) -> Option<Vec<Bytes>> {
    let mut offset = 0;
    let count = read_u32(batch, &mut offset)?;
    // Each command has a 4-byte length, so the size of the batch bounds the count.
    if count > MAX_COMMANDS || count as usize > batch.len() / 4 {
        return None;
    }
    let mut commands = Vec::with_capacity(count as usize);
    for _ in 0..count {
        let length = read_u32(batch, &mut offset)? as usize;
        let end = offset.checked_add(length).filter(|end| *end <= batch.len())?;
        commands.push(batch.slice(offset..end));
        offset = end;
    }
    (offset == batch.len()).then_some(commands)
}

fn read_u32(bytes: &[u8], offset: &mut usize) -> Option<u32> {
    let field = bytes.get(*offset..*offset + 4)?;
    *offset += 4;
    Some(u32::from_le_bytes(field.try_into().ok()?))
}
