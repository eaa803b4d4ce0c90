//! Says which space each command needs, so that a full group refuses only the commands that it must.
//!
//! A write that adds data needs `Headroom`, and is refused when the memory or a disk is full. A command
//! that adds only bookkeeping, such as the stored response of a delete, draws on the `Reserve` of
//! memory. The commands that hand a shard over need no space. If a full group refused everything,
//! clients could not delete keys and shards could not move away, so the group would stay full.

use paxosrsm::{
    Metered, SeqNum,
    memory::{Priority, Space, Usage},
};
use table::Table;

use crate::{
    attachment::Attachment,
    command::{Command, MigratorCommand, WriteRequest},
    group::Group,
    transfer::TransferCursor,
};

/// The memory that a write takes if it is its client's first one in the shard, in bytes.
const SESSION_BYTES: usize = 192;

impl<A: Attachment> Metered for Group<A> {
    fn usage(&self) -> Usage {
        self.account.usage(self.usage_of_shards())
    }

    fn needed_space(&self, command: &Command) -> Space {
        match command {
            Command::Write(request) => self.space_for_write(request),
            // A list of open requests is stored in each session.
            Command::Close(request) if !request.closed.except.is_empty() => {
                Space::Reserve(Priority::Finish)
            }
            // Refusing these chunks blocks no key, because the old owner still serves the shard. In the
            // rare case that a copy starts over after the freeze, the shard waits for space.
            Command::Migrator(MigratorCommand::Install {
                from:
                    TransferCursor::Start | TransferCursor::History { .. } | TransferCursor::Keys { .. },
                ..
            }) => Space::Headroom,
            // The later chunks may follow the freeze, when nobody serves the shard and neither copy can
            // shrink. Refusing them could stop the shard for good, and the old owner's limit bounds them.
            Command::Migrator(MigratorCommand::Install { .. }) => Space::None,
            // A full group must still hand over shards and free space.
            Command::Close(_)
            | Command::Migrator(
                MigratorCommand::Reconfigure(_)
                | MigratorCommand::ExpireClients(_)
                | MigratorCommand::Freeze { .. }
                | MigratorCommand::Drop { .. }
                | MigratorCommand::FreeDropped { .. }
                | MigratorCommand::Abandon { .. }
                | MigratorCommand::StartEmpty { .. }
                | MigratorCommand::StopIfBehind(_),
            ) => Space::None,
        }
    }

    fn growth_bytes(&self, command: &Command) -> usize {
        match command {
            Command::Write(_) => SESSION_BYTES,
            Command::Close(request) => {
                // A higher layer may keep a second session of the client in each shard.
                2 * request.shards.len() * request.closed.except.len() * size_of::<SeqNum>()
            }
            Command::Migrator(_) => 0,
        }
    }
}

impl<A: Attachment> Group<A> {
    fn space_for_write(&self, request: &WriteRequest) -> Space {
        // A write for another group must still get its `WrongGroup`, and a retry its response.
        let Some(shard) = request.key().and_then(|key| self.shard_for_key(key)) else {
            return Space::None;
        };
        if self.is_expired(request.id.client) || shard.sessions.response(request.id).is_some() {
            return Space::None;
        }

        match &request.op {
            // Deleting an absent key frees nothing, but stores a response. It gets the lowest priority,
            // to leave room for the deletes that do free memory.
            kvpaxos::Command::Delete(key) if shard.table.get(key).is_none() => {
                Space::Reserve(Priority::Read)
            }
            kvpaxos::Command::Delete(_) => Space::Reserve(Priority::Delete),
            kvpaxos::Command::Put(key, value) | kvpaxos::Command::Cas { key, value, .. }
                if fits_in_place(&shard.table, key, value.len()) =>
            {
                Space::Reserve(Priority::Overwrite)
            }
            _ => Space::Headroom,
        }
    }
}

/// Returns whether `key` exists, and has a value of at least `len` bytes.
#[must_use]
pub fn fits_in_place(table: &Table, key: &[u8], len: usize) -> bool {
    table.get(key).is_some_and(|entry| len <= entry.value.len())
}
