//! What `txn2pc` adds to the simulation: coordinators, and a recovery manager at each replica.
//!
//! The invariants of the clients' history are in `workload.rs`. One more is checked after every
//! event:
//!
//! - **Isolation:** a key does not change while a prepared transaction has it locked.

mod clients;
mod plain;
pub mod script;
pub(super) mod workload;

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use histcheck::{StepKind, TxnStep, TxnVerdict, check_serializable};
use paxosrsm::Codec;
use protocol::{Gid, NodeId};
use sim::{CheckResult, ClusterView, World};
use table::Version;
use txn2pc::{GroupByOwner, OutgoingRequest, Participant, RecoveryManager, StuckTxn, TxnId};

use super::{
    Extension, Io, Node, ShardedStore,
    invariants::final_value,
    node::{Machine, gid_of},
};
use crate::simulation::{code_probes::CodeProbes, history::count_acknowledged};
use clients::Handler;

/// The state of the transactions' clients, background tasks and checks.
#[derive(Default)]
pub struct Transactions {
    pub scripted: script::ScriptedTxns,
    pub(super) workload: workload::TxnWorkload,
    /// The running operation of the client in `plain.rs`.
    pub(super) pending_plain: Option<TxnStep>,
    /// The recovery manager of each running replica of a group, and its client.
    recovery: BTreeMap<NodeId, (RecoveryManager, usize)>,
    /// The group at which each lock was first seen, and the version that its key had.
    locks: BTreeMap<(TxnId, Bytes), (Gid, Option<Version>)>,
}

impl Machine {
    /// Returns the state of `txn2pc`, if this is a group that has that layer.
    pub fn participant(&self) -> Option<&Participant> {
        #[cfg(feature = "datastore")]
        if let Some(store) = self.downcast::<datastore::Store>() {
            return Some(store.participant());
        }
        self.downcast()
    }
}

fn participant(core: &Node) -> Option<&Participant> {
    core.machine()?.participant()
}

pub(super) struct Txn2pc;

impl Extension for Txn2pc {
    fn start(&self, store: &mut ShardedStore, io: &mut Io) {
        for _ in 0..store.params.txn_clients {
            let client = store.add_client(None);
            store.schedule_txn(io, client, None);
        }
        if store.params.txn_clients > 0 {
            let client = store.add_client(None);
            store.schedule_plain(io, client);
        }
    }

    fn poll(&self, store: &mut ShardedStore, io: &mut Io) {
        store.begin_scripted_txns(io);
    }

    fn on_replica_start(&self, store: &mut ShardedStore, node: NodeId) {
        let client = store.add_client(Some(node));
        store.txns.recovery.insert(node, (RecoveryManager::new(gid_of(node)), client));
    }

    fn poll_replica(&self, store: &mut ShardedStore, io: &mut Io, node: NodeId) {
        let (now, is_leader) = (io.now, store.leaders.contains(&node));
        store.run_recovery_manager(io, node, |manager, _| manager.tick(now, is_leader));
    }

    fn on_notification(&self, store: &mut ShardedStore, io: &mut Io, node: NodeId, bytes: &Bytes) {
        let stuck = StuckTxn::decode(bytes).expect("a stuck transaction");
        store.run_recovery_manager(io, node, |manager, by_owner| manager.on_stuck(stuck, by_owner));
    }

    fn on_crash(&self, store: &mut ShardedStore, node: NodeId) {
        if let Some((_, client)) = store.txns.recovery.remove(&node) {
            store.kill_client(client, |_| false);
        }
    }

    fn on_new_leader(&self, store: &mut ShardedStore, core: &Node) {
        if participant(core).is_some_and(|it| !it.prepared().is_empty()) {
            store.probes.hit("leader replaced with a prepared transaction");
        }
    }

    fn pending_work(&self, store: &ShardedStore) -> Vec<String> {
        let txns = store.txns.workload.pending.iter().map(|txn| format!("transaction {txn:?}"));
        txns.chain(store.txns.pending_plain.iter().map(|step| format!("plain {step:?}"))).collect()
    }

    fn check(&self, store: &mut ShardedStore, node: NodeId, core: &Node) -> CheckResult {
        for (_, shard) in participant(core).iter().flat_map(|it| it.group().served_shards()) {
            for (id, intent) in &shard.attachment.intents {
                for key in intent.writes.iter().map(|(key, _)| key).chain(&intent.reads) {
                    let version = shard.table().get(key).map(|entry| entry.version);
                    store.check_lock(node, *id, key, version)?;
                }
            }
        }
        Ok(())
    }

    fn check_quiescent(&self, store: &ShardedStore, view: &ClusterView<'_, Node>) -> CheckResult {
        let Transactions { workload, pending_plain, .. } = &store.txns;
        if workload.finished_clients < store.params.txn_clients || pending_plain.is_some() {
            return Err("transactions are still pending".into());
        }
        for (node, core) in view.cores() {
            if let Some(id) = participant(core).and_then(|it| it.prepared().first().copied()) {
                return Err(format!("{}: transaction {id} is still prepared", gid_of(node)));
            }
        }
        Ok(())
    }

    fn verify(&self, world: &World<ShardedStore>, probes: &mut CodeProbes) {
        let txns = &world.system.txns.workload;
        if let Err(reason) = txns.check_counter(&final_value(world, b"counter")) {
            panic!("{reason}");
        }
        match check_serializable(&txns.history) {
            TxnVerdict::Ok(_) => {}
            TxnVerdict::Illegal(reason) => panic!("serializability: {reason}"),
            TxnVerdict::Incomplete(count) => {
                panic!("serializability: {count} transactions unchecked")
            }
        }
        probes.add("acknowledged", count_acknowledged(&txns.history) + txns.committed);
    }
}

impl ShardedStore {
    /// Checks a key that transaction `id` has locked at `node`.
    fn check_lock(
        &mut self,
        node: NodeId,
        id: TxnId,
        key: &Bytes,
        version: Option<Version>,
    ) -> CheckResult {
        let lock = self.txns.locks.entry((id, key.clone()));
        let (first_group, first_version) = *lock.or_insert((gid_of(node), version));
        if version != first_version {
            return Err(format!("isolation: {key:?} has changed while {id} had it locked"));
        }
        if gid_of(node) != first_group {
            self.probes.hit("prepared transaction moved");
        }
        if let Some(step) = &self.txns.pending_plain
            && step.key == *key
            && self.leaders.contains(&node)
        {
            let is_get = step.kind == StepKind::Read;
            self.probes.hit(if is_get { "plain get met a lock" } else { "plain write met a lock" });
        }
        Ok(())
    }

    /// Calls `step` on the recovery manager of `node`, and sends the requests that result.
    fn run_recovery_manager(
        &mut self,
        io: &mut Io,
        node: NodeId,
        step: impl FnOnce(&mut RecoveryManager, GroupByOwner<'_>) -> Vec<OutgoingRequest>,
    ) {
        let Some(&mut (ref mut manager, client)) = self.txns.recovery.get_mut(&node) else {
            return;
        };
        let requests = step(manager, &|shards| self.clients[client].clerk.group_by_owner(shards));
        let handler: Handler = Rc::new(move |store, _, request_id, result| {
            let (manager, _) = store.txns.recovery.get_mut(&node).expect("the node is up");
            let clerk = &store.clients[client].clerk;
            let requests = manager.on_result(request_id, result, &|it| clerk.group_by_owner(it));
            let resolved = std::mem::take(&mut manager.resolved);
            store.probes.add("transaction resolved by recovery", resolved);
            requests
        });
        self.send_all(io, client, requests, &handler);
    }
}
