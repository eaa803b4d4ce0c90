//! Measures the throughput of transactions in a simulated store whose nodes are separate machines.
//!
//! The workload is that of `synod bench txn`. Each node has one CPU and one link; clients have
//! neither limit. `examples/scale.rs` is the command line.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
pub use process_cluster::TxnMix;
use process_cluster::{Latencies, TxnKeys};
use protocol::NodeId;
use serde_json::Value;
use simulator::{BusyTime, CpuCosts, Hardware, reliable_plan};
use txn2pc::{MiniTransaction, Op, TxnId};

use super::{Io, Params, ShardedStore, clients::NO_TIMEOUT, node::gid_of, script::ShardedCluster};
use crate::Layer;

/// The CPU time of a node's work, measured with a release build on an AMD EPYC.
///
/// The first two come from the CPU time of each process in `synod bench txn --clients 1024`, whose
/// batches are so large that the other two hardly count.
const CPU_COSTS: CpuCosts = CpuCosts {
    // With `--groups 2 --cross 100` a leader needs 46 us for a transaction, and a follower 12 us.
    // The difference is for two requests: the prepare and the decision. This overrates a request of
    // a one-group transaction, for which the difference is about 5 us.
    client_request: Duration::from_micros(17),
    // A follower needs those 12 us for 330 bytes, and about as much for the 590 bytes of a
    // transaction with `--groups 1`.
    saved_kib: Duration::from_micros(26),
    // A lone call through `net` takes 85 us at its two ends together.
    peer_message: Duration::from_micros(42),
    // With `--clients 1`, `server_cpu_us_per_op` is 624. Of that, one request, three records and
    // both ends of two calls take 230 us, and three syncs the rest.
    sync: Duration::from_micros(131),
};
/// The prefix of the keys of `synod bench txn`. With the same keys, the same groups are hot.
const KEY_PREFIX: &str = "synod-bench/4/";
/// The size of a value in bytes, which is the default of `synod bench`.
const VALUE_BYTES: usize = 256;
/// The default number of shards of a real store.
const SHARDS: u16 = 256;
/// Longer than any wait, so that no request is sent twice. A real client tries another server after
/// a second, which costs it far less of its rate than simulated retries do.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings of one measurement. Its times are virtual.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark {
    pub groups: u32,
    /// The number of transactions in flight, for each group.
    pub clients_per_group: u32,
    pub mix: TxnMix,
    /// The bytes that a node can send in a second.
    pub bandwidth: u64,
    pub warmup: Duration,
    pub duration: Duration,
    pub seed: u64,
}

/// What the clients of a running measurement share.
pub struct Measurement {
    keys: Rc<TxnKeys>,
    latencies: Vec<Duration>,
    pub(super) attempts: BTreeSet<TxnId>,
}

impl Benchmark {
    /// Returns a report like that of `synod bench`. Its `cpu_percent` is that of the busiest node.
    ///
    /// # Panics
    ///
    /// If the mix needs more groups, or a transaction fails for another reason than a conflict.
    pub fn run(&self) -> Value {
        let mut cluster = self.start_cluster();
        let keys = TxnKeys::new(self.mix, KEY_PREFIX.into(), &cluster.map());
        let keys = Rc::new(keys.expect("keys in as many groups as a transaction spans"));
        let fresh = || Measurement {
            keys: Rc::clone(&keys),
            latencies: Vec::new(),
            attempts: BTreeSet::new(),
        };

        cluster.world.system.is_unchecked = true;
        cluster.world.system.measurement = Some(fresh());
        // Clients share clerks, so that a short warm-up suffices to find the leaders of all groups.
        for clerk in cluster.add_txn_clients(self.groups as usize) {
            cluster.world.with_io(|store, io| {
                for _ in 0..self.clients_per_group {
                    store.begin_measured_txn(io, clerk);
                }
            });
        }

        // What the warm-up has measured is discarded.
        cluster.run_for(self.warmup);
        cluster.world.system.measurement = Some(fresh());
        let before = cluster.world.busy_times();
        cluster.run_for(self.duration);
        let after = cluster.world.busy_times();

        let measurement = cluster.world.system.measurement.take().expect("it was set above");
        self.report(measurement, &before, &after)
    }

    /// Builds the report from what the clients saw, and from each node's busy time `before` and
    /// `after` the measurement.
    fn report(
        &self,
        measurement: Measurement,
        before: &BTreeMap<NodeId, BusyTime>,
        after: &BTreeMap<NodeId, BusyTime>,
    ) -> Value {
        let Measurement { keys, latencies, attempts } = measurement;
        let commits = latencies.len() as f64;
        let seconds = self.duration.as_secs_f64();
        let mut report = Latencies::new(latencies).to_json();
        report["per_second"] = (commits / seconds).into();
        report["per_second_per_group"] = (commits / seconds / f64::from(self.groups)).into();
        report["attempts_per_commit"] = (attempts.len() as f64 / commits).into();
        report["hottest_group_percent"] = keys.hottest_group_percent().into();

        // The busiest CPU of the shardmaster and of each group.
        let mut cpus = vec![0.0_f64; 1 + self.groups as usize];
        let mut link = 0.0_f64;
        let mut total_cpu = Duration::ZERO;
        let percent = |busy: Duration| 100.0 * busy.as_secs_f64() / seconds;
        for (node, after) in after {
            let group = gid_of(*node).0 as usize;
            let cpu = after.cpu - before[node].cpu;
            cpus[group] = cpus[group].max(percent(cpu));
            link = link.max(percent(after.link - before[node].link));
            total_cpu += cpu;
        }

        report["server_cpu_us_per_op"] = (total_cpu.as_secs_f64() * 1e6 / commits).into();
        report["busiest_link_percent"] = link.into();
        report["cpu_percent"] = cpus.iter().copied().fold(0.0, f64::max).into();
        report["shardmaster_cpu_percent"] = cpus[0].into();
        report
    }

    /// Starts a cluster with the production settings, and waits until its groups serve.
    fn start_cluster(&self) -> ShardedCluster {
        let mut params = Params::new(self.groups, process_cluster::REPLICAS, SHARDS);
        params.layer = Layer::Datastore;
        let defaults = paxos::Tuning::default();
        params.group.max_in_flight_batches = defaults.max_in_flight_batches;
        params.workload.timeout = ATTEMPT_TIMEOUT;

        let mut plan = reliable_plan(self.seed);
        // A connection does not reorder messages.
        plan.profile.delay.max = plan.profile.delay.min;
        // The delays and sync times of the profile apply, and the disk adds none for its bytes.
        plan.hardware = Some(Hardware {
            round_trip: Duration::ZERO,
            link_rate: self.bandwidth,
            sync_time: Duration::ZERO,
            disk_rate: u64::MAX,
            slowest_disk: None,
            has_silent_crashes: false,
            machine: Some(CPU_COSTS),
        });

        let mut cluster = ShardedCluster::new(params, plan);
        cluster.join(&(1..=self.groups).collect::<Vec<_>>());
        cluster.wait_until_installed();
        cluster
    }
}

impl ShardedStore {
    /// Begins the next transaction of a closed loop.
    fn begin_measured_txn(&mut self, io: &mut Io, client: usize) {
        let Some(measurement) = &self.measurement else { return };
        let put = |key| (key, Op::Put(Bytes::from_static(&[b'v'; VALUE_BYTES])));
        let ops = measurement.keys.draw(&mut io.rng).into_iter().map(put).collect();
        let txn = MiniTransaction { compares: Vec::new(), ops };

        let began = io.now;
        let caller = self.clients[client].txn2pc.clone().with_timeout(NO_TIMEOUT);
        self.spawn(client, async move { caller.txn(txn).await }, move |store, io, result| {
            result.expect("a commit");
            if let Some(measurement) = &mut store.measurement {
                measurement.latencies.push(io.now.since(began));
            }
            store.begin_measured_txn(io, client);
        });
    }
}
