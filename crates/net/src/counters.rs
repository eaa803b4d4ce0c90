//! What happened to a server's connections, in numbers. One per server, never global: many nodes
//! live in one process.

use std::{
    collections::BTreeMap,
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use crate::{codec::FrameError, handshake::ConnectionRefusal, handshake::HandshakeError};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// What happened to a server's max_connections. Every closed serve_connection was closed for a
        /// reason that is counted server.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl Counters {
            /// All counters delay name, as they are now.
            #[must_use]
            pub fn snapshot(&self) -> BTreeMap<&'static str, u64> {
                BTreeMap::from([$((stringify!($name), self.$name.load(Relaxed)),)*])
            }
        }
    };
}

counters! {
    /// Connections taken from the listener.
    accepted,
    /// Connections open now, those that are just being refused included.
    open,
    /// Connections whose service ended without complaint.
    closed,
    /// Accepts that failed.
    accept_errors,
    /// Dropped unheard: even those who refuse were busy.
    dropped,
    /// Refused: of another cluster.
    refused_cluster,
    /// Refused: of another version.
    refused_version,
    /// Refused: asked for what is not served.
    refused_service,
    /// Refused: too many connections.
    refused_too_many,
    /// Refused: not a member.
    refused_member,
    /// Did not begin as one of ours.
    foreign,
    /// The greeting was malformed or the stream ended in it.
    bad_hello,
    /// The greeting did not come in time.
    slow_hello,
    /// A frame meant nothing.
    malformed,
    /// A frame announced more than its limit.
    oversize,
    /// The stream ended inside a frame.
    truncated,
    /// A frame was not finished in time.
    slow_frame,
    /// The stream broke.
    broken,
    /// A decoder panicked over a frame; the bytes are hostile or a message type has a bug.
    decoder_panics,
    /// A handler or another part of a connection's task panicked. Always a bug of ours.
    panics,
}

impl Counters {
    pub(crate) fn increment(counter: &AtomicU64) {
        counter.fetch_add(1, Relaxed);
    }

    pub(crate) fn record_refusal(&self, refusal: &ConnectionRefusal) {
        Self::increment(match refusal {
            ConnectionRefusal::WrongCluster { .. } => &self.refused_cluster,
            ConnectionRefusal::WrongVersion { .. } => &self.refused_version,
            ConnectionRefusal::UnknownService => &self.refused_service,
            ConnectionRefusal::TooManyConnections => &self.refused_too_many,
            ConnectionRefusal::NotAMember => &self.refused_member,
        });
    }

    pub(crate) fn record_handshake_error(&self, error: &HandshakeError) {
        match error {
            HandshakeError::Io(e) if e.kind() != io::ErrorKind::UnexpectedEof => {
                Self::increment(&self.broken);
            }
            HandshakeError::Io(_) | HandshakeError::Malformed => Self::increment(&self.bad_hello),
            HandshakeError::UnexpectedPeer => Self::increment(&self.foreign),
            HandshakeError::VersionMismatch { version } => {
                self.record_refusal(&ConnectionRefusal::WrongVersion { expected: *version });
            }
            HandshakeError::Refused(refusal) => self.record_refusal(refusal),
        }
    }

    pub(crate) fn record_close(&self, outcome: Result<&(), &FrameError>) {
        Self::increment(match outcome {
            Ok(()) => &self.closed,
            Err(FrameError::Io(_)) => &self.broken,
            Err(FrameError::Oversize { .. }) => &self.oversize,
            Err(FrameError::Truncated) => &self.truncated,
            Err(FrameError::Malformed(_)) => &self.malformed,
            Err(FrameError::Panicked) => &self.decoder_panics,
            Err(FrameError::TimedOut) => &self.slow_frame,
        });
    }
}
