//! Background work: the tasks beside each replica, and the shardmaster's clock.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use paxosrsm::{
    ClusterVersion, Members,
    clerk::AttemptResult,
    message::{ClientRequest, Request},
};
use protocol::{Gid, NodeId};
use shardkv::{
    layer::Environment,
    server::{LocalReplica, ReplicaContext},
};
use shardmaster::{Command, LIFETIME_TICKS};

use super::{
    Callback, Io, ShardedStore,
    node::{gid_of, idempotent},
    process::Process,
};

/// How often the simulation looks for scripted work, and for a tick of the shardmaster that is due.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The background tasks of a replica of a group.
pub(super) struct Background {
    /// The client whose process runs them.
    pub client: usize,
    /// The members that the replica knows.
    pub members: Members,
}

impl ShardedStore {
    /// Starts all scripted work that is due, and schedules the next poll.
    pub fn poll(&mut self, io: &mut Io) {
        self.run_admins(io);
        for extension in self.extensions() {
            extension.poll(self, io);
        }

        // The clock stops after the fault phase, so that the store can reach quiescence.
        if io.now >= self.next_tick && io.now < self.fault_phase_end {
            self.next_tick = io.now.plus(self.params.limits.shardkv.id_lifetime / LIFETIME_TICKS);
            for node in self.members(Gid::NONE) {
                if self.leaders.contains(&node) {
                    self.tell(io, node, Request::command(idempotent(Command::Tick)));
                }
            }
        }

        self.schedule(io, POLL_INTERVAL, Self::poll);
    }

    /// Gives a replica a request from a timer in its own process, and ignores the reply.
    pub(super) fn tell(
        &mut self,
        io: &mut Io,
        node: NodeId,
        request: Request<paxos::core::Request>,
    ) {
        if self.hosts.remaining_pause(node, io.now).is_none() {
            io.request(Duration::ZERO, node, self.pending.next_id(), request);
        }
    }

    /// Starts the migrator of a replica, and the tasks of the higher layers.
    pub(super) fn start_background_tasks(&mut self, node: NodeId) {
        let client = self.add_client(Some(node));
        self.replicas.insert(node, Background { client, members: Members::default() });

        let state = &self.clients[client];
        let replica = Arc::clone(&state.process);
        let context = ReplicaContext::new(gid_of(node), state.shardkv.clone(), replica);
        state.process.spawn(context.clone().run_migrator());
        for extension in self.extensions() {
            extension.on_replica_start(self, node, &context);
        }
    }
}

impl LocalReplica for Process {
    fn leadership(&self) -> BoxFuture<'_, Option<Members>> {
        let node = self.node.expect("the process runs on a node");
        self.with(move |store, _| {
            if !store.leaders.contains(&node) {
                return None;
            }
            Some(store.replicas[&node].members.clone())
        })
    }

    fn call(&self, request: ClientRequest, timeout: Duration) -> BoxFuture<'_, Option<Bytes>> {
        let node = self.node.expect("the process runs on a node");
        self.call(Some(vec![node]), request, timeout).map(Result::ok).boxed()
    }

    fn admits(&self, bytes: u64) -> BoxFuture<'_, bool> {
        let node = self.node.expect("the process runs on a node");
        self.wait_for(move |store, io, done| {
            let callback: Callback<_> = Box::new(|_, _, result| {
                let _ = done.send(matches!(result, AttemptResult::Done { .. }));
            });
            store.ask_own_replica(io, node, Request::AskForSpace(bytes), callback);
        })
    }

    fn version(&self) -> ClusterVersion {
        self.version
    }
}
