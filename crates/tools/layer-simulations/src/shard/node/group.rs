//! A group of any layer behind one interface, so that the simulation is compiled only once.

use std::{any::Any, cell::Cell, collections::BTreeSet, fmt::Debug};

use bytes::Bytes;
use paxosrsm::{
    Codec, LazySnapshot,
    memory::{Space, Usage},
};
use protocol::Gid;
use shardkv::{
    Command, ConfigNum, MigratorCommand, ShardId,
    layer::{Attachment, Fate, FormerEntry, OwnedShard, Phase, RequestId, Shard, ShardSessions},
};
use shardmaster::{ExpiredClients, ShardMap};
use table::Table;

use super::{Raw, apply, cached_response, query};
use crate::{GroupMachine, direct::pending_migrations};

/// The methods of a state machine and of its [`shardkv::Group`], without type parameters.
pub trait AnyGroup: Debug + Send {
    fn apply(&mut self, command: &Bytes) -> Raw;
    fn cached_response(&self, command: &Bytes) -> Option<Raw>;
    fn query(&self, query: &Bytes) -> Raw;
    fn needed_space(&self, command: &Bytes) -> Space;
    fn growth_bytes(&self, command: &Bytes) -> usize;
    fn usage(&self) -> Usage;
    fn shrink_command(&self, max_bytes: u64) -> Option<Raw>;
    fn snapshot(&self) -> LazySnapshot;

    fn gid(&self) -> Gid;
    fn map(&self) -> &ShardMap;
    fn owned(&self) -> Box<dyn Iterator<Item = (ShardId, Owned<'_>)> + '_>;
    fn former(&self) -> Box<dyn Iterator<Item = (ShardId, Former<'_>)> + '_>;
    /// Returns the keys of `shard`, if the group serves it.
    fn served_table(&self, shard: ShardId) -> Option<&Table>;

    fn machine(&self) -> &dyn Any;
    fn transfers(&self) -> &Transfers;
}

/// An [`OwnedShard`] of any layer.
pub struct Owned<'a> {
    pub phase: &'a Phase,
    pub table: &'a Table,
    pub sessions: &'a ShardSessions<kvpaxos::Response>,
    pub attachment: &'a dyn Any,
}

/// A [`FormerShard`](shardkv::layer::FormerShard) of any layer.
pub struct Former<'a> {
    /// The configuration in which the group lost the shard.
    pub config: ConfigNum,
    pub fate: Fate,
    pub table: &'a Table,
    pub sessions: &'a ShardSessions<kvpaxos::Response>,
    pub attachment: &'a dyn Any,
}

/// A [`Shard`] of any layer.
pub trait AnyShard: Debug + Send {
    fn debug_dump(&self, expired: ExpiredClients) -> String;
    fn boxed(&self) -> Box<dyn AnyShard>;
}

impl<A: Attachment> AnyShard for Shard<A> {
    fn debug_dump(&self, expired: ExpiredClients) -> String {
        Self::debug_dump(self, expired)
    }

    fn boxed(&self) -> Box<dyn AnyShard> {
        Box::new(self.clone())
    }
}

/// A shard at the moment when a replica has frozen it.
#[derive(Debug)]
pub struct Frozen {
    pub shard: ShardId,
    pub config: ConfigNum,
    pub state: Box<dyn AnyShard>,
}

/// A shard at the moment when a replica has installed its last chunk.
#[derive(Debug)]
pub struct Installed {
    pub shard: ShardId,
    pub config: ConfigNum,
    pub state: Box<dyn AnyShard>,
    /// The clients that the group had expired by then.
    pub expired: ExpiredClients,
    /// Whether the checker has compared `state` with the frozen shard, which is too slow for each step.
    pub is_compared: Cell<bool>,
}

/// The shards that have left or reached a replica since it was started or restored.
#[derive(Debug, Default)]
pub struct Transfers {
    pub frozen: Vec<Frozen>,
    pub installed: Vec<Installed>,
    /// The writes whose stored responses arrived with a shard.
    migrated_requests: BTreeSet<RequestId>,
    /// The number of retries of `migrated_requests` at this group.
    pub retries_after_migration: u64,
}

/// A state machine whose transfers are recorded at the moment of each freeze and completed install.
#[derive(Debug)]
pub(super) struct Observed<M> {
    machine: M,
    transfers: Transfers,
}

impl<M: GroupMachine> Observed<M> {
    pub(super) fn boxed(machine: M) -> Box<dyn AnyGroup> {
        Box::new(Self { machine, transfers: Transfers::default() })
    }

    /// Applies a freeze or a chunk. Records a transfer if the service of `shard` starts or ends.
    fn apply_transfer(&mut self, command: &Bytes, shard: ShardId, config: ConfigNum) -> Raw {
        let was_serving = self.served_table(shard).is_some();
        let response = apply(&mut self.machine, command);

        let group = self.machine.group();
        if was_serving && group.serving(shard).is_none() {
            let former =
                group.former().find(|former| former.shard == shard && former.config == config);
            if let Some(former) = former {
                self.transfers.frozen.push(Frozen {
                    shard,
                    config,
                    state: former.copy.shard.boxed(),
                });
            }
        } else if !was_serving && let Some(served) = group.serving(shard) {
            self.transfers.installed.push(Installed {
                shard,
                config,
                state: served.boxed(),
                expired: pending_migrations(&self.machine).expired,
                is_compared: Cell::new(false),
            });
            for (client, session) in served.sessions().iter() {
                for (seq, _) in session.responses() {
                    self.transfers.migrated_requests.insert(RequestId { client, seq: *seq });
                }
            }
        }
        response
    }
}

impl<M: GroupMachine> AnyGroup for Observed<M> {
    fn apply(&mut self, bytes: &Bytes) -> Raw {
        let command = Command::decode(bytes);
        if let Some(Command::Write(write)) = &command
            && self.transfers.migrated_requests.contains(&write.id)
        {
            self.transfers.retries_after_migration += 1;
        }

        match command {
            Some(Command::Migrator(
                MigratorCommand::Freeze { shard, config }
                | MigratorCommand::FreezeWithin { shard, config, .. }
                | MigratorCommand::Install { shard, config, .. },
            )) => self.apply_transfer(bytes, shard, config),
            _ => apply(&mut self.machine, bytes),
        }
    }

    fn cached_response(&self, bytes: &Bytes) -> Option<Raw> {
        cached_response(&self.machine, bytes)
    }

    fn query(&self, bytes: &Bytes) -> Raw {
        query(&self.machine, bytes)
    }

    fn needed_space(&self, bytes: &Bytes) -> Space {
        Codec::decode(bytes).map_or(Space::None, |command| self.machine.needed_space(&command))
    }

    fn growth_bytes(&self, bytes: &Bytes) -> usize {
        Codec::decode(bytes).map_or(0, |command| self.machine.growth_bytes(&command))
    }

    fn usage(&self) -> Usage {
        self.machine.usage()
    }

    fn shrink_command(&self, max_bytes: u64) -> Option<Raw> {
        Some(Raw(self.machine.shrink_command(max_bytes)?.to_bytes()))
    }

    fn snapshot(&self) -> LazySnapshot {
        self.machine.snapshot()
    }

    fn gid(&self) -> Gid {
        self.machine.group().gid()
    }

    fn map(&self) -> &ShardMap {
        self.machine.group().map()
    }

    fn owned(&self) -> Box<dyn Iterator<Item = (ShardId, Owned<'_>)> + '_> {
        Box::new(self.machine.group().owned().map(|(id, OwnedShard { phase, shard })| {
            let owned = Owned {
                phase,
                table: shard.table(),
                sessions: shard.sessions(),
                attachment: &shard.attachment,
            };
            (id, owned)
        }))
    }

    fn former(&self) -> Box<dyn Iterator<Item = (ShardId, Former<'_>)> + '_> {
        Box::new(self.machine.group().former().map(|FormerEntry { shard: id, config, copy }| {
            let shard = &copy.shard;
            let former = Former {
                config,
                fate: copy.fate(),
                table: shard.table(),
                sessions: shard.sessions(),
                attachment: &shard.attachment,
            };
            (id, former)
        }))
    }

    fn served_table(&self, shard: ShardId) -> Option<&Table> {
        self.machine.group().serving(shard).map(Shard::table)
    }

    fn machine(&self) -> &dyn Any {
        &self.machine
    }

    fn transfers(&self) -> &Transfers {
        &self.transfers
    }
}
