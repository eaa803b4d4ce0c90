//! Reading keys of several groups as of one moment, without a lock and without the disk. Pure.
//!
//! ```text
//!   read all ──▶ are they still the same? ──▶ yes: so they were at one moment between the two
//!                   ▲               └───▶ no, they are so now ─┐
//!                   └──────────────────────────────────────────┘ at most so often; then a transaction
//!                                                                that reads
//! ```
//!
//! A transaction that was committed before that moment had let go of its keys before the second round,
//! or that round would have met it; and it had not written them between the rounds, or they would not be
//! the same. So it was seen by the first round. One that was committed later wrote later.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use protocol::planted;
use shardkv::{
    Answer, Question, Seen, ShardId, ShardMap,
    clerk::{Parcel, Said},
};

use crate::{
    Errand, ErrandNo, Heard,
    noun::{Driven, Open, Sort},
};

/// So often keys may change between the rounds before it gives up.
const ROUNDS: u32 = 2;

/// How it ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Look {
    /// All keys as of one moment.
    Seen(Vec<Seen>),
    /// Somebody writes them all the time: read them in a transaction.
    Restless,
    /// They are too much for one answer.
    TooMuch,
    /// Nobody answered in time.
    Nothing,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Snapshot {
    keys: Vec<Bytes>,
    places: Vec<ShardId>,
    found: BTreeMap<usize, Seen>,
    round: u32,
    /// Whether a key has changed in this round.
    changed: bool,
    /// The round of each request, and the indexes of its keys.
    open: Open<(u32, Vec<usize>)>,
    look: Option<Look>,
    /// What it began with must be confirmed; new values are of no use.
    only_once: bool,
    /// No group has all that the map gives it: each shard is asked for by itself.
    apart: bool,
}

impl Snapshot {
    /// A look at these keys.
    #[must_use]
    pub fn new(keys: Vec<Bytes>, map: &ShardMap) -> Self {
        let places = keys.iter().map(|key| map.shard_of(key)).collect();
        Self { keys, places, ..Self::default() }
    }

    /// A look at keys that were read one after the other: whether all of that was so at one moment.
    #[must_use]
    pub fn confirm(seen: BTreeMap<Bytes, Seen>, map: &ShardMap) -> Self {
        let (keys, seen): (Vec<_>, Vec<_>) = seen.into_iter().unzip();
        let found = seen.into_iter().enumerate().collect();
        Self { found, only_once: true, ..Self::new(keys, map) }
    }

    /// How it ended, if it has.
    #[must_use]
    pub fn look(&self) -> Option<&Look> {
        self.look.as_ref()
    }

    fn end(&mut self, look: Look) -> Vec<Errand> {
        self.look = Some(look);
        Vec::new()
    }

    /// Whether every key was read, so that the requests only validate.
    fn is_validating(&self) -> bool {
        self.found.len() == self.keys.len()
    }

    /// Asks each group for its keys, or whether they are unchanged.
    fn ask(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        if self.round > if self.only_once { 1 } else { ROUNDS } {
            return self.end(Look::Restless);
        }
        self.changed = false;
        let mut shards = self.places.clone();
        shards.sort();
        shards.dedup();
        let parts =
            if self.apart { shards.iter().map(|it| vec![*it]).collect() } else { sort(&shards) };
        let ask = |part: Vec<ShardId>| {
            let mine = |at: &usize| part.binary_search(&self.places[*at]).is_ok();
            let places: Vec<usize> = (0..self.keys.len()).filter(mine).collect();
            let key = |at: &usize| self.keys[*at].clone();
            let seen = |at| (key(at), self.found[at].value.is_some(), self.found[at].version);
            let question = if self.is_validating() {
                Question::Same(places.iter().map(seen).collect())
            } else {
                Question::Read(places.iter().map(key).collect())
            };
            self.open.go((self.round, places), Duration::ZERO, Parcel::Ask(part, question))
        };
        parts.into_iter().map(ask).collect()
    }

    fn read_again(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        self.found.clear();
        self.begin(sort)
    }
}

impl Driven for Snapshot {
    /// Begins the next round.
    fn begin(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        self.round += 1;
        self.ask(sort)
    }

    fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        let current = self.open.take(no).filter(|it| it.0 == self.round && !self.is_over());
        let Some((round, places)) = current else { return Vec::new() };
        let (validating, one_group) = (self.is_validating(), places.len() == self.keys.len());
        match heard {
            Heard::Said(Said::Answer(Answer::Same)) if validating => {}
            Heard::Said(Said::Answer(Answer::Read(seen))) if seen.len() == places.len() => {
                self.found.extend(places.into_iter().zip(seen));
                self.changed |= validating;
            }
            // What has changed is too large to be shown with the rest.
            Heard::Said(Said::Answer(Answer::TooMuch)) if validating => {
                return self.read_again(sort);
            }
            Heard::Said(Said::Answer(Answer::TooMuch)) => return self.end(Look::TooMuch),
            Heard::Said(Said::Answer(Answer::Blocked(_))) => return self.end(Look::Restless),
            Heard::Spread => {
                self.apart = true;
                return self.read_again(sort);
            }
            _ => return self.end(Look::Nothing),
        }
        if self.open.any(|it| it.0 == round) {
            Vec::new()
        } else if self.changed {
            self.begin(sort)
        } else if validating || one_group || planted::is("reads-without-a-second-look") {
            let found = std::mem::take(&mut self.found);
            self.end(Look::Seen(found.into_values().collect()))
        } else {
            self.ask(sort)
        }
    }

    fn is_over(&self) -> bool {
        self.look.is_some()
    }
}
