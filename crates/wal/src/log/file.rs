//! The handle of one stream.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use protocol::{Log, Lsn};

use super::{Inner, WriterCommand, lock};
use crate::format::{MAX_RECORD_LEN, RECORD_HEADER_LEN, padded_len};

/// The handle of one stream of a [`Wal`].
pub struct FileLog {
    pub(super) inner: Arc<Inner>,
    pub(super) stream: u32,
    /// Record frames not yet sent to the writer, which completes their headers.
    pub(super) frames: Vec<u8>,
    /// Length of the prefix of `frames` that was submitted while the queue was full.
    pub(super) submitted_len: usize,
    /// First needed LSN of a truncation not yet sent to the writer, or zero.
    pub(super) pending_truncation: u64,
    pub(super) reported_lsn: u64,
    /// Set when an oversized record is appended. The stream then fails permanently.
    pub(super) append_error: Option<String>,
}

impl FileLog {
    /// Sends submitted records and the pending truncation to the writer, without blocking.
    fn send_pending(&mut self) {
        if self.try_send_pending() {
            return;
        }
        // Request a wakeup, then retry: the writer may have drained the queue before the flag was
        // set.
        self.inner.shared.streams[self.stream as usize].is_blocked.store(true, Ordering::Release);
        self.try_send_pending();
    }

    /// Returns `false` if the queue was full and something remains to be sent.
    fn try_send_pending(&mut self) -> bool {
        if self.submitted_len > 0 {
            let shared_stream = &self.inner.shared.streams[self.stream as usize];
            let unsubmitted = self.frames.split_off(self.submitted_len);
            let frames = std::mem::replace(
                &mut self.frames,
                std::mem::take(&mut *lock(&shared_stream.spare_buffer)),
            );
            self.frames.extend_from_slice(&unsubmitted);
            match self.inner.try_send(WriterCommand::Append { stream: self.stream, frames }) {
                Ok(()) => self.submitted_len = 0,
                Err(WriterCommand::Append { mut frames, .. }) => {
                    frames.extend_from_slice(&unsubmitted);
                    self.frames = frames;
                    return false;
                }
                Err(_) => unreachable!("`try_send` returns the command it was given"),
            }
        }
        if self.pending_truncation > 0 {
            match self.inner.try_send(WriterCommand::Truncate {
                stream: self.stream,
                first_needed: self.pending_truncation,
            }) {
                Ok(()) => self.pending_truncation = 0,
                Err(_) => return false,
            }
        }
        true
    }

    /// Returns the stream's error, or its durable LSN if that advanced since the last report.
    fn take_update(&mut self) -> Option<io::Result<Lsn>> {
        if let Some(error) = self.inner.shared.failure() {
            return Some(Err(error));
        }
        if let Some(reason) = &self.append_error {
            return Some(Err(io::Error::new(io::ErrorKind::InvalidInput, reason.clone())));
        }
        let shared_stream = &self.inner.shared.streams[self.stream as usize];
        let durable = shared_stream.durable_lsn.load(Ordering::Acquire);
        (durable > self.reported_lsn).then(|| {
            self.reported_lsn = durable;
            Ok(Lsn(durable))
        })
    }
}

impl Log for FileLog {
    fn append(&mut self, record: &[u8]) {
        if record.len() > MAX_RECORD_LEN || self.append_error.is_some() {
            let len = record.len();
            self.append_error.get_or_insert_with(|| {
                format!("a record of {len} bytes exceeds the limit of {MAX_RECORD_LEN} bytes")
            });
            return;
        }
        let start = self.frames.len();
        let end = start + RECORD_HEADER_LEN + record.len();
        self.frames.extend_from_slice(&[0; RECORD_HEADER_LEN]);
        self.frames[start + 8..start + 12].copy_from_slice(&(record.len() as u32).to_le_bytes());
        self.frames.extend_from_slice(record);
        self.frames.resize(end - record.len() + padded_len(record.len()), 0);
    }

    fn submit(&mut self) {
        self.submitted_len = self.frames.len();
        self.send_pending();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        if self.submitted_len > 0 || self.pending_truncation > 0 {
            self.send_pending();
        }
        if let Some(update) = self.take_update() {
            return Poll::Ready(update);
        }
        {
            let mut waker = lock(&self.inner.shared.streams[self.stream as usize].waker);
            match &mut *waker {
                Some(old) => old.clone_from(cx.waker()),
                none => *none = Some(cx.waker().clone()),
            }
        }
        // Check again: the writer may have made progress before the waker was registered.
        self.take_update().map_or(Poll::Pending, Poll::Ready)
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.pending_truncation = self.pending_truncation.max(first_needed.0);
        self.send_pending();
    }
}

impl Drop for FileLog {
    fn drop(&mut self) {
        if self.submitted_len > 0 {
            self.frames.truncate(self.submitted_len);
            let frames = std::mem::take(&mut self.frames);
            self.inner.send(WriterCommand::Append { stream: self.stream, frames });
        }
        if self.pending_truncation > 0 {
            self.inner.send(WriterCommand::Truncate {
                stream: self.stream,
                first_needed: self.pending_truncation,
            });
        }
        self.inner.shared.streams[self.stream as usize].has_handle.store(false, Ordering::Release);
    }
}
