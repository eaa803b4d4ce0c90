//! Encodes tarpc messages as frames, and decodes frames from untrusted input.
//!
//! A frame is a 4-byte big-endian payload length, followed by a tarpc message in
//! [`protocol::codec`] format.
//!
//! Requests do not use tarpc's header, which has an unused trace context and whose deserializer
//! panics if the remaining time overflows the clock. The server clamps that time to
//! [`MAX_DEADLINE`].
//!
//! The messages of all services are type-erased as [`Outgoing`] and [`Incoming`], so tarpc and the
//! transport are compiled only once.

use std::{
    any::Any,
    future::Pending,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    time::{Duration, Instant},
};

use bytes::{Buf, BufMut, BytesMut};
use futures_util::future::MaybeDone;
use protocol::codec::{self, Malformed};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tarpc::{ClientMessage, Request, RequestName, Response, ServerError, trace};
use tokio_util::codec::{Decoder, Encoder};

use crate::{
    limits::{FLUSH_THRESHOLD, MAX_DEADLINE, READ_BUFFER_SIZE},
    rpc::context_until,
};

/// The start of the error that a server sends in place of an oversized reply.
pub(crate) const REPLY_TOO_LARGE: &str = "the reply does not fit a frame";

/// The size of the length prefix in bytes.
pub(crate) const PREFIX_LEN: usize = 4;

/// An error from reading or writing a frame. A read error closes the connection.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The underlying stream failed.
    #[error("I/O error: {0}")]
    Io(#[from] io::Error),
    /// The length prefix exceeds the limit.
    #[error("frame length {announced} exceeds the limit of {limit} bytes")]
    Oversize {
        /// The value of the length prefix.
        announced: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside a frame")]
    Truncated,
    /// The payload could not be encoded or decoded.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Deserializing the payload panicked.
    #[error("a decoder panicked")]
    Panicked,
    /// A frame was still incomplete [`FRAME_TIMEOUT`](crate::limits::FRAME_TIMEOUT) after its first
    /// byte.
    #[error("timed out waiting for the rest of a frame")]
    TimedOut,
    /// The caller has made no progress for [`STALL_TIMEOUT`](crate::limits::STALL_TIMEOUT), while others
    /// needed its memory.
    #[error("the caller has stalled, and its memory is needed")]
    Stalled,
}

/// A serializable value of any type.
trait Encode: Send {
    fn encode(&self, limit: u64, dst: &mut BytesMut) -> Result<(), Malformed>;
}

impl<T: Serialize + Send> Encode for T {
    fn encode(&self, limit: u64, dst: &mut BytesMut) -> Result<(), Malformed> {
        codec::encode_into(self, limit, &mut Appender(dst))
    }
}

/// Like `BufMut::writer`, but cheaper for the many short writes of a serializer.
struct Appender<'a>(&'a mut BytesMut);

impl io::Write for Appender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An outgoing message, or the handler that will produce it. The future stores its own result, so
/// that a handler and its reply share one allocation.
trait Message: Future<Output = ()> + Send {
    fn body(&self) -> Result<&dyn Encode, ServerError>;
}

impl<T, F> Message for MaybeDone<F>
where
    T: Serialize + Send + 'static,
    F: Future<Output = Result<T, ServerError>> + Send,
{
    fn body(&self) -> Result<&dyn Encode, ServerError> {
        let Self::Done(result) = self else { unreachable!("only finished messages are sent") };
        match result {
            Ok(body) => Ok(body),
            Err(error) => Err(error.clone()),
        }
    }
}

/// A request or reply to send. It is serialized when its frame is written.
pub struct Outgoing(Pin<Box<dyn Message>>);

impl Outgoing {
    /// Erases the type of `message`.
    pub fn new(message: impl Serialize + Send + 'static) -> Self {
        Self(Box::pin(MaybeDone::<Pending<_>>::Done(Ok(message))))
    }
}

/// The running handler of one request.
pub(crate) struct Handler(Pin<Box<dyn Message>>);

impl Handler {
    pub(crate) fn new<R: Serialize + Send + 'static>(
        reply: impl Future<Output = Result<R, ServerError>> + Send + 'static,
    ) -> Self {
        Self(Box::pin(MaybeDone::Future(reply)))
    }

    pub(crate) async fn reply(mut self, request_id: u64) -> Response<Outgoing> {
        self.0.as_mut().await;
        Response { request_id, message: Ok(Outgoing(self.0)) }
    }
}

impl RequestName for Outgoing {
    fn name(&self) -> &str {
        "call"
    }
}

/// A received request or reply, already deserialized.
#[derive(Debug)]
pub struct Incoming(Box<dyn Any + Send>);

impl RequestName for Incoming {
    fn name(&self) -> &str {
        "call"
    }
}

/// [`Incoming::decode`] for the type that a connection receives.
pub type Decode = fn(&[u8]) -> Result<Incoming, Malformed>;

impl Incoming {
    /// Deserializes a `T`.
    ///
    /// # Errors
    ///
    /// If the bytes are not exactly one `T`.
    pub fn decode<T: DeserializeOwned + Send + 'static>(bytes: &[u8]) -> Result<Self, Malformed> {
        Ok(Self(Box::new(codec::decode::<T>(bytes, bytes.len() as u64)?)))
    }

    pub(crate) fn downcast<T: 'static>(self) -> T {
        *self.0.downcast().expect("the connection decodes this type")
    }
}

/// The codec for one end of a connection. Use it as [`ServerCodec`] or [`ClientCodec`].
pub struct FrameCodec<const IS_SERVER: bool> {
    framer: Framer,
    decode_body: Decode,
}

impl<const IS_SERVER: bool> FrameCodec<IS_SERVER> {
    /// Creates a codec for frames of at most `limit` bytes.
    #[must_use]
    pub fn new(limit: usize, decode: Decode) -> Self {
        Self { framer: Framer::new(limit), decode_body: decode }
    }
}

/// Decodes requests and encodes replies.
pub type ServerCodec = FrameCodec<true>;

impl Decoder for ServerCodec {
    type Item = ClientMessage<Incoming>;
    type Error = FrameError;

    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Self::Item>, FrameError> {
        self.framer.read_frame(src, |mut frame| match codec::decode_prefix(&mut frame)? {
            Header::Request { time_left, id } => {
                let context = context_until(Instant::now() + time_left.min(MAX_DEADLINE));
                let message = (self.decode_body)(frame)?;
                Ok(ClientMessage::Request(Request { context, id, message }))
            }
            Header::Cancel { request_id } => {
                // Rejects trailing bytes.
                codec::decode::<()>(frame, 0)?;
                Ok(ClientMessage::Cancel { trace_context: trace::Context::default(), request_id })
            }
        })
    }

    fn decode_eof(&mut self, src: &mut BytesMut) -> Result<Option<Self::Item>, FrameError> {
        match self.decode(src)? {
            None if !src.is_empty() => Err(FrameError::Truncated),
            frame => Ok(frame),
        }
    }
}

impl Encoder<Response<Outgoing>> for ServerCodec {
    type Error = FrameError;

    /// Replaces an oversized reply with an error reply. Returning an error here would make tarpc
    /// close the connection and fail all of its calls.
    fn encode(
        &mut self,
        response: Response<Outgoing>,
        dst: &mut BytesMut,
    ) -> Result<(), FrameError> {
        let header = |message| Response { request_id: response.request_id, message };
        let written = response.message.and_then(|reply| {
            let body = reply.0.body()?;
            self.framer.write_frame(&header(Ok(())), body, dst).map_err(|error| {
                ServerError::new(io::ErrorKind::InvalidData, format!("{REPLY_TOO_LARGE}: {error}"))
            })
        });

        // The error of a handler, or of an oversized reply, travels in a header without a body.
        match written {
            Ok(()) => Ok(()),
            Err(error) => self.framer.write_frame(&header(Err(error)), &(), dst),
        }
    }
}

/// Encodes requests and decodes replies.
pub type ClientCodec = FrameCodec<false>;

impl Decoder for ClientCodec {
    type Item = Response<Incoming>;
    type Error = FrameError;

    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Self::Item>, FrameError> {
        self.framer.read_frame(src, |mut frame| {
            let Response { request_id, message } = codec::decode_prefix(&mut frame)?;
            let message = match message {
                Ok(()) => Ok((self.decode_body)(frame)?),
                Err(error) => Err(error),
            };
            Ok(Response { request_id, message })
        })
    }
}

impl Encoder<ClientMessage<Outgoing>> for ClientCodec {
    type Error = FrameError;

    /// Returns an error for an oversized request. tarpc then fails only that call.
    fn encode(
        &mut self,
        outgoing: ClientMessage<Outgoing>,
        dst: &mut BytesMut,
    ) -> Result<(), FrameError> {
        match outgoing {
            ClientMessage::Request(Request { context, id, message }) => {
                let time_left = context.deadline.saturating_duration_since(Instant::now());
                let header = Header::Request { time_left, id };
                let body = message.0.body().map_err(io::Error::other)?;
                self.framer.write_frame(&header, body, dst)
            }
            ClientMessage::Cancel { request_id, .. } => {
                self.framer.write_frame(&Header::Cancel { request_id }, &(), dst)
            }
            _ => Err(FrameError::Io(io::ErrorKind::Unsupported.into())),
        }
    }
}

/// Length-prefixed framing.
struct Framer {
    limit: usize,
}

impl Framer {
    fn new(limit: usize) -> Self {
        Self { limit }
    }

    /// Appends a frame to `dst`. Appends nothing on error.
    fn write_frame(
        &self,
        header: &dyn Encode,
        body: &dyn Encode,
        dst: &mut BytesMut,
    ) -> Result<(), FrameError> {
        let start = dst.len();
        dst.put_u32(0); // The length is filled in below.
        let payload_start = dst.len();
        if let Err(error) = self.write_payload(header, body, dst) {
            dst.truncate(start);
            return Err(error.into());
        }

        let length = u32::try_from(dst.len() - payload_start).unwrap_or(u32::MAX);
        dst[start..payload_start].copy_from_slice(&length.to_be_bytes());

        // Shrink the buffer after an earlier large frame.
        if start == 0 && dst.capacity() > 4 * FLUSH_THRESHOLD.max(dst.len()) {
            *dst = BytesMut::from(&dst[..]);
        }
        Ok(())
    }

    /// Appends `header` and `body` to `dst`. Fails if together they exceed the limit.
    fn write_payload(
        &self,
        header: &dyn Encode,
        body: &dyn Encode,
        dst: &mut BytesMut,
    ) -> Result<(), Malformed> {
        let start = dst.len();
        header.encode(self.limit as u64, dst)?;
        let header_len = dst.len() - start;
        body.encode((self.limit - header_len) as u64, dst)
    }

    /// Removes and decodes the first frame of `src`, if it is complete.
    fn read_frame<T>(
        &self,
        src: &mut BytesMut,
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, FrameError> {
        let Some(prefix) = src.first_chunk::<PREFIX_LEN>() else { return Ok(None) };
        let length = u32::from_be_bytes(*prefix) as usize;
        if length > self.limit {
            return Err(FrameError::Oversize { announced: length, limit: self.limit });
        }

        let frame_len = PREFIX_LEN + length;
        let Some(frame) = src.get(PREFIX_LEN..frame_len) else {
            // Grow with the bytes received, because the length prefix is untrusted.
            let missing = frame_len - src.len();
            let max_growth = src.len().max(READ_BUFFER_SIZE);
            src.reserve(missing.min(max_growth));
            return Ok(None);
        };

        let value = catch_unwind(AssertUnwindSafe(|| decode(frame)))
            .map_err(|_| FrameError::Panicked)??;
        src.advance(frame_len);

        // Shrink the buffer after a large frame.
        if src.is_empty() && src.capacity() > 2 * READ_BUFFER_SIZE {
            *src = BytesMut::with_capacity(READ_BUFFER_SIZE);
        }
        Ok(Some(value))
    }
}

/// The wire form of tarpc's [`ClientMessage`], without the request itself.
#[derive(Serialize, Deserialize)]
enum Header {
    Request { time_left: Duration, id: u64 },
    Cancel { request_id: u64 },
}
