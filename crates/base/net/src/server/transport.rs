//! A server's end of a connection: bounds the time and memory that unfinished frames and unread
//! replies may take.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use futures_util::{Sink, Stream, StreamExt};
use tarpc::{ClientMessage, Response};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, Sleep, sleep},
};
use tokio_util::{
    codec::{Decoder, Encoder, Framed},
    sync::PollSemaphore,
};

use crate::{
    Connection,
    budget::{Charge, MessageBudget, Pool},
    codec::{FrameError, Incoming, Outgoing, PREFIX_LEN, ServerCodec},
    limits::{FLUSH_THRESHOLD, FRAME_TIMEOUT, LARGE_FRAME, READ_BUFFER_SIZE, STALL_TIMEOUT},
};

/// A codec that stops at the start of a large frame until memory is reserved for it.
struct BudgetedCodec {
    codec: ServerCodec,
    reservation: Option<OwnedSemaphorePermit>,
}

enum Frame {
    Complete(ClientMessage<Incoming>),
    /// A frame of this many bytes has begun, and needs a reservation.
    Large(usize),
}

impl Decoder for BudgetedCodec {
    type Item = Frame;
    type Error = FrameError;

    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(message) = self.codec.decode(src)? else {
            let length = src.first_chunk().map_or(0, |prefix| u32::from_be_bytes(*prefix) as usize);
            if length > LARGE_FRAME && self.reservation.is_none() {
                return Ok(Some(Frame::Large(length)));
            }
            return Ok(None);
        };

        if self.reservation.take().is_some() {
            // Free the large buffer, even if it holds the start of the next frame.
            let rest = std::mem::replace(src, BytesMut::with_capacity(READ_BUFFER_SIZE));
            src.extend_from_slice(&rest);
        }
        Ok(Some(Frame::Complete(message)))
    }

    fn decode_eof(&mut self, src: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        Ok(self.codec.decode_eof(src)?.map(Frame::Complete))
    }
}

impl Encoder<Response<Outgoing>> for BudgetedCodec {
    type Error = FrameError;

    fn encode(&mut self, reply: Response<Outgoing>, dst: &mut BytesMut) -> Result<(), FrameError> {
        self.codec.encode(reply, dst)
    }
}

/// The requests and replies of one connection.
pub(super) struct ServerTransport {
    framed: Framed<Connection, BudgetedCodec>,
    /// The budget for the frames of this caller.
    frames: MessageBudget,
    frame_pool: PollSemaphore,
    /// The permits for which a large frame waits. Asking for another number would lose its place.
    wanted_permits: Option<u32>,
    /// The time at which the incomplete frame in the read buffer was first seen.
    frame_start: Option<Instant>,
    /// Not reset for each frame, because most reads on a busy connection end inside a frame.
    timer: Option<Pin<Box<Sleep>>>,
    /// The budget for replies.
    replies: MessageBudget,
    /// The write buffer, if it is larger than [`READ_BUFFER_SIZE`].
    unwritten: Option<Charge>,
    read_stall: Stall,
    write_stall: Stall,
}

/// Notices a caller that makes no progress while others need its memory. A client that is paused in the
/// middle of a transfer would otherwise keep that memory for a long time.
#[derive(Default)]
struct Stall(Option<Period>);

/// A period in which a buffer has not changed.
struct Period {
    buffered_bytes: usize,
    /// The budget's count of refusals at the start of the period.
    refusals: u64,
    timer: Pin<Box<Sleep>>,
}

impl Stall {
    /// Becomes ready once `buffered_bytes` have not changed for [`STALL_TIMEOUT`], if others need the memory.
    /// They do if the count of `refusals` has grown in that time, or if the caller `blocks_frames`.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        buffered_bytes: usize,
        refusals: u64,
        blocks_frames: bool,
    ) -> Poll<()> {
        // A buffer that has changed shows progress, which ends the period.
        if self.0.as_ref().is_some_and(|period| period.buffered_bytes != buffered_bytes) {
            self.0 = None;
        }

        loop {
            let period = self.0.get_or_insert_with(|| Period {
                buffered_bytes,
                refusals,
                timer: Box::pin(sleep(STALL_TIMEOUT)),
            });
            ready!(period.timer.as_mut().poll(cx));
            if period.refusals != refusals || blocks_frames {
                return Poll::Ready(());
            }
            // Nobody has needed the memory, so the caller gets another period.
            self.0 = None;
        }
    }
}

impl ServerTransport {
    pub(super) fn new(
        stream: Connection,
        codec: ServerCodec,
        frames: MessageBudget,
        replies: MessageBudget,
    ) -> Self {
        let codec = BudgetedCodec { codec, reservation: None };
        let frame_pool = PollSemaphore::new(frames.frames());
        Self {
            framed: Framed::with_capacity(stream, codec, READ_BUFFER_SIZE),
            frames,
            frame_pool,
            wanted_permits: None,
            frame_start: None,
            timer: None,
            replies,
            unwritten: None,
            read_stall: Stall::default(),
            write_stall: Stall::default(),
        }
    }

    /// Reads the next message. A large frame reserves its whole length at once, because frames with
    /// partial reservations could wait for each other forever.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<<Self as Stream>::Item>> {
        loop {
            let length = match ready!(self.framed.poll_next_unpin(cx)?) {
                None => return Poll::Ready(None),
                Some(Frame::Complete(message)) => return Poll::Ready(Some(Ok(message))),
                Some(Frame::Large(length)) => length,
            };

            let permits =
                *self.wanted_permits.get_or_insert_with(|| self.frames.frame_permits(length));
            self.framed.codec_mut().reservation =
                ready!(self.frame_pool.poll_acquire_many(cx, permits));
            self.wanted_permits = None;

            let buffer = self.framed.read_buffer_mut();
            buffer.reserve(PREFIX_LEN + length - buffer.len());
        }
    }

    /// Becomes ready when the incomplete frame has exceeded [`FRAME_TIMEOUT`].
    fn poll_frame_timeout(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.framed.read_buffer().is_empty() {
            self.frame_start = None;
            return Poll::Pending;
        }

        let deadline = *self.frame_start.get_or_insert_with(Instant::now) + FRAME_TIMEOUT;
        loop {
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
            ready!(timer.as_mut().poll(cx));
            if Instant::now() >= deadline {
                return Poll::Ready(());
            }
            // The timer was set for an earlier frame.
            self.timer = None;
        }
    }

    /// Returns whether this connection has a place in the pool for frames, and that pool is used up.
    fn blocks_frames(&self) -> bool {
        let has_place = self.framed.codec().reservation.is_some() || self.wanted_permits.is_some();
        has_place && self.frame_pool.available_permits() == 0
    }
}

impl Stream for ServerTransport {
    type Item = Result<ClientMessage<Incoming>, FrameError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Poll::Ready(item) = self.poll_message(cx) {
            self.frame_start = None;
            self.read_stall = Stall::default();
            return Poll::Ready(item);
        }

        // A frame that waits for its reservation is not read, so its sender cannot make progress.
        if self.framed.codec().reservation.is_some() {
            let bytes = self.framed.read_buffer().len();
            let blocks_frames = self.blocks_frames();
            if self.read_stall.poll(cx, bytes, 0, blocks_frames).is_ready() {
                return Poll::Ready(Some(Err(FrameError::Stalled)));
            }
        }

        ready!(self.poll_frame_timeout(cx));
        Poll::Ready(Some(Err(FrameError::TimedOut)))
    }
}

impl Sink<Response<Outgoing>> for ServerTransport {
    type Error = FrameError;

    fn poll_ready(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        if self.framed.write_buffer().len() < FLUSH_THRESHOLD {
            return Poll::Ready(Ok(()));
        }
        self.poll_flush(cx)
    }

    fn start_send(
        mut self: Pin<&mut Self>,
        response: Response<Outgoing>,
    ) -> Result<(), FrameError> {
        Pin::new(&mut self.framed).start_send(response)?;
        let bytes = self.framed.write_buffer().len();
        if bytes > READ_BUFFER_SIZE {
            self.unwritten = Some(self.replies.charge(Pool::Replies, bytes));
        }
        Ok(())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        if Pin::new(&mut self.framed).poll_flush(cx)?.is_pending() {
            let bytes = self.framed.write_buffer().len();
            let refusals = self.replies.refusals();
            // Unwritten replies also stop the reading, perhaps in the middle of a frame.
            let blocks_frames = self.blocks_frames();
            ready!(self.write_stall.poll(cx, bytes, refusals, blocks_frames));
            return Poll::Ready(Err(FrameError::Stalled));
        }

        self.write_stall = Stall::default();
        if self.unwritten.take().is_some() {
            // An idle connection must not keep a large buffer.
            *self.framed.write_buffer_mut() = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_close(cx)
    }
}
