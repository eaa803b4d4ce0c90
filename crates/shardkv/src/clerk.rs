//! What a client does about a map that is old, groups that do not serve, leaders that are not: the same
//! request again, to somebody else, under the same number. Pure: no socket, no clock.
//!
//! A [`Clerk`] has any number of requests under way. What they share is in it: the map, the client's
//! name, its numbers, and who leads which group.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Codec, RequestError, SeqNum,
    clerk::{AttemptResult, LeaderHints},
};
use protocol::{NodeId, Rng, mutants};
use shardmaster::{ConfigNum, Gid, ShardId, ShardMap};

use crate::{
    Command, MAX_PARTICIPANTS, Map, MiniTransaction, Query, QueryResult, Response, StartTimestamp,
    TxnId, command::WrongGroup,
};

/// How long to wait before the next try, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// How often one request goes to an old owner because the new one has not got the shard yet.
const MAX_REDIRECTS: u32 = 8;

/// What to do now.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send this, and say what came of it.
    Send(Attempt),
    /// A newer map than this one is needed, after a pause. Ask the shardmaster, then go on.
    FetchMap(ConfigNum, Duration),
    /// The client needs a name, in place of this one. Ask the shardmaster, then go on.
    Register(Option<ClientId>),
    /// It is over.
    Done(ShardReply),
    /// It may have happened, and nobody will ever tell.
    Unknown,
    /// It certainly did not happen, and never will.
    Refused(RefusalReason),
}

/// A request for one group.
#[derive(Clone, Debug, PartialEq)]
pub struct Attempt {
    /// Which group,
    pub gid: Gid,
    /// and which of its replicas.
    pub to: NodeId,
    /// After this pause.
    pub delay: Duration,
    /// A command, or a question.
    pub bytes: Bytes,
    /// Whether it is a command.
    pub is_command: bool,
}

/// A request for the one group that serves all its shards. It may arrive twice. An `Exec` or a `Read`
/// is routed by its keys, and need not name its shards.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardRequest {
    /// Do this. Its floor is set when it is sent, to what the client may still ask about.
    Command(Vec<ShardId>, Command),
    /// Answer this.
    Query(Vec<ShardId>, Query),
    /// Answer this, whatever shards the group has.
    GroupQuery(Gid, Query),
}

/// What a group said to a [`ShardRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum ShardReply {
    /// To a command.
    Response(Response),
    /// To a question.
    QueryResult(QueryResult),
}

/// Why something certainly did not happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// Its keys are with several groups.
    MultipleGroups,
    /// A key, a value or the whole is too large.
    TooLarge,
    /// The servers did not understand it.
    Malformed,
}

/// One request under way.
#[derive(Clone, Debug)]
pub struct PendingRequest {
    request: ShardRequest,
    /// Whether the clerk numbers this request itself, and may give it a new number.
    can_renumber: bool,
    /// Sent, and perhaps done.
    may_have_applied: bool,
    backoff: Duration,
    /// Tries in vain since the map was last looked at.
    failed_attempts: usize,
    /// Times that it was sent to an old owner.
    redirects: u32,
    gid: Gid,
    to: NodeId,
}

impl PendingRequest {
    /// The id of a request that the clerk numbers; [`TxnId::NONE`] while it has none.
    fn own_id(&mut self) -> Option<&mut TxnId> {
        match &mut self.request {
            ShardRequest::Command(_, Command::Exec { id, .. }) if self.can_renumber => Some(id),
            _ => None,
        }
    }

    /// Whether it may have had an effect already.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }
}

/// What the requests of one client share.
#[derive(Clone, Debug)]
pub struct Clerk {
    map: Option<ShardMap>,
    client: Option<ClientId>,
    last_seq: SeqNum,
    /// What is not over, under each name that it has had.
    open_txns: BTreeSet<TxnId>,
    leader_hints: Map<Gid, NodeId>,
    hints: LeaderHints,
    /// Shards that are on their way: whom to ask meanwhile.
    redirects: Map<ShardId, Gid>,
    rng: Rng,
}

impl Clerk {
    /// A client that knows nothing yet. `seed` spreads its first choices and its pauses.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            map: None,
            client: None,
            last_seq: SeqNum(0),
            open_txns: BTreeSet::new(),
            leader_hints: Map::default(),
            hints: LeaderHints::default(),
            redirects: Map::default(),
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
    pub fn client_id(&self) -> Option<ClientId> {
        self.client
    }

    /// The shardmaster has shown a map. An older one than is known changes nothing.
    pub fn update_map(&mut self, map: ShardMap) {
        if self.map.as_ref().is_none_or(|known| known.num < map.num) {
            self.map = Some(map);
            self.redirects.clear();
        }
    }

    /// The shardmaster has given a name. Numbers go on: those under way keep theirs.
    pub fn set_client_id(&mut self, client: ClientId) {
        self.client = Some(client);
    }

    /// Begins a request within one group, under a number that the clerk chooses.
    pub fn exec(
        &mut self,
        body: MiniTransaction,
        start_ts: StartTimestamp,
    ) -> (PendingRequest, Step) {
        let exec = Command::Exec { id: TxnId::NONE, first_incomplete: SeqNum(0), body, start_ts };
        self.begin(ShardRequest::Command(Vec::new(), exec), true)
    }

    /// Begins to read keys of one group. Several keys that are never unlocked together are answered
    /// with [`QueryResult::Blocked`].
    pub fn read(&mut self, keys: Vec<Bytes>) -> (PendingRequest, Step) {
        self.submit(ShardRequest::Query(Vec::new(), Query::Read(keys)))
    }

    /// Begins a query, or a command whose number the caller has [opened](Self::open).
    pub fn submit(&mut self, request: ShardRequest) -> (PendingRequest, Step) {
        self.begin(request, false)
    }

    /// Takes the next number for something that is more than one request. It is not over before it is
    /// [closed](Self::close_txn). `None` without a name.
    pub fn open_txn(&mut self) -> Option<TxnId> {
        let client = self.client?;
        self.last_seq.0 += 1;
        let id = TxnId { client, seq: self.last_seq };
        self.open_txns.insert(id);
        Some(id)
    }

    /// Nobody will ever ask about this number again, and it is over in every shard.
    pub fn close_txn(&mut self, id: TxnId) {
        self.open_txns.remove(&id);
    }

    /// These shards, sorted by the group that has them now.
    #[must_use]
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let Some(map) = &self.map else { return vec![shards.to_vec()] };
        let mut groups: Map<Gid, Vec<ShardId>> = Map::default();
        for shard in shards {
            groups.entry(self.owner(map, *shard)).or_default().push(*shard);
        }
        groups.into_values().collect()
    }

    fn begin(&mut self, request: ShardRequest, can_renumber: bool) -> (PendingRequest, Step) {
        let is_within_limits = !matches!(&request, ShardRequest::Command(_, Command::Exec { body, .. }) if !body.is_within_limits());
        let mut pending = PendingRequest {
            request,
            can_renumber,
            may_have_applied: false,
            backoff: BACKOFF.0,
            failed_attempts: 0,
            redirects: 0,
            gid: Gid::NONE,
            to: NodeId(0),
        };
        let step = if is_within_limits {
            self.step(&mut pending)
        } else {
            Step::Refused(RefusalReason::TooLarge)
        };
        (pending, step)
    }

    /// Gives a request up. Nothing of it is mistaken for a later one.
    pub fn abandon(&mut self, pending: &PendingRequest) {
        if pending.can_renumber
            && let ShardRequest::Command(_, Command::Exec { id, .. }) = &pending.request
        {
            self.open_txns.remove(id);
        }
    }

    fn finish(&mut self, pending: &PendingRequest, step: Step) -> Step {
        self.abandon(pending);
        step
    }

    /// Ends a request whose last try was refused. An earlier try may still have been applied.
    fn refuse(&mut self, pending: &PendingRequest, reason: RefusalReason) -> Step {
        self.finish(
            pending,
            if pending.may_have_applied { Step::Unknown } else { Step::Refused(reason) },
        )
    }

    /// What to do next for a request, with the map and the name that there are.
    pub fn step(&mut self, pending: &mut PendingRequest) -> Step {
        self.attempt(pending, Duration::ZERO)
    }

    fn attempt(&mut self, pending: &mut PendingRequest, delay: Duration) -> Step {
        let Some(map) = &self.map else { return Step::FetchMap(ConfigNum(0), delay) };
        let shards = self.shards_of(pending);
        let gid = match pending.request {
            ShardRequest::GroupQuery(gid, _) => gid,
            _ => shards.first().map_or(Gid::NONE, |shard| self.owner(map, *shard)),
        };
        if shards.iter().skip(1).any(|shard| self.owner(map, *shard) != gid) {
            // A detour may be out of date.
            if self.clear_redirects(&shards) {
                return self.attempt(pending, delay);
            }
            // A caller that numbers its request can safely repeat it shard by shard.
            return if pending.can_renumber {
                self.refuse(pending, RefusalReason::MultipleGroups)
            } else {
                Step::Refused(RefusalReason::MultipleGroups)
            };
        }
        if pending.can_renumber && shards.len() > MAX_PARTICIPANTS {
            return self.refuse(pending, RefusalReason::TooLarge);
        }
        let members = map.members(gid).filter(|members| !members.is_empty());
        let Some(members) = members else {
            // Nobody serves it: perhaps a later configuration says who does.
            return Step::FetchMap(map.num, delay.max(BACKOFF.1));
        };
        let known =
            self.leader_hints.get(&gid).filter(|leader| members.contains_key(leader)).copied();
        let to = known.unwrap_or_else(|| {
            let index = self.rng.below(members.len() as u64) as usize;
            members.keys().nth(index).copied().unwrap_or_default()
        });
        (pending.gid, pending.to) = (gid, to);
        if let Some(id) = pending.own_id().filter(|id| **id == TxnId::NONE) {
            let Some(opened) = self.open_txn() else { return Step::Register(None) };
            *id = opened;
        }
        let (bytes, is_command) = match &mut pending.request {
            ShardRequest::Command(_, command) => {
                if let Command::Exec { id, first_incomplete, .. }
                | Command::Prepare { id, first_incomplete, .. } = command
                {
                    // The lowest open number under the same client id.
                    let mut open = self.open_txns.range(TxnId { seq: SeqNum(0), ..*id }..=*id);
                    *first_incomplete = open.next().map_or(id.seq, |first| first.seq);
                }
                (command.to_bytes(), true)
            }
            ShardRequest::Query(_, query) | ShardRequest::GroupQuery(_, query) => {
                (query.to_bytes(), false)
            }
        };
        self.leader_hints.insert(gid, to);
        Step::Send(Attempt { gid, to, delay, bytes, is_command })
    }

    /// What the last try led to, and what to do now.
    pub fn on_result(&mut self, pending: &mut PendingRequest, result: AttemptResult) -> Step {
        match result {
            AttemptResult::Done(bytes, leader) => {
                self.hints.on_reply(pending.to);
                let leader = self.hints.filter(leader);
                self.leader_hints.extend(leader.map(|leader| (pending.gid, leader)));
                self.on_done(pending, &bytes)
            }
            AttemptResult::Error(RequestError::NotLeader(leader)) => {
                self.try_other_replica(pending, leader)
            }
            AttemptResult::Error(RequestError::Busy) => self.retry(pending),
            AttemptResult::Error(RequestError::Unknown) | AttemptResult::NoReply => {
                pending.may_have_applied |= matches!(pending.request, ShardRequest::Command(..));
                if mutants::is_enabled("retries-elsewhere-under-a-new-number")
                    && let Some(id) = pending.own_id()
                {
                    self.last_seq.0 += 1;
                    id.seq = self.last_seq;
                }
                if result == AttemptResult::NoReply {
                    self.hints.on_unreachable(pending.to);
                }
                self.try_other_replica(pending, None)
            }
            AttemptResult::Unreachable => {
                self.hints.on_unreachable(pending.to);
                self.try_other_replica(pending, None)
            }
            AttemptResult::Error(RequestError::TooLarge) => {
                self.refuse(pending, RefusalReason::TooLarge)
            }
            AttemptResult::Error(RequestError::Malformed) => {
                self.refuse(pending, RefusalReason::Malformed)
            }
        }
    }

    fn on_done(&mut self, pending: &mut PendingRequest, bytes: &Bytes) -> Step {
        let (ShardRequest::Query(_, query) | ShardRequest::GroupQuery(_, query)) = &pending.request
        else {
            return self.on_response(pending, bytes);
        };
        match QueryResult::decode(bytes) {
            Some(QueryResult::WrongGroup(wrong_group)) => self.on_wrong_group(pending, wrong_group),
            Some(QueryResult::Blocked(_)) if !query.can_starve() => self.retry(pending),
            Some(result) => Step::Done(ShardReply::QueryResult(result)),
            None => Step::Refused(RefusalReason::Malformed),
        }
    }

    fn on_response(&mut self, pending: &mut PendingRequest, bytes: &Bytes) -> Step {
        match Response::decode(bytes) {
            Some(Response::WrongGroup(wrong_group)) => self.on_wrong_group(pending, wrong_group),
            // No try was applied, so the request can begin again under a new client id. In every
            // other case it keeps its id, also if the client has taken a new one meanwhile.
            Some(Response::ClientExpired | Response::SessionFull)
                if pending.can_renumber && !pending.may_have_applied =>
            {
                self.abandon(pending);
                Step::Register(pending.own_id().map(|id| std::mem::replace(id, TxnId::NONE).client))
            }
            Some(Response::Blocked(_) | Response::SessionFull) => self.retry(pending),
            Some(Response::ClientExpired) if pending.may_have_applied => {
                self.finish(pending, Step::Unknown)
            }
            Some(Response::Closed | Response::Undecided) if pending.can_renumber => {
                self.finish(pending, Step::Unknown)
            }
            Some(Response::Refused) | None => self.refuse(pending, RefusalReason::Malformed),
            Some(response) => self.finish(pending, Step::Done(ShardReply::Response(response))),
        }
    }

    /// The same once more, a little later.
    fn retry(&mut self, pending: &mut PendingRequest) -> Step {
        let delay = self.next_backoff(pending);
        self.attempt(pending, delay)
    }

    fn next_backoff(&mut self, pending: &mut PendingRequest) -> Duration {
        let delay = self.rng.between(pending.backoff / 2, pending.backoff);
        pending.backoff = (pending.backoff * 2).min(BACKOFF.1);
        delay
    }

    fn shards_of(&self, pending: &PendingRequest) -> Vec<ShardId> {
        match (&pending.request, &self.map) {
            (ShardRequest::Command(_, Command::Exec { body, .. }), Some(map)) => {
                map.shards_of_keys(body.keys())
            }
            (ShardRequest::Query(_, Query::Read(keys)), Some(map)) => map.shards_of_keys(keys),
            (ShardRequest::Command(shards, _) | ShardRequest::Query(shards, _), _) => {
                shards.clone()
            }
            (ShardRequest::GroupQuery(..), _) => Vec::new(),
        }
    }

    /// Routes these shards by the map again. Returns whether one of them had a detour.
    fn clear_redirects(&mut self, shards: &[ShardId]) -> bool {
        shards.iter().filter_map(|shard| self.redirects.swap_remove(shard)).count() > 0
    }

    /// Who has a shard. A detour to somebody whom the map does not know any more is none.
    fn owner(&self, map: &ShardMap, shard: ShardId) -> Gid {
        let redirect = self.redirects.get(&shard).filter(|gid| map.members(**gid).is_some());
        redirect.copied().unwrap_or_else(|| map.owner(shard))
    }

    /// The group does not serve it: it has gone, or it is not there yet.
    fn on_wrong_group(&mut self, pending: &mut PendingRequest, wrong_group: WrongGroup) -> Step {
        let known = self.map.as_ref().map_or(ConfigNum(0), |map| map.num);
        let shards = self.shards_of(pending);
        let was_redirected =
            shards.iter().any(|shard| self.redirects.get(shard) == Some(&pending.gid));
        if was_redirected {
            // It has left the old owner by now, so the new one has it, or will in a moment.
            self.clear_redirects(&shards);
            // Commands about votes are answered shard by shard.
            let is_divisible = matches!(&pending.request, ShardRequest::Command(_, command) if !matches!(command, Command::Exec { .. }));
            if shards.len() > 1 && !is_divisible && !pending.may_have_applied {
                // Perhaps one has come and another has not: then nobody has both. Whoever can asks for each
                // by itself.
                return self.finish(pending, Step::Refused(RefusalReason::MultipleGroups));
            }
            let jitter = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(pending, jitter);
        }
        let is_known_group =
            self.map.as_ref().is_some_and(|map| map.members(wrong_group.previous_owner).is_some());
        if is_known_group && pending.redirects < MAX_REDIRECTS {
            pending.redirects += 1;
            self.redirects
                .extend(shards.into_iter().map(|shard| (shard, wrong_group.previous_owner)));
            return self.attempt(pending, Duration::ZERO);
        }
        if wrong_group.config > known
            || wrong_group.config == known && !wrong_group.previous_owner.is_some()
        {
            return Step::FetchMap(known, self.next_backoff(pending));
        }
        // The group has not heard of the map that we go by.
        self.retry(pending)
    }

    /// Another replica of the same group; when all were tried in vain, perhaps another map.
    fn try_other_replica(&mut self, pending: &mut PendingRequest, leader: Option<NodeId>) -> Step {
        let Some(map) = &self.map else { return self.retry(pending) };
        let Some(members) = map.members(pending.gid) else { return self.retry(pending) };
        let current = self.leader_hints.get(&pending.gid).copied();
        let hint = leader.filter(|leader| members.contains_key(leader) && Some(*leader) != current);
        if let Some(leader) = hint {
            self.leader_hints.insert(pending.gid, leader);
            let jitter = self.rng.between(Duration::ZERO, BACKOFF.0);
            return self.attempt(pending, jitter);
        }
        let next =
            members.keys().find(|node| Some(**node) > current).or_else(|| members.keys().next());
        if let Some(node) = next.copied() {
            self.leader_hints.insert(pending.gid, node);
        }
        pending.failed_attempts += 1;
        let known = map.num;
        let is_redirected = self.redirects.values().any(|gid| *gid == pending.gid);
        // An old owner that is not there is perhaps gone for ever.
        let max_attempts = if is_redirected { members.len() } else { 2 * members.len() };
        let delay = self.next_backoff(pending);
        if pending.failed_attempts.is_multiple_of(max_attempts) {
            self.redirect_to_old_owners(pending);
            return Step::FetchMap(known, delay);
        }
        self.attempt(pending, delay)
    }

    /// Nobody of a group answers: if it has not got its shards yet, who had them before still serves
    /// them.
    fn redirect_to_old_owners(&mut self, pending: &PendingRequest) {
        for shard in self.shards_of(pending) {
            let assignment = self.map.as_ref().and_then(|map| map.assignment(shard));
            let old = assignment.filter(|assignment| {
                assignment.previous_owner.is_some() && assignment.gid == pending.gid
            });
            self.redirects.swap_remove(&shard);
            self.redirects.extend(old.map(|assignment| (shard, assignment.previous_owner)));
        }
    }
}
