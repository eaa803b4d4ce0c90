//! Parcels: words about transactions, written by somebody who keeps his own books, and brought to
//! whoever has their shards.

use std::collections::BTreeMap;

use bytes::Bytes;
use paxosrsm::Coded;
use shardmaster::{Gid, ShardId};

use super::{Clerk, Done, Job, Step, Why, Wish};
use crate::{Answer, Command, Question, Response, TxnId};

/// Something about a transaction, for the one group that has all these shards. Whoever writes it counts
/// its numbers himself, and it may arrive twice.
#[derive(Clone, Debug, PartialEq)]
pub enum Parcel {
    /// Do this. Its floor is lowered when it is sent, to what the client may still ask about.
    Tell(Vec<ShardId>, Command),
    /// Answer this.
    Ask(Vec<ShardId>, Question),
    /// Answer this, whatever shards the group has.
    AskGroup(Gid, Question),
}

/// What a group said to a [`Parcel`].
#[derive(Clone, Debug, PartialEq)]
pub enum Said {
    /// To a command.
    Response(Response),
    /// To a question.
    Answer(Answer),
}

impl Clerk {
    /// Begins to bring a parcel to where its shards are.
    pub fn bring(&mut self, parcel: Parcel) -> (Job, Step) {
        let mut job = self.job(Wish::Bring(parcel));
        let step = self.step(&mut job);
        (job, step)
    }

    /// Takes the next number for something that is more than one request. It is not over before it is
    /// [closed](Self::close). `None` without a name.
    pub fn open(&mut self) -> Option<TxnId> {
        let client = self.client?;
        self.last.0 += 1;
        let id = TxnId { client, seq: self.last };
        self.open.insert(id);
        Some(id)
    }

    /// Nobody will ever ask about this number again, and it is over in every shard.
    pub fn close(&mut self, id: TxnId) {
        self.open.remove(&id);
    }

    /// These shards, sorted by the group that has them now.
    #[must_use]
    pub fn sorted(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let Some(map) = &self.map else { return vec![shards.to_vec()] };
        let mut groups: BTreeMap<Gid, Vec<ShardId>> = BTreeMap::new();
        for shard in shards {
            groups.entry(self.owner(map, *shard)).or_default().push(*shard);
        }
        groups.into_values().collect()
    }

    pub(super) fn said(&mut self, job: &mut Job, bytes: &Bytes) -> Step {
        match Response::decode(bytes) {
            Some(Response::Elsewhere(away)) => self.away(job, away),
            Some(Response::Blocked(_) | Response::TooMany) => self.again(job),
            // An earlier try may have been done before the client was taken for dead.
            Some(Response::Expired) if job.exposed => Step::Unknown,
            Some(Response::Refused) | None => Step::Refused(Why::Malformed),
            Some(response) => Step::Done(Done::Said(Said::Response(response))),
        }
    }
}
