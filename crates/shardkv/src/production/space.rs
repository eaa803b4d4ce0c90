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
use shardmaster::ShardId;
use table::Table;

use crate::{
    attachment::Attachment,
    command::{CloseRequest, Command, MigratorCommand, WriteRequest},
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
            Command::Close(request) if list_bytes(request) > self.closable_bytes(request) => {
                Space::Reserve(Priority::Finish)
            }
            // Such a chunk can only shrink or discard the copy, which may be what fills the group.
            Command::Migrator(MigratorCommand::Install { chunk, .. }) if !chunk.adds_data() => {
                Space::None
            }
            // Refusing these chunks blocks no key, because the old owner still serves the shard. In the
            // rare case that a copy starts over after the freeze, the shard waits for space.
            Command::Migrator(MigratorCommand::Install {
                from:
                    TransferCursor::Start | TransferCursor::History { .. } | TransferCursor::Keys { .. },
                ..
            }) => Space::Headroom,
            // The later chunks may follow the freeze, when nobody serves the shard and neither copy can
            // shrink. Only the migrator can tell, so it asks for their space before it sends these commands.
            Command::Migrator(
                MigratorCommand::Install { .. } | MigratorCommand::Reserve { .. },
            ) => Space::None,
            // A full group must still hand over shards and free space.
            Command::Close(_)
            | Command::Migrator(
                MigratorCommand::Reconfigure(_)
                | MigratorCommand::ExpireClients(_)
                | MigratorCommand::Freeze { .. }
                | MigratorCommand::FreezeWithin { .. }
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
            Command::Close(request) => list_bytes(request),
            Command::Migrator(_) => 0,
        }
    }
}

/// Returns the most memory that the list of open requests can take.
fn list_bytes(request: &CloseRequest) -> usize {
    // A higher layer may keep a second session of the client in each shard.
    2 * request.shards.len() * request.closed.except.len() * size_of::<SeqNum>()
}

impl<A: Attachment> Group<A> {
    /// Returns the usage of every copy of a shard, whether or not it is served.
    fn usage_of_shards(&self) -> impl Iterator<Item = Usage> {
        let owned = self.owned().map(|(_, owned)| owned.shard.usage());
        owned.chain(self.former().map(|former| former.copy.shard.usage()))
    }

    /// Adds to [`Usage::freed_bytes`] what a higher layer has freed in another way than by deleting keys.
    pub fn count_freed(&mut self, bytes: usize) {
        self.account.count_freed(bytes as u64);
    }

    /// Returns the bytes that updates have added to the tables' [histories](table::History) since the last
    /// call. A layer that starts a history must bound it.
    pub fn take_history_growth(&mut self) -> usize {
        std::mem::take(&mut self.account.history_growth)
    }

    fn closable_bytes(&self, CloseRequest { client, closed, shards }: &CloseRequest) -> usize {
        let served = shards.iter().filter_map(|shard| self.serving(*shard));
        let bytes = served.map(|shard| {
            shard.sessions.closable_bytes(*client, closed)
                + shard.attachment.closable_bytes(*client, closed)
        });
        bytes.sum()
    }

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

impl<A: Attachment> Group<A> {
    /// Returns whether `shard` is served here while it moves away. Each deleted key is then noted for its new
    /// owner, which takes more memory than a small key frees.
    #[must_use]
    pub fn tracks_deletions(&self, shard: ShardId) -> bool {
        self.serving(shard).is_some_and(|shard| shard.changes.since.is_some())
    }

    /// Returns whether most keys of an outgoing `shard` have been deleted since its copy began.
    #[must_use]
    pub fn has_stale_copy(&self, shard: ShardId) -> bool {
        self.serving(shard).is_some_and(|shard| shard.changes.deleted.len() > shard.table.len())
    }
}
