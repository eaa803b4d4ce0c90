//! Counters and transactions through two separate gateways, while shards move and leaders are killed.
//! The counters also go through gateways that are killed, which leaves calls of unknown outcome.

use std::{
    assert_matches,
    cell::{Cell, RefCell},
    collections::BTreeSet,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use futures_util::{FutureExt, future::join_all};
use history_checker::{
    Invocation, Operation, ReturnValue, Serializability, StepKind, TxnStep, check_serializable,
};
use process_cluster::{Connections, ProcessCluster, RunOptions, Topology, cluster};
use protocol::Rng;
use serde_json::{Value, json};
use tokio::time::{interval, sleep};

use super::{client::Redis, start_gateway};
use crate::harness::{MAX_OUTAGE, synod_path, tempdir};

const KILL_INTERVAL: Duration = Duration::from_secs(2);
/// The shards that hold the lists are those of the hash tags `{0}` to `{5}`.
const LISTS: u64 = 6;
/// The number of transactions after which new lists begin, so that they stay short.
const TXNS_PER_LIST: u64 = 200;
/// The commands that increment a counter, each with its key. The scripts share transactions.
const COUNTERS: [(&str, &str); 2] = [
    ("incr", "{0}counter"),
    (
        "eval \"redis.call('expire', KEYS[1], 3600) return redis.call('incr', KEYS[1])\" 1",
        "{1}counter",
    ),
];

struct Run {
    nodes: String,
    addrs: [SocketAddr; 2],
    started_at: Instant,
    is_over: Cell<bool>,
    history: RefCell<Vec<Operation>>,
}

impl Run {
    /// Increments a counter from many clients, and checks that no increment is lost or repeated.
    async fn count(&self, command: &str, key: &str) {
        let sums = RefCell::new(BTreeSet::new());
        let unknown = Cell::new(0);
        // Returns whether the connection is still open.
        let increment = async |redis: &mut Redis| {
            let reply = redis.try_call(&format!("{command} {key}")).await;
            match reply.as_deref() {
                None => unknown.set(unknown.get() + 1),
                Some(error) if error.starts_with("-UNKNOWN") => unknown.set(unknown.get() + 1),
                Some(sum) if sum.starts_with(':') => {
                    assert!(sums.borrow_mut().insert(sum.to_owned()));
                }
                Some(error) => assert!(error.contains(" not applied: "), "{error}"),
            }
            reply.is_some()
        };

        let lasting = join_all(self.addrs.repeat(6).into_iter().map(async |addr| {
            let mut redis = Redis::connect(addr).await;
            while !self.is_over.get() {
                assert!(increment(&mut redis).await, "the gateway has closed the connection");
            }
        }));
        let killed = async {
            while !self.is_over.get() {
                let (gateway, addr) = start_gateway(&self.nodes);
                let mut clients = join_all([addr; 2].map(Redis::connect)).await;
                let calls = clients.iter_mut().map(async |redis| while increment(redis).await {});
                tokio::join!(join_all(calls), sleep(KILL_INTERVAL).map(|()| drop(gateway)));
            }
        };
        tokio::join!(lasting, killed);

        let mut redis = Redis::connect(self.addrs[0]).await;
        let get = format!("get {key}");
        let read = async || redis.call(&get).await.strip_prefix('$')?.parse::<usize>().ok();
        let counter = cluster::wait_for("the counter", read).await.unwrap();
        let acknowledged = sums.borrow().len();
        let unknown = unknown.get();
        println!("{key} is {counter}: {acknowledged} acknowledged, {unknown} unknown");
        assert!(acknowledged > 0 && unknown > 0);
        assert!((acknowledged..=acknowledged + unknown).contains(&counter));
    }

    /// Runs transactions that read two lists, and append to the first or to both.
    async fn transact(&self, client: u64, seed: u64) {
        let mut redis = Redis::connect(self.addrs[client as usize % 2]).await;
        let mut rng = Rng::new(seed).fork(client);
        let now = || self.started_at.elapsed().as_nanos() as u64;

        for id in (client << 32..).take_while(|_| !self.is_over.get()) {
            let first = rng.below(LISTS);
            let epoch = self.history.borrow().len() as u64 / TXNS_PER_LIST;
            let second = (first + rng.range(1, LISTS)) % LISTS;
            let keys = [first, second].map(|list| format!("{{{list}}}{epoch}"));
            let written = &keys[..rng.range(1, 3) as usize];

            let mut lines = vec!["multi".to_owned(), format!("mget {}", keys.join(" "))];
            lines.extend(written.iter().map(|key| format!("append {key} {id},")));
            // `PERSIST` has no direct form, so it makes the transaction take the general one.
            if rng.chance(500) {
                lines.push("persist none".into());
            }
            lines.push("exec".into());

            let called_at = now();
            let reply = redis.pipeline(&lines).await.pop().unwrap();

            let step = |kind, key: &String, value| TxnStep { kind, key: key.clone().into(), value };
            let lists =
                reply.split(' ').filter_map(|item| item.strip_prefix('$')).map(|list| match list {
                    "-1" => Value::Null,
                    list => list.split_terminator(',').collect(),
                });
            let reads = keys.iter().zip(lists).map(|(key, list)| step(StepKind::Read, key, list));
            let appends =
                written.iter().map(|key| step(StepKind::Append, key, json!(id.to_string())));
            let steps = reads.chain(appends).collect();
            let operation = Operation::invoked(id, client, called_at, Invocation::Txn { steps });

            let finished = match reply.split(' ').next().unwrap() {
                "-UNKNOWN" => operation,
                "-TRYAGAIN" | "-UNAVAILABLE" => operation.failed(now()),
                _ if reply.starts_with('*') && !reply.contains("-ERR") => {
                    operation.completed(now(), ReturnValue::Done)
                }
                _ => panic!("{reply}"),
            };
            self.history.borrow_mut().push(finished);
        }
    }
}

/// Moves a shard with lists and kills a leader, again and again.
async fn cause_faults(cluster: &mut ProcessCluster, rounds: u64) {
    let Connections::Shard(store) = cluster.connections.clone() else { panic!("a sharded store") };
    let mut master = cluster::master_client(store.shardkv());
    let mut ticks = interval(KILL_INTERVAL);
    for round in 0..rounds {
        ticks.tick().await;
        let map = cluster::shard_map(store.shardkv()).await.unwrap();
        let shard = map.shard_of(format!("{{{}}}", round % LISTS).as_bytes());
        let groups: Vec<_> = map.groups.keys().copied().collect();
        let other = groups.iter().find(|gid| **gid != map.owner(shard)).unwrap();
        let moved = master.move_shard(shard, *other).await;
        let killed = cluster.kill_leader(groups[round as usize % 2]).await.unwrap();
        cluster.restart(&[killed]).await.unwrap();
        cluster::wait_until_installed(store.shardkv(), moved.unwrap()).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long"]
async fn counters_are_exact_and_transactions_are_strictly_serializable() {
    let dir = tempdir();
    let options =
        RunOptions { clients: 1, seed: None, max_outage: MAX_OUTAGE, can_partition: false };
    let mut cluster = ProcessCluster::new(Topology::Start(6), options, dir.path()).unwrap();
    cluster.nodes = cluster.nodes.with_program(Path::new(synod_path()));
    let test = async {
        let _workload = cluster.start(LISTS).await.unwrap();
        cluster.wait_for_groups(2).await.unwrap();

        let gateways = [(); 2].map(|()| start_gateway(&cluster.nodes.client_addr()));
        let seed = cluster.seed;
        let run = Run {
            nodes: cluster.nodes.client_addr(),
            addrs: gateways.each_ref().map(|(_, addr)| *addr),
            started_at: Instant::now(),
            is_over: false.into(),
            history: RefCell::default(),
        };

        let faults = async {
            Box::pin(cause_faults(&mut cluster, if simulator::is_soak() { 30 } else { 6 })).await;
            run.is_over.set(true);
        };
        let counters = join_all(COUNTERS.map(|(command, key)| run.count(command, key)));
        let transactions = join_all((0..6).map(|client| run.transact(client, seed)));
        tokio::join!(counters, transactions, faults);

        let verdict = check_serializable(&run.history.borrow());
        assert_matches!(verdict, Serializability::Ok(1..));
    };
    tokio::task::LocalSet::new().run_until(test).await;
}
