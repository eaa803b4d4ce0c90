//! A server's end of a connection: bounds the time and memory that unfinished frames may take.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use futures_util::{Sink, Stream, StreamExt};
use tarpc::{ClientMessage, Response};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep},
};
use tokio_util::{
    codec::{Decoder, Encoder, Framed},
    sync::PollSemaphore,
};

use crate::{
    Connection,
    codec::{FrameError, Incoming, Outgoing, PREFIX_LEN, ServerCodec},
    limits::{FLUSH_THRESHOLD, FRAME_BUDGET, FRAME_TIMEOUT, LARGE_FRAME, READ_BUFFER_SIZE},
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
            let must_reserve = length > LARGE_FRAME && self.reservation.is_none();
            return Ok(must_reserve.then_some(Frame::Large(length)));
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
    /// The unreserved bytes of a [`FRAME_BUDGET`].
    budget: PollSemaphore,
    /// The time at which the incomplete frame in the read buffer was first seen.
    frame_start: Option<Instant>,
    /// Not reset for each frame, because most reads on a busy connection end inside a frame.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ServerTransport {
    pub(super) fn new(stream: Connection, codec: ServerCodec, budget: Arc<Semaphore>) -> Self {
        let codec = BudgetedCodec { codec, reservation: None };
        let mut framed = Framed::with_capacity(stream, codec, READ_BUFFER_SIZE);
        framed.set_backpressure_boundary(FLUSH_THRESHOLD);
        Self { framed, budget: PollSemaphore::new(budget), frame_start: None, timer: None }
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
            let bytes = length.min(FRAME_BUDGET) as u32;
            self.framed.codec_mut().reservation = ready!(self.budget.poll_acquire_many(cx, bytes));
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
        let due = *self.frame_start.get_or_insert_with(Instant::now) + FRAME_TIMEOUT;
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
            if timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            if Instant::now() >= due {
                return Poll::Ready(());
            }
            // The timer was set for an earlier frame.
            self.timer = None;
        }
    }
}

impl Stream for ServerTransport {
    type Item = Result<ClientMessage<Incoming>, FrameError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match self.poll_message(cx) {
            Poll::Ready(item) => {
                self.frame_start = None;
                Poll::Ready(item)
            }
            Poll::Pending => self.poll_frame_timeout(cx).map(|()| Some(Err(FrameError::TimedOut))),
        }
    }
}

impl Sink<Response<Outgoing>> for ServerTransport {
    type Error = FrameError;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_ready(cx)
    }

    fn start_send(
        mut self: Pin<&mut Self>,
        response: Response<Outgoing>,
    ) -> Result<(), FrameError> {
        Pin::new(&mut self.framed).start_send(response)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        Pin::new(&mut self.framed).poll_close(cx)
    }
}
