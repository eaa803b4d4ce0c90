//! The resolver: brings a transaction to its end whose coordinator is silent. Pure, like a coordinator,
//! and any number of them may be at it at once: the votes decide, and they never change.
//!
//! ```text
//!   what does each shard know?
//!     done somewhere ──────────▶ done          (only what all voted for is ever done)
//!     not done somewhere ──────▶ not done      (a no is never taken back)
//!     prepared everywhere ─────▶ done
//!     nothing somewhere ───────▶ left alone; or, if it is abandoned or in an older one's way, made a
//!                                promise: it will never be prepared there ──▶ not done
//! ```
//!
//! A client that is gone for ever has left shards that know nothing *any more*. If one that said *prepared*
//! says so again after that was heard, it had never been settled anywhere, so it had not been forgotten
//! either: then those shards never prepared it.

use std::{collections::BTreeMap, time::Duration};

use protocol::planted;
use shardkv::{
    Answer, Command, Question, Response, ShardId, TxnId,
    clerk::{Parcel, Said},
    command::Settle,
    votes::Standing,
};

use crate::{
    Errand, ErrandNo, Heard, Ruling,
    noun::{Driven, Open, Sort},
};

/// The pause before a request that had no effect is sent again.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
enum Purpose {
    Look(ShardId),
    Settle(Vec<ShardId>),
    Forget,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Resolver {
    id: TxnId,
    participants: Vec<ShardId>,
    /// Whether what is not prepared yet may be stopped.
    fence: bool,
    known: BTreeMap<ShardId, Standing>,
    /// How often it has tried to stop it where it is not prepared.
    stops: u32,
    /// Whether those that are prepared were asked a second time.
    asked_again: bool,
    /// Its client is gone for ever, and nobody needs to remember it.
    forget: bool,
    ruling: Option<Ruling>,
    /// Only the first participant is sent the decision until it has logged it.
    is_home_pending: bool,
    open: Open<Purpose>,
}

impl Resolver {
    /// A resolver of this transaction, which touches these shards.
    #[must_use]
    pub fn new(id: TxnId, participants: Vec<ShardId>, fence: bool) -> Self {
        Self {
            id,
            participants,
            fence,
            known: BTreeMap::new(),
            stops: 0,
            asked_again: false,
            forget: false,
            ruling: None,
            is_home_pending: false,
            open: Open::default(),
        }
    }

    /// One that sees to it that a transaction is forgotten: a shard knows how it ended, and its client
    /// is gone for ever.
    #[must_use]
    pub fn farewell(settle: Settle) -> Self {
        Self { forget: true, ..Self::decided(settle.id, settle.participants, settle.done, false) }
    }

    /// Creates a resolver that only distributes a known decision. With `home_first`, the first
    /// participant logs it before the others receive it.
    pub(crate) fn decided(id: TxnId, shards: Vec<ShardId>, done: bool, home_first: bool) -> Self {
        let ruling = Some(if done { Ruling::Done } else { Ruling::NotDone });
        Self { ruling, is_home_pending: home_first, ..Self::new(id, shards, false) }
    }

    pub(crate) fn is_home_pending(&self) -> bool {
        self.is_home_pending
    }

    /// What it has found out, if it has.
    #[must_use]
    pub fn ruling(&self) -> Option<Ruling> {
        self.ruling
    }

    /// Whether its client is gone for ever, and everybody is to forget it.
    pub(crate) fn is_farewell(&self) -> bool {
        self.forget
    }

    fn look(&mut self, shards: &[ShardId]) -> Vec<Errand> {
        let ask = |shard: &ShardId| {
            let parcel = Parcel::Ask(vec![*shard], Question::Inspect(self.id, *shard));
            self.open.go(Purpose::Look(*shard), Duration::ZERO, parcel)
        };
        shards.iter().map(ask).collect()
    }

    /// Makes a promise of each *nothing*.
    fn stop(&mut self, shards: &[ShardId]) -> Vec<Errand> {
        // One that has no room for the promise may have some in a while.
        let after = if self.stops == 0 { Duration::ZERO } else { PAUSE };
        self.stops += 1;
        let tell = |shard: &ShardId| {
            self.known.remove(shard);
            let (id, participants) = (self.id, self.participants.clone());
            let fence = Command::Fence { id, shard: *shard, participants };
            let parcel = Parcel::Tell(vec![*shard], fence);
            self.open.go(Purpose::Look(*shard), after, parcel)
        };
        shards.iter().map(tell).collect()
    }

    fn looked(&mut self, shard: ShardId, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        let standing = match heard {
            Heard::Said(Said::Answer(Answer::Standing(standing))) => Some(standing),
            Heard::Said(Said::Response(Response::Standing(all))) => all.first().copied(),
            _ => None,
        };
        if let Some(standing) = standing.filter(|standing| *standing != Standing::Elsewhere) {
            self.known.insert(shard, standing);
        }
        if self.ruling.is_some() {
            return Vec::new();
        }
        self.judge(sort)
    }

    fn who(&self, wanted: impl Fn(Standing) -> bool) -> Vec<ShardId> {
        let those = self.known.iter().filter(|(_, standing)| wanted(**standing));
        those.map(|(shard, _)| *shard).collect()
    }

    fn judge(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        let knows = |wanted: Standing| self.known.values().any(|standing| *standing == wanted);
        if knows(Standing::Done) {
            return self.rule(Ruling::Done, sort);
        }
        if knows(Standing::NotDone) {
            return self.rule(Ruling::NotDone, sort);
        }
        if knows(Standing::Prepared) && self.fence && planted::is("aborts-alone-after-a-yes") {
            return self.rule(Ruling::NotDone, sort);
        }
        if self.open.any(|purpose| matches!(purpose, Purpose::Look(_))) {
            return Vec::new();
        }
        let absent = self.who(|standing| standing == Standing::Absent);
        if !absent.is_empty() && planted::is("takes-absent-for-no") {
            return self.rule(Ruling::NotDone, sort);
        }
        if !absent.is_empty() && self.fence {
            return self.stop(&absent);
        }
        if !absent.is_empty() || self.known.len() < self.participants.len() {
            return self.rule(Ruling::Open, sort);
        }
        let prepared = self.who(|standing| standing == Standing::Prepared);
        if prepared.len() == self.participants.len() {
            return self.rule(Ruling::Done, sort);
        }
        if prepared.is_empty() {
            return self.rule(Ruling::Forgotten, sort);
        }
        if !std::mem::replace(&mut self.asked_again, true) {
            self.known.retain(|shard, _| !prepared.contains(shard));
            return self.look(&prepared);
        }
        self.rule(Ruling::NotDone, sort)
    }

    fn rule(&mut self, ruling: Ruling, sort: Sort<'_>) -> Vec<Errand> {
        self.ruling = Some(ruling);
        if matches!(ruling, Ruling::Open | Ruling::Forgotten) {
            return Vec::new();
        }
        let mut shards = self.participants.clone();
        if self.is_home_pending {
            shards.truncate(1);
        }
        self.settle(&shards, Duration::ZERO, sort)
    }

    /// Sends the decision to `shards`, in one request for each group.
    fn settle(&mut self, shards: &[ShardId], after: Duration, sort: Sort<'_>) -> Vec<Errand> {
        let (id, done) = (self.id, self.ruling == Some(Ruling::Done));
        let send = |part: Vec<ShardId>| {
            let one = |&shard| Settle { id, shard, done, participants: self.participants.clone() };
            let command = Command::Settle(part.iter().map(one).collect());
            self.open.go(Purpose::Settle(part.clone()), after, Parcel::Tell(part, command))
        };
        sort(shards).into_iter().map(send).collect()
    }

    /// Sends the decision again to each of `shards` that has not confirmed it.
    fn settled(&mut self, mut shards: Vec<ShardId>, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        use Standing::{Done, Expired, NotDone, Over};
        let after = if matches!(heard, Heard::Spread) { Duration::ZERO } else { PAUSE };
        if let Heard::Said(Said::Response(Response::Standing(all))) = heard {
            let mut all = all.into_iter();
            shards.retain(|_| !matches!(all.next(), Some(Done | NotDone | Expired | Over)));
        }
        if !shards.is_empty() {
            return self.settle(&shards, after, sort);
        }
        if std::mem::take(&mut self.is_home_pending) {
            let others = self.participants[1..].to_vec();
            return self.settle(&others, Duration::ZERO, sort);
        }
        if !self.forget || !self.is_over() {
            return Vec::new();
        }
        // Whoever has not heard that the client is gone keeps it, and somebody will come again.
        let forget = |part: Vec<ShardId>| {
            let all = part.iter().map(|shard| (self.id, *shard)).collect();
            self.open.go(Purpose::Forget, Duration::ZERO, Parcel::Tell(part, Command::Forget(all)))
        };
        sort(&self.participants).into_iter().map(forget).collect()
    }
}

impl Driven for Resolver {
    fn begin(&mut self, sort: Sort<'_>) -> Vec<Errand> {
        match self.ruling {
            Some(ruling) => self.rule(ruling, sort),
            None => self.look(&self.participants.clone()),
        }
    }

    fn heard(&mut self, no: ErrandNo, heard: Heard, sort: Sort<'_>) -> Vec<Errand> {
        match self.open.take(no) {
            Some(Purpose::Look(shard)) => self.looked(shard, heard, sort),
            Some(Purpose::Settle(shards)) => self.settled(shards, heard, sort),
            Some(Purpose::Forget) | None => Vec::new(),
        }
    }

    fn is_over(&self) -> bool {
        self.ruling.is_some() && !self.open.any(|it| !matches!(it, Purpose::Look(_)))
    }
}
