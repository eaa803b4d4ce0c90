//! Wraps the shardmaster and the groups in one `StateMachine`, because a simulation has one node
//! type.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ClientId, Codec, LazySnapshot, Scheduled, Scheduler, Sessions, StateMachine, sessions,
    state_machine::fingerprint,
};
use protocol::{Gid, NodeId, Responder, Time};
use shardkv::{Command, ConfigNum, Group, GroupScheduler, MigratorCommand, Shard, ShardId, TxnId};
use shardmaster::ShardMaster;

/// An encoded command, query or result, passed through unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raw(pub Bytes);

impl Codec for Raw {
    fn encode(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&self.0);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(Self(bytes.clone()))
    }
}

#[derive(Debug)]
pub enum Machine {
    Master(Box<Sessions<ShardMaster>>),
    Group(Box<ObservedGroup>),
}

/// A group that records a digest of each shard at the moment of its freeze or its completed
/// install.
#[derive(Debug)]
pub struct ObservedGroup {
    group: Group,
    /// The shard, configuration and digest of each freeze.
    pub frozen: Vec<(ShardId, ConfigNum, u64)>,
    /// The shard, configuration and digest of each completed install.
    pub installed: Vec<(ShardId, ConfigNum, u64)>,
    /// The requests whose session records arrived with a shard.
    migrated_requests: BTreeSet<TxnId>,
    /// The number of retries of `migrated_requests` at this group.
    pub retries_after_migration: u64,
    /// The number of shards that arrived with a prepared transaction.
    pub installed_with_prepared: u64,
}

impl ObservedGroup {
    pub fn new(group: Group) -> Self {
        let (frozen, installed, migrated_requests) = (Vec::new(), Vec::new(), BTreeSet::new());
        Self {
            group,
            frozen,
            installed,
            migrated_requests,
            retries_after_migration: 0,
            installed_with_prepared: 0,
        }
    }

    fn apply(&mut self, bytes: &Bytes) -> Raw {
        let migration = match Command::decode(bytes) {
            Some(Command::Exec { id, .. }) => {
                self.retries_after_migration += u64::from(self.migrated_requests.contains(&id));
                None
            }
            Some(
                Command::Migrator(MigratorCommand::Freeze { shard, config })
                | Command::Migrator(MigratorCommand::Install { shard, config, .. }),
            ) => Some((shard, config, self.is_serving(shard))),
            _ => None,
        };
        let response = apply(&mut self.group, bytes);
        if let Some((shard, config, was_serving)) = migration {
            let retired = self.group.retired().find(|(id, num, _)| (*id, *num) == (shard, config));
            let owned = self.group.owned().find(|(id, _)| *id == shard);
            match (was_serving, self.is_serving(shard), retired, owned) {
                (true, false, Some((.., retired)), _) => {
                    self.frozen.push((shard, config, digest(&retired.shard)));
                }
                (false, true, _, Some((_, owned))) => {
                    self.installed.push((shard, config, digest(&owned.shard)));
                    self.installed_with_prepared +=
                        u64::from(owned.shard.intents().next().is_some());
                    let clients = owned.shard.sessions.iter_from(ClientId::lowest(0));
                    self.migrated_requests.extend(clients.flat_map(|(client, session)| {
                        session.records.iter().map(move |(seq, _)| TxnId { client, seq: *seq })
                    }));
                }
                _ => {}
            }
        }
        response
    }

    fn is_serving(&self, shard: ShardId) -> bool {
        self.group.owned().any(|(id, owned)| id == shard && owned.phase.is_serving())
    }
}

/// Hashes the contents of a shard in an order that does not depend on its owner.
fn digest(shard: &Shard) -> u64 {
    fingerprint(0, shard.debug_dump().as_bytes())
}

impl Machine {
    pub fn master(&self) -> Option<&ShardMaster> {
        match self {
            Self::Master(master) => Some(master.machine()),
            Self::Group(_) => None,
        }
    }

    pub fn group(&self) -> Option<&Group> {
        self.observed().map(|observed| &observed.group)
    }

    pub fn observed(&self) -> Option<&ObservedGroup> {
        match self {
            Self::Group(group) => Some(group),
            Self::Master(_) => None,
        }
    }
}

/// Decodes a command, applies it and encodes the response.
fn apply<M: StateMachine>(machine: &mut M, bytes: &Bytes) -> Raw {
    let command = M::Command::decode(bytes).expect("a command of this machine");
    Raw(machine.apply(command).to_bytes())
}

fn query<M: StateMachine>(machine: &M, bytes: &Bytes) -> Raw {
    let decoded = M::Query::decode(bytes).expect("a query of this machine");
    Raw(machine.query(decoded).to_bytes())
}

impl StateMachine for Machine {
    type Command = Raw;
    type Response = Raw;
    type Query = Raw;
    type QueryResult = Raw;
    type Scheduler = MachineScheduler;

    fn apply(&mut self, Raw(bytes): Raw) -> Raw {
        match self {
            Self::Master(master) => apply(&mut **master, &bytes),
            Self::Group(group) => group.apply(&bytes),
        }
    }

    fn query(&self, Raw(bytes): Raw) -> Raw {
        match self {
            Self::Master(master) => query(&**master, &bytes),
            Self::Group(group) => query(&group.group, &bytes),
        }
    }

    fn take_freed_bytes(&mut self) -> u64 {
        match self {
            Self::Master(master) => master.take_freed_bytes(),
            Self::Group(group) => group.group.take_freed_bytes(),
        }
    }

    fn snapshot(&self) -> LazySnapshot {
        let (tag, snapshot) = match self {
            Self::Master(master) => (0, master.snapshot()),
            Self::Group(group) => (1, group.group.snapshot()),
        };
        LazySnapshot::new(move |output| output.write_all(&[tag])).chain(snapshot)
    }

    fn read_snapshot(input: &mut paxosrsm::SnapshotReader<'_>) -> Option<Self> {
        Some(match protocol::codec::read::<u8>(input)? {
            0 => Self::Master(Box::new(Sessions::read_snapshot(input)?)),
            _ => Self::Group(Box::new(ObservedGroup::new(Group::read_snapshot(input)?))),
        })
    }
}

/// Delegates to a `GroupScheduler` on a group's nodes, and admits every request on the shardmaster's.
#[derive(Debug, Default)]
pub struct MachineScheduler(GroupScheduler);

impl Scheduler<Machine> for MachineScheduler {
    fn tick(&mut self, now: Time, machine: &Machine) {
        if let Some(group) = machine.group() {
            self.0.tick(now, group);
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.0.deadline()
    }

    fn set_clock(&mut self, epoch: Option<Duration>) {
        self.0.set_clock(epoch);
    }

    fn on_batch_applied(&mut self, machine: &Machine) {
        if let Some(group) = machine.group() {
            self.0.on_batch_applied(group);
        }
    }

    fn on_leader_start(&mut self, machine: &Machine) {
        if let Some(group) = machine.group() {
            self.0.on_leader_start(group);
        }
    }

    fn on_leader_stop(&mut self) -> Vec<Responder> {
        self.0.on_leader_stop()
    }

    fn on_command(
        &mut self,
        machine: &Machine,
        responder: Responder,
        command: Bytes,
    ) -> Option<(Responder, Bytes)> {
        match machine.group() {
            Some(group) => self.0.on_command(group, responder, command),
            None => Some((responder, command)),
        }
    }

    fn on_applied(
        &mut self,
        machine: &Machine,
        responder: Responder,
        command: &Bytes,
        response: Raw,
    ) -> Option<(Responder, Raw)> {
        let Some(group) = machine.group() else { return Some((responder, response)) };
        let decoded = shardkv::Response::decode(&response.0).expect("a group's response");
        let released = self.0.on_applied(group, responder, command, decoded);
        released.map(|(responder, decoded)| (responder, Raw(decoded.to_bytes())))
    }

    fn on_query(
        &mut self,
        machine: &Machine,
        responder: Responder,
        query: Bytes,
    ) -> Option<(Responder, Bytes)> {
        match machine.group() {
            Some(group) => self.0.on_query(group, responder, query),
            None => Some((responder, query)),
        }
    }

    fn on_query_result(
        &mut self,
        machine: &Machine,
        responder: Responder,
        query: &Bytes,
        result: Raw,
    ) -> Option<(Responder, Raw)> {
        let Some(group) = machine.group() else { return Some((responder, result)) };
        let decoded = shardkv::QueryResult::decode(&result.0).expect("a group's query result");
        let released = self.0.on_query_result(group, responder, query, decoded);
        released.map(|(responder, decoded)| (responder, Raw(decoded.to_bytes())))
    }

    fn has_scheduled(&self) -> bool {
        self.0.has_scheduled()
    }

    fn next_scheduled(&mut self) -> Option<Scheduled> {
        self.0.next_scheduled()
    }

    fn next_notification(&mut self) -> Option<Bytes> {
        self.0.next_notification()
    }
}

/// Encodes a shardmaster command that is safe to repeat and so needs no session.
pub fn idempotent(command: shardmaster::Command) -> Bytes {
    sessions::Command::Idempotent(command).to_bytes()
}

/// Returns the group of `node`, or `Gid::NONE` for a shardmaster replica.
pub fn gid_of(node: NodeId) -> Gid {
    Gid(u32::from(node.0 / 10))
}

/// Returns the node ids of a group's replicas.
pub fn replicas(gid: Gid, count: u16) -> Vec<NodeId> {
    let first = u16::try_from(gid.0).expect("a few groups") * 10;
    (1..=count).map(|number| NodeId(first + number)).collect()
}
