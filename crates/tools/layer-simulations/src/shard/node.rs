//! Wraps the shardmaster and the groups in one `StateMachine`, because a simulation has one node
//! type.

mod group;
mod scheduler;

use bytes::Bytes;
use paxosrsm::{
    Codec, LazySnapshot, Metered, SnapshotReader, StateMachine,
    memory::{Space, Usage},
    sessions::{self, Sessions},
    state_machine::Raw,
};
use protocol::{Gid, NodeId};
use shardmaster::ShardMaster;

use crate::{GroupMachine, Layer, StoreLimits};
use group::Observed;
pub use group::{AnyGroup, AnyShard, Former, Frozen, Installed, Owned, Transfers};

/// Creates the state machine of one layer, empty or from a snapshot.
struct Factory {
    new: fn(Gid, &StoreLimits) -> Box<dyn AnyGroup>,
    read_snapshot: fn(&mut SnapshotReader<'_>) -> Option<Box<dyn AnyGroup>>,
}

const fn factory<M: GroupMachine>() -> Factory {
    Factory {
        new: |gid, limits| Observed::boxed(M::limited(gid, limits)),
        read_snapshot: |input| M::read_snapshot(input).map(Observed::boxed),
    }
}

/// The factory of each [`Layer`], the lowest first.
const FACTORIES: &[Factory] = &[
    factory::<shardkv::Group>(),
    #[cfg(feature = "txn2pc")]
    factory::<txn2pc::Participant>(),
    #[cfg(feature = "datastore")]
    factory::<datastore::Store>(),
];

/// The first byte of the shardmaster's snapshot. That of a group is the number of its layer.
const MASTER_TAG: u8 = u8::MAX;

#[derive(Debug)]
pub enum Machine {
    Master(Box<Sessions<ShardMaster>>),
    Group {
        /// The number of the group's [`Layer`].
        layer: u8,
        group: Box<dyn AnyGroup>,
    },
}

impl Machine {
    pub fn new_group(layer: Layer, gid: Gid, limits: &StoreLimits) -> Self {
        let group = (FACTORIES[layer as usize].new)(gid, limits);
        Self::Group { layer: layer as u8, group }
    }

    pub fn master(&self) -> Option<&ShardMaster> {
        match self {
            Self::Master(master) => Some(master.service()),
            Self::Group { .. } => None,
        }
    }

    pub fn group(&self) -> Option<&dyn AnyGroup> {
        match self {
            Self::Group { group, .. } => Some(&**group),
            Self::Master(_) => None,
        }
    }

    /// Returns the state machine of a group whose highest layer is `M`.
    pub fn downcast<M: GroupMachine>(&self) -> Option<&M> {
        self.group()?.machine().downcast_ref()
    }
}

/// Decodes a command, applies it and encodes the response.
fn apply<M: StateMachine>(machine: &mut M, bytes: &Bytes) -> Raw {
    let command = M::Command::decode(bytes).expect("a command of this machine");
    Raw(machine.apply(command).to_bytes())
}

fn cached_response<M: StateMachine>(machine: &M, bytes: &Bytes) -> Option<Raw> {
    Some(Raw(machine.cached_response(&Codec::decode(bytes)?)?.to_bytes()))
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
    type Scheduler = scheduler::MachineScheduler;

    fn apply(&mut self, Raw(bytes): Raw) -> Raw {
        match self {
            Self::Master(master) => apply(&mut **master, &bytes),
            Self::Group { group, .. } => group.apply(&bytes),
        }
    }

    fn cached_response(&self, Raw(bytes): &Raw) -> Option<Raw> {
        match self {
            Self::Master(master) => cached_response(&**master, bytes),
            Self::Group { group, .. } => group.cached_response(bytes),
        }
    }

    fn query(&self, Raw(bytes): Raw) -> Raw {
        match self {
            Self::Master(master) => query(&**master, &bytes),
            Self::Group { group, .. } => group.query(&bytes),
        }
    }

    /// Neither machine has a query with the same bytes as a stale read of the other.
    fn allows_stale_read(Raw(bytes): &Raw) -> bool {
        Codec::decode(bytes).is_some_and(|query| Sessions::<ShardMaster>::allows_stale_read(&query))
            || Codec::decode(bytes).is_some_and(|query| <shardkv::Group>::allows_stale_read(&query))
    }

    fn snapshot(&self) -> LazySnapshot {
        let (tag, snapshot) = match self {
            Self::Master(master) => (MASTER_TAG, master.snapshot()),
            Self::Group { layer, group } => (*layer, group.snapshot()),
        };
        LazySnapshot::new(move |output| output.write_all(&[tag])).chain(snapshot)
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        let tag = protocol::codec::read::<u8>(input)?;
        if tag == MASTER_TAG {
            return Some(Self::Master(Box::new(Sessions::read_snapshot(input)?)));
        }
        let factory = FACTORIES.get(usize::from(tag))?;
        Some(Self::Group { layer: tag, group: (factory.read_snapshot)(input)? })
    }
}

// Only the groups have limits of space, so the shardmaster keeps the defaults.
impl Metered for Machine {
    fn usage(&self) -> Usage {
        self.group().map(AnyGroup::usage).unwrap_or_default()
    }

    fn needed_space(&self, Raw(bytes): &Raw) -> Space {
        self.group().map_or(Space::None, |group| group.needed_space(bytes))
    }

    fn growth_bytes(&self, Raw(bytes): &Raw) -> usize {
        self.group().map_or(0, |group| group.growth_bytes(bytes))
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Raw> {
        self.group()?.shrink_command(max_bytes)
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
