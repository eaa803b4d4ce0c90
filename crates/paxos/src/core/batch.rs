//! Encoding of several commands into the value of one slot.

use bytes::{BufMut, Bytes, BytesMut};

/// The maximum command count in a batch header. A higher count means the batch is malformed.
const MAX_COMMANDS: u32 = 1 << 20;

/// Encodes `commands` as a count followed by each command's length and bytes. Numbers are
/// little-endian `u32`s.
#[must_use]
pub fn pack<'a>(commands: impl ExactSizeIterator<Item = &'a Bytes> + Clone) -> Bytes {
    let size: usize = commands.clone().map(|c| 4 + c.len()).sum();
    let mut packed = BytesMut::with_capacity(4 + size);
    packed.put_u32_le(commands.len() as u32);
    for command in commands {
        packed.put_u32_le(command.len() as u32);
        packed.put_slice(command);
    }
    packed.freeze()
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
