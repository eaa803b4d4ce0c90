//! The store's share of the account of memory, and the space that its commands need.

use paxosrsm::{
    Metered,
    memory::{Overhead, Priority, Space, Usage},
};

use super::{Lower, Store, backup::BackupPhase, restore};
use crate::Command;

/// The memory that the deletion of a key in an outgoing shard takes in bytes, without the key.
const NOTE_BYTES: usize = 224;

#[deny(clippy::missing_trait_methods)]
impl<P: Lower> Metered for Store<P> {
    fn usage(&self) -> Usage {
        let own = Usage {
            overhead: Overhead {
                cache_bytes: self.history_budget.memory_bytes(),
                ..Overhead::default()
            },
            keeps_old_version: self.backup.phase != BackupPhase::Ended,
            ..Usage::default()
        };
        self.participant.usage() + own
    }

    fn needed_space(&self, command: &Command) -> Space {
        match command {
            Command::Txn2pc(command) => self.participant.needed_space(command),
            Command::Restore(command) if !command.puts().is_empty() => Space::Headroom,
            Command::DeleteListed(command) if self.adds_notes(command) => {
                Space::Reserve(Priority::Delete)
            }
            // The other commands add only marks, and histories, which shrink when space runs short.
            _ => Space::None,
        }
    }

    fn growth_bytes(&self, command: &Command) -> usize {
        match command {
            Command::Txn2pc(command) => self.participant.growth_bytes(command),
            Command::Restore(command) => command.puts().len() * restore::STORED_KEY_BYTES,
            Command::DeleteListed(command) if self.adds_notes(command) => {
                command.keys.len() * NOTE_BYTES
            }
            _ => 0,
        }
    }

    /// Writes wait while a backup has paused the group.
    fn is_urgent(command: &Command) -> bool {
        match command {
            Command::Txn2pc(command) => P::is_urgent(command),
            command => matches!(command, Command::Backup(_)),
        }
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Command> {
        if self.is_paused() {
            None
        } else if self.history_bytes() as u64 > max_bytes {
            Some(Command::Shrink(max_bytes))
        } else {
            self.participant.shrink_command(max_bytes).map(Command::Txn2pc)
        }
    }

    fn checksum(&self) -> Option<u64> {
        self.participant.checksum()
    }
}
