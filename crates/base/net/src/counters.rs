//! Connection statistics. They are kept per server, because one process may run many nodes.

use std::{
    collections::BTreeMap,
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{
    codec::FrameError,
    handshake::{ConnectionRefusal, HandshakeError},
};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The connection statistics of a server, including the reason for each closed connection.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl Counters {
            /// Returns the current value of each counter by name.
            #[must_use]
            pub fn snapshot(&self) -> BTreeMap<&'static str, u64> {
                BTreeMap::from([$((stringify!($name), self.$name.load(Relaxed)),)*])
            }
        }
    };
}

counters! {
    /// Connections accepted from the listener.
    accepted,
    /// Connections currently open, including those that are being refused.
    open,
    /// Connections that ended without an error.
    closed,
    /// Failed `accept` calls.
    accept_errors,
    /// Closed: evicted in favor of a new connection.
    evicted,
    /// Closed: the client sent no request for a long time.
    idle,
    /// Refused: wrong cluster id, or this node's group is not founded yet.
    refused_cluster,
    /// Refused: wrong protocol version.
    refused_version,
    /// Refused: unknown service.
    refused_service,
    /// Refused: not a member.
    refused_member,
    /// Refused: a certificate was missing or invalid, or lacked the role.
    refused_certificate,
    /// Closed: the stream did not start with the magic bytes.
    bad_magic,
    /// Closed: the handshake was malformed or truncated.
    bad_hello,
    /// Closed: the handshake timed out.
    slow_hello,
    /// Closed: a frame could not be decoded.
    malformed,
    /// Closed: a length prefix exceeded the limit.
    oversize,
    /// Closed: the stream ended inside a frame.
    truncated,
    /// Closed: a partly received frame timed out.
    slow_frame,
    /// Closed: the caller made no progress, and its memory was needed.
    stalled,
    /// Closed: an I/O error occurred.
    io_errors,
    /// Closed: a decoder panicked, because of malicious input or a bug in a message type.
    decoder_panics,
    /// Closed: a handler or another part of the connection's task panicked. Always a bug.
    panics,
}

impl Counters {
    pub(crate) fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_refusal(&self, refusal: &ConnectionRefusal) {
        Self::increment(match refusal {
            ConnectionRefusal::WrongCluster { .. } | ConnectionRefusal::NotFounded { .. } => {
                &self.refused_cluster
            }
            ConnectionRefusal::WrongVersion { .. } => &self.refused_version,
            ConnectionRefusal::UnknownService => &self.refused_service,
            ConnectionRefusal::NotAMember => &self.refused_member,
            ConnectionRefusal::Denied(_) => &self.refused_certificate,
        });
    }

    pub(crate) fn record_handshake_error(&self, error: &HandshakeError) {
        match error {
            HandshakeError::Io(cause) if cause.kind() != io::ErrorKind::UnexpectedEof => {
                Self::increment(&self.io_errors);
            }
            HandshakeError::Io(_)
            | HandshakeError::Malformed
            | HandshakeError::WrongNode { .. } => Self::increment(&self.bad_hello),
            HandshakeError::BadMagic | HandshakeError::UnexpectedTls => {
                Self::increment(&self.bad_magic);
            }
            HandshakeError::Tls(_) => Self::increment(&self.refused_certificate),
            HandshakeError::VersionMismatch { versions } => {
                self.record_refusal(&ConnectionRefusal::WrongVersion { expected: *versions });
            }
            HandshakeError::Refused(refusal) => self.record_refusal(refusal),
        }
    }

    pub(crate) fn record_close(&self, outcome: Result<&(), &FrameError>) {
        Self::increment(match outcome {
            Ok(()) => &self.closed,
            Err(FrameError::Io(_)) => &self.io_errors,
            Err(FrameError::Oversize { .. }) => &self.oversize,
            Err(FrameError::Truncated) => &self.truncated,
            Err(FrameError::Malformed(_)) => &self.malformed,
            Err(FrameError::Panicked) => &self.decoder_panics,
            Err(FrameError::TimedOut) => &self.slow_frame,
            Err(FrameError::Stalled) => &self.stalled,
        });
    }
}
