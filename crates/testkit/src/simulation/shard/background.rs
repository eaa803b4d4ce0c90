//! Background work: each replica's migrator and recovery manager, and the shardmaster's clock.
//!
//! The migrator applies configurations and pulls shards. The recovery manager resolves stuck
//! transactions. Both act only while their replica leads.

use std::{rc::Rc, time::Duration};

use paxosrsm::Codec;
use protocol::{Gid, NodeId};
use shardkv::migrator::{Migrator, MigratorReply, MigratorRequest, Requests};
use shardmaster::{Command, GroupMembers, LIFETIME_TICKS, Query};
use txn2pc::{GroupByOwner, RecoveryManager};

use super::{
    Io, ShardedStore,
    clients::Handler,
    network::{command, query},
    node::{gid_of, idempotent},
};

/// How often background tasks and scripted clients check for work.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a migrator retries a request.
const MIGRATOR_TIMEOUT: Duration = Duration::from_millis(800);

/// The tasks that run next to a group's replica until its node crashes.
pub struct BackgroundTasks {
    pub migrator: Migrator,
    pub recovery_manager: RecoveryManager,
    /// The recovery manager's client. Each incarnation of the node has a new one.
    pub client: usize,
}

impl ShardedStore {
    /// Starts all background and scripted work that is due, and schedules the next poll.
    pub fn poll(&mut self, io: &mut Io) {
        self.run_admins(io);
        self.begin_scripted_txns(io);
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
        for node in self.tasks.keys().copied().collect::<Vec<_>>() {
            let (is_leader, now) = (self.leaders.contains(&node), io.now);
            if self.hosts.remaining_pause(node, now).is_none() {
                let requests = self
                    .tasks
                    .get_mut(&node)
                    .expect("the node is up")
                    .migrator
                    .tick(now, is_leader);
                self.run_migrator(io, node, requests);
                self.run_recovery_manager(io, node, |recovery_manager, _| {
                    recovery_manager.tick(now, is_leader)
                });
            }
        }
        self.schedule(io, POLL_INTERVAL, Self::poll);
    }

    /// Calls `step` on the recovery manager of `node`, and sends the requests that result.
    pub fn run_recovery_manager(
        &mut self,
        io: &mut Io,
        node: NodeId,
        step: impl FnOnce(&mut RecoveryManager, GroupByOwner<'_>) -> Vec<txn2pc::OutgoingRequest>,
    ) {
        let Some(tasks) = self.tasks.get_mut(&node) else { return };
        let client = tasks.client;
        let requests = step(&mut tasks.recovery_manager, &|shards| {
            self.clients[client].clerk.group_by_owner(shards)
        });
        let handler: Handler = Rc::new(move |store, _, request_id, result| {
            let recovery_manager =
                &mut store.tasks.get_mut(&node).expect("the node is up").recovery_manager;
            let requests = recovery_manager.on_result(request_id, result, &|shards| {
                store.clients[client].clerk.group_by_owner(shards)
            });
            store.probes.add(
                "transaction resolved by recovery",
                std::mem::take(&mut recovery_manager.resolved),
            );
            requests
        });
        self.send_all(io, client, requests, &handler);
    }

    /// Sends the requests of the migrator of `node`, and feeds the replies back to it.
    fn run_migrator(&mut self, io: &mut Io, node: NodeId, requests: Requests) {
        // A restart replaces the client, so its index identifies the incarnation.
        let incarnation = self.tasks[&node].client;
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
                let tasks = store.tasks.get_mut(&node).filter(|tasks| tasks.client == incarnation);
                let Some(BackgroundTasks { migrator, .. }) = tasks else { return };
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
