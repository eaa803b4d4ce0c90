//! The messages that a program carries between its nodes.

use std::io::{self, Read, Write};

use bytes::Bytes;
use protocol::{NodeId, codec};
use serde::{Deserialize, Serialize};

use crate::{
    Slot,
    agreement::GroupIdentity,
    core::{PeerRequest, Reply, Request},
    library::error::invalid_data,
    snapshot::{Chunk, ChunkRequest},
};

/// The version of the encoding of [`Message`], including the core's requests and replies.
const VERSION: u8 = 5;

/// A message from one node to another.
///
/// The transport may deliver it late, out of order, twice or never, but must not alter it. Nodes
/// trust [`from`](Self::from), so the transport must authenticate the sender.
///
/// Pass it on as it is, encode it with serde, or use the methods below.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Message {
    version: Version,
    from: NodeId,
    to: NodeId,
    /// The sender's group, once it has a membership.
    pub(crate) group: Option<GroupIdentity>,
    /// In a probe, the sender's address. A removed node learns of its removal from the reply, and no
    /// membership lists it any longer.
    pub(crate) reply_to: Option<String>,
    /// Boxed, because an [`Event`](crate::Event) is as large as its largest variant, and is moved several
    /// times for each command.
    pub(crate) body: Box<Body>,
}

/// The content of a [`Message`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    /// A call from one core to another.
    Request(UniqueId, Request),
    /// The reply to the call with this id.
    Reply(UniqueId, Reply),
    /// A step of the transfer of a snapshot.
    Snapshot(Transfer),
}

/// A part of a snapshot. Chunks come in order and without gaps.
///
/// A transfer may be abandoned at any point, so leave the state unchanged until the last chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotChunk {
    /// The group. Save it with the snapshot and the index, as an [`Applied`](crate::Applied).
    pub group: GroupIdentity,
    /// The index of the last command in the snapshot.
    pub index: u64,
    /// The offset of `data` in the snapshot, in bytes. At 0, discard all earlier chunks.
    pub offset: u64,
    /// At most 256 KiB. It is empty only if the whole snapshot is.
    pub data: Bytes,
    /// Whether this chunk completes the snapshot.
    pub is_last: bool,
}

/// The messages that transfer a snapshot, in the order of their use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Transfer {
    /// Asks for a snapshot that covers more than the slots below `beyond`.
    Wanted {
        beyond: Slot,
    },
    /// The program has supplied this snapshot. `None` refers the peer to another node.
    Offer(Option<Tag>),
    Request(UniqueId, ChunkRequest<Tag>),
    Chunk(Chunk<Tag>),
    /// The download of this snapshot cannot continue.
    Gone {
        tag: Tag,
        reason: String,
    },
    /// The receiver's program cannot use this snapshot.
    Refused {
        tag: Tag,
        reason: String,
    },
    /// The sender holds its log for the receiver, and asks how far the receiver has come.
    AskProgress,
    /// The receiver has all slots below this one.
    Progress(Slot),
    /// The sender's log has grown by `max_held_bytes`, which has ended the hold.
    HoldExceeded {
        max_held_bytes: u64,
    },
}

/// Names one call of `send_snapshot`, because two snapshots with one index may differ in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tag {
    pub(crate) index: u64,
    pub(crate) sender: NodeId,
    pub(crate) upload: UniqueId,
}

/// The id of a call or transfer. A node never reuses one, even after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct UniqueId {
    /// A number that is random for each storage, and grows with each start of the node.
    pub(crate) incarnation: u64,
    pub(crate) seq: u64,
}

/// A version number that can be deserialized only if it is [`VERSION`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(try_from = "u8")]
struct Version(u8);

impl TryFrom<u8> for Version {
    type Error = String;

    fn try_from(version: u8) -> Result<Self, String> {
        match version {
            VERSION => Ok(Self(version)),
            _ => Err(format!("the message has version {version}; this program reads {VERSION}")),
        }
    }
}

impl Message {
    /// The maximum size of the result of [`to_bytes`](Self::to_bytes): 2 MiB.
    pub const MAX_BYTES: usize = 2 << 20;

    pub(crate) fn new(from: NodeId, to: NodeId, group: Option<GroupIdentity>, body: Body) -> Self {
        Self { version: Version(VERSION), from, to, group, reply_to: None, body: Box::new(body) }
    }

    /// Returns the sender.
    #[must_use]
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// Returns the recipient, which is never the sender.
    #[must_use]
    pub fn to(&self) -> NodeId {
        self.to
    }

    /// Returns whether this is a small message of failure detection or leader election.
    ///
    /// If such messages wait behind large commands, followers may replace a healthy leader. On slow
    /// links, send them over a connection of their own.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        match &*self.body {
            Body::Request(_, Request::Peer(_, request)) => !matches!(
                request,
                PeerRequest::Accept(_) | PeerRequest::Fetch(_) | PeerRequest::Forward(_)
            ),
            Body::Request(..) => true,
            Body::Reply(_, reply) => match reply {
                Reply::Accepted(_) | Reply::FetchReply(_) | Reply::ForwardReply(_) => false,
                Reply::Promise(promise) => promise.votes.is_empty(),
                _ => true,
            },
            Body::Snapshot(_) => false,
        }
    }

    /// Returns whether this message answers one that [`to`](Self::to) has sent, so that a transport of
    /// requests and responses can carry it in a response.
    ///
    /// Any response to that node will do, because the nodes match replies themselves. A vote comes only
    /// after its write, and some messages get no reply. So let a response wait briefly, then send it
    /// empty. A later reply can go into another response, or travel like any other message.
    #[must_use]
    pub fn is_reply(&self) -> bool {
        matches!(
            *self.body,
            Body::Reply(..)
                | Body::Snapshot(
                    Transfer::Offer(_)
                        | Transfer::Chunk(_)
                        | Transfer::Gone { .. }
                        | Transfer::Progress(_)
                )
        )
    }

    /// Encodes the message, for a transport that keeps messages apart.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.append_to(Vec::new())
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    ///
    /// # Errors
    ///
    /// `InvalidData` if `bytes` are not exactly one message of this version.
    pub fn from_bytes(bytes: &[u8]) -> io::Result<Self> {
        codec::decode(bytes, Self::MAX_BYTES as u64).map_err(invalid_data)
    }

    /// Writes the message and its length to a stream, with one `write_all` and without flushing.
    ///
    /// # Errors
    ///
    /// If the stream fails. Close it then, since it may hold a part of the message.
    pub fn write_to(&self, mut stream: impl Write) -> io::Result<()> {
        let mut frame = self.append_to(vec![0; 4]);
        let length = (frame.len() - 4) as u32;
        frame[..4].copy_from_slice(&length.to_le_bytes());
        stream.write_all(&frame)
    }

    /// Waits for one message that was written with [`write_to`](Self::write_to).
    ///
    /// # Errors
    ///
    /// If the stream fails, ends (`UnexpectedEof`) or holds anything else (`InvalidData`). Close it
    /// then.
    pub fn read_from(mut stream: impl Read) -> io::Result<Self> {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > Self::MAX_BYTES {
            return Err(invalid_data(format!("a message of {length} bytes exceeds 2 MiB")));
        }

        let mut bytes = vec![0; length];
        stream.read_exact(&mut bytes)?;
        Self::from_bytes(&bytes)
    }

    fn append_to(&self, mut buffer: Vec<u8>) -> Vec<u8> {
        codec::encode_into(self, u64::MAX, &mut buffer).expect("every message can be serialized");
        buffer
    }
}
