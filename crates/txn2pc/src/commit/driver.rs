//! Transaction outcomes, and [`RequestDriver`]: the I/O-free interface of the coordinator, the
//! resolver and snapshot reads.

use std::{fmt, str::FromStr, time::Duration};

use shardkv::{ClientId, SeqNum, ShardId};

use crate::{AbortReason, OpResult, ShardReply, ShardRequest, TxnId};

/// The outcome of one attempt at a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All operations were applied atomically. Carries their results, in order.
    Committed(Vec<OpResult>),
    /// No operation was or will be applied.
    Aborted(AbortReason),
    /// Not applied: the client id had expired, or its session in a shard was full. The client can
    /// retry under a new id.
    ClientExpired,
    /// Outcome unknown: the client id expired, and the shards have discarded their records.
    Forgotten,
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
            write!(f, "{}{}", if index == 0 { '@' } else { ',' }, shard.0)?;
        }
        Ok(())
    }
}

impl FromStr for TxnHandle {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (id, shards) = text.split_once('@').map_or((text, None), |(id, list)| (id, Some(list)));
        let number = |text: &str| text.parse::<u64>().ok().filter(|number| *number > 0);
        let id = id.split_once('.').and_then(|(client, seq)| {
            let (client, nonce) = client.split_once('-').unwrap_or((client, "0"));
            let nonce = u64::from_str_radix(nonce, 16).ok()?;
            let client = ClientId { number: number(client)?, nonce };
            Some(TxnId { client, seq: SeqNum(number(seq)?) })
        });
        let shards = shards.into_iter().flat_map(|list| list.split(','));
        let participants: Result<Vec<_>, _> =
            shards.map(|shard| shard.parse().map(ShardId)).collect();
        match (id, participants) {
            (Some(id), Ok(mut participants)) => {
                participants.sort();
                participants.dedup();
                Ok(Self { id, participants })
            }
            _ => Err(format!(
                "`{text}` is not a transaction handle; expected a form like \
                 17-5c0e93d1a47b2f68.4@3,77"
            )),
        }
    }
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
    /// No participant has a record, and none will accept a prepare.
    Forgotten,
}

/// Matches a [`RequestResult`] to its request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxnRequestId(pub u64);

/// A request that the caller of a [`RequestDriver`] must send.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingRequest {
    /// The id to pass back with the result.
    pub request_id: TxnRequestId,
    /// How long to wait before sending.
    pub delay: Duration,
    /// The command or query, and its shards.
    pub request: ShardRequest,
}

/// The result of an [`OutgoingRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum RequestResult {
    /// The group replied, or the request must be [split](ShardReply::Split).
    Reply(ShardReply),
    /// No usable reply arrived in time. The request may have been applied.
    Timeout,
    /// Not applied: the request exceeds a size limit.
    TooLarge,
    /// Not applied: the given node of the group is out of space.
    NoSpace(protocol::NodeId),
}

/// A function that partitions shards by the group believed to serve them.
pub type GroupByOwner<'a> = &'a dyn Fn(&[ShardId]) -> Vec<Vec<ShardId>>;

/// A protocol that issues requests and consumes their results, without I/O or a clock.
pub trait RequestDriver {
    /// Returns the first requests to send.
    fn start(&mut self, by_owner: GroupByOwner<'_>) -> Vec<OutgoingRequest>;

    /// Handles the result of a request and returns the next requests to send.
    fn on_result(
        &mut self,
        request_id: TxnRequestId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest>;

    /// Returns whether the driver has nothing left to do.
    fn is_finished(&self) -> bool;
}

/// The requests in flight, each with its purpose `P`.
#[derive(Clone, Debug)]
pub(crate) struct PendingRequests<P> {
    last_id: u64,
    purposes: std::collections::BTreeMap<TxnRequestId, P>,
}

impl<P> Default for PendingRequests<P> {
    fn default() -> Self {
        Self { last_id: 0, purposes: Default::default() }
    }
}

impl<P> PendingRequests<P> {
    pub(crate) fn issue(
        &mut self,
        purpose: P,
        delay: Duration,
        request: ShardRequest,
    ) -> OutgoingRequest {
        self.last_id += 1;
        let request_id = TxnRequestId(self.last_id);
        self.purposes.insert(request_id, purpose);
        OutgoingRequest { request_id, delay, request }
    }

    pub(crate) fn take(&mut self, request_id: TxnRequestId) -> Option<P> {
        self.purposes.remove(&request_id)
    }

    /// Assigns new ids to the requests of a nested driver. `purpose` receives each original id.
    pub(crate) fn nest(
        &mut self,
        requests: Vec<OutgoingRequest>,
        purpose: impl Fn(TxnRequestId) -> P,
    ) -> Vec<OutgoingRequest> {
        requests
            .into_iter()
            .map(|inner| self.issue(purpose(inner.request_id), inner.delay, inner.request))
            .collect()
    }

    pub(crate) fn any(&self, predicate: impl Fn(&P) -> bool) -> bool {
        self.purposes.values().any(predicate)
    }
}
