//! What `txn2pc` adds to the simulation: coordinators, and a recovery manager at each replica.
//!
//! The invariants of the clients' history are in `workload.rs` and `fresh_keys.rs`. Two more are checked
//! after every event: that of `in_doubt.rs`, and this one:
//!
//! - **Isolation:** a key does not change while a prepared transaction has it locked.

mod fresh_keys;
mod in_doubt;
mod large;
mod plain;
pub mod script;
pub(super) mod workload;

use std::collections::BTreeMap;

use bytes::Bytes;
use history_checker::{Serializability, StepKind, TxnStep, check_serializable};
use paxosrsm::{Slot, clerk::AttemptResult, message::ClientRequest};
use protocol::{Gid, NodeId};
use shardkv::{ClientId, SeqNum, server::ReplicaContext};
use simulator::{CheckResult, ClusterView, CodeProbes, World};
use table::Version;
use tokio::sync::mpsc;
use txn2pc::{
    Command, OpResult, Participant, TxnId, commit::StoredStatus, layer::Outcome,
    server::run_recovery,
};

use super::{
    Extension, Io, Node, ShardedStore,
    invariants::final_value,
    node::{Machine, gid_of},
};
use crate::history::count_acknowledged;
use workload::Caller;

/// The number of notifications that wait for a recovery manager. Further ones are dropped.
const MAX_NOTIFICATIONS: usize = 1024;

/// The state of the transactions' clients, background tasks and checks.
#[derive(Default)]
pub struct Transactions {
    pub scripted: script::ScriptedTxns,
    pub(super) workload: workload::TxnWorkload,
    /// The running operation of the client in `plain.rs`.
    pub(super) pending_plain: Option<TxnStep>,
    fresh_writes: Vec<fresh_keys::FreshWrite>,
    attempts: in_doubt::Attempts,
    /// The input of the recovery manager of each replica of a group.
    notifications: BTreeMap<NodeId, mpsc::Sender<Bytes>>,
    /// The first sequence number that was seen under each client id.
    first_seqs: BTreeMap<ClientId, SeqNum>,
    /// The end of the applied log when the locks of each replica were last checked.
    checked: BTreeMap<NodeId, Slot>,
    /// Each lock as it was first seen, by its transaction and its key.
    locks: BTreeMap<(TxnId, Bytes), SeenLock>,
}

/// The group at which a lock was seen, and the version that its key had.
#[derive(Clone, Copy)]
struct SeenLock {
    gid: Gid,
    version: Option<Version>,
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
    core.machine::<Machine>()?.participant()
}

pub(super) struct Txn2pc;

impl Extension for Txn2pc {
    fn start(&self, store: &mut ShardedStore, io: &mut Io) {
        for _ in 0..store.params.txn_clients {
            store.start_txn_client(io);
        }
        if store.params.txn_clients > 0 {
            let client = store.add_random_client();
            store.schedule_plain(io, client);
        }
    }

    fn poll(&self, store: &mut ShardedStore, io: &mut Io) {
        store.begin_scripted_txns(io);
    }

    fn on_replica_start(&self, store: &mut ShardedStore, node: NodeId, context: &ReplicaContext) {
        let (sender, notifications) = mpsc::channel(MAX_NOTIFICATIONS);
        store.txns.notifications.insert(node, sender);
        let recovery = run_recovery(context.clone(), notifications, store.params.limits.txn2pc);
        context.client.environment().spawn(recovery);
    }

    fn on_notification(&self, store: &mut ShardedStore, node: NodeId, bytes: &Bytes) {
        let _ = store.txns.notifications[&node].try_send(bytes.clone());
    }

    fn on_send(&self, store: &mut ShardedStore, client: usize, request: &ClientRequest) {
        if request.is_command
            && let Some(Command::Exec { id, .. } | Command::Prepare { id, .. }) =
                paxosrsm::Codec::decode(&request.bytes)
        {
            store.txns.scripted.note_id(client, id);
            let first_seq = *store.txns.first_seqs.entry(id.client).or_insert(id.seq);
            if id.seq.0 >= first_seq.0 + 200 {
                store.probes.hit("200 requests under one client id");
            }
            #[cfg(feature = "full")]
            if let Some(measurement) = &mut store.measurement {
                measurement.attempts.insert(id);
            }
        }
    }

    fn on_result(
        &self,
        store: &mut ShardedStore,
        client: usize,
        to: NodeId,
        request: &ClientRequest,
        result: &AttemptResult,
    ) {
        store.note_attempt(client, to, request, result);
    }

    fn on_new_leader(&self, store: &mut ShardedStore, core: &Node) {
        if participant(core).is_some_and(|participant| !participant.prepared().is_empty()) {
            store.probes.hit("leader replaced with a prepared transaction");
        }
    }

    fn pending_work(&self, store: &ShardedStore) -> Vec<String> {
        let mut pending = Vec::new();
        for (Caller { client, number }, kind) in &store.txns.workload.callers {
            pending.push(format!("transaction (({client}, {number}), {kind:?})"));
        }
        if let Some(step) = &store.txns.pending_plain {
            pending.push(format!("plain {step:?}"));
        }
        pending
    }

    fn check(&self, store: &mut ShardedStore, node: NodeId, core: &Node) -> CheckResult {
        // Locks change only when the replica applies an entry.
        let last_checked = store.txns.checked.insert(node, core.applied());
        if last_checked == Some(core.applied()) {
            return Ok(());
        }

        let Some(participant) = participant(core) else { return Ok(()) };
        for (_, shard) in participant.group().served_shards() {
            for (id, intent) in &shard.attachment.intents {
                store.check_in_doubt(node, *id)?;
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
        if !workload.callers.is_empty() || pending_plain.is_some() {
            return Err("transactions are still pending".into());
        }
        for (node, core) in view.cores() {
            if let Some(participant) = participant(core)
                && let Some(id) = participant.prepared().first()
            {
                return Err(format!("{}: transaction {id} is still prepared", gid_of(node)));
            }
        }
        Ok(())
    }

    fn verify(&self, world: &World<ShardedStore>, probes: &mut CodeProbes) {
        fresh_keys::verify(world);
        let txns = &world.system.txns.workload;
        if let Err(reason) = txns.check_counter(&final_value(world, b"counter")) {
            panic!("{reason}");
        }
        match check_serializable(&txns.history) {
            Serializability::Ok(_) => {}
            Serializability::Illegal(reason) => panic!("serializability: {reason}"),
            Serializability::Incomplete(count) => {
                panic!("serializability: {count} transactions unchecked")
            }
        }

        probes.add("acknowledged", count_acknowledged(&txns.history) + txns.committed);
        let view = world.view();
        let mut participants = view.cores().filter_map(|(_, core)| participant(core));
        if participants.any(has_discarded_results) {
            probes.hit("limit of results reached");
        }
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
        let gid = gid_of(node);
        let first = *self.txns.locks.entry((id, key.clone())).or_insert(SeenLock { gid, version });
        if version != first.version {
            return Err(format!("isolation: {key:?} has changed while {id} had it locked"));
        }

        if gid != first.gid {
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
}

fn has_discarded_results(participant: &Participant) -> bool {
    let shards = participant.group().served_shards();
    let sessions = shards.flat_map(|(_, shard)| shard.attachment.statuses.sessions().iter());
    sessions.flat_map(|(_, session)| session.responses()).any(|(_, status)| match status {
        StoredStatus::Finished { outcome: Outcome::Committed(results), .. } => {
            results.contains(&OpResult::Discarded)
        }
        _ => false,
    })
}
