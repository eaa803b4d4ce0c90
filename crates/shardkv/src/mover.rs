//! The mover: it sees to it that a group gets what the configurations give it, and gives up what they
//! take away. Pure: it says what to ask whom, and is told what came of it.
//!
//! Every replica of a group has one, and the one beside the leader works. It keeps nothing that must
//! not be lost: how far a shard has come is in the group's log, so that any other goes on from there.
//! Whatever it asks may be asked twice, by itself or by another who believes that it leads.
//!
//! ```text
//!   look: duties? ─┬─▶ what comes next? ──▶ follow        (shardmaster, own group)
//!        ▲         ├─▶ image ─▶ install ─▶ image ... ─▶ freeze ─▶ image ─▶ install: served here
//!        └─────────┤   (old owner)  (own group)          (old owner)
//!                  ├─▶ have they got what we gave? ──▶ drop   (shardmaster, own group)
//!                  └─▶ sweep, report
//! ```

mod journey;

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::Coded;
use protocol::{Time, planted};
use shardmaster::{ConfigNum, Expired, Gid, Members, Report, ShardId, ShardMap};

use crate::{
    Map,
    command::{Answer, Command, Duties, Question, Response},
    image::Cursor,
};
use journey::{Journey, Leg};

/// How long it rests when there is nothing to do.
pub const IDLE: Duration = Duration::from_millis(50);
/// Shards that it fetches at a time from each group.
pub const JOURNEYS: usize = 16;
/// How often it says how far it is, if that has not changed.
const REPORTS: Duration = Duration::from_secs(5);
/// Operations are counted over no less than this.
const WINDOW: Duration = Duration::from_secs(1);

/// What the mover wants to know or have done.
#[derive(Clone, Debug, PartialEq)]
pub enum Errand {
    /// Ask the own group.
    Ask(Question),
    /// Tell the own group.
    Tell(Command),
    /// Ask another group.
    AskGroup(Gid, Members, Question),
    /// Tell another group.
    TellGroup(Gid, Members, Command),
    /// Ask the shardmaster what comes next for a group that has come to this configuration.
    News(Gid, ConfigNum),
    /// Ask it whether each of these groups has everything that this configuration gave it.
    Have(Vec<(Gid, ConfigNum)>),
    /// Ask it for the newest configuration: somebody may have moved.
    Newest,
    /// Tell it how far the group is.
    Report(Report),
}

/// What came of an errand.
#[derive(Clone, Debug, PartialEq)]
pub enum Heard {
    /// A group answered.
    Answer(Answer),
    /// A group did it, or says why not.
    Response(Response),
    /// The next configuration, if there is one, and the client ids that have expired.
    News(Option<ShardMap>, Expired),
    /// Whether each group has what it was given, in their order.
    Have(Vec<bool>),
    /// The newest configuration.
    Newest(ShardMap),
    /// Nobody answered in time. It may have been done.
    Nothing,
}

/// Names an errand until it is heard of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ErrandNo(pub u64);

/// What to go for now.
pub type Errands = Vec<(ErrandNo, Errand)>;

/// One move of one shard.
type Move = (ShardId, ConfigNum);

#[derive(Clone, Debug, PartialEq)]
enum Purpose {
    Look,
    /// With the expired ids that the group knows already.
    News(Expired),
    Newest,
    Have(Vec<Move>),
    Follow,
    Fetch(Leg),
    /// Up to this place, and whether that is enough for the old owner to stop.
    Install(Leg, Cursor, bool),
    Freeze(Leg),
    Report,
    Drop,
    Sweep(Move),
}

/// See the module.
#[derive(Debug, Default)]
pub struct Mover {
    gid: Gid,
    last: u64,
    open: Map<ErrandNo, Purpose>,
    look_at: Time,
    journeys: Map<Move, Journey>,
    /// Fetched when a group does not answer: its addresses may have changed.
    newest: ShardMap,
    reported: Option<ConfigNum>,
    report_at: Time,
    /// Operations on each shard when they were last counted, and when.
    counted: Option<(Time, Map<ShardId, u64>)>,
    /// Operations a second on each, evened out.
    rates: Map<ShardId, u32>,
}

impl Mover {
    /// The mover of a replica of `gid`.
    #[must_use]
    pub fn new(gid: Gid) -> Self {
        Self { gid, ..Self::default() }
    }

    /// When to call [`wake`](Self::wake).
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.look_at
    }

    /// Looks at the duties again at once.
    fn nudge(&mut self, now: Time) {
        self.look_at = self.look_at.min(now);
    }

    /// Time to look. `leads` says whether the replica beside it leads; if not, it rests.
    pub fn wake(&mut self, now: Time, leads: bool) -> Errands {
        let mut errands = Errands::new();
        if now < self.look_at {
            return errands;
        }
        self.look_at = now.plus(IDLE);
        if !leads {
            // Whoever leads now knows as much as is needed.
            *self = Self { last: self.last, look_at: self.look_at, ..Self::new(self.gid) };
        } else if !self.open.values().any(|purpose| *purpose == Purpose::Look) {
            self.go(Purpose::Look, Errand::Ask(Question::Duties), &mut errands);
        }
        errands
    }

    /// An errand has come to its end. What to go for next.
    pub fn heard(&mut self, now: Time, no: ErrandNo, heard: Heard) -> Errands {
        let mut errands = Errands::new();
        let Some(purpose) = self.open.swap_remove(&no) else { return errands };
        if let Purpose::Fetch(leg) | Purpose::Install(leg, ..) | Purpose::Freeze(leg) = &purpose
            && self.journeys.get(&leg.0).is_none_or(|journey| journey.number != leg.1)
        {
            return errands;
        }
        match (purpose, heard) {
            (Purpose::Look, Heard::Answer(Answer::Duties(duties))) => {
                self.see_to(now, *duties, &mut errands);
            }
            (Purpose::News(known), Heard::News(map, expired)) => {
                if expired > known {
                    self.go(Purpose::Follow, Errand::Tell(Command::Expire(expired)), &mut errands);
                }
                if let Some(map) = map {
                    let follow = Errand::Tell(Command::Follow(Box::new(map)));
                    self.go(Purpose::Follow, follow, &mut errands);
                }
            }
            (Purpose::Have(all), Heard::Have(have)) => {
                for (it, _) in all.into_iter().zip(have).filter(|(_, has)| *has) {
                    let drop = Errand::Tell(Command::Drop { shard: it.0, at: it.1 });
                    self.go(Purpose::Drop, drop, &mut errands);
                }
            }
            (Purpose::Newest, Heard::Newest(map)) => self.newest = map,
            (Purpose::Follow | Purpose::Sweep(_), _) => self.nudge(now),
            (Purpose::Fetch((it, _)), Heard::Answer(Answer::Image(piece))) => {
                self.fetched(it, piece, &mut errands);
            }
            (Purpose::Install((it, _), next, enough), Heard::Response(Response::Noted)) => {
                self.installed(now, it, (next, enough), &mut errands);
            }
            (Purpose::Freeze((it, _)), Heard::Response(Response::Noted)) => {
                self.fetch(it, &mut errands);
            }
            // The old owner is not so far, or cannot be reached: it is asked again by and by.
            (Purpose::Fetch(leg) | Purpose::Install(leg, ..) | Purpose::Freeze(leg), heard) => {
                self.journeys.swap_remove(&leg.0);
                let asked = self.open.values().any(|purpose| *purpose == Purpose::Newest);
                if heard == Heard::Nothing && !asked {
                    self.go(Purpose::Newest, Errand::Newest, &mut errands);
                }
            }
            // People wait for that.
            (Purpose::Report, Heard::Nothing) => self.reported = None,
            // The next look at the duties repeats what is still needed.
            _ => {}
        }
        errands
    }

    /// What the bytes mean that an errand came back with.
    #[must_use]
    pub fn understand(&self, no: ErrandNo, bytes: &Bytes) -> Heard {
        use shardmaster::Answer as Told;
        let heard = match self.open.get(&no) {
            Some(Purpose::Look | Purpose::Fetch(..)) => Answer::decode(bytes).map(Heard::Answer),
            Some(Purpose::News(_) | Purpose::Have(_) | Purpose::Newest) => {
                match Told::decode(bytes) {
                    Some(Told::News(map, expired)) => Some(Heard::News(map, expired)),
                    Some(Told::Have(have)) => Some(Heard::Have(have)),
                    Some(Told::Map(map)) => Some(Heard::Newest(map)),
                    _ => None,
                }
            }
            // Whatever the shardmaster says to that, it has heard it.
            Some(Purpose::Report) => Some(Heard::Response(Response::Noted)),
            Some(_) => Response::decode(bytes).map(Heard::Response),
            None => None,
        };
        heard.unwrap_or(Heard::Nothing)
    }

    fn go(&mut self, purpose: Purpose, errand: Errand, errands: &mut Errands) {
        self.last += 1;
        let no = ErrandNo(self.last);
        self.open.insert(no, purpose);
        errands.push((no, errand));
    }

    /// Everything that there is to do and is not done already.
    fn see_to(&mut self, now: Time, duties: Duties, errands: &mut Errands) {
        let reached = match duties.arriving.is_empty() {
            true => duties.config,
            false => ConfigNum(duties.config.0.saturating_sub(1)),
        };
        for arriving in duties.arriving {
            self.begin(arriving, errands);
        }
        let asked = self.open.values().any(|purpose| matches!(purpose, Purpose::Have(_)));
        if !duties.given.is_empty() && !asked {
            let what = duties.given.iter().map(|(_, at, to)| (*to, *at)).collect();
            let moves = duties.given.iter().map(|(shard, at, _)| (*shard, *at)).collect();
            self.go(Purpose::Have(moves), Errand::Have(what), errands);
        }
        for (shard, at) in duties.dropped {
            if !self.open.values().any(|purpose| *purpose == Purpose::Sweep((shard, at))) {
                let sweep = Errand::Tell(Command::Sweep { shard, at });
                self.go(Purpose::Sweep((shard, at)), sweep, errands);
            }
        }
        let asked = |purpose: &Purpose| matches!(purpose, Purpose::News(_) | Purpose::Follow);
        if !self.open.values().any(asked) {
            // Whoever is not free to go on still hears who is gone.
            let from = if duties.free { duties.config } else { ConfigNum(u64::MAX) };
            let from = if planted::is("skips-a-configuration") { from.next() } else { from };
            self.go(Purpose::News(duties.expired), Errand::News(self.gid, from), errands);
        }
        if self.reported < Some(reached) || now >= self.report_at {
            self.reported = Some(reached);
            self.report_at = now.plus(REPORTS);
            let work = self.count(now, duties.work);
            let report = Report { gid: self.gid, reached, work };
            self.go(Purpose::Report, Errand::Report(report), errands);
        }
    }

    /// Operations a second on each shard, the latest count and what was before to equal parts: a burst
    /// should not move anybody. Of shards that were not counted before nothing is said.
    fn count(&mut self, now: Time, work: Vec<(ShardId, u64)>) -> Vec<(ShardId, u32)> {
        if self.counted.as_ref().is_some_and(|(then, _)| now.since(*then) < WINDOW) {
            return Vec::new();
        }
        let fresh = (now, work.iter().copied().collect());
        let Some((then, before)) = self.counted.replace(fresh) else { return Vec::new() };
        let seconds = now.since(then).as_secs_f64();
        let rate = |(shard, total): (ShardId, u64)| {
            let more = total.saturating_sub(*before.get(&shard)?);
            let rate = (more as f64 / seconds) as u32;
            let known = self.rates.get(&shard).copied().unwrap_or(rate);
            Some((shard, u32::midpoint(rate, known)))
        };
        let rates: Vec<(ShardId, u32)> = work.into_iter().filter_map(rate).collect();
        self.rates = rates.iter().copied().collect();
        rates
    }
}
