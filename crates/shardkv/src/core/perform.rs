//! Requests: done here and at once, or voted about.

use bytes::Bytes;
use kvpaxos::Version;
use lockmgr::Birth;
use paxosrsm::RequestNo;
use protocol::codec;
use shardmaster::ShardId;

use super::{Group, Held};
use crate::{
    Body, Failure, Map, Out, TxnId,
    command::{Response, Settle},
    noun::{MAX_PART, MAX_PARTICIPANTS},
    plan::{Plan, Stored, plan},
    session::{Record, Told},
    shard::Intent,
    votes::{Standing, Vote},
};

/// What is prepared in one shard has at most so many bytes: it moves with the shard in one command.
const MAX_INTENT: u64 = MAX_PART as u64 + (4 << 10);

impl Group {
    /// Does all of it, or nothing, and remembers which.
    pub(super) fn exec(&mut self, id: TxnId, floor: RequestNo, body: &Body) -> Response {
        let shards = self.map.shards_of_keys(body.keys());
        if shards.len() > MAX_PARTICIPANTS {
            return Response::Refused;
        }
        if let Some(away) = self.away(&shards) {
            return Response::Elsewhere(away);
        }
        if self.expired.has(id.client) {
            return Response::Expired;
        }
        if let Some(known) = self.known(id, body, &shards) {
            return known;
        }
        if shards.iter().any(|shard| self.held[shard].shard.sessions.is_full(id, floor)) {
            return Response::TooMany;
        }
        if let Some(other) = self.conflict(id, body, &shards) {
            return Response::Blocked(other);
        }
        let planned = plan(body, |key| self.stored(key));
        let told = match planned {
            Ok(plan) => Told::Done(self.carry_out(body, plan)),
            Err(failure) => Told::Failed(failure),
        };
        for shard in &shards {
            let told = self.share(&told, body, *shard, shards.len() == 1);
            if let Some(shard) = self.served(*shard) {
                shard.work.count();
                shard.sessions.raise(id.client, floor);
                shard.sessions.set(id, Record::Finished { told, participants: Vec::new() });
            }
        }
        Response::Told(told)
    }

    /// A prepared transaction that has locked a key of `body`, whose shards are `shards`.
    fn conflict(&self, id: TxnId, body: &Body, shards: &[ShardId]) -> Option<TxnId> {
        if shards.iter().all(|shard| self.held[shard].shard.intents.is_empty()) {
            return None;
        }
        body.accesses().find_map(|(key, writes)| self.serving(key)?.in_the_way(key, writes, id))
    }

    /// What one shard remembers of an answer: what its own operations were told.
    fn share(&self, told: &Told, body: &Body, shard: ShardId, alone: bool) -> Told {
        match told {
            Told::Done(outs) if !alone => {
                let mine = body.ops.iter().zip(outs);
                let mine = mine.filter(|((key, _), _)| self.map.shard_of(key) == shard);
                Told::Done(mine.map(|(_, out)| out.clone()).collect())
            }
            told => told.clone(),
        }
    }

    fn stored(&self, key: &Bytes) -> Stored<'_> {
        self.serving(key).map_or((None, Version(0)), |shard| shard.get(key))
    }

    /// What is known of a request that may have come before, here or where its shards were then.
    fn known(&self, id: TxnId, body: &Body, shards: &[ShardId]) -> Option<Response> {
        let (mut shares, mut failed, mut over) = (Map::default(), None, false);
        for shard in shards {
            let sessions = &self.held[shard].shard.sessions;
            match sessions.record(id) {
                Some(Record::Prepared) => return Some(Response::Undecided),
                Some(Record::Finished { told: Told::Done(outs), .. }) => {
                    shares.insert(*shard, outs.iter());
                }
                Some(Record::Finished { told, .. }) => failed = Some(told.clone()),
                None => over |= sessions.is_over(id),
            }
        }
        if let Some(told) = failed {
            return Some(Response::Told(told));
        }
        if shares.is_empty() {
            return over.then_some(Response::Over);
        }
        // Each shard has what its own operations were told.
        let outs = body.ops.iter().map(|(key, _)| {
            shares.get_mut(&self.map.shard_of(key)).and_then(Iterator::next).cloned()
        });
        let all: Option<Vec<Out>> = outs.collect();
        Some(all.map_or(Response::Undecided, |outs| Response::Told(Told::Done(outs))))
    }

    fn carry_out(&mut self, body: &Body, plan: Plan) -> Vec<Out> {
        let Plan { writes, mut outs } = plan;
        for (key, write) in writes {
            let shard = self.map.shard_of(&key);
            if let Some(shard) = self.served(shard) {
                shard.write(&key, write);
            }
        }
        for (out, (key, _)) in outs.iter_mut().zip(&body.ops) {
            if let (Out::Written(version), Some(shard)) = (out, self.serving(key)) {
                *version = shard.get(key).1;
            }
        }
        outs
    }

    /// Casts one vote for each shard of `body`.
    pub(super) fn prepare(
        &mut self,
        id: TxnId,
        floor: RequestNo,
        body: &Body,
        (participants, birth): (&[ShardId], Birth),
    ) -> Response {
        let mine = self.map.shards_of_keys(body.keys());
        // A shard that is not there could never be asked for its vote.
        let real = participants.iter().all(|shard| self.map.place(*shard).is_some());
        if !real || !mine.iter().all(|shard| participants.binary_search(shard).is_ok()) {
            return Response::Refused;
        }
        if let Some(elsewhere) = self.nowhere(&mine) {
            return elsewhere;
        }
        let gone = self.expired.has(id.client);
        // What was cast already needs no room.
        let full = |shard: &ShardId| {
            self.held.get(shard).is_some_and(|Held { shard, .. }| {
                shard.vote(id, gone).is_none() && shard.sessions.is_full(id, floor)
            })
        };
        if mine.iter().any(full) {
            return Response::TooMany;
        }
        let mut votes = Vec::with_capacity(mine.len());
        let mut open = Vec::new();
        for shard in mine {
            let vote = match self.served(shard) {
                Some(it) => it.vote(id, gone),
                None => Some(Vote::Elsewhere),
            };
            match vote {
                Some(vote) => votes.push((shard, vote)),
                None => open.push(shard),
            }
        }
        let stopped = votes.iter().any(|(_, vote)| matches!(vote, Vote::No(_)));
        let planned = if stopped { Err(Failure::Stopped) } else { self.part(id, body, &open) };
        let intents = planned
            .and_then(|(body, plan)| self.intended(&open, &body, &plan, (participants, birth)));
        for (at, shard) in open.into_iter().enumerate() {
            let Some(it) = self.served(shard) else { continue };
            it.work.count();
            it.sessions.raise(id.client, floor);
            let vote = match &intents {
                Ok(intents) => it.say_yes(id, intents[at].clone()),
                Err(failure) => it.say_no(id, failure.clone(), participants),
            };
            votes.insert(votes.partition_point(|(other, _)| *other < shard), (shard, vote));
        }
        Response::Votes(votes)
    }

    /// The part of a transaction that is in these shards, and what it would do.
    fn part(&self, id: TxnId, body: &Body, shards: &[ShardId]) -> Result<(Body, Plan), Failure> {
        let inside = |key: &Bytes| shards.binary_search(&self.map.shard_of(key)).is_ok();
        let conds = body.conds.iter().filter(|(key, _)| inside(key)).cloned().collect();
        let ops = body.ops.iter().filter(|(key, _)| inside(key)).cloned().collect();
        let body = Body { conds, ops };
        if let Some(other) = self.conflict(id, &body, shards) {
            return Err(Failure::Conflict(other));
        }
        let plan = plan(&body, |key| self.stored(key))?;
        Ok((body, plan))
    }

    /// What each of these shards keeps of it until it is settled.
    fn intended(
        &self,
        shards: &[ShardId],
        body: &Body,
        plan: &Plan,
        (participants, birth): (&[ShardId], Birth),
    ) -> Result<Vec<Intent>, Failure> {
        let intent = |shard: &ShardId| {
            let mine = |key: &Bytes| self.map.shard_of(key) == *shard;
            let writes: Vec<_> = plan.writes.iter().filter(|(key, _)| mine(key)).cloned().collect();
            let reads = body.keys().filter(|key| mine(key)).cloned();
            let reads = reads.filter(|key| writes.iter().all(|(written, _)| written != key));
            let outs = body.ops.iter().zip(&plan.outs).filter(|((key, _), _)| mine(key));
            Intent {
                participants: participants.to_vec(),
                birth,
                reads: reads.collect(),
                outs: outs.map(|(_, out)| out.clone()).collect(),
                writes,
            }
        };
        let intents: Vec<Intent> = shards.iter().map(intent).collect();
        let small = intents.iter().all(|intent| codec::size(intent) <= MAX_INTENT);
        if small { Ok(intents) } else { Err(Failure::TooLarge) }
    }

    pub(super) fn settle(&mut self, settle: &Settle) -> Standing {
        let Settle { id, shard, done, participants } = settle;
        let gone = self.expired.has(id.client);
        let shard = self.served(*shard);
        shard.map_or(Standing::Elsewhere, |it| it.settle(*id, *done, participants, gone))
    }

    pub(super) fn fence(&mut self, id: TxnId, shard: ShardId, all: &[ShardId]) -> Standing {
        let gone = self.expired.has(id.client);
        self.served(shard).map_or(Standing::Elsewhere, |it| it.fence(id, all, gone))
    }

    pub(super) fn forget(&mut self, id: TxnId, shard: ShardId) {
        let gone = self.expired.has(id.client);
        if let Some(it) = self.served(shard) {
            it.forget(id, gone);
        }
    }
}
