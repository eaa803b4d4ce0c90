//! The warden: beside each replica, one who sees to transactions that their clients have left behind.
//! Pure.
//!
//! The leader's admission queue says which of them are in somebody's way, or were prepared too long ago;
//! for each a [`Resolver`] finds out how it ends. Now and then it also looks for what is remembered of
//! clients that are gone for ever.

use std::{collections::BTreeMap, time::Duration};

use protocol::Time;
use shardkv::{
    Answer, Gid, Question, TxnId,
    admission::Stuck,
    clerk::{Parcel, Said},
};

use crate::{
    Errand, ErrandNo, Heard, Resolver,
    noun::{Driven, Open, Sort},
};

/// Transactions that it sees to at once, at most; whoever is left out is named again.
pub const MAX_CASES: usize = 256;
/// How often it looks for what is remembered of clients that are gone.
pub const ROUND: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum Purpose {
    /// Which case, counted, and what its resolver calls the errand.
    Case(TxnId, u64, ErrandNo),
    Leftovers,
}

/// See the module.
#[derive(Debug)]
pub struct Warden {
    gid: Gid,
    /// By how many came before it: a late answer to one is none to the next.
    cases: BTreeMap<TxnId, (u64, Resolver)>,
    taken: u64,
    open: Open<Purpose>,
    look_at: Time,
    /// There may be more that is remembered of clients that are gone.
    more: bool,
    /// How many transactions it has brought to an end.
    pub resolved: u64,
}

impl Warden {
    /// The warden of a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self {
            gid,
            cases: BTreeMap::new(),
            taken: 0,
            open: Open::default(),
            look_at: Time::ZERO,
            more: false,
            resolved: 0,
        }
    }

    /// When to call [`wake`](Self::wake).
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.look_at
    }

    /// A transaction is stuck.
    pub fn stuck(&mut self, stuck: Stuck, sort: Sort<'_>) -> Vec<Errand> {
        let Stuck { id, participants, fence } = stuck;
        if self.cases.contains_key(&id) || self.cases.len() >= MAX_CASES {
            return Vec::new();
        }
        self.take_on(id, Resolver::new(id, participants, fence), sort)
    }

    /// Time to look. `leads` says whether the replica beside it leads; if not, another one looks.
    pub fn wake(&mut self, now: Time, leads: bool) -> Vec<Errand> {
        if now < self.look_at {
            return Vec::new();
        }
        self.look_at = now.plus(ROUND);
        if !leads || self.open.any(|purpose| matches!(purpose, Purpose::Leftovers)) {
            return Vec::new();
        }
        let parcel = Parcel::AskGroup(self.gid, Question::Leftovers);
        vec![self.open.go(Purpose::Leftovers, Duration::ZERO, parcel)]
    }

    fn take_on(&mut self, id: TxnId, mut resolver: Resolver, sort: Sort<'_>) -> Vec<Errand> {
        let errands = resolver.begin(sort);
        self.taken += 1;
        self.cases.insert(id, (self.taken, resolver));
        self.open.nest(errands, |no| Purpose::Case(id, self.taken, no))
    }

    fn case(
        &mut self,
        (id, which): (TxnId, u64),
        no: ErrandNo,
        heard: Heard,
        sort: Sort<'_>,
    ) -> Vec<Errand> {
        let case = self.cases.get_mut(&id).filter(|(taken, _)| *taken == which);
        let Some((_, resolver)) = case else { return Vec::new() };
        // A group that is away is no reason to have no time for others: it hears the ruling when somebody
        // there comes upon it.
        let silent = matches!(heard, Heard::Nothing);
        let errands = resolver.heard(no, heard, sort);
        let (over, ruled) = (resolver.is_over(), resolver.ruling().is_some());
        if over || silent && ruled && !resolver.is_farewell() {
            self.cases.remove(&id);
            self.resolved += u64::from(over);
            if self.cases.is_empty() && std::mem::take(&mut self.more) {
                self.look_at = Time::ZERO;
            }
            return Vec::new();
        }
        self.open.nest(errands, |no| Purpose::Case(id, which, no))
    }

    /// Handles the result of a request, and returns the next requests to send.
    pub fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        match (self.open.take(no), heard) {
            (Some(Purpose::Case(id, which, no)), heard) => self.case((id, which), no, heard, sort),
            (Some(Purpose::Leftovers), Heard::Said(Said::Answer(Answer::Leftovers(all)))) => {
                let mut errands = Vec::new();
                self.more |= !all.is_empty();
                for settle in all {
                    if self.cases.len() < MAX_CASES && !self.cases.contains_key(&settle.id) {
                        errands.extend(self.take_on(settle.id, Resolver::farewell(settle), sort));
                    }
                }
                errands
            }
            _ => Vec::new(),
        }
    }
}
