//! The shardmaster: configurations that a log of commands makes, one after the other.

#![deny(clippy::disallowed_methods)]

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use paxosrsm::machine::{Image, StateMachine, read};
use protocol::{NodeId, codec};
use serde::{Deserialize, Serialize};

use crate::{
    Answer, Change, Command, ConfigNum, Gid, Joined, MAX_ADDRESS, MAX_AT_ONCE, MAX_GROUPS,
    MAX_MEMBERS, MAX_SHARDS, Members, Overview, Place, Question, Refusal, Report, Response, Scheme,
    ShardId, ShardMap, balance, load::Load, roster::Roster,
};

/// The most configurations that are kept for a lagging group. Then only a leave makes a new one.
pub const MAX_MAPS: usize = 4096;
/// How many of the newest configurations are kept although no group needs them.
pub const KEPT_MAPS: usize = 100;

/// Bytes of one configuration, at most: groups carry it in their logs.
const MAX_MAP: u64 = 512 << 10;

/// How an image is written, its first byte.
const FORM: u8 = 2;

/// Which group serves which shard, configuration by configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Master {
    /// All that are kept, without a gap; never empty.
    maps: VecDeque<ShardMap>,
    /// Up to which configuration each group has everything.
    reached: BTreeMap<Gid, ConfigNum>,
    roster: Roster,
    load: Load,
    automatic: bool,
    /// How often time has passed.
    ticks: u64,
}

impl Master {
    /// A shardmaster whose keys are spread by `scheme` over so many shards, for ever.
    #[must_use]
    pub fn new(scheme: Scheme, shards: u16) -> Self {
        let first = ShardMap::first(scheme, shards.clamp(1, MAX_SHARDS));
        Self {
            maps: VecDeque::from([first]),
            reached: BTreeMap::new(),
            roster: Roster::default(),
            load: Load::default(),
            automatic: false,
            ticks: 0,
        }
    }

    /// The newest configuration.
    #[must_use]
    pub fn newest(&self) -> &ShardMap {
        self.maps.back().expect("there is always one")
    }

    /// The oldest configuration that is kept.
    #[must_use]
    pub fn oldest(&self) -> ConfigNum {
        self.maps[0].num
    }

    /// The configuration of this number, if it was made and not forgotten.
    #[must_use]
    pub fn map(&self, num: ConfigNum) -> Option<&ShardMap> {
        let at = num.0.checked_sub(self.maps[0].num.0)?;
        self.maps.get(usize::try_from(at).ok()?)
    }

    fn change(&mut self, change: Change) -> Result<ConfigNum, Refusal> {
        let newest = self.newest();
        // A full table must not keep the lagging group itself from leaving.
        if self.maps.len() >= MAX_MAPS
            && !matches!(change, Change::Leave(_))
            && let Some((_, gid)) = self.slowest_group()
        {
            return Err(Refusal::Full(gid));
        }
        let mut owners: Vec<Gid> = newest.places.iter().map(|place| place.gid).collect();
        let mut groups = newest.groups.clone();
        match change {
            Change::Join(joining) => {
                let known = newest.needed(&self.reached);
                let since = |gid| newest.since(gid).filter(|_| known.contains(&gid));
                let came = newest.num.next();
                let elsewhere = |(gid, members): (&Gid, &Members)| {
                    let before = newest.members(*gid).filter(|_| known.contains(gid));
                    before.is_some_and(|before| !before.keys().eq(members.keys()))
                };
                if let Some((gid, _)) = joining.iter().find(|it| elsewhere(*it)) {
                    return Err(Refusal::Elsewhere(*gid));
                }
                join(&mut groups, joining, |gid| (since(gid).unwrap_or(came), came))?;
                balance(&mut owners, &groups.keys().copied().collect());
            }
            Change::Leave(leaving) => {
                if !(1..=MAX_AT_ONCE).contains(&leaving.len()) {
                    return Err(Refusal::TooMany);
                }
                for gid in leaving {
                    groups.remove(&gid).ok_or(Refusal::Absent(gid))?;
                }
                balance(&mut owners, &groups.keys().copied().collect());
            }
            Change::Move(shard, to) => {
                let owner = owners.get_mut(usize::from(shard.0)).ok_or(Refusal::NoShard(shard))?;
                if !groups.contains_key(&to) {
                    return Err(Refusal::Absent(to));
                }
                if *owner == to {
                    return Err(Refusal::There(shard, to));
                }
                *owner = to;
            }
            Change::Found(scheme, shards) => {
                let fresh = newest.places.iter().all(|place| *place == Place::default());
                if !fresh || !groups.is_empty() || !(1..=MAX_SHARDS).contains(&shards) {
                    return Err(Refusal::Begun);
                }
                let num = newest.num.next();
                self.maps.push_back(ShardMap { num, ..ShardMap::first(scheme, shards) });
                return Ok(num);
            }
            Change::Rebalance => {
                let moves = self.load.plan(newest, self.ticks).map_err(Refusal::Calm)?;
                moves.iter().for_each(|(shard, to)| owners[usize::from(shard.0)] = *to);
                let before = self.newest().clone();
                self.load.done(&before, &moves, self.ticks);
            }
        }
        self.establish(&owners, groups)
    }

    /// Appends the configuration with these owners and groups.
    fn establish(
        &mut self,
        owners: &[Gid],
        groups: BTreeMap<Gid, Joined>,
    ) -> Result<ConfigNum, Refusal> {
        let newest = self.newest();
        let next = newest.next(owners, groups, &newest.needed(&self.reached));
        // Whoever comes anew has nothing, whatever somebody of its number once had.
        let reached = |(gid, num): (&Gid, &ConfigNum)| {
            let known = next.since(*gid).is_some_and(|since| since < next.num);
            known.then_some((*gid, *num))
        };
        let reached = self.reached.iter().filter_map(reached).collect();
        if codec::size(&next) > MAX_MAP {
            return Err(Refusal::TooMany);
        }
        self.reached = reached;
        let num = next.num;
        self.maps.push_back(next);
        Ok(num)
    }

    /// The group that is furthest behind and its configuration. Groups that have left count while
    /// they are needed.
    fn slowest_group(&self) -> Option<(ConfigNum, Gid)> {
        let newest = self.newest();
        let progress = |gid: &Gid| {
            (self.reached.get(gid).copied().max(newest.since(*gid)).unwrap_or_default(), *gid)
        };
        newest.groups.keys().chain(&newest.needed(&self.reached)).map(progress).min()
    }

    /// Drops the configurations that no group needs, except the newest [`KEPT_MAPS`].
    fn drop_old_maps(&mut self) {
        while self.maps.len() > KEPT_MAPS
            && self.slowest_group().is_none_or(|(needed, _)| self.oldest() < needed)
        {
            self.maps.pop_front();
        }
    }

    fn report(&mut self, report: &Report) {
        let Report { gid, reached, work } = report;
        let newest = self.newest();
        if newest.members(*gid).is_none() || *reached > newest.num {
            return; // Nobody whom we know, or from a future that is not ours.
        }
        let map = self.maps.back().expect("there is always one");
        self.load.report(map, (*gid, self.ticks), work);
        let known = self.reached.entry(*gid).or_default();
        *known = (*known).max(*reached);
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.roster.tick();
        self.load.tick(self.maps.back().expect("there is always one"), self.ticks);
        if self.automatic {
            // If there is nothing to do, nothing is done.
            let _ = self.change(Change::Rebalance);
        }
    }

    /// The configuration that a group must follow when it has come to `has`: the next one, or the one
    /// with which it came. Nothing is for a group that is not known.
    fn behind(&self, gid: Gid, has: ConfigNum) -> Option<&ShardMap> {
        let since = self.newest().since(gid)?;
        // It had more once. If it began anew, its keys would seem not to be there.
        if self.reached.get(&gid).is_some_and(|reached| *reached >= since && *reached > has) {
            return None;
        }
        self.map(has.next().max(since))
    }

    /// Whether a group has everything that `num` gave it, or is not needed for that any more.
    fn has(&self, gid: Gid, num: ConfigNum) -> bool {
        let reached = self.reached.get(&gid).is_some_and(|reached| *reached >= num);
        // Who is not known any more was let go because nobody needed it; who came anew likewise.
        reached || gid.is_some() && self.newest().since(gid).is_none_or(|since| since > num)
    }

    fn overview(&self) -> Overview {
        let map = self.newest().clone();
        Overview {
            oldest: self.oldest(),
            reached: self.reached.clone(),
            work: self.load.by_group(&map),
            plan: self.load.plan(&map, self.ticks),
            automatic: self.automatic,
            clients: self.roster.valid(),
            map,
        }
    }
}

/// One that left and is still needed is the same as before: it goes on where it is. `since` says from
/// where, and when it came last.
fn join(
    groups: &mut BTreeMap<Gid, Joined>,
    joining: BTreeMap<Gid, Members>,
    since: impl Fn(Gid) -> (ConfigNum, ConfigNum),
) -> Result<(), Refusal> {
    if !(1..=MAX_AT_ONCE).contains(&joining.len()) || groups.len() + joining.len() > MAX_GROUPS {
        return Err(Refusal::TooMany);
    }
    for (gid, members) in joining {
        let sound = gid.is_some()
            && (1..=MAX_MEMBERS).contains(&members.len())
            && members.values().all(|at| (1..=MAX_ADDRESS).contains(&at.len()));
        if !sound {
            return Err(Refusal::Unsound(gid));
        }
        let known = |(node, at): &(&NodeId, &String)| {
            let namesake = |joined: &Joined| joined.members.get(node).is_some_and(|it| it != *at);
            groups.values().any(namesake)
        };
        if let Some((node, _)) = members.iter().find(known) {
            return Err(Refusal::Namesake(*node));
        }
        let (since, came) = since(gid);
        if groups.insert(gid, Joined { since, came, members }).is_some() {
            return Err(Refusal::Present(gid));
        }
    }
    Ok(())
}

impl StateMachine for Master {
    type Command = Command;
    type Response = Response;
    type Query = Question;
    type Answer = Answer;
    type Usher = ();

    fn apply(&mut self, command: Command) -> Response {
        let mut response = Response::Noted;
        match command {
            Command::Change(change) => {
                response = self.change(change).map_or_else(Response::Refused, Response::Changed);
            }
            Command::Register => response = Response::Registered(self.roster.register()),
            Command::Automatic(on) => self.automatic = on,
            Command::Report(report) => self.report(&report),
            Command::Tick => self.tick(),
        }
        self.drop_old_maps();
        response
    }

    fn query(&self, question: Question) -> Answer {
        match question {
            Question::Map(num) => {
                let newest = self.newest();
                let num = num.map_or(newest.num, |num| num.min(newest.num));
                self.map(num)
                    .map_or_else(|| Answer::Gone(self.oldest()), |map| Answer::Map(map.clone()))
            }
            Question::News { gid, has } => {
                Answer::News(self.behind(gid, has).cloned(), self.roster.expired())
            }
            Question::Have(all) => {
                Answer::Have(all.into_iter().map(|(gid, num)| self.has(gid, num)).collect())
            }
            Question::Overview => Answer::Overview(self.overview()),
        }
    }

    fn freeze(&self) -> Image {
        Image::of(FORM, self.clone())
    }

    fn restore(image: &Bytes) -> Option<Self> {
        let (form, rest) = image.split_first()?;
        let master: Self = read(rest).filter(|_| *form == FORM)?;
        let both = master.maps.iter().zip(master.maps.iter().skip(1));
        let dense = both.into_iter().all(|(one, next)| one.num.next() == next.num);
        let whole = master.maps.front().is_some_and(|map| !map.places.is_empty());
        (whole && dense).then_some(master)
    }
}

/// How many shards each group has.
#[must_use]
pub fn shares(map: &ShardMap) -> BTreeMap<Gid, Vec<ShardId>> {
    let share = |gid: &Gid| (*gid, map.shards_of(*gid).collect());
    map.groups.keys().map(share).collect()
}
