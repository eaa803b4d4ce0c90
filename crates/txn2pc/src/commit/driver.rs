//! The outcomes of transactions, and the calls and replies of this layer's [tasks](shardkv::task).

use std::{fmt, str::FromStr};

use shardkv::{ClientId, SeqNum, ShardId};

use crate::{
    request::{ShardReply, ShardRequest},
    txn::TxnId,
};

/// The end of an attempt whose client id has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientExpired {
    /// If true, the shards have discarded their statuses, and the outcome is unknown. Otherwise the
    /// attempt was not applied, and the client can retry under a new id.
    pub is_forgotten: bool,
}

/// The point at which a cross-group commit is acknowledged. In both modes, the last yes vote
/// commits the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckAt {
    /// As soon as every shard has voted yes: after one round of consensus (Gray and Lamport,
    /// *Consensus on Transaction Commit*, 2004, section 4).
    #[default]
    Votes,
    /// After the first participant has logged the decision. This takes two rounds, like classic
    /// two-phase commit (Gray, *Notes on Data Base Operating Systems*, 1978).
    DecisionLogged,
}

/// Identifies a transaction, so that its outcome can be queried later.
///
/// The text form `17-5c0e93d1a47b2f68.4@3,77` means request 4 of that [`ClientId`], on shards 3 and
/// 77. The shard list is optional.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnHandle {
    /// The transaction.
    pub id: TxnId,
    /// All shards of the transaction, sorted. Empty if unknown.
    pub participants: Vec<ShardId>,
}

impl fmt::Display for TxnHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)?;
        for (index, shard) in self.participants.iter().enumerate() {
            let separator = if index == 0 { '@' } else { ',' };
            write!(f, "{separator}{}", shard.0)?;
        }
        Ok(())
    }
}

impl FromStr for TxnHandle {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_handle(text).ok_or_else(|| {
            format!(
                "`{text}` is not a transaction handle; expected a form like \
                 17-5c0e93d1a47b2f68.4@3,77"
            )
        })
    }
}

/// Parses `ID@SHARD,SHARD`, or `ID` alone.
fn parse_handle(text: &str) -> Option<TxnHandle> {
    let Some((id, shards)) = text.split_once('@') else {
        return Some(TxnHandle { id: parse_id(text)?, participants: Vec::new() });
    };

    let mut participants = Vec::new();
    for shard in shards.split(',') {
        participants.push(ShardId(shard.parse().ok()?));
    }
    participants.sort();
    participants.dedup();
    Some(TxnHandle { id: parse_id(id)?, participants })
}

/// Parses `CLIENT-NONCE.SEQ`. The nonce is hexadecimal, and 0 if it is omitted.
fn parse_id(text: &str) -> Option<TxnId> {
    let (client, seq) = text.split_once('.')?;
    let (number, nonce) = client.split_once('-').unwrap_or((client, "0"));

    let client =
        ClientId { number: number.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? };
    let id = TxnId { client, seq: SeqNum(seq.parse().ok()?) };
    if id.is_valid() { Some(id) } else { None }
}

/// A transaction's overall status, derived from its status in each participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GlobalTxnStatus {
    /// Every participant voted yes.
    Committed,
    /// A participant voted no or can no longer vote.
    Aborted,
    /// A participant has not voted yet or did not answer.
    Undecided,
    /// No participant stores a status, and none will accept a prepare.
    Forgotten,
}

/// A request that a coordinator, a resolver or a snapshot read wants to have sent.
pub type Call = shardkv::task::Call<ShardRequest>;

/// The result of a [`Call`].
#[derive(Clone, Debug, PartialEq)]
pub enum RequestResult {
    /// The group replied, or the request must be [split](ShardReply::Split).
    Reply(ShardReply),
    /// Like `Reply`, and no earlier attempt of this `Exec` or `Prepare` can have been applied.
    OnlyReply(ShardReply),
    /// No usable reply arrived in time. The request may have been applied.
    Timeout,
    /// Not applied: no attempt of this `Exec` or `Prepare` has found a leader in time.
    Unreachable,
    /// Not applied: a leader has turned this `Exec` or `Prepare` away, and the time has ended.
    Busy,
    /// Not applied: the request exceeds a size limit.
    TooLarge,
    /// Not applied: the given node of the group is out of space.
    NoSpace(protocol::NodeId),
    /// Not applied: a leader has refused this `Exec` or `Prepare` for this cause.
    Unavailable(String),
}
