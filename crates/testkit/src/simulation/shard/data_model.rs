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
mod watchers;

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use bytes::Bytes;
use datastore::{Query, QueryResult, Response, ShardQuery, Store};
use histcheck::{Completion, ReturnValue, StepKind, TxnStep};
use paxosrsm::{ClientRequest, Codec, message};
use protocol::{NodeId, Time};
use shardkv::{Request, ShardId, Step};
use sim::{CheckResult, ClusterView};
use table::{Entry, Expiry, KeyRange, Scan, Timestamp};
use txn2pc::{AckAt, MiniTransaction, Op, StartTimestamp};

use super::{
    Callback, Extension, Io, Node, ShardedStore, clients::Call, transactions::workload::parse_list,
};

/// The Unix time at which a run begins.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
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

fn wall_time(now: Time) -> Timestamp {
    Timestamp(0).plus(EPOCH + now.since(Time::ZERO))
}

pub(super) struct Datastore;

impl Extension for Datastore {
    fn start(&self, store: &mut ShardedStore, io: &mut Io) {
        if store.params.txn_clients == 0 {
            return;
        }
        store.tell_time(io);
        store.data_model.running = 5;
        store.start_watcher(io, KeyRange::default());
        store.schedule_within(io, Duration::from_secs(1), |store, io| {
            store.start_watcher(io, KeyRange::prefix("l"))
        });
        let (lister, leaser) = (store.add_client(None), store.add_client(None));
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
        match core.machine().and_then(|machine| machine.downcast::<Store>()) {
            Some(state) if state.is_paused() => store.check_pause(node, state),
            _ => Ok(()),
        }
    }

    /// Checks that all clients have finished, all leases have expired, and the mirrors are complete.
    fn check_quiescent(&self, store: &ShardedStore, view: &ClusterView<'_, Node>) -> CheckResult {
        if store.data_model.running > 0 {
            return Err("a listing, a backup or a lease is still pending".into());
        }
        let groups = view.cores().filter_map(|(_, core)| core.machine()?.group());
        let entries = groups
            .flat_map(|group| group.owned())
            .flat_map(|(_, owned)| owned.table.iter_from(&[]));
        let stored = Entries::from_iter(entries);
        match stored.keys().find(|key| key.starts_with(b"lease")) {
            Some(key) => Err(format!("expiry: {key:?} has not expired")),
            None => watchers::check(&store.data_model.watchers, &stored),
        }
    }
}

/// A reply from a group that may serve only some of the shards that it was asked about.
trait PartialReply {
    fn unserved(&self, asked: Vec<ShardId>) -> Vec<ShardId>;
}

impl PartialReply for QueryResult {
    fn unserved(&self, asked: Vec<ShardId>) -> Vec<ShardId> {
        match self {
            Self::Page(_, moved) => moved.clone(),
            Self::Changes(changes) => changes.moved.clone(),
            _ => asked,
        }
    }
}

impl PartialReply for Response {
    fn unserved(&self, mut asked: Vec<ShardId>) -> Vec<ShardId> {
        if let Self::Clocks(clocks) = self {
            asked.retain(|shard| clocks.iter().all(|(served, _)| served != shard));
        }
        asked
    }
}

impl ShardedStore {
    /// Tells each running replica of a group the time. The third one's clock is an hour ahead.
    fn tell_time(&mut self, io: &mut Io) {
        for node in Vec::from_iter(self.migrators.keys().copied()) {
            if self.hosts.remaining_pause(node, io.now).is_none() {
                let error = Duration::from_secs(if node.0 % 10 == 3 { 3600 } else { 0 });
                let reading = message::Request::WallClock(EPOCH + io.now.since(Time::ZERO) + error);
                io.request(Duration::ZERO, node, self.pending.next_id(), reading);
            }
        }
        self.schedule(io, CLOCK_INTERVAL, Self::tell_time);
    }

    /// Calls `next` after a pause, or ends the client after the fault phase.
    fn repeat(&mut self, io: &mut Io, next: impl FnOnce(&mut Self, &mut Io) + 'static) {
        match io.now < self.fault_phase_end {
            true => self.schedule_within(io, MAX_PAUSE, next),
            false => self.data_model.running -= 1,
        }
    }

    /// Creates, renews or extends one or two leases in a transaction.
    fn set_deadlines(&mut self, io: &mut Io, client: usize) {
        if !self.prepare_client(io, client) {
            return self.repeat(io, move |store, io| store.set_deadlines(io, client));
        }
        let mut ops = Vec::new();
        for _ in 0..=io.rng.below(2) {
            let key = Bytes::from(format!("lease {}", io.rng.below(LEASES)));
            let write = [Op::Put("a".into()), Op::Append("b".into()), Op::Get];
            ops.push((key.clone(), write[io.rng.below(3) as usize].clone()));
            let ttl = io.rng.between(Duration::from_millis(5), Duration::from_millis(400));
            ops.push((key, Op::Expire(Expiry::In(ttl))));
        }
        let (start, txn) =
            (StartTimestamp(io.now.0 / 1000), MiniTransaction { compares: vec![], ops });
        let callback: Callback<_> = Box::new(move |store, io, outcome| {
            if let txn2pc::Outcome::ClientExpired | txn2pc::Outcome::Forgotten = outcome {
                store.register_client(io, client);
            }
            store.repeat(io, move |store, io| store.set_deadlines(io, client));
        });
        self.begin_txn(io, client, (start, txn, Some(AckAt::Votes)), callback);
    }

    fn list_repeatedly(&mut self, io: &mut Io, client: usize) {
        let (began, limit) = (io.now, 1 + io.rng.below(6) as usize);
        let callback: Callback<Entries> = Box::new(move |store, io, entries| {
            store.probes.hit("keys listed");
            for read in store.list_reads(&entries) {
                store.record_reads(vec![read], began, io.now);
            }
            store.repeat(io, move |store, io| store.list_repeatedly(io, client));
        });
        let scan = Scan { limit, ..Scan::new(KeyRange::prefix("list ")) };
        self.list(io, client, (scan, Entries::new()), callback);
    }

    /// Adds the pages of `scan` to `listed`.
    fn list(
        &mut self,
        io: &mut Io,
        client: usize,
        (mut scan, mut listed): (Scan, Entries),
        callback: Callback<Entries>,
    ) {
        let asked = scan.clone();
        let request = Rc::new(move |shards: Vec<_>| {
            ShardQuery(shards.clone(), Query::Scan(shards, asked.clone()))
        });
        let on_replies: Callback<Vec<QueryResult>> = Box::new(move |store, io, replies| {
            let page = scan.merge(Vec::from_iter(replies.into_iter().map(|reply| match reply {
                QueryResult::Page(page, _) => page,
                other => panic!("a scan is answered with {other:?}"),
            })));
            for (key, entry) in page.entries {
                assert!(listed.keys().next_back() < Some(&key), "listing: {key:?} is out of order");
                listed.insert(key, entry);
            }
            let Some(next) = page.next else { return callback(store, io, listed) };
            scan.range.start = next;
            store.list(io, client, (scan, listed), callback);
        });
        self.ask_owners(io, client, request, (vec![self.all_shards()], Vec::new()), on_replies);
    }

    fn all_shards(&self) -> Vec<ShardId> {
        (0..self.params.shards).map(ShardId).collect()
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

    /// Sends `request` for each of `sets`, and for what remains of them, until all shards are served.
    fn ask_owners<R: Request<Reply: PartialReply> + 'static>(
        &mut self,
        io: &mut Io,
        client: usize,
        request: Rc<dyn Fn(Vec<ShardId>) -> R>,
        (mut sets, mut replies): (Vec<Vec<ShardId>>, Vec<R::Reply>),
        callback: Callback<Vec<R::Reply>>,
    ) {
        let Some(set) = sets.pop() else { return callback(self, io, replies) };
        let first = request(set.clone());
        let on_reply: Callback<Option<R::Reply>> = Box::new(move |store, io, reply| {
            let unserved = match &reply {
                Some(reply) => reply.unserved(set),
                None => set,
            };
            sets.extend(store.clients[client].clerk.group_by_owner(&unserved));
            replies.extend(reply);
            store.schedule_within(io, Duration::from_millis(1), move |store, io| {
                store.ask_owners(io, client, request, (sets, replies), callback)
            });
        });
        self.request(io, client, first, on_reply);
    }

    /// Retries `request` until it is answered. The reply is `None` if its shards are in several groups.
    fn request<R: Request + 'static>(
        &mut self,
        io: &mut Io,
        client: usize,
        request: R,
        on_reply: Callback<Option<R::Reply>>,
    ) {
        let (request, step) = self.clients[client].clerk.submit(request);
        let callback: Callback<_> = Box::new(|store, io, step| match step {
            Step::Done(reply) => on_reply(store, io, Some(reply)),
            Step::Split => on_reply(store, io, None),
            Step::Refused(reason) => panic!("a request is refused: {reason:?}"),
            _ => panic!("a request that is safe to repeat has an unknown outcome"),
        });
        let call = Call { client, request, should_give_up: Box::new(|_, _| false), callback };
        self.advance_call(io, call, step, Duration::ZERO);
    }
}
