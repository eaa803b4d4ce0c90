//! What a client does about a map that is old, groups that do not serve, leaders that are not: the same
//! request again, to somebody else, under the same number. Pure: no socket, no clock.
//!
//! A [`Clerk`] has any number of requests under way. What they share is in it: the map, the client's
//! name, its numbers, and who leads which group.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Coded, Refused, RequestNo,
    clerk::{Heard, Hints},
};
use protocol::{NodeId, Rng, planted};
use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};

use crate::{
    Answer, Birth, Body, Command, MAX_PARTICIPANTS, Map, Question, Response, TxnId, command::Away,
};

/// How long to wait before the next try, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// How often one request goes to an old owner because the new one has not got the shard yet.
const MAX_DETOURS: u32 = 8;

/// What to do now.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send this, and say what came of it.
    Send(Try),
    /// A newer map than this one is needed, after a pause. Ask the shardmaster, then go on.
    Map(ConfigNum, Duration),
    /// The client needs a name, in place of this one. Ask the shardmaster, then go on.
    Name(Option<ClientId>),
    /// It is over.
    Done(Said),
    /// It may have happened, and nobody will ever tell.
    Unknown,
    /// It certainly did not happen, and never will.
    Refused(Why),
}

/// A request for one group.
#[derive(Clone, Debug, PartialEq)]
pub struct Try {
    /// Which group,
    pub gid: Gid,
    /// and which of its replicas.
    pub to: NodeId,
    /// After this pause.
    pub after: Duration,
    /// A command, or a question.
    pub bytes: Bytes,
    /// Whether it is a command.
    pub changes: bool,
}

/// A request for the one group that serves all its shards. It may arrive twice. An `Exec` or a `Read`
/// is routed by its keys, and need not name its shards.
#[derive(Clone, Debug, PartialEq)]
pub enum Parcel {
    /// Do this. Its floor is set when it is sent, to what the client may still ask about.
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

/// Why something certainly did not happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Why {
    /// Its keys are with several groups.
    Spread,
    /// A key, a value or the whole is too large.
    TooLarge,
    /// The servers did not understand it.
    Malformed,
}

/// One request under way.
#[derive(Clone, Debug)]
pub struct Job {
    parcel: Parcel,
    /// Whether the clerk numbers this request itself, and may give it a new number.
    can_renumber: bool,
    /// Sent, and perhaps done.
    exposed: bool,
    pause: Duration,
    /// Tries in vain since the map was last looked at.
    in_vain: usize,
    /// Times that it was sent to an old owner.
    detours: u32,
    gid: Gid,
    to: NodeId,
}

impl Job {
    /// The id of a request that the clerk numbers; [`TxnId::NONE`] while it has none.
    fn own_id(&mut self) -> Option<&mut TxnId> {
        match &mut self.parcel {
            Parcel::Tell(_, Command::Exec { id, .. }) if self.can_renumber => Some(id),
            _ => None,
        }
    }

    /// Whether it may have had an effect already.
    #[must_use]
    pub fn exposed(&self) -> bool {
        self.exposed
    }
}

/// What the requests of one client share.
#[derive(Clone, Debug)]
pub struct Clerk {
    map: Option<ShardMap>,
    client: Option<ClientId>,
    last: RequestNo,
    /// What is not over, under each name that it has had.
    open: BTreeSet<TxnId>,
    leaders: Map<Gid, NodeId>,
    hints: Hints,
    /// Shards that are on their way: whom to ask meanwhile.
    detours: Map<ShardId, Gid>,
    rng: Rng,
}

impl Clerk {
    /// A client that knows nothing yet. `seed` spreads its first choices and its pauses.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            map: None,
            client: None,
            last: RequestNo(0),
            open: BTreeSet::new(),
            leaders: Map::default(),
            hints: Hints::default(),
            detours: Map::default(),
            rng: Rng::new(seed),
        }
    }

    /// The map that it goes by.
    #[must_use]
    pub fn map(&self) -> Option<&ShardMap> {
        self.map.as_ref()
    }

    /// Its name.
    #[must_use]
    pub fn client(&self) -> Option<ClientId> {
        self.client
    }

    /// The shardmaster has shown a map. An older one than is known changes nothing.
    pub fn learn(&mut self, map: ShardMap) {
        if self.map.as_ref().is_none_or(|known| known.num < map.num) {
            self.map = Some(map);
            self.detours.clear();
        }
    }

    /// The shardmaster has given a name. Numbers go on: those under way keep theirs.
    pub fn name(&mut self, client: ClientId) {
        self.client = Some(client);
    }

    /// Begins a request within one group, under a number that the clerk chooses.
    pub fn exec(&mut self, body: Body, birth: Birth) -> (Job, Step) {
        let exec = Command::Exec { id: TxnId::NONE, floor: RequestNo(0), body, birth };
        self.begin(Parcel::Tell(Vec::new(), exec), true)
    }

    /// Begins to read keys of one group. Several keys that are never unlocked together are answered
    /// with [`Answer::Blocked`].
    pub fn read(&mut self, keys: Vec<Bytes>) -> (Job, Step) {
        self.bring(Parcel::Ask(Vec::new(), Question::Read(keys)))
    }

    /// Begins a query, or a command whose number the caller has [opened](Self::open).
    pub fn bring(&mut self, parcel: Parcel) -> (Job, Step) {
        self.begin(parcel, false)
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
        let mut groups: Map<Gid, Vec<ShardId>> = Map::default();
        for shard in shards {
            groups.entry(self.owner(map, *shard)).or_default().push(*shard);
        }
        groups.into_values().collect()
    }

    fn begin(&mut self, parcel: Parcel, can_renumber: bool) -> (Job, Step) {
        let fits = !matches!(&parcel, Parcel::Tell(_, Command::Exec { body, .. }) if !body.fits());
        let mut job = Job {
            parcel,
            can_renumber,
            exposed: false,
            pause: BACKOFF.0,
            in_vain: 0,
            detours: 0,
            gid: Gid::NONE,
            to: NodeId(0),
        };
        let step = if fits { self.step(&mut job) } else { Step::Refused(Why::TooLarge) };
        (job, step)
    }

    /// Gives a request up. Nothing of it is mistaken for a later one.
    pub fn give_up(&mut self, job: &Job) {
        if job.can_renumber
            && let Parcel::Tell(_, Command::Exec { id, .. }) = &job.parcel
        {
            self.open.remove(id);
        }
    }

    fn end(&mut self, job: &Job, step: Step) -> Step {
        self.give_up(job);
        step
    }

    /// Ends a request whose last try was refused. An earlier try may still have been applied.
    fn refuse(&mut self, job: &Job, why: Why) -> Step {
        self.end(job, if job.exposed { Step::Unknown } else { Step::Refused(why) })
    }

    /// What to do next for a request, with the map and the name that there are.
    pub fn step(&mut self, job: &mut Job) -> Step {
        self.attempt(job, Duration::ZERO)
    }

    fn attempt(&mut self, job: &mut Job, after: Duration) -> Step {
        let Some(map) = &self.map else { return Step::Map(ConfigNum(0), after) };
        let shards = self.shards_of(job);
        let gid = match job.parcel {
            Parcel::AskGroup(gid, _) => gid,
            _ => shards.first().map_or(Gid::NONE, |shard| self.owner(map, *shard)),
        };
        if shards.iter().skip(1).any(|shard| self.owner(map, *shard) != gid) {
            // A detour may be out of date.
            if self.forget_detours(&shards) {
                return self.attempt(job, after);
            }
            // A caller that numbers its request can safely repeat it shard by shard.
            return if job.can_renumber {
                self.refuse(job, Why::Spread)
            } else {
                Step::Refused(Why::Spread)
            };
        }
        if job.can_renumber && shards.len() > MAX_PARTICIPANTS {
            return self.refuse(job, Why::TooLarge);
        }
        let members = map.members(gid).filter(|members| !members.is_empty());
        let Some(members) = members else {
            // Nobody serves it: perhaps a later configuration says who does.
            return Step::Map(map.num, after.max(BACKOFF.1));
        };
        let known = self.leaders.get(&gid).filter(|leader| members.contains_key(leader)).copied();
        let to = known.unwrap_or_else(|| {
            let at = self.rng.below(members.len() as u64) as usize;
            members.keys().nth(at).copied().unwrap_or_default()
        });
        (job.gid, job.to) = (gid, to);
        if let Some(id) = job.own_id().filter(|id| **id == TxnId::NONE) {
            let Some(opened) = self.open() else { return Step::Name(None) };
            *id = opened;
        }
        let (bytes, changes) = match &mut job.parcel {
            Parcel::Tell(_, command) => {
                if let Command::Exec { id, floor, .. } | Command::Prepare { id, floor, .. } =
                    command
                {
                    // The lowest open number under the same client id.
                    let mut open = self.open.range(TxnId { seq: RequestNo(0), ..*id }..=*id);
                    *floor = open.next().map_or(id.seq, |first| first.seq);
                }
                (command.to_bytes(), true)
            }
            Parcel::Ask(_, question) | Parcel::AskGroup(_, question) => {
                (question.to_bytes(), false)
            }
        };
        self.leaders.insert(gid, to);
        Step::Send(Try { gid, to, after, bytes, changes })
    }

    /// What the last try led to, and what to do now.
    pub fn heard(&mut self, job: &mut Job, heard: Heard) -> Step {
        match heard {
            Heard::Done(bytes, leader) => {
                self.hints.reached(job.to);
                let leader = self.hints.follow(leader);
                self.leaders.extend(leader.map(|leader| (job.gid, leader)));
                self.done(job, &bytes)
            }
            Heard::Refused(Refused::NotLeading(leader)) => self.elsewhere(job, leader),
            Heard::Refused(Refused::Busy) => self.again(job),
            Heard::Refused(Refused::Unknown) | Heard::Silence => {
                job.exposed |= matches!(job.parcel, Parcel::Tell(..));
                if planted::is("retries-elsewhere-under-a-new-number")
                    && let Some(id) = job.own_id()
                {
                    self.last.0 += 1;
                    id.seq = self.last;
                }
                if heard == Heard::Silence {
                    self.hints.failed(job.to);
                }
                self.elsewhere(job, None)
            }
            Heard::Unreachable => {
                self.hints.failed(job.to);
                self.elsewhere(job, None)
            }
            Heard::Refused(Refused::TooLarge) => self.refuse(job, Why::TooLarge),
            Heard::Refused(Refused::Malformed) => self.refuse(job, Why::Malformed),
        }
    }

    fn done(&mut self, job: &mut Job, bytes: &Bytes) -> Step {
        let (Parcel::Ask(_, question) | Parcel::AskGroup(_, question)) = &job.parcel else {
            return self.response(job, bytes);
        };
        match Answer::decode(bytes) {
            Some(Answer::Elsewhere(away)) => self.away(job, away),
            Some(Answer::Blocked(_)) if !question.can_starve() => self.again(job),
            Some(answer) => Step::Done(Said::Answer(answer)),
            None => Step::Refused(Why::Malformed),
        }
    }

    fn response(&mut self, job: &mut Job, bytes: &Bytes) -> Step {
        match Response::decode(bytes) {
            Some(Response::Elsewhere(away)) => self.away(job, away),
            // No try was applied, so the request can begin again under a new client id. In every
            // other case it keeps its id, also if the client has taken a new one meanwhile.
            Some(Response::Expired | Response::TooMany) if job.can_renumber && !job.exposed => {
                self.give_up(job);
                Step::Name(job.own_id().map(|id| std::mem::replace(id, TxnId::NONE).client))
            }
            Some(Response::Blocked(_) | Response::TooMany) => self.again(job),
            Some(Response::Expired) if job.exposed => self.end(job, Step::Unknown),
            Some(Response::Over | Response::Undecided) if job.can_renumber => {
                self.end(job, Step::Unknown)
            }
            Some(Response::Refused) | None => self.refuse(job, Why::Malformed),
            Some(response) => self.end(job, Step::Done(Said::Response(response))),
        }
    }

    /// The same once more, a little later.
    fn again(&mut self, job: &mut Job) -> Step {
        let pause = self.rest(job);
        self.attempt(job, pause)
    }

    fn rest(&mut self, job: &mut Job) -> Duration {
        let pause = self.rng.between(job.pause / 2, job.pause);
        job.pause = (job.pause * 2).min(BACKOFF.1);
        pause
    }

    fn shards_of(&self, job: &Job) -> Vec<ShardId> {
        match (&job.parcel, &self.map) {
            (Parcel::Tell(_, Command::Exec { body, .. }), Some(map)) => {
                map.shards_of_keys(body.keys())
            }
            (Parcel::Ask(_, Question::Read(keys)), Some(map)) => map.shards_of_keys(keys),
            (Parcel::Tell(shards, _) | Parcel::Ask(shards, _), _) => shards.clone(),
            (Parcel::AskGroup(..), _) => Vec::new(),
        }
    }

    /// Routes these shards by the map again. Returns whether one of them had a detour.
    fn forget_detours(&mut self, shards: &[ShardId]) -> bool {
        shards.iter().filter_map(|shard| self.detours.swap_remove(shard)).count() > 0
    }

    /// Who has a shard. A detour to somebody whom the map does not know any more is none.
    fn owner(&self, map: &ShardMap, shard: ShardId) -> Gid {
        let detour = self.detours.get(&shard).filter(|gid| map.members(**gid).is_some());
        detour.copied().unwrap_or_else(|| map.owner(shard))
    }

    /// The group does not serve it: it has gone, or it is not there yet.
    fn away(&mut self, job: &mut Job, away: Away) -> Step {
        let known = self.map.as_ref().map_or(ConfigNum(0), |map| map.num);
        let shards = self.shards_of(job);
        let was_detour = shards.iter().any(|shard| self.detours.get(shard) == Some(&job.gid));
        if was_detour {
            // It has left the old owner by now, so the new one has it, or will in a moment.
            self.forget_detours(&shards);
            // Commands about votes are answered shard by shard.
            let is_divisible =
                matches!(&job.parcel, Parcel::Tell(_, it) if !matches!(it, Command::Exec { .. }));
            if shards.len() > 1 && !is_divisible && !job.exposed {
                // Perhaps one has come and another has not: then nobody has both. Whoever can asks for each
                // by itself.
                return self.end(job, Step::Refused(Why::Spread));
            }
            let soon = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(job, soon);
        }
        let there = self.map.as_ref().is_some_and(|map| map.members(away.still_at).is_some());
        if there && job.detours < MAX_DETOURS {
            job.detours += 1;
            self.detours.extend(shards.into_iter().map(|shard| (shard, away.still_at)));
            return self.attempt(job, Duration::ZERO);
        }
        if away.config > known || away.config == known && !away.still_at.is_some() {
            return Step::Map(known, self.rest(job));
        }
        // The group has not heard of the map that we go by.
        self.again(job)
    }

    /// Another replica of the same group; when all were tried in vain, perhaps another map.
    fn elsewhere(&mut self, job: &mut Job, leader: Option<NodeId>) -> Step {
        let Some(map) = &self.map else { return self.again(job) };
        let Some(members) = map.members(job.gid) else { return self.again(job) };
        let now = self.leaders.get(&job.gid).copied();
        let hint = leader.filter(|leader| members.contains_key(leader) && Some(*leader) != now);
        if let Some(leader) = hint {
            self.leaders.insert(job.gid, leader);
            let soon = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(job, soon);
        }
        let behind =
            members.keys().find(|node| Some(**node) > now).or_else(|| members.keys().next());
        if let Some(node) = behind.copied() {
            self.leaders.insert(job.gid, node);
        }
        job.in_vain += 1;
        let known = map.num;
        let detour = self.detours.values().any(|gid| *gid == job.gid);
        // An old owner that is not there is perhaps gone for ever.
        let patience = if detour { members.len() } else { 2 * members.len() };
        let pause = self.rest(job);
        if job.in_vain.is_multiple_of(patience) {
            self.ask_old_owners(job);
            return Step::Map(known, pause);
        }
        self.attempt(job, pause)
    }

    /// Nobody of a group answers: if it has not got its shards yet, who had them before still serves
    /// them.
    fn ask_old_owners(&mut self, job: &Job) {
        for shard in self.shards_of(job) {
            let place = self.map.as_ref().and_then(|map| map.place(shard));
            let old = place.filter(|place| place.from.is_some() && place.gid == job.gid);
            self.detours.swap_remove(&shard);
            self.detours.extend(old.map(|place| (shard, place.from)));
        }
    }
}
