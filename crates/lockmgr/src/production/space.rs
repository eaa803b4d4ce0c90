//! The memory of the lock service, and the commands that a full replica refuses.

use paxosrsm::{
    Metered,
    memory::{Overhead, Space, Usage},
};

use crate::{
    Command,
    message::LogEntry,
    state_machine::LockStateMachine,
    table::{ENTRY_BYTES, LOCKER_BYTES},
};

impl Metered for LockStateMachine {
    /// The locks are no keys, and go when their sessions end.
    fn usage(&self) -> Usage {
        let pending_bytes = (self.state().memory_bytes() + self.state().refusal_bytes()) as u64;
        Overhead { pending_bytes, ..Overhead::default() }.into()
    }

    fn needed_space(&self, command: &LogEntry) -> Space {
        match command {
            LogEntry::Client(Command::Open { .. }) => Space::Headroom,
            // A retry only asks for the reply to its first attempt.
            LogEntry::Client(Command::Acquire(acquire))
                if !self.state().has_seen(acquire.request_id) =>
            {
                Space::Headroom
            }
            _ => Space::None,
        }
    }

    fn growth_bytes(&self, command: &LogEntry) -> usize {
        match command {
            LogEntry::Client(Command::Open { .. }) => LOCKER_BYTES,
            LogEntry::Client(Command::Acquire(acquire)) => acquire.specs.len() * ENTRY_BYTES,
            _ => 0,
        }
    }

    /// The long polls of those who wait for a lock must not keep its holder from releasing it.
    fn is_urgent(command: &LogEntry) -> bool {
        use Command::{Cancel, Close, Release};
        matches!(command, LogEntry::Client(Release(_) | Cancel { .. } | Close { .. }))
    }
}
