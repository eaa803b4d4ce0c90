//! A model of one transaction over two groups, using the real coordinator, resolver and groups.
//!
//! Requests arrive in any order, and any command that was sent may arrive again at any time. The
//! coordinator may stop in any state, and a resolver must then finish the transaction alone.
//! [`Limits`] enables further events.

use std::{collections::BTreeMap, fmt::Debug, hash::Hash, rc::Rc};

use paxosrsm::{
    Codec,
    state_machine::{encode, fingerprint},
};
use serde::Serialize;
use shardkv::{ClientId, MigratorCommand, SeqNum, task::Task};
use shardmaster::ExpiredClients;
use simulator::{Model, b, event};
use txn2pc::{
    AckAt, Command, Compare, GlobalTxnStatus, MiniTransaction, Op, Query, QueryResult, Response,
    ShardId, StartTimestamp, TxnId,
    commit::{Call, ClientExpired, Coordinator, OnMissingVote, RequestResult, Resolver},
    layer::{Outcome, ShardReply, ShardRequest, TxnStatus},
};

use super::{Harness, deliver, describe_request, describe_result, shards_of, value};
use crate::GroupMachine;

const ID: TxnId = id(1, 1);
/// One key in each group. A group's index is the number of its only shard.
pub const KEYS: [&str; 2] = ["0", "1"];
/// The key whose absence makes the second group vote no.
const GUARD: &str = "1 guard";
/// Far more requests than a coordinator or resolver needs. One that never ends would make the search
/// endless.
const MAX_REQUESTS: u64 = 100;

/// The remaining budget of faults and optional events.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct Limits {
    /// Lost messages.
    pub losses: u8,
    /// Prepares that a leader refuses without a vote.
    pub refusals: u8,
    /// For each group, whether its first prepare may still fail without having been sent.
    pub unreachable: [bool; 2],
    /// Restarts of a group, each of which loses all requests to it.
    pub crashes: u8,
    /// Resolvers that interleave with the coordinator, one at a time.
    pub resolvers: u8,
    /// The second group votes no until another client writes `GUARD`.
    pub votes_no: bool,
    /// Each group may learn that the client has expired.
    pub expiry: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sender {
    Coordinator,
    Resolver,
}

#[derive(Clone, Debug)]
pub enum Action {
    /// The sender's pending request with this index is answered.
    Deliver {
        sender: Sender,
        index: usize,
    },
    /// The request times out. Combined with `Redeliver`, this models a lost reply.
    Lose {
        sender: Sender,
        index: usize,
    },
    /// The coordinator's prepare with this index gets this response, and no vote is logged.
    Refuse {
        index: usize,
        response: Response,
    },
    /// The coordinator's prepare with this index fails, and no copy of it was sent.
    FailToSend(usize),
    /// A copy of a command arrives, and the reply is dropped.
    Redeliver(Rc<ShardRequest>),
    Crash(usize),
    Expire(usize),
    StartResolver(Rc<Resolver>),
    /// A resolver runs to completion in one step.
    Resolve(Rc<Resolver>),
}

/// A coordinator or resolver that has not finished. The states of the search share one copy until
/// it changes.
pub struct Active<D> {
    driver: D,
    pending: Vec<Call>,
    hash: u64,
}

/// One state of the search, with groups that run `M`.
#[derive(Clone)]
pub struct World<M> {
    pub groups: Vec<Rc<M>>,
    pub coordinator: Option<Rc<Active<Coordinator>>>,
    resolver: Option<Rc<Active<Resolver>>>,
    /// Every command that was sent, by its hash.
    sent: BTreeMap<u64, Rc<ShardRequest>>,
    limits: Limits,
    /// Whether the client, a resolver or a shard has ever seen a commit.
    pub committed: bool,
    /// Whether any of them has ever seen an abort.
    pub aborted: bool,
    /// Whether a coordinator or resolver has run to completion.
    finished: bool,
}

const fn id(client: u64, seq: u64) -> TxnId {
    TxnId { client: ClientId::lowest(client), seq: SeqNum(seq) }
}

/// Builds a transaction that applies `op` to each of `keys`.
fn on_each_key(keys: &[&str], op: Op) -> MiniTransaction {
    MiniTransaction {
        compares: Vec::new(),
        ops: keys.iter().map(|key| (b(key), op.clone())).collect(),
    }
}

fn one_group_per_shard(shards: &[ShardId]) -> Vec<Vec<ShardId>> {
    shards.iter().map(|shard| vec![*shard]).collect()
}

pub fn group_of(request: &ShardRequest) -> usize {
    shards_of(request)[0].0.into()
}

impl<M: GroupMachine> World<M> {
    pub fn new(ack_at: AckAt, limits: Limits) -> Self {
        let Harness { master, groups, .. } = Harness::new(2, &[1, 2]);
        let mut world = Self {
            groups: groups.into_values().map(Rc::new).collect(),
            coordinator: None,
            resolver: None,
            sent: BTreeMap::new(),
            limits,
            committed: false,
            aborted: false,
            finished: false,
        };

        let mut body = on_each_key(&KEYS, Op::Append(b("x")));
        if limits.votes_no {
            body.compares.push((b(GUARD), Compare::Exists));
            world.send_exec(1, id(2, 1), on_each_key(&[GUARD], Op::Put(b(""))));
        }

        let mut coordinator =
            Coordinator::new(ID, StartTimestamp(1), body, master.latest(), ack_at);
        let pending = coordinator.start(&one_group_per_shard);
        world.coordinator = world.activate(coordinator, pending);
        world
    }

    fn send(&mut self, request: &ShardRequest) {
        if let ShardRequest::Command(_, command) = request {
            let hash = fingerprint(0, &command.to_bytes());
            self.sent.entry(hash).or_insert_with(|| Rc::new(request.clone()));
        }
    }

    fn send_exec(&mut self, shard: u16, id: TxnId, body: MiniTransaction) {
        let exec = Command::Exec {
            leader_time: None,
            id,
            first_incomplete: id.seq,
            body,
            start: StartTimestamp(0).into(),
        };
        self.send(&ShardRequest::Command(vec![ShardId(shard)], exec));
    }

    /// Records the driver's requests as sent. Returns `None` if the driver has finished.
    fn activate<D: Task + Debug>(
        &mut self,
        driver: D,
        pending: Vec<Call>,
    ) -> Option<Rc<Active<D>>> {
        for Call { id: request_id, request, .. } in &pending {
            assert!(request_id.0 < MAX_REQUESTS, "resolution: the requests never end");
            self.send(request);
        }
        assert!(
            driver.is_finished() || !pending.is_empty(),
            "resolution: the sender has not finished, but waits for no reply"
        );

        if driver.is_finished() {
            return None;
        }
        let hash = fingerprint(0, format!("{driver:?}").as_bytes());
        Some(Rc::new(Active { driver, pending, hash }))
    }

    fn deliver(&mut self, request: ShardRequest) -> RequestResult {
        self.rule_out_unreachable(&request);
        let shard = shards_of(&request)[0];
        let group = Rc::make_mut(&mut self.groups[group_of(&request)]);
        let name = describe_request(&request);
        let result = deliver(group, request);
        event!("  {name} at {shard}: {}", describe_result(&result));

        match group.query_as(&Query::TxnStatus(ID, shard)) {
            Some(QueryResult::TxnStatus(TxnStatus::Committed)) => self.committed = true,
            Some(QueryResult::TxnStatus(TxnStatus::Aborted)) => self.aborted = true,
            _ => {}
        }
        result
    }

    /// Notes that a prepare has arrived or ended. It can then no longer turn out to be unsent.
    fn rule_out_unreachable(&mut self, request: &ShardRequest) {
        if let ShardRequest::Command(_, Command::Prepare { .. }) = request {
            self.limits.unreachable[group_of(request)] = false;
        }
    }

    pub fn pending(&self, sender: Sender) -> &[Call] {
        match sender {
            Sender::Coordinator => self.coordinator.as_ref().map_or(&[], |active| &active.pending),
            Sender::Resolver => self.resolver.as_ref().map_or(&[], |active| &active.pending),
        }
    }

    /// Ends a pending request with `failure`, or else with the group's reply.
    fn complete(&mut self, sender: Sender, index: usize, failure: Option<RequestResult>) {
        let mut pending = self.pending(sender).to_vec();
        let Call { id: request_id, request, .. } = pending.remove(index);
        self.rule_out_unreachable(&request);
        let result = failure.unwrap_or_else(|| self.deliver(request));

        match sender {
            Sender::Resolver => {
                let mut resolver = self.resolver.take().expect("a resolver").driver.clone();
                pending.extend(resolver.on_result(request_id, result, &one_group_per_shard));
                self.record_status(&resolver);
                self.resolver = self.activate(resolver, pending);
            }
            Sender::Coordinator => {
                let mut coordinator =
                    self.coordinator.take().expect("a coordinator").driver.clone();
                pending.extend(coordinator.on_result(request_id, result, &one_group_per_shard));
                self.record_outcome(&coordinator);
                self.coordinator = self.activate(coordinator, pending);
            }
        }
    }

    /// Notes what the coordinator has told its client, and whether the coordinator has finished.
    fn record_outcome(&mut self, coordinator: &Coordinator) {
        if let Some(outcome) = coordinator.outcome() {
            event!("  the coordinator's outcome is {outcome:?}");
            match outcome {
                Ok(Outcome::Committed(_)) => self.committed = true,
                Ok(Outcome::Aborted(_)) | Err(ClientExpired { is_forgotten: false }) => {
                    self.aborted = true;
                }
                _ => {}
            }
        }

        if coordinator.is_finished() {
            // The client's next requests declare this one finished, so the shards forget it.
            for (shard, key) in (0..).zip(KEYS) {
                self.send_exec(shard, id(1, 2), on_each_key(&[key], Op::Get));
            }
            self.finished = true;
        }
    }

    /// Notes what a resolver has found out.
    fn record_status(&mut self, resolver: &Resolver) {
        let Some(status) = resolver.status() else { return };
        event!("  the resolver's result is {status:?}");
        if status == GlobalTxnStatus::Committed {
            self.committed = true;
        } else if status == GlobalTxnStatus::Aborted {
            self.aborted = true;
        }
    }

    fn resolve(&mut self, mut resolver: Resolver) {
        let mut pending = resolver.start(&one_group_per_shard);
        for _ in 0..MAX_REQUESTS {
            let Some(Call { id: request_id, request, .. }) = pending.pop() else {
                break;
            };
            if matches!(request, ShardRequest::Command(_, Command::Forget(_))) {
                self.send(&request); // Each group forgets in a separate step.
            } else {
                let result = self.deliver(request);
                pending.extend(resolver.on_result(request_id, result, &one_group_per_shard));
            }
        }

        assert!(pending.is_empty(), "resolution: the resolver's requests never end");
        self.record_status(&resolver);
        self.finished = true;
    }

    fn crash(&mut self, group: usize) {
        let snapshot = Rc::make_mut(&mut self.groups[group]).snapshot().into_bytes();
        self.groups[group] = Rc::new(
            paxosrsm::state_machine::restore::<M>(&snapshot.into()).expect("its own snapshot"),
        );

        for sender in [Sender::Coordinator, Sender::Resolver] {
            for index in (0..self.pending(sender).len()).rev() {
                let call = self.pending(sender).get(index);
                if call.is_some_and(|call| group_of(&call.request) == group) {
                    self.complete(sender, index, Some(RequestResult::Timeout));
                }
            }
        }
    }

    pub fn check(&self) -> Result<(), String> {
        if self.committed && self.aborted {
            return Err("atomicity: the transaction is both committed and aborted".into());
        }

        for (group, key) in self.groups.iter().zip(KEYS) {
            let times = value(&**group, key).map_or(0, |value| value.len());
            let expected = if self.committed { 1 } else { 0 };
            if times > expected || (self.finished && times < expected) {
                return Err(format!("resolution: key {key} has {times} writes, not {expected}"));
            }
            if self.finished
                && group.query_as(&Query::OldestPrepared) != Some(QueryResult::OldestPrepared(None))
            {
                return Err(format!("resolution: key {key} is still locked"));
            }
        }
        Ok(())
    }
}

impl<M: GroupMachine + Serialize> Model for World<M> {
    type Action = Action;

    fn actions(&self) -> Vec<Action> {
        let Limits { losses, crashes, resolvers, expiry, .. } = self.limits;
        let mut actions: Vec<_> = self.sent.values().cloned().map(Action::Redeliver).collect();
        for sender in [Sender::Coordinator, Sender::Resolver] {
            for index in 0..self.pending(sender).len() {
                actions.push(Action::Deliver { sender, index });
                if losses > 0 {
                    actions.push(Action::Lose { sender, index });
                }
            }
        }

        for (index, outgoing) in self.pending(Sender::Coordinator).iter().enumerate() {
            let ShardRequest::Command(_, Command::Prepare { .. }) = outgoing.request else {
                continue;
            };
            if self.limits.unreachable[group_of(&outgoing.request)] {
                actions.push(Action::FailToSend(index));
            }
            if self.limits.refusals > 0 {
                let refusals = [Response::ClockBehind(StartTimestamp(2)), Response::SessionFull];
                actions.extend(refusals.map(|response| Action::Refuse { index, response }));
            }
        }
        let mut candidates =
            vec![Resolver::new(ID, vec![ShardId(0), ShardId(1)], OnMissingVote::ForceVote)];
        for (index, group) in self.groups.iter().enumerate() {
            if crashes > 0 {
                actions.push(Action::Crash(index));
            }
            if expiry {
                actions.push(Action::Expire(index));
            }
            if let Some(QueryResult::OrphanedTxns(orphans)) =
                group.query_as(&Query::OrphanedTxns(None))
            {
                candidates.extend(orphans.into_iter().map(Resolver::for_expired_client));
            }
        }

        for resolver in candidates.into_iter().map(Rc::new) {
            if resolvers > 0 && self.resolver.is_none() {
                actions.push(Action::StartResolver(Rc::clone(&resolver)));
            }
            actions.push(Action::Resolve(resolver));
        }
        actions
    }

    fn successor(&self, action: &Action) -> Self {
        let mut next = self.clone();
        match action {
            Action::Deliver { sender, index } => next.complete(*sender, *index, None),
            Action::Lose { sender, index } => {
                next.limits.losses -= 1;
                next.complete(*sender, *index, Some(RequestResult::Timeout));
            }
            Action::Refuse { index, response } => {
                next.limits.refusals -= 1;
                let refusal = RequestResult::Reply(ShardReply::Response(response.clone()));
                next.complete(Sender::Coordinator, *index, Some(refusal));
            }
            Action::FailToSend(index) => {
                let unsent = &self.pending(Sender::Coordinator)[*index].request;
                next.sent.retain(|_, sent| **sent != *unsent);
                next.complete(Sender::Coordinator, *index, Some(RequestResult::Unreachable));
            }
            Action::Redeliver(request) => {
                next.deliver(ShardRequest::clone(request));
            }
            Action::Crash(group) => {
                next.limits.crashes -= 1;
                next.crash(*group);
            }
            Action::Expire(group) => {
                let below = ClientId::lowest(ID.client.number + 1);
                let expire = MigratorCommand::ExpireClients(ExpiredClients { below });
                Rc::make_mut(&mut next.groups[*group])
                    .apply_shardkv(shardkv::Command::Migrator(expire));
            }
            Action::StartResolver(resolver) => {
                next.limits.resolvers -= 1;
                let mut resolver = Resolver::clone(resolver);
                let pending = resolver.start(&one_group_per_shard);
                next.resolver = next.activate(resolver, pending);
            }
            Action::Resolve(resolver) => next.resolve(Resolver::clone(resolver)),
        }
        next
    }

    fn describe(&self, action: &Action) -> String {
        let name = |request: &ShardRequest| {
            format!("{} for {}", describe_request(request), shards_of(request)[0])
        };
        let pending = |sender, index: &usize| {
            format!("the {sender:?}'s {}", name(&self.pending(sender)[*index].request))
                .to_lowercase()
        };

        match action {
            Action::Deliver { sender, index } => format!("{} arrives", pending(*sender, index)),
            Action::Lose { sender, index } => format!("{} times out", pending(*sender, index)),
            Action::Refuse { index, response } => {
                format!("{} gets {response:?}", pending(Sender::Coordinator, index))
            }
            Action::FailToSend(index) => {
                format!("{} cannot be sent", pending(Sender::Coordinator, index))
            }
            Action::Redeliver(request) => match &**request {
                ShardRequest::Command(_, Command::Exec { id, .. }) if id.client == ID.client => {
                    "the client's next request closes the transaction".into()
                }
                ShardRequest::Command(_, Command::Exec { .. }) => {
                    "another client writes the key that the transaction requires".into()
                }
                _ => format!("a copy of the {} arrives, and its reply is lost", name(request)),
            },
            Action::Crash(shard) => format!("shard {shard} restarts, and requests to it time out"),
            Action::Expire(shard) => format!("shard {shard} learns that the client has expired"),
            Action::StartResolver(_) => "a resolver starts".into(),
            Action::Resolve(_) => "a new resolver runs to its end".into(),
        }
    }

    fn key(&self) -> impl Hash {
        let mut groups = Vec::new();
        for group in &self.groups {
            encode(&**group, &mut groups);
        }
        let coordinator = self.coordinator.as_ref().map(|active| active.hash);
        let resolver = self.resolver.as_ref().map(|active| active.hash);
        let sent: Vec<_> = self.sent.keys().collect();
        let flags = [self.committed, self.aborted, self.finished];
        (groups, coordinator, resolver, sent, self.limits, flags)
    }
}
