//! A [`Log`] without persistence, for tests and servers without a disk.

use std::io;
use std::task::{Context, Poll};

use protocol::{Log, Lsn};

/// A log that reports records as durable as soon as they are submitted. It discards them, since
/// only a restart would read them.
#[derive(Debug, Default)]
pub struct MemoryLog {
    appended: u64,
    submitted: u64,
    reported: u64,
}

impl Log for MemoryLog {
    fn append(&mut self, _record: &[u8]) {
        self.appended += 1;
    }

    fn submit(&mut self) {
        self.submitted = self.appended;
    }

    fn poll_durable(&mut self, _cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        if self.reported == self.submitted {
            // No waker is needed: only `submit` changes this, and the caller polls after it.
            return Poll::Pending;
        }
        self.reported = self.submitted;
        Poll::Ready(Ok(Lsn(self.reported)))
    }

    fn truncate_prefix(&mut self, _first_needed: Lsn) {}
}
