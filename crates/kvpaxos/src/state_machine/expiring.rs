//! The commands that set deadlines, and the tick that deletes the keys whose deadline has passed.

use bytes::Bytes;

use super::Store;
use crate::{ExpiringCommand, Expiry, MAX_KEYS_PER_TICK, Response, Timestamp, Write};

impl Store {
    /// Applies a command into which the leader has written its time `now`.
    pub(super) fn apply_expiring(&mut self, now: Timestamp, command: ExpiringCommand) -> Response {
        // With no value, only the deadline changes.
        let write = |value: Option<Bytes>, expiry: Expiry| match (value, expiry.deadline(now)) {
            (_, Some(deadline)) if deadline <= now => Write::Delete,
            (Some(value), deadline) => Write::Set(value, deadline),
            (None, deadline) => Write::Deadline(deadline),
        };
        match command {
            ExpiringCommand::PutMany(puts) => {
                for (key, value, expiry) in puts {
                    self.write(&key, write(Some(value), expiry));
                }
                Response::Written(self.table.clock())
            }
            ExpiringCommand::Cas(key, expect, value, expiry) => {
                self.cas(&key, &expect, write(Some(value), expiry))
            }
            ExpiringCommand::Expire(key, expiry) => {
                let exists = self.table.get(&key).is_some();
                self.write(&key, write(None, expiry));
                Response::Existed(exists)
            }
        }
    }

    pub(super) fn delete_due_keys(&mut self, now: Timestamp) -> Response {
        let due = self.table.deadlines().take_while(|(deadline, _)| *deadline <= now);
        for (_, key) in Vec::from_iter(due.take(MAX_KEYS_PER_TICK).cloned()) {
            self.delete(&key);
        }
        Response::Written(self.table.clock())
    }
}
