//! The nouns: how a transaction ends, when its client hears of it, what is asked of whom on the way.

use std::{fmt, str::FromStr, time::Duration};

use shardkv::{
    ClientId, Failure, Out, RequestNo, ShardId, TxnId,
    clerk::{Parcel, Said},
};

/// How a transaction ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All of it happened at one moment. What its operations were told, in their order.
    Committed(Vec<Out>),
    /// Nothing of it happened, and nothing ever will: this is written down.
    Aborted(Failure),
    /// Nothing of it happened: its client was taken for dead before, and needs another name.
    Nameless,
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
    HomeSettled,
}

/// Under which name to ask how a transaction ended: `17.4@3,77` is the fourth request of client 17, and
/// touches the shards 3 and 77. Without shards those who know it are looked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Which.
    pub id: TxnId,
    /// Every shard that it touches, in order.
    pub participants: Vec<ShardId>,
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)?;
        for (at, shard) in self.participants.iter().enumerate() {
            write!(f, "{}{}", if at == 0 { '@' } else { ',' }, shard.0)?;
        }
        Ok(())
    }
}

impl FromStr for Receipt {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let (id, shards) = word.split_once('@').map_or((word, None), |(id, all)| (id, Some(all)));
        let number = |word: &str| word.parse::<u64>().ok().filter(|number| *number > 0);
        let id = id.split_once('.').and_then(|(client, seq)| {
            let (client, seq) = (ClientId(number(client)?), RequestNo(number(seq)?));
            Some(TxnId { client, seq })
        });
        let shards = shards.into_iter().flat_map(|all| all.split(','));
        let participants: Result<Vec<_>, _> = shards.map(|one| one.parse().map(ShardId)).collect();
        match (id, participants) {
            (Some(id), Ok(mut participants)) => {
                participants.sort();
                participants.dedup();
                Ok(Self { id, participants })
            }
            _ => Err(format!(
                "`{word}` names no transaction: give what was printed, as in 17.4@3,77"
            )),
        }
    }
}

/// What is known of a transaction by whoever asks the shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    /// It is committed.
    Done,
    /// It is aborted.
    NotDone,
    /// It is not decided.
    Open,
    /// It is over, and forgotten.
    Forgotten,
}

/// Names an errand until it is heard of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ErrandNo(pub u64);

/// Something to be brought to whoever has its shards.
#[derive(Clone, Debug, PartialEq)]
pub struct Errand {
    /// By which number its answer is told apart.
    pub no: ErrandNo,
    /// After this pause.
    pub after: Duration,
    /// What.
    pub parcel: Parcel,
}

/// What came of an errand.
#[derive(Clone, Debug, PartialEq)]
pub enum Heard {
    /// A group has said something.
    Said(Said),
    /// No single group has these shards any more: sort them again.
    Spread,
    /// Nobody answered in time. It may have been done.
    Nothing,
    /// It certainly was not done: it is larger than its group takes.
    TooLarge,
}

/// Sorts shards by the group that has them now, as far as is known.
pub type Sort<'a> = &'a dyn Fn(&[ShardId]) -> Vec<Vec<ShardId>>;

/// Whoever sends errands, and hears what came of them. It keeps no time: pauses are in the errands.
pub trait Driven {
    /// Returns the first requests to send.
    fn begin(&mut self, sort: Sort<'_>) -> Vec<Errand>;

    /// An errand has come to its end. What to go for next.
    fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand>;

    /// Whether there is nothing left to do.
    fn is_over(&self) -> bool;
}

/// Errands under way, and what each is for.
#[derive(Clone, Debug)]
pub(crate) struct Open<P> {
    last: u64,
    purposes: std::collections::BTreeMap<ErrandNo, P>,
}

impl<P> Default for Open<P> {
    fn default() -> Self {
        Self { last: 0, purposes: Default::default() }
    }
}

impl<P> Open<P> {
    pub(crate) fn go(&mut self, purpose: P, after: Duration, parcel: Parcel) -> Errand {
        self.last += 1;
        let no = ErrandNo(self.last);
        self.purposes.insert(no, purpose);
        Errand { no, after, parcel }
    }

    pub(crate) fn take(&mut self, no: ErrandNo) -> Option<P> {
        self.purposes.remove(&no)
    }

    /// Renumbers the requests of a nested driver. `purpose` keeps each one's original number.
    pub(crate) fn nest(
        &mut self,
        errands: Vec<Errand>,
        purpose: impl Fn(ErrandNo) -> P,
    ) -> Vec<Errand> {
        errands.into_iter().map(|it| self.go(purpose(it.no), it.after, it.parcel)).collect()
    }

    pub(crate) fn any(&self, wanted: impl Fn(&P) -> bool) -> bool {
        self.purposes.values().any(wanted)
    }
}
