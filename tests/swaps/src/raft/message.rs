//! Raft's messages as they travel between members.
//!
//! They carry only the fields that this adapter uses. A peer therefore cannot name another sender,
//! leave a gap between entries, or change the members.

use bytes::Bytes;
use paxosrsm::{
    Slot,
    consensus::founding::{Answer, Roster},
    paxos::agreement::GroupIdentity,
};
use protocol::{Immediate, NodeId};
use raft::eraftpb::{ConfState, Message, MessageType};
use serde::{Deserialize, Serialize};

use super::store::{entry, snapshot};

/// The types that a peer may send. The others are local, or belong to unused features.
const PEER_TYPES: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
];

/// Returns raft's id of `node`. Raft reserves 0 for "no node".
pub(super) fn raft_id(node: NodeId) -> u64 {
    u64::from(node.0) + 1
}

pub(super) fn node_id(id: u64) -> NodeId {
    NodeId(u16::try_from(id - 1).expect("raft names only members"))
}

/// A call to a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RaftRequest {
    /// A founder asks for the receiver's roster.
    Founding(Box<Roster>),
    /// A message of raft, which only a member of this group accepts.
    Raft(GroupIdentity, RaftMessage),
}

impl From<Roster> for RaftRequest {
    fn from(roster: Roster) -> Self {
        Self::Founding(Box::new(roster))
    }
}

/// A [`Message`] to a peer. A snapshot is named by `index` and `log_term`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftMessage {
    msg_type: u8,
    term: u64,
    index: u64,
    log_term: u64,
    commit: u64,
    commit_term: u64,
    reject: bool,
    reject_hint: u64,
    context: Bytes,
    /// The entries that follow `index`.
    entries: Vec<SentEntry>,
}

/// A log entry in a message. Its index follows from its place in the message.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct SentEntry {
    term: u64,
    data: Bytes,
}

impl From<Message> for RaftMessage {
    fn from(message: Message) -> Self {
        let Message { term, index, log_term, commit, commit_term, reject, reject_hint, .. } =
            message;
        let snapshot = message.snapshot.as_ref().map(|snapshot| snapshot.get_metadata());
        let (index, log_term) = snapshot.map_or((index, log_term), |meta| (meta.index, meta.term));
        Self {
            msg_type: message.msg_type as u8,
            term,
            index,
            log_term,
            commit,
            commit_term,
            reject,
            reject_hint,
            context: message.context,
            entries: message
                .entries
                .into_iter()
                .map(|entry| SentEntry { term: entry.term, data: entry.data })
                .collect(),
        }
    }
}

impl RaftMessage {
    pub(super) fn is_append(&self) -> bool {
        self.msg_type == MessageType::MsgAppend as u8
    }

    /// Returns `None` for a message that no correct peer sends.
    pub(super) fn into_raft(self, from: NodeId, to: NodeId, voters: &ConfState) -> Option<Message> {
        let Self { term, index, log_term, commit, commit_term, reject, reject_hint, .. } = self;
        let msg_type = PEER_TYPES.into_iter().find(|known| *known as u8 == self.msg_type)?;
        let is_snapshot = msg_type == MessageType::MsgSnapshot;
        // Raft takes term 0 for a local message, and log term 0 matches any entry that it lacks.
        let lacks_log_term = (is_snapshot || self.is_append()) && index > 0 && log_term == 0;
        if term == 0 || lacks_log_term || index.max(term) > Slot::MAX.0 {
            return None;
        }

        let entries = (index + 1..).zip(self.entries);
        let mut message = Message {
            msg_type,
            from: raft_id(from),
            to: raft_id(to),
            term,
            index,
            log_term,
            commit,
            commit_term,
            reject,
            reject_hint,
            context: self.context,
            entries: entries.map(|(index, sent)| entry(index, sent.term, sent.data)).collect(),
            ..Message::default()
        };
        if is_snapshot {
            message.set_snapshot(snapshot(index, log_term, voters));
        }
        Some(message)
    }
}

/// The reply to a call. Raft's own responses are calls too.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RaftReply {
    /// The peer has received the message.
    Received,
    /// From a member to itself: the `Ready` with this number is durable.
    Persisted(u64),
    /// The reply to [`RaftRequest::Founding`].
    Founding(Answer),
}

impl From<Answer> for RaftReply {
    fn from(answer: Answer) -> Self {
        Self::Founding(answer)
    }
}

pub(super) struct Received;

impl Immediate for Received {
    const SAFE_BECAUSE: &'static str = "it only ends the call, and raft never sees it";
}

impl From<Received> for RaftReply {
    fn from(_: Received) -> Self {
        Self::Received
    }
}

pub(super) struct FromLeader {
    pub(super) group: GroupIdentity,
    pub(super) message: Message,
}

impl Immediate for FromLeader {
    const SAFE_BECAUSE: &'static str =
        "a leader's term is durable, and it counts its own entries only once they are persisted";
}

impl From<FromLeader> for RaftRequest {
    fn from(FromLeader { group, message }: FromLeader) -> Self {
        Self::Raft(group, message.into())
    }
}
