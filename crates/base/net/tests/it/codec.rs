//! The codec's use of memory, and a decoder that panics.

use std::{assert_matches, time::Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use net::{
    codec::{ClientCodec, FrameError, Incoming, Outgoing, ServerCodec},
    context_until,
    limits::{FLUSH_THRESHOLD, MAX_PEER_FRAME, READ_BUFFER_SIZE},
};
use tarpc::{ClientMessage, Request};
use tokio_util::codec::{Decoder, Encoder};

/// Returns a request with a deterministic encoding: no remaining time.
pub fn request(message: impl Into<Bytes>) -> ClientMessage<Outgoing> {
    let context = context_until(Instant::now());
    ClientMessage::Request(Request { context, id: 300, message: Outgoing::new(message.into()) })
}

pub fn client() -> ClientCodec {
    ClientCodec::new(MAX_PEER_FRAME, Incoming::decode::<Bytes>)
}

pub fn server() -> ServerCodec {
    ServerCodec::new(MAX_PEER_FRAME, Incoming::decode::<Bytes>)
}

#[test]
fn length_prefix_alone_allocates_no_memory() {
    let mut bytes = BytesMut::with_capacity(READ_BUFFER_SIZE);
    bytes.put_u32(MAX_PEER_FRAME as u32);
    assert_matches!(server().decode(&mut bytes), Ok(None));
    assert!(bytes.capacity() <= 4 * READ_BUFFER_SIZE, "{}", bytes.capacity());
}

#[test]
fn write_buffer_shrinks_after_large_frame() {
    let mut codec = client();
    let mut bytes = BytesMut::new();
    codec.encode(request(vec![7; 1 << 20]), &mut bytes).unwrap();
    bytes.advance(bytes.len());
    codec.encode(request("small"), &mut bytes).unwrap();
    assert!(bytes.capacity() <= 4 * FLUSH_THRESHOLD);
}

#[test]
fn decoder_panic_becomes_frame_error() {
    let mut bytes = BytesMut::new();
    client().encode(request(""), &mut bytes).unwrap();
    let received = ServerCodec::new(1024, |_| panic!("on purpose")).decode(&mut bytes);
    assert_matches!(received, Err(FrameError::Panicked));
}
