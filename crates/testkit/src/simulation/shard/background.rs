//! Background work: each replica's migrator, and the shardmaster's clock.
//!
//! The migrator applies configurations and pulls shards. It acts only while its replica leads.

use std::time::Duration;

use paxosrsm::Codec;
use protocol::{Gid, NodeId};
use shardkv::migrator::{MigratorReply, MigratorRequest, Requests};
use shardmaster::{Command, GroupMembers, LIFETIME_TICKS, Query};

use super::{
    Io, ShardedStore,
    network::{command, query},
    node::{gid_of, idempotent},
};

/// How often background tasks and scripted clients check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a migrator retries a request.
const MIGRATOR_TIMEOUT: Duration = Duration::from_millis(800);

impl ShardedStore {
    /// Starts all background and scripted work that is due, and schedules the next poll.
    pub fn poll(&mut self, io: &mut Io) {
        self.run_admins(io);
        self.extensions().iter().for_each(|it| it.poll(self, io));
        // The clock stops after the fault phase, so that the store can reach quiescence.
        if io.now >= self.next_tick && io.now < self.fault_phase_end {
            self.next_tick = io.now.plus(self.params.tick_interval);
            self.call_master(io, command(idempotent(Command::Tick)), |_, _, _| {});
            // Renew client ids after half their lifetime, on average.
            if self.params.expiring_client_rate > 0
                && io.rng.below((LIFETIME_TICKS / 2).into()) == 0
            {
                for client in self.renewing_clients.clone() {
                    self.register_client(io, client);
                }
            }
        }
        for node in self.migrators.keys().copied().collect::<Vec<_>>() {
            let (is_leader, now) = (self.leaders.contains(&node), io.now);
            if self.hosts.remaining_pause(node, now).is_none() {
                let migrator = self.migrators.get_mut(&node).expect("the node is up");
                let requests = migrator.tick(now, is_leader);
                self.run_migrator(io, node, requests);
                self.extensions().iter().for_each(|it| it.poll_replica(self, io, node));
            }
        }
        self.schedule(io, POLL_INTERVAL, Self::poll);
    }

    /// Sends the requests of the migrator of `node`, and feeds the replies back to it.
    fn run_migrator(&mut self, io: &mut Io, node: NodeId, requests: Requests) {
        let incarnation = self.hosts.incarnations[&node];
        for (request_id, request) in requests {
            let (own, master) = (vec![node], self.members(Gid::NONE));
            let query_master = |inner: Query| (master.clone(), query(inner.to_bytes()));
            let (to, encoded) = match request {
                MigratorRequest::LocalQuery(inner) => (own, query(inner.to_bytes())),
                MigratorRequest::LocalCommand(inner) => (own, command(inner.to_bytes())),
                MigratorRequest::RemoteQuery(gid, members, inner) => {
                    (nodes_of(gid, members), query(inner.to_bytes()))
                }
                MigratorRequest::RemoteCommand(gid, members, inner) => {
                    (nodes_of(gid, members), command(inner.to_bytes()))
                }
                MigratorRequest::NextConfig(gid, current, identity, membership) => {
                    query_master(Query::NextConfig { gid, current, identity, membership })
                }
                MigratorRequest::Installed(inner) => query_master(Query::Installed(inner)),
                MigratorRequest::LatestConfig => query_master(Query::Map(None)),
                MigratorRequest::Report(inner) => {
                    (master, command(idempotent(Command::Report(inner))))
                }
            };
            self.call(io, (Some(node), to), encoded, MIGRATOR_TIMEOUT, move |store, io, reply| {
                let has_restarted = store.hosts.incarnations[&node] != incarnation;
                let migrator = store.migrators.get_mut(&node).filter(|_| !has_restarted);
                let Some(migrator) = migrator else { return };
                let result = reply.map_or(MigratorReply::Timeout, |bytes| {
                    migrator.decode_reply(request_id, &bytes)
                });
                let requests = migrator.on_reply(io.now, request_id, result);
                store.run_migrator(io, node, requests);
            });
        }
    }
}

/// Returns the nodes that a migrator has listed for group `gid`.
fn nodes_of(gid: Gid, members: GroupMembers) -> Vec<NodeId> {
    assert!(members.keys().all(|node| gid_of(*node) == gid), "{gid} is not at {members:?}");
    members.into_keys().collect()
}
