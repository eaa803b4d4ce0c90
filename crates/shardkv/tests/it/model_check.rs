//! Model check of shard migration, using the real shardmaster, groups and migrators.
//!
//! Any message that was sent may arrive at any later time, repeatedly or never. Migrators restart
//! after every step, and clients send to every group. This covers leader crashes, duplicates,
//! delays and stale maps. Each group is a single state machine; replication is tested in
//! `paxosrsm`.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::Hash,
    rc::Rc,
};

use bytes::Bytes;
use layer_simulations::direct::{
    drive, joining,
    trace::{describe_command, describe_group},
};
use paxosrsm::{
    Codec, Service,
    state_machine::{encode, fingerprint},
};
use protocol::Rng;
use shardkv::layer::Fate;
use shardkv::{
    Command, Group, Response, WriteRequest,
    layer::Phase,
    migrator::{Migrator, MigratorReply, MigratorRequest},
};
use shardmaster::{Change, Gid, ShardId};
use simulator::{Model, assert_choice, event, explore};

use crate::fixture::{Harness, Op, id, write_command};

/// A state-changing request, with the group whose migrator sent it. A client's request is modeled
/// as a `LocalCommand` of the group that receives it.
type Message = Rc<(Gid, MigratorRequest)>;

/// The size and configuration changes of one model.
#[derive(Clone, Copy, Debug)]
struct Scenario<'a> {
    /// The number of groups. Initially only group 1 has joined.
    groups: u32,
    shards: u16,
    /// The number of clients, each with one request in flight.
    clients: u8,
    /// The number of requests per client.
    requests: u8,
    /// The configuration changes, in order.
    changes: &'a [Change],
}

impl Scenario<'_> {
    /// Returns the unique letter that a request appends.
    fn token(&self, client: u8, seq: u8) -> u8 {
        b'a' + client * self.requests + seq - 1
    }

    /// Returns the shard that a request writes to.
    fn shard(&self, client: u8, seq: u8) -> u8 {
        (client + seq) % self.shards as u8
    }
}

#[derive(Clone)]
struct State<'a> {
    scenario: Scenario<'a>,
    harness: Harness,
    /// Every message sent so far, by hash.
    sent: BTreeMap<u64, Message>,
    /// The messages that the migrators send in this state.
    latest: Vec<Message>,
    /// The tokens of the acknowledged appends.
    acknowledged: BTreeSet<u8>,
    changes_applied: usize,
}

impl<'a> State<'a> {
    fn new(scenario: Scenario<'a>) -> Self {
        let mut state = Self {
            scenario,
            harness: with_plain_freezes(Harness::new(scenario.shards, &[1])),
            sent: BTreeMap::new(),
            latest: Vec::new(),
            acknowledged: BTreeSet::new(),
            changes_applied: 0,
        };
        for gid in 1..=scenario.groups {
            state.harness.group(gid);
        }
        for client in 0..scenario.clients {
            state.send_append(client, 1);
        }
        state
    }

    /// Sends an append to every group, because the client's map may be arbitrarily stale.
    fn send_append(&mut self, client: u8, seq: u8) {
        let token = self.scenario.token(client, seq);
        let key = Bytes::from(vec![b'0' + self.scenario.shard(client, seq)]);
        let id = id(u64::from(client) + 1, u64::from(seq));
        let op = Op::Append(key, Bytes::from(vec![token]));
        for gid in self.harness.groups.keys().copied().collect::<Vec<_>>() {
            let write = write_command(id, id.seq.0, op.clone());
            self.send(Rc::new((gid, MigratorRequest::LocalCommand(write))));
        }
    }

    fn send(&mut self, message: Message) {
        let (to, bytes) = match &*message {
            (gid, MigratorRequest::LocalCommand(command))
            | (_, MigratorRequest::RemoteCommand { gid, command, .. }) => {
                (*gid, command.to_bytes())
            }
            (_, report) => (Gid::NONE, format!("{report:?}").into()),
        };
        self.sent.insert(fingerprint(to.0.into(), &bytes), message);
    }

    /// Runs a new migrator for each group. Queries are answered at once; commands are only added to
    /// `sent`.
    fn run_migrators(&mut self) {
        self.latest.clear();
        for gid in (1..=self.scenario.groups).map(Gid) {
            drive(&mut Migrator::new(gid), |request| match request {
                MigratorRequest::LocalCommand(_)
                | MigratorRequest::RemoteCommand { .. }
                | MigratorRequest::Report(_) => {
                    self.latest.push(Rc::new((gid, request)));
                    MigratorReply::Timeout
                }
                query => self.harness.run(gid, query),
            });
        }
        for message in self.latest.clone() {
            self.send(message);
        }
    }

    /// Asks the shardmaster for a change, which it may refuse.
    fn change(&mut self, change: Change) {
        self.harness.master.apply(shardmaster::Command::Change(change));
        let map = self.harness.master.latest();
        let groups: Vec<_> = map.groups.keys().map(|gid| gid.0).collect();
        let owners: Vec<_> = map.shards().map(|(_, assignment)| assignment.gid.0).collect();
        event!("{} has the groups {groups:?}, and its shards belong to {owners:?}", map.num);
    }

    fn deliver(&mut self, (gid, request): &(Gid, MigratorRequest)) {
        let reply = self.harness.run(*gid, request.clone());
        if let MigratorReply::Response(response) = &reply {
            let to =
                if let MigratorRequest::RemoteCommand { gid: to, .. } = request { to } else { gid };
            event!("  {response:?}; {}", describe_group(&self.harness.groups[to]));
        }
        if let MigratorReply::Response(Response::Done(_)) = reply
            && let MigratorRequest::LocalCommand(Command::Write(WriteRequest { id, .. })) = request
        {
            let client = id.client.number as u8 - 1;
            let seq = id.seq.0 as u8;
            let is_new = self.acknowledged.insert(self.scenario.token(client, seq));
            if is_new && seq < self.scenario.requests {
                self.send_append(client, seq + 1);
            }
        }
    }

    /// Checks that no shard is lost or served twice, and that no append is lost or duplicated.
    fn check(&self) -> Result<(), String> {
        for shard in (0..self.scenario.shards).map(ShardId) {
            let serving: Vec<&Group> = self
                .harness
                .groups
                .values()
                .filter(|group| {
                    group
                        .owned()
                        .any(|(shard_id, owned)| shard_id == shard && owned.phase.is_serving())
                })
                .collect();
            if serving.len() > 1 {
                return Err(format!("single owner: {shard} is served by {} groups", serving.len()));
            }

            let kept = self.harness.groups.values().any(|group| {
                group
                    .former()
                    .any(|former| former.shard == shard && former.copy.fate() != Fate::Dropped)
            });
            if serving.is_empty() && !kept {
                return Err(format!("no lost shards: no group has a copy of {shard}"));
            }

            let key = [b'0' + shard.0 as u8];
            let Some(served) = serving.first().and_then(|group| group.shard_for_key(&key)) else {
                continue;
            };
            let value = served.table().get(&key).map(|entry| entry.value).unwrap_or_default();
            self.check_exactly_once(shard, &value)?;
        }
        Ok(())
    }

    fn check_exactly_once(&self, shard: ShardId, value: &[u8]) -> Result<(), String> {
        for client in 0..self.scenario.clients {
            for seq in 1..=self.scenario.requests {
                let token = self.scenario.token(client, seq);
                let count = value.iter().filter(|byte| **byte == token).count();
                let is_in_shard = self.scenario.shard(client, seq) == shard.0 as u8;
                if count > 1 || (count == 0 && is_in_shard && self.acknowledged.contains(&token)) {
                    let token = char::from(token);
                    let value = String::from_utf8_lossy(value);
                    return Err(format!(
                        "exactly once: append {token:?} occurs {count} times in {value:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that from this state all shards reach their owners, even if each group is shut down
    /// as soon as it has drained.
    fn check_progress(&self) -> Result<(), String> {
        let mut state = self.clone();
        state.harness.migrate_without(&[]);
        let overview = state.harness.overview();
        let map = &overview.map;
        let is_served = |(shard, _): (ShardId, _)| {
            state.harness.groups[&map.owner(shard)].shard_for_key(&[b'0' + shard.0 as u8]).is_some()
        };
        if map.groups.is_empty() || overview.is_installed(map.num) && map.shards().all(is_served) {
            return state.check().map_err(|error| format!("{error}, once the migrators finish"));
        }
        let groups =
            state.harness.groups.values().map(describe_group).collect::<Vec<_>>().join("\n");
        Err(format!("complete migration: the migrators never install {}:\n{groups}", map.num))
    }

    /// Returns a message to deliver. Half of the time it is one that a migrator has just sent, so
    /// that migrations make progress.
    fn random_message(&self, rng: &mut Rng) -> Message {
        let messages: Vec<_> = if rng.chance(500) && !self.latest.is_empty() {
            self.latest.iter().collect()
        } else {
            self.sent.values().collect()
        };
        Rc::clone(rng.pick(&messages))
    }

    fn is_complete(&self) -> bool {
        let total = usize::from(self.scenario.clients * self.scenario.requests);
        let latest = self.harness.master.latest();
        let is_up_to_date = |group: &Group| {
            let is_member = latest.groups.contains_key(&group.gid());
            group.former().next().is_none()
                && (!is_member || group.map().num == latest.num)
                && group.owned().count() == latest.shards_of(group.gid()).count()
                && group.owned().all(|(_, owned)| owned.phase == Phase::Serving)
        };
        self.changes_applied == self.scenario.changes.len()
            && self.acknowledged.len() == total
            && self.harness.groups.values().all(is_up_to_date)
    }
}

impl Model for State<'_> {
    /// The message that arrives, or `None` for the next change of the configuration.
    type Action = Option<Message>;

    fn actions(&self) -> Vec<Self::Action> {
        self.sent.values().cloned().map(Some).chain([None]).collect()
    }

    fn successor(&self, action: &Self::Action) -> Self {
        let mut next = self.clone();
        if let Some(message) = action {
            next.deliver(message);
        } else if let Some(change) = self.scenario.changes.get(self.changes_applied) {
            next.changes_applied += 1;
            next.change(change.clone());
        }
        next.run_migrators();
        next
    }

    fn describe(&self, action: &Self::Action) -> String {
        match action.as_deref() {
            Some(
                (gid, MigratorRequest::LocalCommand(command))
                | (_, MigratorRequest::RemoteCommand { gid, command, .. }),
            ) => format!("{gid} gets {}", describe_command(command)),
            Some((gid, MigratorRequest::Report(report))) => {
                format!("the shardmaster hears that {gid} has installed {}", report.installed)
            }
            _ => "the shardmaster gets the next change".into(),
        }
    }

    fn key(&self) -> impl Hash {
        let mut bytes = Vec::new();
        encode(&(&self.harness.master, &self.harness.groups), &mut bytes);
        (bytes, self.sent.keys().collect::<Vec<_>>(), &self.acknowledged, self.changes_applied)
    }
}

fn search(scenario: Scenario<'_>, depth: usize) {
    search_from(State::new(scenario), depth);
}

/// Searches without a depth limit, from a store in which all groups have joined.
fn search_joined(scenario: Scenario<'_>) {
    let harness = with_plain_freezes(Harness::new(
        scenario.shards,
        &(1..=scenario.groups).collect::<Vec<_>>(),
    ));
    search_from(State { harness, ..State::new(scenario) }, usize::MAX);
}

fn search_from(start: State<'_>, depth: usize) {
    let mut complete = false;
    let states = explore(start, depth, |state| {
        complete |= state.is_complete();
        state.check().and_then(|()| state.check_progress())
    });
    assert_choice(states >= 1000, "the search has at least 1,000 states");
    assert_choice(complete, "the search is deep enough to complete all migrations");
}

#[test]
#[ignore = "runs in soak"]
fn invariants_hold_while_groups_join_and_leave() {
    let changes = [joining(&[2]), Change::Leave { gids: [Gid(1)].into(), allow_empty: true }];
    search(Scenario { groups: 2, shards: 1, clients: 1, requests: 2, changes: &changes }, 20);
}

#[test]
#[ignore = "runs in soak"]
fn invariants_hold_with_two_clients_during_migration() {
    let changes = [joining(&[2]), Change::Move(ShardId(0), Gid(2))];
    search(Scenario { groups: 2, shards: 2, clients: 2, requests: 1, changes: &changes }, 19);
}

#[test]
#[ignore = "runs in soak"]
fn invariants_hold_on_long_random_walks() {
    let leave = Change::Leave { gids: [Gid(1)].into(), allow_empty: true };
    let reassign = Change::Move(ShardId(0), Gid(2));
    let changes = [joining(&[2]), joining(&[3]), leave, reassign, joining(&[1])];
    let scenario = Scenario { groups: 3, shards: 2, clients: 4, requests: 3, changes: &changes };

    let walks = simulator::seeds(2, |seed| {
        let mut rng = Rng::new(seed);
        let mut state = State::new(scenario);
        for _ in 0..1000 {
            // One step in a hundred changes the configuration.
            let message = state.random_message(&mut rng);
            let action = (!rng.chance(10)).then_some(message);
            event!("{}", state.describe(&action));
            state = state.successor(&action);
            state.check().unwrap_or_else(|error| panic!("{error}"));
        }
        usize::from(state.is_complete())
    });

    let complete: usize = walks.iter().sum();
    assert_choice(
        simulator::has_few_seeds() || 4 * complete >= walks.len(),
        "one walk in four completes",
    );
}

#[test]
#[ignore = "runs in soak"]
fn invariants_hold_when_new_owner_leaves_early() {
    let reassign = Change::Move(ShardId(0), Gid(2));
    let leave = Change::Leave { gids: [Gid(2)].into(), allow_empty: true };
    let changes = [reassign, leave];
    search_joined(Scenario { groups: 2, shards: 1, clients: 1, requests: 1, changes: &changes });
}

#[test]
#[ignore = "runs in soak"]
fn invariants_hold_when_shard_skips_a_group() {
    let leave = |gid| Change::Leave { gids: [Gid(gid)].into(), allow_empty: true };
    let changes = [leave(1), leave(2)];
    search_joined(Scenario { groups: 3, shards: 1, clients: 0, requests: 0, changes: &changes });
}

/// Configurations change faster than shards move, and the messages of one group at a time are held
/// back.
#[test]
fn invariants_hold_while_changes_overtake_migrations() {
    let scenario = Scenario { groups: 4, shards: 2, clients: 2, requests: 3, changes: &[] };
    simulator::seeds(20, |seed| {
        let mut rng = Rng::new(seed);
        let mut state = State::new(scenario);
        let mut stalled = Gid::NONE;

        for step in 0..1000 {
            let gid = Gid(1 + rng.below(4) as u32);
            if rng.chance(25) {
                let change = if !state.harness.master.latest().groups.contains_key(&gid) {
                    joining(&[gid.0])
                } else if rng.chance(500) {
                    Change::Leave { gids: [gid].into(), allow_empty: true }
                } else {
                    Change::Move(ShardId(rng.below(2) as u16), gid)
                };
                state.change(change);
            } else if rng.chance(15) {
                stalled = gid;
            }

            let message = state.random_message(&mut rng);
            if message.0 != stalled {
                event!("{}", state.describe(&Some(Rc::clone(&message))));
                state.deliver(&message);
                state.run_migrators();
            }

            state.check().unwrap_or_else(|error| panic!("{error}"));
            if step % 20 == 0 {
                state.check_progress().unwrap_or_else(|error| panic!("{error}"));
            }
        }
    });
}

/// A `FreezeWithin` is either a `Freeze` or nothing, and the model loses any message. So it would add only states.
fn with_plain_freezes(harness: Harness) -> Harness {
    Harness { version: paxosrsm::ClusterVersion::V1, ..harness }
}
