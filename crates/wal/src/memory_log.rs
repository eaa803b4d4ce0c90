//! A log that forgets everything when the process ends: the trivial implementation of the seam.

use std::io;
use std::task::{Context, Poll};

use protocol::{Log, Lsn};

/// Counts records and reports them as durable once they are pushed. It keeps none, since only a
/// restart would read them. For tests, and for servers without a disk.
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
            // Only `submit` changes this, and the owner polls again after it.
            return Poll::Pending;
        }
        self.reported = self.submitted;
        Poll::Ready(Ok(Lsn(self.reported)))
    }

    fn truncate_prefix(&mut self, _first_needed: Lsn) {}
}
