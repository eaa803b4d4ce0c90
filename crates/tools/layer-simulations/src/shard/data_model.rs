//! What `datastore` adds to the simulation: clients that list, watch, back up and set deadlines.
//!
//! - **Listing:** keys ascend, and each list of the transactions enters their history as one read.
//! - **Backup:** it enters that history as one read of all lists, and its accounts add up to zero.
//! - **Pause:** no shard of a group changes while a backup has paused it.
//! - **Watch:** a watcher of all keys sees every version of every shard once and in order. A watcher
//!   of a prefix sees the same changes of its keys. At the end their mirrors equal the store.
//! - **Expiry:** no key is deleted before its deadline, although one clock of three is an hour
//!   ahead. At the end all have expired.

mod backups;
mod full_store;
mod watchers;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use datastore::{Client, Query, Store};
use history_checker::{Completion, ReturnValue, StepKind, TxnStep};
use paxosrsm::{
    Codec,
    message::{self, ClientRequest},
};
use protocol::{NodeId, Time};
use simulator::{CheckResult, ClusterView};
use table::{Entry, Expiry, KeyRange, Scan};
use txn2pc::{MiniTransaction, Op};

use super::{
    Extension, Io, Node, ShardedStore, clients::NO_TIMEOUT, node::Machine,
    transactions::workload::parse_list,
};

/// How often each replica is told the time.
const CLOCK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause of a client between two listings, backups or deadlines.
const MAX_PAUSE: Duration = Duration::from_millis(120);
/// The number of keys that get deadlines. Nothing else deletes them.
const LEASES: u64 = 4;

type Entries = BTreeMap<Bytes, Entry>;

#[derive(Default)]
pub(super) struct DataModel {
    watchers: Vec<watchers::Watcher>,
    pauses: backups::Pauses,
    /// The clients that have not finished.
    running: usize,
}

pub(super) struct Datastore;

impl Extension for Datastore {
    fn start(&self, store: &mut ShardedStore, io: &mut Io) {
        if store.params.is_filled {
            store.start_filling(io);
        }
        if store.params.txn_clients == 0 {
            return;
        }
        store.tell_time(io);

        // Two watchers, and one client each for listings, deadlines and backups.
        store.data_model.running = 5;
        store.start_watcher(KeyRange::default());
        store.schedule_within(io, Duration::from_secs(1), |store, _| {
            store.start_watcher(KeyRange::prefix("l"));
        });

        let lister = store.add_client(None);
        let leaser = store.add_client(None);
        store.list_repeatedly(io, lister);
        store.set_deadlines(io, leaser);
        store.back_up_repeatedly(io);
    }

    fn timeout(&self, request: &ClientRequest, usual: Duration) -> Duration {
        match Query::decode(&request.bytes) {
            Some(Query::Changes(query)) if !request.is_command => query.timeout(usual),
            _ => usual,
        }
    }

    fn check(&self, store: &mut ShardedStore, node: NodeId, core: &Node) -> CheckResult {
        if let Some(machine) = core.machine::<Machine>()
            && let Some(state) = machine.downcast::<Store>()
            && state.is_paused()
        {
            store.check_pause(node, state)?;
        }
        Ok(())
    }

    /// Checks that all clients have finished, all leases have expired, and the mirrors are complete.
    fn check_quiescent(&self, store: &ShardedStore, view: &ClusterView<'_, Node>) -> CheckResult {
        if store.data_model.running > 0 {
            return Err(
                "a listing, a backup, a lease or the way out of a full store is still pending"
                    .into(),
            );
        }

        let stored: Entries = view
            .cores()
            .filter_map(|(_, core)| core.machine::<Machine>()?.group())
            .flat_map(|group| group.owned())
            .flat_map(|(_, owned)| owned.table.iter_from(&[]))
            .collect();
        if let Some(key) = stored.keys().find(|key| key.starts_with(b"lease")) {
            return Err(format!("expiry: {key:?} has not expired"));
        }
        watchers::check(&store.data_model.watchers, &stored)
    }
}

impl ShardedStore {
    /// Tells each running replica of a group the time. The third one's clock is an hour ahead.
    fn tell_time(&mut self, io: &mut Io) {
        let nodes: Vec<NodeId> = self.replicas.keys().copied().collect();
        for node in nodes {
            let error = Duration::from_secs(if node.0 % 10 == 3 { 3600 } else { 0 });
            let reading = self.params.epoch + io.now.since(Time::ZERO) + error;
            self.tell(io, node, message::Request::WallClock(reading));
        }
        self.schedule(io, CLOCK_INTERVAL, Self::tell_time);
    }

    fn datastore_client(&self, client: usize, timeout: Duration) -> Client {
        let txn2pc = self.clients[client].txn2pc.clone();
        Client::wrap(txn2pc, self.params.limits.datastore).with_timeout(timeout)
    }

    /// Calls `next` after a pause, or ends the client after the fault phase.
    fn repeat(&mut self, io: &mut Io, next: impl FnOnce(&mut Self, &mut Io) + 'static) {
        if io.now < self.fault_phase_end {
            self.schedule_within(io, MAX_PAUSE, next);
        } else {
            self.data_model.running -= 1;
        }
    }

    /// Creates, renews or extends one or two leases in a transaction.
    fn set_deadlines(&mut self, io: &mut Io, client: usize) {
        let mut ops = Vec::new();
        let lease_count = 1 + io.rng.below(2);
        for _ in 0..lease_count {
            let key = Bytes::from(format!("lease {}", io.rng.below(LEASES)));
            let choices = [Op::Put("a".into()), Op::Append("b".into()), Op::Get];
            ops.push((key.clone(), choices[io.rng.below(3) as usize].clone()));
            let ttl = io.rng.between(Duration::from_millis(5), Duration::from_millis(400));
            ops.push((key, Op::Expire(Expiry::In(ttl))));
        }

        let caller = self.clients[client].txn2pc.clone();
        let txn = async move { caller.txn(MiniTransaction { compares: vec![], ops }).await };
        self.spawn(client, txn, move |store, io, _| {
            store.repeat(io, move |store, io| store.set_deadlines(io, client));
        });
    }

    /// Lists the transactions' lists in small pages, and enters what it finds into their history.
    fn list_repeatedly(&mut self, io: &mut Io, client: usize) {
        let began = io.now;
        let limit = 1 + io.rng.below(6) as usize;
        let scan = Scan { limit, ..Scan::new(KeyRange::prefix("list ")) };
        let listing = list(self.datastore_client(client, NO_TIMEOUT), scan);
        self.spawn(client, listing, move |store, io, entries| {
            store.probes.hit("keys listed");
            for read in store.list_reads(&entries) {
                store.record_reads(vec![read], began, io.now);
            }
            store.repeat(io, move |store, io| store.list_repeatedly(io, client));
        });
    }

    /// Returns a read of each list of the transactions.
    fn list_reads(&self, entries: &Entries) -> Vec<TxnStep> {
        let read = |key: String| {
            let value = parse_list(entries.get(key.as_bytes()).map(|entry| &entry.value));
            TxnStep { kind: StepKind::Read, key: key.into(), value }
        };
        (0..self.list_count()).map(|list| read(format!("list {list}"))).collect()
    }

    /// Adds a read-only transaction to the history.
    fn record_reads(&mut self, steps: Vec<TxnStep>, began: Time, ended: Time) {
        let operation = self.txns.workload.invoke(steps, began);
        operation.return_time = Some(ended.0);
        operation.outcome = Completion::Ok(ReturnValue::Done);
    }
}

/// Returns all pages of `scan`.
async fn list(client: Client, mut scan: Scan) -> Entries {
    let mut listed = Entries::new();
    loop {
        let page = client.scan(scan.clone()).await.expect("listing: a page");
        for (key, entry) in page.entries {
            let is_in_order = listed.keys().next_back().is_none_or(|last| *last < key);
            assert!(is_in_order, "listing: {key:?} is out of order");
            listed.insert(key, entry);
        }
        let Some(next) = page.next else { return listed };
        scan.range.start = next;
    }
}
