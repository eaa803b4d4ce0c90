//! How tarpc's messages become frames, and how a stranger's bytes are kept from doing harm.
//!
//! A frame is a length (4 bytes, big-endian, itself not counted) and that many bytes of
//! [`protocol::codec`]. The bytes are tarpc's own message types, with one difference on the way
//! in: tarpc adds a request's time left to the clock *while it decodes*, which panics for a time
//! no clock can hold. So requests are decoded into a mirror of its types that holds the time left
//! as a duration, cut to [`MAX_DEADLINE`], and only then become tarpc's.
//!
//! tarpc carries every service's messages as [`Outgoing`] and [`Incoming`], which hide their type.
//! So tarpc and the transport are compiled once, here, and a service adds only its serde code.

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

/// Bytes of a frame's length.
const HEADER_LEN: usize = 4;

/// Why a connection's bytes were not understood. Each of them ends that connection.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The stream itself broke.
    #[error("the stream broke: {0}")]
    Io(#[from] io::Error),
    /// The head of a frame announces more than is allowed.
    #[error("a frame of {announced} bytes was announced, the limit is {limit}")]
    Oversize {
        /// Bytes announced.
        announced: usize,
        /// Bytes allowed.
        limit: usize,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside a frame")]
    Truncated,
    /// A frame's bytes mean nothing.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A decoder panicked over a frame's bytes.
    #[error("a decoder panicked")]
    Panicked,
    /// A frame was begun and not finished in time.
    #[error("a frame was not finished in time")]
    TimedOut,
}

/// A serializable value of any type.
trait Encode: Send {
    fn encode(&self, limit: u64, into: &mut Vec<u8>) -> Result<(), Malformed>;
}

impl<T: Serialize + Send> Encode for T {
    fn encode(&self, limit: u64, into: &mut Vec<u8>) -> Result<(), Malformed> {
        codec::encode_into(self, limit, into)
    }
}

/// A future that keeps its result, so that a handler and its reply share one allocation.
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
        Ok(result.as_ref().map_err(ServerError::clone)?)
    }
}

/// A request or reply to send. It is serialized when its frame is written.
pub struct Outgoing(Pin<Box<dyn Message>>);

impl Outgoing {
    /// Hides the type of `message`.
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

    pub(crate) async fn reply(mut self) -> Result<Outgoing, ServerError> {
        self.0.as_mut().await;
        Ok(Outgoing(self.0))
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

impl RequestName for Incoming {
    fn name(&self) -> &str {
        "call"
    }
}

/// One end of a connection.
pub struct Codec<const IS_SERVER: bool>(Framer, Decode);

impl<const IS_SERVER: bool> Codec<IS_SERVER> {
    /// A codec for frames of at most `limit` bytes.
    #[must_use]
    pub fn new(limit: usize, decode: Decode) -> Self {
        Self(Framer::new(limit), decode)
    }
}

/// A server's end: requests in, answers out.
pub type ServerCodec = Codec<true>;

impl Decoder for ServerCodec {
    type Item = ClientMessage<Incoming>;
    type Error = FrameError;

    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Self::Item>, FrameError> {
        self.0.read_frame(src, |mut frame| match codec::decode_prefix(&mut frame)? {
            Header::Request { time_left, trace_context, id } => {
                let mut context = context_until(Instant::now() + time_left.min(MAX_DEADLINE));
                context.trace_context = trace_context;
                Ok(ClientMessage::Request(Request { context, id, message: self.1(frame)? }))
            }
            Header::Cancel { trace_context, request_id } => {
                codec::decode::<()>(frame, 0)?;
                Ok(ClientMessage::Cancel { trace_context, request_id })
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

    /// An answer too big for a frame becomes an error of its call: tarpc would end the whole
    /// connection, and with it every other call on it.
    fn encode(
        &mut self,
        response: Response<Outgoing>,
        into: &mut BytesMut,
    ) -> Result<(), FrameError> {
        let header = |message| Response { request_id: response.request_id, message };
        let written = response.message.and_then(|reply| {
            self.0.write_frame(&header(Ok(())), reply.0.body()?, into).map_err(|error| {
                let detail = format!("the answer does not fit a frame: {error}");
                ServerError::new(io::ErrorKind::InvalidData, detail)
            })
        });
        written.or_else(|error| self.0.write_frame(&header(Err(error)), &(), into))
    }
}

/// A client's end: requests out, answers in.
pub type ClientCodec = Codec<false>;

impl Decoder for ClientCodec {
    type Item = Response<Incoming>;
    type Error = FrameError;

    fn decode(&mut self, src: &mut BytesMut) -> Result<Option<Self::Item>, FrameError> {
        self.0.read_frame(src, |mut frame| {
            let Response { request_id, message } = codec::decode_prefix(&mut frame)?;
            let message = match message {
                Ok(()) => Ok(self.1(frame)?),
                Err(error) => Err(error),
            };
            Ok(Response { request_id, message })
        })
    }
}

impl Encoder<ClientMessage<Outgoing>> for ClientCodec {
    type Error = FrameError;

    /// A request too big for a frame is an error; tarpc fails that call and goes on.
    fn encode(
        &mut self,
        outgoing: ClientMessage<Outgoing>,
        into: &mut BytesMut,
    ) -> Result<(), FrameError> {
        match outgoing {
            ClientMessage::Request(Request { context, id, message }) => {
                let header = ClientMessage::Request(Request { context, id, message: () });
                self.0.write_frame(&header, message.0.body().map_err(io::Error::other)?, into)
            }
            ClientMessage::Cancel { trace_context, request_id } => self.0.write_frame(
                &ClientMessage::<()>::Cancel { trace_context, request_id },
                &(),
                into,
            ),
            _ => Err(FrameError::Io(io::ErrorKind::Unsupported.into())),
        }
    }
}

/// Frames of any content.
struct Framer {
    limit: usize,
    /// Encoded here first, since a length is written before what it measures. Kept from frame to
    /// frame.
    scratch: Vec<u8>,
}

impl Framer {
    fn new(limit: usize) -> Self {
        Self { limit, scratch: Vec::new() }
    }

    /// Adds a frame to `into`; adds nothing on error.
    fn write_frame(
        &mut self,
        header: &dyn Encode,
        body: &dyn Encode,
        into: &mut BytesMut,
    ) -> Result<(), FrameError> {
        self.scratch.clear();
        header.encode(self.limit as u64, &mut self.scratch)?;
        body.encode((self.limit - self.scratch.len()) as u64, &mut self.scratch)?;
        let needed = HEADER_LEN + self.scratch.len();
        into.reserve(needed); // Which also shows how much there was all along.
        if into.is_empty() && into.capacity() > 4 * FLUSH_THRESHOLD.max(needed) {
            *into = BytesMut::with_capacity(needed); // An earlier frame was big; this one is not.
        }
        into.put_u32(u32::try_from(self.scratch.len()).unwrap_or(u32::MAX));
        into.put_slice(&self.scratch);
        if self.scratch.capacity() > READ_BUFFER_SIZE {
            // A thousand connections that once sent something big must not hold on to it.
            self.scratch = Vec::new();
        }
        Ok(())
    }

    /// Takes the first frame out of `from`, if all of it is there.
    fn read_frame<T>(
        &self,
        src: &mut BytesMut,
        decode: impl FnOnce(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Option<T>, FrameError> {
        let Some(header) = src.first_chunk::<HEADER_LEN>() else { return Ok(None) };
        let length = u32::from_be_bytes(*header) as usize;
        if length > self.limit {
            return Err(FrameError::Oversize { announced: length, limit: self.limit });
        }
        let frame_len = HEADER_LEN + length;
        let Some(frame) = src.get(HEADER_LEN..frame_len) else {
            // Room grows with what really came, not with what a stranger announced.
            src.reserve((frame_len - src.len()).min(src.len().max(READ_BUFFER_SIZE)));
            return Ok(None);
        };
        let value = catch_unwind(AssertUnwindSafe(|| decode(frame)))
            .map_err(|_| FrameError::Panicked)??;
        src.advance(frame_len);
        if src.is_empty() && src.capacity() > 2 * READ_BUFFER_SIZE {
            *src = BytesMut::with_capacity(READ_BUFFER_SIZE);
        }
        Ok(Some(value))
    }
}

/// The fields of tarpc's [`ClientMessage`] that precede the request itself.
#[derive(Deserialize)]
enum Header {
    Request { time_left: Duration, trace_context: trace::Context, id: u64 },
    Cancel { trace_context: trace::Context, request_id: u64 },
}
