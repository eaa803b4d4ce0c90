//! The coordinator: brings one transaction to its end. Pure: it says what to ask whom, and is told what
//! came of it.
//!
//! It holds nothing that must not be lost. What counts are the shards' votes, which are in their groups'
//! logs and name each other; if the coordinator dies at any point, a [`Resolver`] at one of the shards
//! comes to the same end.
//!
//! ```text
//!   one group:       exec ───────────────▶ done
//!   several groups:  prepare ─┬─▶ yes ─┐
//!                    prepare ─┼─▶ yes ─┴▶ committed: told now ──▶ settle, settle
//!                             └─▶ no ───▶ aborted: told now ────▶ settle, settle
//!                    nobody answers ────▶ a resolver finds out, and stops it where it is not prepared
//! ```

use std::{collections::BTreeMap, time::Duration};

use protocol::planted;
use shardkv::{
    Birth, Body, Command, Failure, Out, Response, ShardId, ShardMap, TxnId,
    clerk::{Parcel, Said},
    session::Told,
    votes::Vote,
};

use crate::{
    AckAt, Errand, ErrandNo, Heard, Outcome, Resolver, Ruling,
    noun::{Driven, Open, Sort},
};

#[derive(Clone, Debug)]
enum Purpose {
    Exec,
    Prepare(Vec<ShardId>),
    /// Which resolver's, and what it calls the errand.
    Resolve(u32, ErrandNo),
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Coordinator {
    id: TxnId,
    birth: Birth,
    ack_at: AckAt,
    body: Body,
    /// The shard of each condition, then of each operation.
    places: Vec<ShardId>,
    participants: Vec<ShardId>,
    /// What each shard that voted yes told its operations.
    votes: BTreeMap<ShardId, Vec<Out>>,
    open: Open<Purpose>,
    /// Resolvers so far: a late answer to one is none to the next.
    resolvers: u32,
    /// Distributes the decision. If a vote is missing, it first finds the decision out.
    resolver: Option<Resolver>,
    outcome: Option<Outcome>,
    /// Some group does not take its part.
    too_large: bool,
    /// Some shard says that the client is gone for ever.
    nameless: bool,
    /// Some shard has forgotten what its operations were told.
    forgotten: bool,
}

impl Coordinator {
    /// A coordinator for `body`. The number must be the client's next, and stay open until this is
    /// [over](Driven::is_over).
    #[must_use]
    pub fn new(id: TxnId, birth: Birth, body: Body, map: &ShardMap, ack_at: AckAt) -> Self {
        let places: Vec<ShardId> = body.keys().map(|key| map.shard_of(key)).collect();
        let mut participants = places.clone();
        participants.sort();
        participants.dedup();
        Self {
            id,
            birth,
            ack_at,
            body,
            places,
            participants,
            votes: BTreeMap::new(),
            open: Open::default(),
            resolvers: 0,
            resolver: None,
            outcome: None,
            too_large: false,
            nameless: false,
            forgotten: false,
        }
    }

    /// Which transaction.
    #[must_use]
    pub fn id(&self) -> TxnId {
        self.id
    }

    /// Every shard of it, in order.
    #[must_use]
    pub fn participants(&self) -> &[ShardId] {
        &self.participants
    }

    /// How it ended, once its client may be told.
    #[must_use]
    pub fn outcome(&self) -> Option<&Outcome> {
        self.outcome
            .as_ref()
            .filter(|_| !self.resolver.as_ref().is_some_and(Resolver::is_home_pending))
    }

    /// It has taken too long: where it is not prepared yet, it never will be.
    pub fn hurry(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        if self.is_voting() { self.resolve(sort) } else { Vec::new() }
    }

    fn is_voting(&self) -> bool {
        self.resolver.is_none() && self.outcome.is_none()
    }

    /// What of it is in these shards.
    fn part(&self, shards: &[ShardId]) -> Body {
        let (conds, ops) = self.places.split_at(self.body.conds.len());
        let mine = |shard: &ShardId| shards.binary_search(shard).is_ok();
        let conds = self.body.conds.iter().zip(conds).filter(|(_, shard)| mine(shard));
        let ops = self.body.ops.iter().zip(ops).filter(|(_, shard)| mine(shard));
        Body {
            conds: conds.map(|(cond, _)| cond.clone()).collect(),
            ops: ops.map(|(op, _)| op.clone()).collect(),
        }
    }

    fn prepare(&mut self, shards: &[ShardId], sort: Sort<'_>) -> Vec<Errand> {
        let mut errands = Vec::new();
        for part in sort(shards) {
            let command = Command::Prepare {
                id: self.id,
                floor: self.id.seq,
                body: self.part(&part),
                participants: self.participants.clone(),
                birth: self.birth,
            };
            let purpose = Purpose::Prepare(part.clone());
            errands.push(self.open.go(purpose, Duration::ZERO, Parcel::Tell(part, command)));
        }
        errands
    }

    fn executed(&mut self, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        self.outcome = Some(match heard {
            Heard::Said(Said::Response(Response::Told(told))) => match told {
                Told::Done(outs) => Outcome::Committed(outs),
                Told::Failed(failure) => Outcome::Aborted(failure),
            },
            Heard::Said(Said::Response(Response::Expired)) => Outcome::Nameless,
            // It may have been done before its shards went different ways: then they remember it.
            Heard::Spread => return self.prepare(&self.participants.clone(), sort),
            _ => return self.resolve(sort),
        });
        Vec::new()
    }

    fn voted(&mut self, shards: Vec<ShardId>, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        let votes = match heard {
            Heard::Said(Said::Response(Response::Votes(votes))) => votes,
            Heard::Spread => return self.prepare(&shards, sort),
            _ => return self.resolve(sort),
        };
        // Whoever is not named in the answer has not been asked.
        let named = |shard: &ShardId| votes.iter().any(|(it, _)| it == shard);
        let mut moved: Vec<ShardId> = shards.into_iter().filter(|shard| !named(shard)).collect();
        let mut lost = false;
        for (shard, vote) in votes {
            match vote {
                Vote::Yes(outs) | Vote::Done(outs) => drop(self.votes.insert(shard, outs)),
                Vote::No(failure) => return self.decide(Outcome::Aborted(failure), sort),
                Vote::Elsewhere => moved.push(shard),
                Vote::Expired if planted::is("takes-forgotten-for-no") => {
                    return self.decide(Outcome::Aborted(Failure::Stopped), sort);
                }
                Vote::Expired => (lost, self.nameless) = (true, true),
                Vote::Over => lost = true,
            }
        }
        if lost {
            self.forgotten = true;
            return self.resolve(sort);
        }
        if !moved.is_empty() {
            return self.prepare(&moved, sort);
        }
        let all = self.votes.len() == self.participants.len();
        if all || planted::is("commits-before-the-last-vote") {
            return self.decide(Outcome::Committed(self.outs()), sort);
        }
        Vec::new()
    }

    /// What every operation was told, in their order.
    fn outs(&self) -> Vec<Out> {
        let mut shares: BTreeMap<_, _> =
            self.votes.iter().map(|(shard, outs)| (*shard, outs.iter())).collect();
        let places = &self.places[self.body.conds.len()..];
        let next = |shard| shares.get_mut(shard).and_then(Iterator::next).cloned();
        places.iter().filter_map(next).collect()
    }

    /// All shards have voted yes, or one has voted no.
    fn decide(&mut self, outcome: Outcome, sort: Sort<'_>) -> Vec<Errand> {
        let done = matches!(outcome, Outcome::Committed(_));
        self.outcome = Some(outcome);
        // An abort is in a log already.
        let home_first = done && self.ack_at == AckAt::HomeSettled;
        self.start(Resolver::decided(self.id, self.participants.clone(), done, home_first), sort)
    }

    /// Somebody did not answer. Everybody is asked what he knows, and who knows nothing will never
    /// prepare it.
    fn resolve(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        self.start(Resolver::new(self.id, self.participants.clone(), true), sort)
    }

    fn start(&mut self, resolver: Resolver, sort: Sort<'_>) -> Vec<Errand> {
        self.resolvers += 1;
        let errands = self.resolver.insert(resolver).begin(sort);
        self.open.nest(errands, |no| Purpose::Resolve(self.resolvers, no))
    }

    fn resolved(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        let Some(resolver) = &mut self.resolver else { return Vec::new() };
        let errands = resolver.heard(no, heard, sort);
        let (ruling, over) = (resolver.ruling(), resolver.is_over());
        if self.outcome.is_none() {
            self.outcome = match ruling {
                Some(Ruling::Done) if self.votes.len() == self.participants.len() => {
                    Some(Outcome::Committed(self.outs()))
                }
                Some(Ruling::Done) if over && self.forgotten => Some(Outcome::Forgotten),
                Some(Ruling::NotDone) if self.nameless => Some(Outcome::Nameless),
                Some(Ruling::NotDone) if self.too_large => {
                    Some(Outcome::Aborted(Failure::TooLarge))
                }
                Some(Ruling::NotDone) => Some(Outcome::Aborted(Failure::Stopped)),
                Some(Ruling::Forgotten) => Some(Outcome::Forgotten),
                _ => None,
            };
        }
        if !over {
            return self.open.nest(errands, |no| Purpose::Resolve(self.resolvers, no));
        }
        self.resolver = None;
        match ruling {
            _ if self.outcome.is_some() => Vec::new(),
            // It is committed, and what some operations were told got lost: the shards know it still.
            Some(Ruling::Done) => {
                let mut missing = self.participants.clone();
                missing.retain(|shard| !self.votes.contains_key(shard));
                self.prepare(&missing, sort)
            }
            // A participant still does not answer.
            _ => self.resolve(sort),
        }
    }
}

impl Driven for Coordinator {
    /// Begins. If one group has all of it, that one does it at once.
    fn begin(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        if sort(&self.participants).len() > 1 {
            return self.prepare(&self.participants.clone(), sort);
        }
        let (id, floor, body) = (self.id, self.id.seq, self.body.clone());
        let exec = Command::Exec { id, floor, body, birth: self.birth };
        let parcel = Parcel::Tell(self.participants.clone(), exec);
        vec![self.open.go(Purpose::Exec, Duration::ZERO, parcel)]
    }

    fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        self.too_large |= matches!(heard, Heard::TooLarge);
        match self.open.take(no) {
            Some(Purpose::Resolve(which, no)) if which == self.resolvers => {
                self.resolved(no, heard, sort)
            }
            Some(Purpose::Exec) if self.is_voting() => self.executed(heard, sort),
            Some(Purpose::Prepare(shards)) if self.is_voting() => self.voted(shards, heard, sort),
            // What comes after the decision changes nothing.
            _ => Vec::new(),
        }
    }

    fn is_over(&self) -> bool {
        let settled = self.resolver.is_none() || planted::is("is-over-before-it-is-settled");
        settled && self.outcome().is_some()
    }
}
