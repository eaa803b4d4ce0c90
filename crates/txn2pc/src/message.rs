//! The nouns: how a transaction ends, when its client hears of it, what is asked of whom on the way.

use std::{fmt, str::FromStr, time::Duration};

use shardkv::{
    AbortReason, ClientId, OpResult, SeqNum, ShardId, TxnId,
    clerk::{ShardReply, ShardRequest},
};

/// How a transaction ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All of it happened at one moment. What its operations were told, in their order.
    Committed(Vec<OpResult>),
    /// Nothing of it happened, and nothing ever will: this is written down.
    Aborted(AbortReason),
    /// Nothing of it happened: its client was taken for dead before, and needs another name.
    ClientExpired,
    /// It is over, and everybody has forgotten how: its client was taken for dead meanwhile.
    Forgotten,
}

/// When a client is told that its transaction over several groups is committed. It is so from the
/// last vote on, whatever is chosen here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AckAt {
    /// As soon as every shard has voted yes: after one round of consensus (Gray and Lamport,
    /// *Consensus on Transaction Commit*, 2004, section 4).
    #[default]
    Votes,
    /// When the first of its shards has written down that it is committed: two rounds, as in
    /// two-phase commit with a logged decision (Gray, *Notes on Data Base Operating Systems*, 1978).
    DecisionLogged,
}

/// Under which name to ask how a transaction ended: `17.4@3,77` is the fourth request of client 17, and
/// touches the shards 3 and 77. Without shards those who know it are looked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnHandle {
    /// Which.
    pub id: TxnId,
    /// Every shard that it touches, in order.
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
            let (client, seq) = (ClientId(number(client)?), SeqNum(number(seq)?));
            Some(TxnId { client, seq })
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
                "`{text}` names no transaction: give what was printed, as in 17.4@3,77"
            )),
        }
    }
}

/// What is known of a transaction by whoever asks the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GlobalTxnStatus {
    /// It is committed.
    Committed,
    /// It is aborted.
    Aborted,
    /// It is not decided.
    Undecided,
    /// It is over, and forgotten.
    Forgotten,
}

/// Names an errand until it is heard of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

/// Something to be brought to whoever has its shards.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingRequest {
    /// By which number its answer is told apart.
    pub request_id: RequestId,
    /// After this pause.
    pub delay: Duration,
    /// What.
    pub request: ShardRequest,
}

/// What came of an errand.
#[derive(Clone, Debug, PartialEq)]
pub enum RequestResult {
    /// A group has said something.
    Reply(ShardReply),
    /// No single group has these shards any more: sort them again.
    MultipleGroups,
    /// Nobody answered in time. It may have been done.
    Timeout,
    /// It certainly was not done: it is larger than its group takes.
    TooLarge,
}

/// Sorts shards by the group that has them now, as far as is known.
pub type GroupByOwner<'a> = &'a dyn Fn(&[ShardId]) -> Vec<Vec<ShardId>>;

/// Whoever sends errands, and hears what came of them. It keeps no time: pauses are in the errands.
pub trait RequestDriver {
    /// Returns the first requests to send.
    fn start(&mut self, by_owner: GroupByOwner<'_>) -> Vec<OutgoingRequest>;

    /// An errand has come to its end. What to go for next.
    fn on_result(
        &mut self,
        request_id: RequestId,
        result: RequestResult,
        by_owner: GroupByOwner<'_>,
    ) -> Vec<OutgoingRequest>;

    /// Whether there is nothing left to do.
    fn is_finished(&self) -> bool;
}

/// Errands under way, and what each is for.
#[derive(Clone, Debug)]
pub(crate) struct PendingRequests<P> {
    last_id: u64,
    purposes: std::collections::BTreeMap<RequestId, P>,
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
        let request_id = RequestId(self.last_id);
        self.purposes.insert(request_id, purpose);
        OutgoingRequest { request_id, delay, request }
    }

    pub(crate) fn take(&mut self, request_id: RequestId) -> Option<P> {
        self.purposes.remove(&request_id)
    }

    /// Renumbers the requests of a nested driver. `purpose` keeps each one's original number.
    pub(crate) fn nest(
        &mut self,
        requests: Vec<OutgoingRequest>,
        purpose: impl Fn(RequestId) -> P,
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
