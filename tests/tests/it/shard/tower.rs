//! What stands on the nodes of a sharded store: on some a shardmaster, on the others a group. One type
//! for both, so that one world can have all of them.

use std::collections::BTreeSet;

use bytes::Bytes;
use paxosrsm::{
    ClientId, Coded, Image, Sessions, StateMachine, Turn, Usher, machine::fingerprint, sessions,
};
use protocol::{Caller, Gid, NodeId, Time};
use shardkv::{Command, ConfigNum, Group, ShardId, TxnId, admission::Admission, shard::Shard};
use shardmaster::Master;

/// Words that are passed on as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Raw(pub Bytes);

impl Coded for Raw {
    fn encode(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&self.0);
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        Some(Self(bytes.clone()))
    }
}

/// A shardmaster in its coat, or a group.
#[derive(Debug)]
pub enum Machine {
    /// See [`Master`].
    Master(Box<Sessions<Master>>),
    /// See [`Group`].
    Group(Box<Witnessed>),
}

/// A group, and what each shard was at the very moment when it stopped or began to be served.
#[derive(Debug)]
pub struct Witnessed {
    group: Group,
    /// Shards given away, by which configuration, and a fingerprint of what was in them.
    pub gave: Vec<(ShardId, ConfigNum, u64)>,
    /// The same of shards that came.
    pub got: Vec<(ShardId, ConfigNum, u64)>,
    /// Requests that were answered before their shards came.
    brought: BTreeSet<TxnId>,
    /// How many of them were asked again here.
    pub asked_again: u64,
    /// Shards that came with a transaction that was prepared on them.
    pub came_prepared: u64,
}

impl Witnessed {
    /// A group of which nothing was seen yet.
    pub fn new(group: Group) -> Self {
        let (gave, got, brought) = (Vec::new(), Vec::new(), BTreeSet::new());
        Self { group, gave, got, brought, asked_again: 0, came_prepared: 0 }
    }

    fn apply(&mut self, bytes: &Bytes) -> Raw {
        let moved = match Command::decode(bytes) {
            Some(Command::Exec { id, .. }) => {
                self.asked_again += u64::from(self.brought.contains(&id));
                None
            }
            Some(Command::Freeze { shard, at } | Command::Install { shard, at, .. }) => {
                Some((shard, at, self.serves(shard)))
            }
            _ => None,
        };
        let response = apply(&mut self.group, bytes);
        if let Some((shard, at, before)) = moved {
            let left = self.group.left().find(|(it, by, _)| (*it, *by) == (shard, at));
            let held = self.group.held().find(|(it, _)| *it == shard);
            match (before, self.serves(shard), left, held) {
                (true, false, Some((.., left)), _) => {
                    self.gave.push((shard, at, digest(&left.shard)));
                }
                (false, true, _, Some((_, held))) => {
                    self.got.push((shard, at, digest(&held.shard)));
                    self.came_prepared += u64::from(held.shard.intents().next().is_some());
                    let clients = held.shard.sessions.behind(ClientId(0));
                    self.brought.extend(clients.flat_map(|(client, session)| {
                        session.records.iter().map(move |(seq, _)| TxnId { client, seq: *seq })
                    }));
                }
                _ => {}
            }
        }
        response
    }

    fn serves(&self, shard: ShardId) -> bool {
        self.group.held().any(|(it, held)| it == shard && held.phase.serves())
    }
}

/// What a shard holds, in an order that its owners share.
fn digest(shard: &Shard) -> u64 {
    fingerprint(0, shard.content().as_bytes())
}

impl Machine {
    /// The shardmaster, if it is one.
    pub fn master(&self) -> Option<&Master> {
        match self {
            Self::Master(master) => Some(master.machine()),
            Self::Group(_) => None,
        }
    }

    /// The group, if it is one.
    pub fn group(&self) -> Option<&Group> {
        self.witnessed().map(|it| &it.group)
    }

    /// The group with what was seen of its shards, if it is one.
    pub fn witnessed(&self) -> Option<&Witnessed> {
        match self {
            Self::Group(group) => Some(group),
            Self::Master(_) => None,
        }
    }
}

/// Does what the bytes mean to `machine`; nothing if they mean nothing, which no client sends.
fn apply<M: StateMachine>(machine: &mut M, bytes: &Bytes) -> Raw {
    let command = M::Command::decode(bytes).expect("a command of this machine");
    Raw(machine.apply(command).to_bytes())
}

fn query<M: StateMachine>(machine: &M, bytes: &Bytes) -> Raw {
    let question = M::Query::decode(bytes).expect("a question of this machine");
    Raw(machine.query(question).to_bytes())
}

impl StateMachine for Machine {
    type Command = Raw;
    type Response = Raw;
    type Query = Raw;
    type Answer = Raw;
    type Usher = Porter;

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

    fn freed(&mut self) -> u64 {
        match self {
            Self::Master(master) => master.freed(),
            Self::Group(group) => group.group.freed(),
        }
    }

    fn freeze(&self) -> Image {
        let (which, image) = match self {
            Self::Master(master) => (0, master.freeze()),
            Self::Group(group) => (1, group.group.freeze()),
        };
        Image::new(move || {
            let mut bytes = vec![which];
            bytes.extend(image.write());
            bytes
        })
    }

    fn restore(image: &Bytes) -> Option<Self> {
        let rest = image.slice(1..);
        Some(match image[0] {
            0 => Self::Master(Box::new(Sessions::restore(&rest)?)),
            _ => Self::Group(Box::new(Witnessed::new(Group::restore(&rest)?))),
        })
    }
}

/// Who lets others in: a group's own, behind words that are passed on as they are.
#[derive(Debug, Default)]
pub struct Porter(Admission);

impl Usher<Machine> for Porter {
    fn clock(&mut self, now: Time, machine: &Machine) {
        machine.group().into_iter().for_each(|group| self.0.clock(now, group));
    }

    fn deadline(&self) -> Option<Time> {
        self.0.deadline()
    }

    fn begin(&mut self, machine: &Machine) {
        machine.group().into_iter().for_each(|group| self.0.begin(group));
    }

    fn end(&mut self) -> Vec<Caller> {
        self.0.end()
    }

    fn comes(
        &mut self,
        machine: &Machine,
        caller: Caller,
        command: Bytes,
    ) -> Option<(Caller, Bytes)> {
        match machine.group() {
            Some(group) => self.0.comes(group, caller, command),
            None => Some((caller, command)),
        }
    }

    fn ended(
        &mut self,
        machine: &Machine,
        caller: Caller,
        command: &Bytes,
        response: Raw,
    ) -> Option<(Caller, Raw)> {
        let Some(group) = machine.group() else { return Some((caller, response)) };
        let said = shardkv::Response::decode(&response.0).expect("a group's response");
        let told = self.0.ended(group, caller, command, said);
        told.map(|(caller, said)| (caller, Raw(said.to_bytes())))
    }

    fn asks(
        &mut self,
        machine: &Machine,
        caller: Caller,
        question: Bytes,
    ) -> Option<(Caller, Bytes)> {
        match machine.group() {
            Some(group) => self.0.asks(group, caller, question),
            None => Some((caller, question)),
        }
    }

    fn answered(
        &mut self,
        machine: &Machine,
        caller: Caller,
        question: &Bytes,
        answer: Raw,
    ) -> Option<(Caller, Raw)> {
        let Some(group) = machine.group() else { return Some((caller, answer)) };
        let said = shardkv::Answer::decode(&answer.0).expect("a group's answer");
        let told = self.0.answered(group, caller, question, said);
        told.map(|(caller, said)| (caller, Raw(said.to_bytes())))
    }

    fn has_turn(&self) -> bool {
        self.0.has_turn()
    }

    fn turn(&mut self) -> Option<Turn> {
        self.0.turn()
    }

    fn notice(&mut self) -> Option<Bytes> {
        self.0.notice()
    }
}

/// A command of the shardmaster that is harmless the second time.
pub fn bare(command: shardmaster::Command) -> Bytes {
    sessions::Command::Bare(command).to_bytes()
}

/// The group of a node: the shardmaster's have no number.
pub fn gid_of(node: NodeId) -> Gid {
    Gid(u32::from(node.0 / 10))
}

/// The replicas of a group.
pub fn replicas(gid: Gid, count: u16) -> Vec<NodeId> {
    let first = u16::try_from(gid.0).expect("a few groups") * 10;
    (1..=count).map(|number| NodeId(first + number)).collect()
}
