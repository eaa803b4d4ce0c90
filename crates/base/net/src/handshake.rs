//! The handshake, in which both ends of a new connection identify themselves.
//!
//! ```text
//!   magic (8) | oldest version (2) | newest version (2) | length (2) | payload      big-endian
//! ```
//!
//! Each side sends the range of wire versions that it supports, and both use the newest version that is
//! in both ranges. The header and the [`Hello`] precede that agreement, so they never change.
//!
//! Between two nodes, each range begins at that node's [`ClusterVersion`]. So a node of an older release
//! is refused once the version has risen, while a client of that release is still served.
//!
//! A connection that does not start with the magic bytes is closed without a reply, unless it starts
//! like TLS: a reply then shows the caller that this side does not use it.

use std::{collections::BTreeMap, fmt, io};

use protocol::{ClusterId, ClusterVersion, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    Addr, Denied,
    limits::{MAX_HELLO_FRAME, MAX_SERVICE_NAME},
};

/// The first bytes of every connection.
pub const MAGIC: [u8; 8] = *b"SYNODnet";

/// The wire versions that this build supports.
pub const VERSIONS: VersionRange = VersionRange::since(ClusterVersion::V1);

/// The service name with which a caller asks only for a node's [`NodeInfo`]. The node replies to
/// any caller, even one from another cluster, and then closes the connection.
pub const INFO_SERVICE: &str = "info";

/// The size of magic, versions and length in bytes.
const HEADER_LEN: usize = 14;

/// The first bytes of a TLS alert and of a TLS handshake.
const TLS_RECORDS: [[u8; 2]; 2] = [[21, 3], [22, 3]];

/// An inclusive range of wire versions. It is displayed as `1-2`, or as `1` if it has only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The oldest supported version.
    pub oldest: u16,
    /// The newest supported version.
    pub newest: u16,
}

impl VersionRange {
    /// Returns the versions from `oldest` to the newest that this build supports.
    #[must_use]
    pub const fn since(oldest: ClusterVersion) -> Self {
        Self { oldest: oldest.0, newest: ClusterVersion::NEWEST.0 }
    }

    /// Returns the newest version that is in both ranges.
    #[must_use]
    pub fn agree(self, other: Self) -> Option<u16> {
        let oldest = self.oldest.max(other.oldest);
        let newest = self.newest.min(other.newest);
        (oldest <= newest).then_some(newest)
    }
}

impl Default for VersionRange {
    fn default() -> Self {
        VERSIONS
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "{}", self.oldest)
        } else {
            write!(f, "{}-{}", self.oldest, self.newest)
        }
    }
}

/// The first message from the connecting side.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The caller's cluster, or `None` if it has not learned one yet.
    pub cluster: Option<ClusterId>,
    /// The connecting node, or `None` for a client.
    pub node: Option<NodeId>,
    /// The name of the requested service.
    pub service: String,
    /// The caller's wire versions. They are sent in the header.
    #[serde(skip)]
    pub versions: VersionRange,
}

/// A server's description of itself, sent when it accepts a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The server's node id.
    pub node: NodeId,
    /// The server's cluster, or `None` while the server is new.
    pub cluster: Option<ClusterId>,
    /// The addresses at which the server reaches the present members of its groups, except itself.
    pub addrs: BTreeMap<NodeId, Addr>,
    /// The names of the server's services, which tell a client what kind of node it has reached.
    pub services: Vec<String>,
    /// The wire versions that the server offers to this caller. They are sent in the header.
    #[serde(skip)]
    pub versions: VersionRange,
}

/// The reason why a server refused a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ConnectionRefusal {
    /// The server belongs to another cluster.
    #[error("the server belongs to another cluster ({expected})")]
    WrongCluster {
        /// The server's cluster id.
        expected: ClusterId,
    },
    /// The server supports none of the caller's wire versions.
    #[error(
        "the server has wire version {expected} and this program {VERSIONS}: upgrade the older one"
    )]
    WrongVersion {
        /// The server's versions.
        expected: VersionRange,
    },
    /// The server has no service with the requested name.
    #[error("the server does not provide this service")]
    UnknownService,
    /// The service accepts only nodes, or only certain ones, and the caller is not one.
    #[error("the caller is not a member of the server's group")]
    NotAMember,
    /// The server has no cluster id yet.
    #[error("the server is new and waits for {missing}")]
    NotFounded {
        /// A node that the server waits for, and why.
        missing: String,
    },
    /// The caller names a node id, and lacks the role of a node.
    #[error(transparent)]
    Denied(Denied),
}

/// An error from the handshake.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The stream failed or ended.
    #[error("{0}")]
    Io(#[source] io::Error),
    /// TLS has refused a certificate, or the other side does not use it. The text has the next step.
    #[error("{0}")]
    Tls(String),
    /// The other side uses TLS, and this side does not.
    #[error("the other side uses TLS: use certificates on both sides")]
    UnexpectedTls,
    /// The other side does not use this protocol.
    #[error("the other side is not a Synod node or client")]
    BadMagic,
    /// The address belongs to a node with another id.
    #[error("the node there is {found}, not {expected}")]
    WrongNode {
        /// The node that the caller wanted to reach.
        expected: NodeId,
        /// The node that replied.
        found: NodeId,
    },
    /// The payload is too long or cannot be decoded.
    #[error("malformed handshake")]
    Malformed,
    /// The other side supports none of this side's wire versions.
    #[error(
        "the other side has wire version {versions} and this one {VERSIONS}: upgrade the older one"
    )]
    VersionMismatch {
        /// The other side's versions.
        versions: VersionRange,
    },
    /// The server refused the connection.
    #[error("refused: {0}")]
    Refused(ConnectionRefusal),
}

impl HandshakeError {
    /// Returns whether the certificates of the two sides do not fit, or only one side has any.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(
            self,
            Self::Tls(_) | Self::UnexpectedTls | Self::Refused(ConnectionRefusal::Denied(_))
        )
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        // A firewall's refusal has the same kind, but comes with an error number.
        match (error.kind(), error.raw_os_error()) {
            (io::ErrorKind::PermissionDenied, None) => Self::Tls(error.to_string()),
            _ => Self::Io(error),
        }
    }
}

/// The server's reply to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum HelloReply {
    Accepted(NodeInfo),
    Refused(ConnectionRefusal),
}

/// Sends `hello` and returns the server's reply. The caller must apply a timeout.
///
/// # Errors
///
/// If the stream fails, the reply is invalid, or the server refuses the connection.
pub async fn client_handshake<S>(stream: &mut S, hello: &Hello) -> Result<NodeInfo, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin + ?Sized,
{
    write_frame(stream, hello.versions, hello).await?;
    match read_frame(stream, hello.versions).await {
        Ok((versions, HelloReply::Accepted(info))) => Ok(NodeInfo { versions, ..info }),
        Ok((_, HelloReply::Refused(refusal))) => Err(HandshakeError::Refused(refusal)),
        Err(HandshakeError::VersionMismatch { versions }) => {
            Err(HandshakeError::Refused(ConnectionRefusal::WrongVersion { expected: versions }))
        }
        Err(error) => Err(error),
    }
}

/// Reads the client's [`Hello`]. The caller must apply a timeout.
///
/// # Errors
///
/// If the stream fails or the message is invalid.
pub async fn read_hello<S: AsyncRead + Unpin + ?Sized>(
    stream: &mut S,
) -> Result<Hello, HandshakeError> {
    let (versions, hello): (_, Hello) = read_frame(stream, VERSIONS).await?;
    if hello.service.len() > MAX_SERVICE_NAME {
        return Err(HandshakeError::Malformed);
    }
    Ok(Hello { versions, ..hello })
}

/// Completes the server's side of the handshake by sending its [`NodeInfo`] or a refusal.
///
/// # Errors
///
/// If the stream fails.
pub async fn write_reply<S>(
    stream: &mut S,
    result: Result<NodeInfo, ConnectionRefusal>,
) -> Result<(), HandshakeError>
where
    S: AsyncWrite + Unpin + ?Sized,
{
    let (versions, reply) = match result {
        Ok(info) => (info.versions, HelloReply::Accepted(info)),
        Err(refusal @ ConnectionRefusal::WrongVersion { expected }) => {
            (expected, HelloReply::Refused(refusal))
        }
        Err(refusal) => (VERSIONS, HelloReply::Refused(refusal)),
    };
    write_frame(stream, versions, &reply).await
}

async fn write_frame<S, T>(
    stream: &mut S,
    versions: VersionRange,
    value: &T,
) -> Result<(), HandshakeError>
where
    S: AsyncWrite + Unpin + ?Sized,
    T: Serialize,
{
    let payload = protocol::codec::encode(value, MAX_HELLO_FRAME as u64)
        .map_err(|_| HandshakeError::Malformed)?;
    let length = u16::try_from(payload.len()).map_err(|_| HandshakeError::Malformed)?;

    let mut frame = Vec::with_capacity(HEADER_LEN + payload.len());
    frame.extend_from_slice(&MAGIC);
    frame.extend_from_slice(&versions.oldest.to_be_bytes());
    frame.extend_from_slice(&versions.newest.to_be_bytes());
    frame.extend_from_slice(&length.to_be_bytes());
    frame.extend_from_slice(&payload);

    stream.write_all(&frame).await?;
    stream.flush().await?;
    Ok(())
}

/// Reads exactly one handshake frame, whose versions must overlap `own`. Unbuffered, because the
/// following bytes belong to the service.
async fn read_frame<S, T>(
    stream: &mut S,
    own: VersionRange,
) -> Result<(VersionRange, T), HandshakeError>
where
    S: AsyncRead + Unpin + ?Sized,
    T: DeserializeOwned,
{
    let mut magic = [0; MAGIC.len()];
    // A TLS alert is shorter than the magic bytes.
    let (start, rest) = magic.split_at_mut(TLS_RECORDS[0].len());
    stream.read_exact(start).await?;
    if TLS_RECORDS.iter().any(|record| record == start) {
        return Err(HandshakeError::UnexpectedTls);
    }
    stream.read_exact(rest).await?;
    if magic != MAGIC {
        return Err(HandshakeError::BadMagic);
    }

    let versions =
        VersionRange { oldest: stream.read_u16().await?, newest: stream.read_u16().await? };
    let length = usize::from(stream.read_u16().await?);
    if length > MAX_HELLO_FRAME {
        return Err(HandshakeError::Malformed);
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;

    if own.agree(versions).is_none() {
        return Err(HandshakeError::VersionMismatch { versions });
    }
    let value = protocol::codec::decode(&payload, MAX_HELLO_FRAME as u64);
    Ok((versions, value.map_err(|_| HandshakeError::Malformed)?))
}
