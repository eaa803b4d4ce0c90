//! The client's routing and retry logic, without I/O.
//!
//! The [`Clerk`] routes each request by its cached shard map. After a stale map, a migration or a
//! leader change it resends the request under the same id, so the request is applied at most once.
//! A group that has newer members than the map answers with them, and the clerk corrects its copy.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Codec, Members, RequestError, SeqNum,
    clerk::{AttemptResult, Backoff, LeaderHints, MAX_BACKOFF, MIN_BACKOFF},
};
use protocol::{NodeId, Rng};
use shardmaster::{ConfigNum, Gid, GroupInfo, ShardId, ShardMap};

use crate::{
    Command, MAX_PARTICIPANTS, Map, MiniTransaction, ParticipantCommand, Query, QueryResult,
    Response, StartTimestamp, TxnId, TxnStart, command::WrongGroup,
};

/// How many times one request is redirected to the old owner of a migrating shard. After that, the
/// request waits at the new owner, and tries the old one only once in this many attempts.
const MAX_REDIRECTS: u32 = 8;

/// How many times a request waits for a group that is behind the cached map. It then checks that the
/// shardmaster still has that map.
const MAX_WAITS: u32 = 16;

/// How long a request waits for a newer map before it tries the cached one again. The cached map
/// may be right, so a slow shardmaster must not hold the request up. The fetch goes on meanwhile.
pub const MAX_MAP_WAIT: Duration = Duration::from_millis(100);

/// The next thing that the caller must do for a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Send this attempt and pass its result to [`Clerk::on_result`].
    Send(Attempt),
    /// Wait for the delay, fetch a map newer than this configuration, then call [`Clerk::step`].
    /// If a map is cached, wait for the new one no longer than [`MAX_MAP_WAIT`].
    FetchMap(ConfigNum, Duration),
    /// Get a new client id from the shardmaster, then call [`Clerk::step`]. Carries the old id, if
    /// there is one.
    Register(Option<ClientId>),
    /// The request completed with this reply.
    Done(ShardReply),
    /// The request may have been applied, and its outcome can no longer be learned.
    OutcomeUnknown,
    /// The request was not applied and will not be retried.
    Refused(RefusalReason),
}

/// One attempt to send a request to one replica.
#[derive(Clone, Debug, PartialEq)]
pub struct Attempt {
    /// The target group.
    pub gid: Gid,
    /// The target replica.
    pub to: NodeId,
    /// How long to wait before sending.
    pub delay: Duration,
    /// The encoded command or query.
    pub bytes: Bytes,
    /// Whether `bytes` is a command rather than a query.
    pub is_command: bool,
    /// The number of the group's membership in the cached map.
    pub membership: u64,
}

/// A request for the group that serves all its shards.
///
/// It may be delivered more than once. [`Command::Exec`] and [`Query::Read`] are routed by their
/// keys, so their shard list may be empty.
#[derive(Clone, Debug, PartialEq)]
pub enum ShardRequest {
    /// A command for these shards. Before each attempt, the clerk sets its `first_incomplete` to
    /// the client's lowest unfinished sequence number.
    Command(Vec<ShardId>, Command),
    /// A query for these shards.
    Query(Vec<ShardId>, Query),
    /// A query for a specific group, whichever shards it serves.
    GroupQuery(Gid, Query),
}

/// The reply to a [`ShardRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum ShardReply {
    /// The reply to a command.
    Response(Response),
    /// The reply to a query.
    QueryResult(QueryResult),
    /// The shards that the request lists are in several groups. An earlier attempt may have been
    /// applied, so repeat the request in parts, under the same id.
    Split,
}

/// The reason why a request was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// The keys belong to more than one group.
    MultipleGroups,
    /// A key, a value or the whole request exceeds a limit.
    TooLarge,
    /// The given node of the group is out of space.
    NoSpace(NodeId),
    /// The request was invalid, or the reply could not be decoded.
    Malformed,
}

/// The retry state of one request.
#[derive(Clone, Debug)]
pub struct PendingRequest {
    request: ShardRequest,
    /// Whether the clerk assigns this request's id, and may therefore replace it.
    is_id_assigned_by_clerk: bool,
    may_have_applied: bool,
    /// Whether a new map was requested because the keys seemed to be in several groups.
    has_rechecked_map: bool,
    backoff: Backoff,
    /// Attempts that ended without a result or a usable leader hint.
    failed_attempts: usize,
    /// How many times the new owner did not have the shard yet.
    redirects: u32,
    /// How many times the group was behind the cached map.
    waits: u32,
    /// The group that last answered `WrongGroup`.
    last_wrong_group: Option<Gid>,
    /// The group of the last attempt.
    gid: Gid,
    /// The replica of the last attempt.
    to: NodeId,
    /// The clock reading of a leader that refused the start timestamp. The client removes it and
    /// corrects its own timestamps.
    pub(crate) leader_time: Option<StartTimestamp>,
}

impl PendingRequest {
    /// Returns the request's id if the clerk assigns it. The id is [`TxnId::NONE`] until assigned.
    fn assigned_id(&mut self) -> Option<&mut TxnId> {
        match &mut self.request {
            ShardRequest::Command(_, Command::Exec { id, .. }) if self.is_id_assigned_by_clerk => {
                Some(id)
            }
            _ => None,
        }
    }

    /// Returns whether the caller has listed the shards, and so can send one request to each group.
    fn can_be_split(&self) -> bool {
        match &self.request {
            ShardRequest::Command(shards, _) | ShardRequest::Query(shards, _) => !shards.is_empty(),
            ShardRequest::GroupQuery(..) => false,
        }
    }

    /// Returns whether the leader may queue the request until a key is unlocked.
    pub(crate) fn may_wait_for_key(&self) -> bool {
        match &self.request {
            ShardRequest::Command(
                _,
                Command::Exec { .. } | Command::Participant(ParticipantCommand::Prepare { .. }),
            )
            | ShardRequest::Query(_, Query::Read(_) | Query::Validate(_) | Query::Scan(..)) => true,
            ShardRequest::Query(_, Query::ReadForUpdate(.., keys)) => !keys.is_empty(),
            _ => false,
        }
    }

    /// Tells the leader not to check the start timestamp. The request has waited in the leader's
    /// queue, so an old timestamp does not indicate a slow clock.
    fn skip_clock_check(&mut self) {
        if let ShardRequest::Command(
            _,
            Command::Exec { start, .. }
            | Command::Participant(ParticipantCommand::Prepare { start, .. }),
        )
        | ShardRequest::Query(_, Query::ReadForUpdate(_, start, _)) = &mut self.request
        {
            start.should_check = false;
        }
    }

    /// Returns whether an earlier attempt may have been applied.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }
}

/// The routing and session state shared by all concurrent requests of one client.
#[derive(Clone, Debug)]
pub struct Clerk {
    map: Option<Arc<ShardMap>>,
    /// The last answer of the shardmaster's leader, without the corrections in `map`.
    latest_map: Option<Arc<ShardMap>>,
    client: Option<ClientId>,
    last_seq: SeqNum,
    /// Unfinished requests, including those under earlier client ids.
    open_txns: BTreeSet<TxnId>,
    /// For each client id, the oldest of `open_txns` that will never be closed.
    left_open: Map<ClientId, TxnId>,
    /// The presumed leader of each group.
    leaders: Map<Gid, NodeId>,
    /// Ignores leader hints that name a replica which was recently unreachable.
    hint_filter: LeaderHints,
    /// Overrides of the map: the old owners that still serve migrating shards.
    redirects: Map<ShardId, Gid>,
    rng: Rng,
}

impl Clerk {
    /// Creates a clerk without a map or client id. `seed` drives the choice of replicas and the
    /// backoff jitter.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            map: None,
            latest_map: None,
            client: None,
            last_seq: SeqNum(0),
            open_txns: BTreeSet::new(),
            left_open: Map::default(),
            leaders: Map::default(),
            hint_filter: LeaderHints::default(),
            redirects: Map::default(),
            rng: Rng::new(seed),
        }
    }

    /// Returns the cached shard map.
    #[must_use]
    pub fn map(&self) -> Option<&Arc<ShardMap>> {
        self.map.as_ref()
    }

    /// Returns the current client id.
    #[must_use]
    pub fn client_id(&self) -> Option<ClientId> {
        self.client
    }

    /// Caches `map` if it is newer than the cached map.
    pub fn update_map(&mut self, map: ShardMap) {
        if self.map.as_ref().is_none_or(|cached| cached.num < map.num) {
            self.map = Some(Arc::new(map));
            self.redirects.clear();
        }
    }

    /// Caches the answer of the shardmaster's leader whatever its number, because a recovered
    /// shardmaster issues numbers again. Pass the answers in their order.
    pub fn set_latest_map(&mut self, map: ShardMap) {
        let has_same_number = self.map.as_ref().is_some_and(|cached| cached.num == map.num);
        if !has_same_number || self.latest_map.as_deref() != Some(&map) {
            self.latest_map = Some(Arc::new(map));
            self.map.clone_from(&self.latest_map);
            self.redirects.clear();
        }
    }

    /// Sets the client id for new requests. Open requests keep their ids, and sequence numbers
    /// continue.
    pub fn set_client_id(&mut self, client: ClientId) {
        self.client = Some(client);
    }

    /// Starts a single-group transaction under an id that the clerk assigns.
    pub fn exec(
        &mut self,
        body: MiniTransaction,
        start: impl Into<TxnStart>,
    ) -> (PendingRequest, Step) {
        let (start, leader_time) = (start.into(), body.time_placeholder());
        let exec = Command::Exec {
            leader_time,
            id: TxnId::NONE,
            first_incomplete: SeqNum(0),
            body,
            start,
        };
        self.begin(ShardRequest::Command(Vec::new(), exec), true)
    }

    /// Starts a read of keys in one group. A multi-key read ends with [`QueryResult::Blocked`] if
    /// the leader finds no moment at which all its keys are unlocked.
    pub fn read(&mut self, keys: Vec<Bytes>) -> (PendingRequest, Step) {
        self.submit(ShardRequest::Query(Vec::new(), Query::Read(keys)))
    }

    /// Starts a query, or a command whose id comes from [`open_txn`](Self::open_txn).
    pub fn submit(&mut self, request: ShardRequest) -> (PendingRequest, Step) {
        self.begin(request, false)
    }

    /// Allocates a transaction id, or returns `None` if there is no client id yet. Shards keep the
    /// transaction's records until [`close_txn`](Self::close_txn) is called.
    pub fn open_txn(&mut self) -> Option<TxnId> {
        let client = self.client?;
        self.last_seq.0 += 1;
        let id = TxnId { client, seq: self.last_seq };
        self.open_txns.insert(id);
        Some(id)
    }

    /// Allows the shards to forget a transaction. Call this only after every participant has
    /// applied the decision.
    pub fn close_txn(&mut self, id: TxnId) {
        self.open_txns.remove(&id);
    }

    /// Gives up a transaction whose decision may not have reached every participant. The shards
    /// keep its records until its client id expires.
    pub fn leave_txn_open(&mut self, id: TxnId) {
        // Only the oldest open transaction of a client id determines `first_incomplete`.
        let oldest = self.left_open.entry(id.client).or_insert(id);
        if *oldest != id {
            self.open_txns.remove(&id.max(*oldest));
            *oldest = id.min(*oldest);
        }
        // That transaction can be dropped too once no later request can be sent under that client
        // id.
        self.left_open.retain(|client, oldest| {
            let next = self.open_txns.range(*oldest..).nth(1);
            let is_needed =
                self.client == Some(*client) || next.is_some_and(|next| next.client == *client);
            if !is_needed {
                self.open_txns.remove(oldest);
            }
            is_needed
        });
    }

    /// Partitions `shards` by the group believed to serve them.
    #[must_use]
    pub fn group_by_owner(&self, shards: &[ShardId]) -> Vec<Vec<ShardId>> {
        let Some(map) = &self.map else { return vec![shards.to_vec()] };
        let mut groups: Map<Gid, Vec<ShardId>> = Map::default();
        for shard in shards {
            groups.entry(self.owner(map, *shard)).or_default().push(*shard);
        }
        groups.into_values().collect()
    }

    fn begin(
        &mut self,
        request: ShardRequest,
        is_id_assigned_by_clerk: bool,
    ) -> (PendingRequest, Step) {
        let is_within_limits = match &request {
            ShardRequest::Command(_, Command::Exec { body, .. }) => body.is_within_limits(),
            _ => true,
        };
        let mut pending = PendingRequest {
            request,
            is_id_assigned_by_clerk,
            may_have_applied: false,
            has_rechecked_map: false,
            backoff: Backoff::default(),
            failed_attempts: 0,
            redirects: 0,
            waits: 0,
            last_wrong_group: None,
            gid: Gid::NONE,
            to: NodeId(0),
            leader_time: None,
        };
        let step = if is_within_limits {
            self.step(&mut pending)
        } else {
            Step::Refused(RefusalReason::TooLarge)
        };
        (pending, step)
    }

    /// Stops retrying a request, and closes its id if the clerk assigned it.
    pub fn abandon(&mut self, pending: &PendingRequest) {
        if pending.is_id_assigned_by_clerk
            && let ShardRequest::Command(_, Command::Exec { id, .. }) = &pending.request
        {
            self.open_txns.remove(id);
        }
    }

    /// Handles the end of a request's time. If it ended before all replicas of a silent group were
    /// tried, later requests go to an old owner, which they would otherwise never reach.
    pub fn on_deadline(&mut self, pending: &PendingRequest) {
        let members = self.map.as_ref().and_then(|map| map.members(pending.gid));
        if members.is_some_and(|members| (1..members.len()).contains(&pending.failed_attempts)) {
            self.redirect_to_next_source(pending);
        }
    }

    fn finish(&mut self, pending: &PendingRequest, step: Step) -> Step {
        self.abandon(pending);
        step
    }

    /// Ends a request whose last attempt was refused. An earlier attempt may still have been
    /// applied.
    fn refuse(&mut self, pending: &PendingRequest, reason: RefusalReason) -> Step {
        self.finish(
            pending,
            if pending.may_have_applied { Step::OutcomeUnknown } else { Step::Refused(reason) },
        )
    }

    /// Returns the next step for a request, using the current map and client id.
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
            if pending.can_be_split() {
                return Step::Done(ShardReply::Split);
            }
            // The shards seem to be in different groups, but a stale redirect or map may be the
            // cause. Refresh both before refusing: a request that is never sent gets no
            // `WrongGroup` reply to correct them.
            let cached_config = map.num;
            if self.clear_redirects(&shards) {
                return self.attempt(pending, delay);
            }
            if !std::mem::replace(&mut pending.has_rechecked_map, true) {
                return Step::FetchMap(cached_config, delay);
            }
            return self.refuse(pending, RefusalReason::MultipleGroups);
        }
        if pending.is_id_assigned_by_clerk && shards.len() > MAX_PARTICIPANTS {
            return self.refuse(pending, RefusalReason::TooLarge);
        }
        let group = map.group_info(gid).filter(|group| !group.members.is_empty());
        let Some(&GroupInfo { ref members, membership, .. }) = group else {
            // The shard is unassigned. A later configuration may assign it.
            return Step::FetchMap(map.num, delay.max(MAX_BACKOFF));
        };
        let leader = self.leaders.get(&gid).filter(|leader| members.contains_key(leader)).copied();
        let to = leader.unwrap_or_else(|| {
            let index = self.rng.below(members.len() as u64) as usize;
            members.keys().nth(index).copied().unwrap_or_default()
        });
        (pending.gid, pending.to) = (gid, to);
        if let Some(id) = pending.assigned_id().filter(|id| **id == TxnId::NONE) {
            let Some(opened) = self.open_txn() else { return Step::Register(None) };
            *id = opened;
        }
        let (bytes, is_command) = match &mut pending.request {
            ShardRequest::Command(_, command) => {
                if let Command::Exec { id, first_incomplete, .. }
                | Command::Participant(ParticipantCommand::Prepare {
                    id,
                    first_incomplete,
                    ..
                }) = command
                {
                    // The lowest open sequence number under the same client id.
                    let mut open = self.open_txns.range(TxnId { seq: SeqNum(0), ..*id }..=*id);
                    *first_incomplete = open.next().map_or(id.seq, |first| first.seq);
                }
                (command.to_bytes(), true)
            }
            ShardRequest::Query(_, query) | ShardRequest::GroupQuery(_, query) => {
                (query.to_bytes(), false)
            }
        };
        self.leaders.insert(gid, to);
        Step::Send(Attempt { gid, to, delay, bytes, is_command, membership })
    }

    /// Handles the result of the last attempt and returns the next step.
    pub fn on_result(&mut self, pending: &mut PendingRequest, result: AttemptResult) -> Step {
        match result {
            AttemptResult::Done(bytes, leader) => {
                self.hint_filter.on_reply(pending.to);
                let leader = self.hint_filter.filter(leader);
                self.leaders.extend(leader.map(|leader| (pending.gid, leader)));
                self.on_done(pending, &bytes)
            }
            AttemptResult::Error(RequestError::NotLeader(leader)) => {
                self.try_other_replica(pending, leader)
            }
            AttemptResult::Error(RequestError::Busy) => {
                pending.skip_clock_check();
                self.retry(pending)
            }
            AttemptResult::Error(RequestError::OutcomeUnknown) | AttemptResult::NoReply => {
                pending.may_have_applied |= matches!(pending.request, ShardRequest::Command(..));
                if result == AttemptResult::NoReply {
                    self.hint_filter.on_unreachable(pending.to);
                }
                self.try_other_replica(pending, None)
            }
            AttemptResult::Unreachable => {
                self.hint_filter.on_unreachable(pending.to);
                self.try_other_replica(pending, None)
            }
            AttemptResult::Members(members) => self.on_members(pending, &members),
            AttemptResult::Error(RequestError::TooLarge) => {
                self.refuse(pending, RefusalReason::TooLarge)
            }
            AttemptResult::Error(RequestError::NoSpace(node)) => {
                self.refuse(pending, RefusalReason::NoSpace(node))
            }
            AttemptResult::Error(RequestError::Malformed | RequestError::Refused(_)) => {
                self.refuse(pending, RefusalReason::Malformed)
            }
        }
    }

    /// Notes a group's new members in the cached map, which needs no shardmaster.
    fn on_members(&mut self, pending: &mut PendingRequest, members: &Members) -> Step {
        let Some(map) = self.map.as_mut().map(Arc::make_mut) else { return self.retry(pending) };
        map.update_members(pending.gid, members);
        match map.group_info(pending.gid) {
            Some(group) if group.identity == members.identity => self.retry(pending),
            _ => self.try_other_replica(pending, None),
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
            Some(result @ QueryResult::ClockBehind(time)) => {
                pending.leader_time = Some(time);
                Step::Done(ShardReply::QueryResult(result))
            }
            Some(result) => Step::Done(ShardReply::QueryResult(result)),
            None => Step::Refused(RefusalReason::Malformed),
        }
    }

    fn on_response(&mut self, pending: &mut PendingRequest, bytes: &Bytes) -> Step {
        match Response::decode(bytes) {
            Some(Response::WrongGroup(wrong_group)) => self.on_wrong_group(pending, wrong_group),
            // No attempt was applied, so the request can restart under a new client id. In all
            // other cases it keeps its id, even if the client has a new one.
            Some(Response::ClientExpired | Response::SessionFull)
                if pending.is_id_assigned_by_clerk && !pending.may_have_applied =>
            {
                self.abandon(pending);
                Step::Register(
                    pending.assigned_id().map(|id| std::mem::replace(id, TxnId::NONE).client),
                )
            }
            // A coordinator can abort its transaction and then take a new client id.
            Some(Response::SessionFull) if !pending.is_id_assigned_by_clerk => {
                Step::Done(ShardReply::Response(Response::SessionFull))
            }
            Some(response @ Response::ClockBehind(time)) => {
                pending.leader_time = Some(time);
                // An `Exec` goes to one group, so no other group knows its old timestamp.
                match &mut pending.request {
                    ShardRequest::Command(_, Command::Exec { start, .. }) => {
                        *start = time.into();
                        self.step(pending)
                    }
                    _ => Step::Done(ShardReply::Response(response)),
                }
            }
            Some(Response::Blocked(_) | Response::SessionFull | Response::Paused) => {
                self.retry(pending)
            }
            Some(Response::ClientExpired) if pending.may_have_applied => {
                self.finish(pending, Step::OutcomeUnknown)
            }
            Some(Response::Closed | Response::Undecided) if pending.is_id_assigned_by_clerk => {
                self.finish(pending, Step::OutcomeUnknown)
            }
            Some(Response::Refused) | None => self.refuse(pending, RefusalReason::Malformed),
            Some(response) => self.finish(pending, Step::Done(ShardReply::Response(response))),
        }
    }

    /// Retries the request after a backoff.
    fn retry(&mut self, pending: &mut PendingRequest) -> Step {
        let delay = pending.backoff.after_refusal(&mut self.rng);
        self.attempt(pending, delay)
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

    /// Routes these shards by the map again. Returns whether any of them was redirected.
    fn clear_redirects(&mut self, shards: &[ShardId]) -> bool {
        shards.iter().filter_map(|shard| self.redirects.swap_remove(shard)).count() > 0
    }

    /// Returns the group to contact for `shard`, ignoring redirects to groups that are lost or no
    /// longer in the map.
    fn owner(&self, map: &ShardMap, shard: ShardId) -> Gid {
        let redirect = self.redirects.get(&shard);
        let redirect = redirect.filter(|gid| map.members(**gid).is_some() && !map.is_lost(**gid));
        redirect.copied().unwrap_or_else(|| map.owner(shard))
    }

    /// Reroutes a request whose shard has left the group or has not arrived yet.
    fn on_wrong_group(&mut self, pending: &mut PendingRequest, wrong_group: WrongGroup) -> Step {
        let cached_config = self.map.as_ref().map_or(ConfigNum(0), |map| map.num);
        let shards = self.shards_of(pending);
        let was_redirected =
            shards.iter().any(|shard| self.redirects.get(shard) == Some(&pending.gid));
        let is_second_wrong_group =
            pending.last_wrong_group.replace(pending.gid).is_some_and(|gid| gid != pending.gid);
        if was_redirected {
            // This old owner has frozen the shard, or never received it.
            self.redirect_to_next_source(pending);
            // Two-phase commit commands are answered shard by shard.
            let is_per_shard = match &pending.request {
                ShardRequest::Command(_, command) => !matches!(command, Command::Exec { .. }),
                _ => false,
            };
            // Some shards may have migrated and others not, so that no group serves them all.
            if shards.len() > 1 && !is_per_shard {
                if pending.can_be_split() {
                    // The parts are new requests, which would all start from the stale map again.
                    if wrong_group.config > cached_config
                        && !std::mem::replace(&mut pending.has_rechecked_map, true)
                    {
                        return Step::FetchMap(cached_config, Duration::ZERO);
                    }
                    return Step::Done(ShardReply::Split);
                }
                // The answer of one old owner does not show this: the new owner may have all the
                // shards, and merely be electing a leader.
                if is_second_wrong_group && !pending.may_have_applied {
                    return self.refuse(pending, RefusalReason::MultipleGroups);
                }
            }
            let jitter = self.rng.between(Duration::ZERO, MIN_BACKOFF);
            if wrong_group.config > cached_config && pending.redirects >= MAX_REDIRECTS {
                return Step::FetchMap(cached_config, jitter);
            }
            return self.attempt(pending, jitter);
        }
        if let Some(old_owner) = self.old_owner(&shards, wrong_group) {
            pending.redirects += 1;
            if pending.redirects <= MAX_REDIRECTS || pending.redirects.is_multiple_of(MAX_REDIRECTS)
            {
                self.redirects.extend(shards.into_iter().map(|shard| (shard, old_owner)));
                return self.attempt(pending, Duration::ZERO);
            }
        }
        pending.waits += u32::from(wrong_group.config < cached_config);
        if wrong_group.config > cached_config
            || (wrong_group.config < cached_config && pending.waits.is_multiple_of(MAX_WAITS))
            || (wrong_group.config == cached_config && wrong_group.previous_owner == Gid::NONE)
        {
            return Step::FetchMap(cached_config, pending.backoff.after_refusal(&mut self.rng));
        }
        // The group is behind the cached map, or still waits for the shard.
        self.retry(pending)
    }

    /// Returns the group that may still serve a shard which has not reached its new owner.
    fn old_owner(&self, shards: &[ShardId], wrong_group: WrongGroup) -> Option<Gid> {
        let map = self.map.as_ref()?;
        // A new owner that is stuck in an earlier configuration cannot name the old one.
        let is_unknown = |shard: &&ShardId| {
            map.assignment(**shard).is_some_and(|assignment| assignment.since > wrong_group.config)
        };
        match shards.iter().find(is_unknown) {
            Some(shard) => map.sources(*shard).next(),
            None => Some(wrong_group.previous_owner).filter(|gid| map.members(*gid).is_some()),
        }
    }

    /// Tries the hinted leader or the next replica. Turns to an old owner after all replicas have
    /// failed, and refreshes the map after they have failed twice.
    fn try_other_replica(&mut self, pending: &mut PendingRequest, leader: Option<NodeId>) -> Step {
        let Some(map) = &self.map else { return self.retry(pending) };
        let Some(members) = map.members(pending.gid) else { return self.retry(pending) };
        let current = self.leaders.get(&pending.gid).copied();
        let hint = leader.filter(|leader| members.contains_key(leader) && *leader != pending.to);
        if let Some(leader) = hint {
            self.leaders.insert(pending.gid, leader);
            let jitter = self.rng.between(Duration::ZERO, MIN_BACKOFF);
            return self.attempt(pending, jitter);
        }
        let next =
            members.keys().find(|node| Some(**node) > current).or_else(|| members.keys().next());
        // Requests that fail together move on by one replica, not by one each.
        if let Some(node) = next.copied().filter(|_| current == Some(pending.to)) {
            self.leaders.insert(pending.gid, node);
        }
        pending.failed_attempts += 1;
        let cached_config = map.num;
        let is_redirected = self.redirects.values().any(|gid| *gid == pending.gid);
        // Give up sooner on an old owner: it may have been shut down for good.
        let max_attempts = if is_redirected { members.len() } else { 2 * members.len() };
        let should_refresh = pending.failed_attempts.is_multiple_of(max_attempts);
        // If each attempt runs into its timeout, the request has no time to try every replica
        // twice. So turn to an old owner after the first round.
        let should_redirect = should_refresh || pending.failed_attempts == members.len();
        let delay = pending.backoff.after_failure(&mut self.rng);
        if should_redirect {
            self.redirect_to_next_source(pending);
        }
        if should_refresh {
            return Step::FetchMap(cached_config, delay);
        }
        self.attempt(pending, delay)
    }

    /// Routes each shard to the next group that may serve it: from the owner back through the
    /// earlier owners, and then to the owner again.
    fn redirect_to_next_source(&mut self, pending: &PendingRequest) {
        let (Some(map), shards) = (&self.map, self.shards_of(pending)) else { return };
        for shard in shards {
            let candidates = std::iter::once(map.owner(shard)).chain(map.sources(shard));
            let next = candidates.skip_while(|gid| *gid != pending.gid).nth(1);
            self.redirects.swap_remove(&shard);
            self.redirects.extend(next.map(|gid| (shard, gid)));
        }
    }
}
