//! `synod bench`: measures throughput, latency and CPU time of one workload.

use std::{cell::Cell, collections::BTreeMap, path::Path, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use clap::{Args, ValueEnum, builder::FalseyValueParser, value_parser};
use lockmgr::{LockMode, LockSpec, Name, OwnerOptions, Session};
use net::TcpNetwork;
use protocol::Rng;
use serde_json::{Value, json};
use shardkv::ShardMap;
use testbed::{NodeAddrs, Processes, REPLICAS, Topology, check_failed, cluster, measure};
use tokio::task::JoinSet;
use txn2pc::{AckAt, MiniTransaction, Op};

use crate::{
    endpoints::Endpoints,
    error::{CliError, Exit},
    flags::{ClientFlags, Format, StoreKind, parse_duration, parse_size, value_name},
    local_cluster::{pass_or_fail, supervise},
    output,
    store::{Client, Connections, Need, StoreAddr, unsupported_by_pb},
};

/// The default number of clients that share a connection. A server allows this many requests in
/// flight on one connection.
const CLIENTS_PER_CONNECTION: u16 = 64;
/// The time limit for a request, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix of all keys and locks, which keeps them apart from the user's own keys and locks.
const KEY_PREFIX: &str = "synod-bench/";
/// The default of `--groups`.
const DEFAULT_GROUPS: u32 = 3;
/// The skew of the workload `contended`, as in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;
/// The share of gets in the workload `mixed`.
const MIXED_GETS_PER_MILLE: u64 = 500;

/// A benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WorkloadKind {
    /// Send only puts.
    Put,
    /// Send only gets.
    Get,
    /// Send only appends.
    Append,
    /// Send half gets and half puts.
    Mixed,
    /// Write two keys per transaction, in a sharded store.
    Txn,
    /// Run transfers between accounts, in a sharded store.
    Bank,
    /// Read and then write two Zipf-distributed keys per transaction, in a sharded store.
    Contended,
    /// Acquire and release exclusive locks, in a lock service.
    Lock,
}

impl WorkloadKind {
    fn is_transactional(self) -> bool {
        matches!(self, Self::Txn | Self::Bank | Self::Contended)
    }
}

/// The point at which a cross-group transaction is acknowledged.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum CommitProtocol {
    /// Acknowledge once all participants have voted yes: one round of consensus.
    Votes,
    /// Acknowledge once the decision is logged too, as in classic two-phase commit: two rounds.
    Classic,
}

/// The way in which the workload `contended` reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ReadMode {
    /// Lock each key when it is read.
    ForUpdate,
    /// Read without locks, so that conflicts show at the commit.
    Plain,
}

/// The flags of `synod bench`.
#[derive(Args, Clone, Debug)]
pub(crate) struct BenchFlags {
    /// Run this workload.
    #[arg(value_enum, default_value_t = WorkloadKind::Put, value_name = "WORKLOAD")]
    workload: WorkloadKind,
    /// Start this kind of store [default: kv, or shard if the workload or a flag needs it].
    #[arg(long, env = "SYNOD_STORE", value_name = "KIND")]
    store: Option<StoreKind>,
    /// Measure the running store at these nodes instead. Writes keys with the prefix
    /// `synod-bench/`, even for the workload `get`, and deletes them after the run.
    // No environment variable: a benchmark must not write to a real store by accident.
    #[arg(long, value_name = "HOST:PORT,...")]
    #[arg(conflicts_with_all = ["store", "groups", "shards", "colocated", "round_trip"])]
    addr: Option<Endpoints>,
    /// Start a sharded store with this many groups of three replicas [default: 3].
    // No environment variable: `SYNOD_GROUPS` lists a node's group ids, and this is a count.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    groups: Option<u32>,
    /// Split the keys of a sharded store into this many shards [default: 256].
    #[arg(long, value_name = "N", requires = "groups")]
    #[arg(value_parser = value_parser!(u16).range(1..=i64::from(shardmaster::MAX_SHARDS)))]
    shards: Option<u16>,
    /// Host all groups on the same three nodes.
    #[arg(long, env = "SYNOD_COLOCATED", value_parser = FalseyValueParser::new())]
    colocated: bool,
    /// Make this percentage of transactions span two groups. By default keys are picked
    /// independently.
    #[arg(long, env = "SYNOD_CROSS", value_name = "PERCENT")]
    #[arg(value_parser = value_parser!(u64).range(..=100))]
    cross: Option<u64>,
    /// Use this commit protocol [default: votes].
    #[arg(long, env = "SYNOD_COMMIT")]
    commit: Option<CommitProtocol>,
    /// Read in this way in the workload `contended` [default: for-update].
    #[arg(long, env = "SYNOD_READ", value_name = "MODE")]
    read: Option<ReadMode>,
    /// Add this round-trip time, such as 2ms, to all peer and client connections.
    #[arg(long, env = "SYNOD_ROUND_TRIP", default_value = "0ms")]
    #[arg(value_name = "DURATION", value_parser = parse_duration)]
    round_trip: Duration,
    /// Run primary and backup without a log.
    #[arg(long, env = "SYNOD_IN_MEMORY", value_parser = FalseyValueParser::new())]
    in_memory: bool,
    /// Start the replicas with --leader-lease.
    // No environment variable: the setting of a running store's nodes would conflict with `--addr`.
    #[arg(long)]
    leader_lease: bool,
    /// Run this many clients, each with one request in flight.
    #[arg(long, short, env = "SYNOD_CLIENTS", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    clients: u16,
    /// Use this many connections [default: one per 64 clients].
    #[arg(long, env = "SYNOD_CONNECTIONS")]
    connections: Option<u16>,
    /// Write values of this size.
    #[arg(long, env = "SYNOD_SIZE", default_value = "256B", value_parser = parse_size)]
    size: u64,
    /// Use this many keys or locks.
    #[arg(long, env = "SYNOD_KEYS", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// Measure for this long.
    #[arg(long, env = "SYNOD_DURATION", default_value = "5s", value_parser = parse_duration)]
    duration: Duration,
    /// Run for this long before measuring.
    #[arg(long, env = "SYNOD_WARMUP", default_value = "1s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    warmup: Duration,
    /// Use this seed for all random choices.
    #[arg(long, env = "SYNOD_SEED", default_value_t = 1)]
    seed: u64,
}

/// Runs the benchmark. Fails if any request does.
pub(crate) async fn run(flags: &BenchFlags, format: Format) -> Result<(), CliError> {
    let running = find_running(flags).await?;
    let store = match &running {
        Some(StoreAddr::Pb { .. }) => return Err(unsupported_by_pb("bench --addr")),
        Some(StoreAddr::Shard { .. } | StoreAddr::Cluster { .. }) => Some(StoreKind::Shard),
        _ => flags.store,
    };
    let topology = topology(flags, store)?;
    supervise(None, async |dir| {
        let store = match topology {
            Topology::Sharded(_) => StoreKind::Shard,
            _ => store.unwrap_or(StoreKind::Kv),
        };
        let mut report = run_workload(flags, topology, running, dir).await?;
        // The first four keys are shared with the reports of `demo`, `chaos` and `check`; the rest
        // repeat the flags.
        let fields = json!({
            "verdict": pass_or_fail(report["errors"] == 0),
            "seed": flags.seed,
            "checks": {},
            "max_unavailable_ms": report["max_ms"],
            "mix": value_name(&flags.workload),
            "clients": flags.clients,
            "size": flags.size,
            "store": value_name(&store),
            "keys": flags.keys,
            "colocated": flags.colocated,
            "in_memory": flags.in_memory,
            // The setting of a running store is not known.
            "leader_lease": flags.addr.is_none().then_some(flags.leader_lease),
            "cross": flags.cross,
            "commit": value_name(&flags.commit.unwrap_or(CommitProtocol::Votes)),
            "round_trip_ms": flags.round_trip.as_secs_f64() * 1e3,
        });
        for (name, value) in fields.as_object().into_iter().flatten() {
            report[name] = value.clone();
        }
        let printed = output::print_line(if format == Format::Json {
            report.to_string()
        } else {
            format_report(flags, &report)
        });
        let first_error = report["first_error"].as_str();
        first_error.map_or(printed, |error| {
            Err(check_failed(format!("requests failed; the first: {error}")).into())
        })
    })
    .await
}

/// Returns the service at `--addr`, if that is set.
async fn find_running(flags: &BenchFlags) -> Result<Option<StoreAddr>, CliError> {
    let need = match flags.workload {
        _ if flags.addr.is_none() => return Ok(None),
        WorkloadKind::Lock => Need::Locks,
        workload if workload.is_transactional() => Need::Transactions,
        _ => Need::Keys,
    };
    let client = ClientFlags { addr: flags.addr.clone(), timeout: REQUEST_TIMEOUT };
    StoreAddr::find(&client, need).await.map(Some)
}

/// Returns the topology that the flags describe. Rejects flags that would have no effect.
fn topology(flags: &BenchFlags, store: Option<StoreKind>) -> Result<Topology, CliError> {
    let is_txn = flags.workload.is_transactional();
    let is_sharded =
        store == Some(StoreKind::Shard) || is_txn || flags.groups.is_some() || flags.colocated;
    let is_pb = store == Some(StoreKind::Pb);
    let is_lock = flags.workload == WorkloadKind::Lock;
    let can_cross = matches!(flags.workload, WorkloadKind::Txn | WorkloadKind::Bank);
    let conflicts = [
        (is_pb && is_sharded, "a primary/backup store has no groups and no transactions"),
        (
            store == Some(StoreKind::Kv) && is_sharded,
            "--store kv has one group, and no transactions",
        ),
        (flags.size > kvpaxos::MAX_VALUE as u64, "--size exceeds the largest value, 1MiB"),
        (is_lock && (is_pb || is_sharded), "the lock workload takes no --store and no groups"),
        (flags.leader_lease && is_pb, "a primary/backup store has no leader lease"),
        (
            flags.leader_lease && flags.addr.is_some(),
            "with --addr, set --leader-lease on the nodes",
        ),
        (flags.in_memory && !is_pb, "--in-memory needs --store pb"),
        (flags.commit.is_some() && !is_txn, "--commit needs a workload of transactions"),
        (
            flags.read.is_some() && flags.workload != WorkloadKind::Contended,
            "--read needs the workload contended",
        ),
        (flags.cross.is_some() && !can_cross, "--cross needs the workload txn or bank"),
        (flags.cross > Some(0) && flags.groups == Some(1), "--cross needs two groups or more"),
    ];
    if let Some((_, message)) = conflicts.iter().find(|(applies, _)| *applies) {
        return Err(CliError::new(Exit::Usage, message));
    }
    let groups = 1..=flags.groups.unwrap_or(DEFAULT_GROUPS);
    Ok(match store {
        Some(StoreKind::Pb) => Topology::PrimaryBackup { durable: !flags.in_memory },
        _ if is_lock => Topology::Locks,
        _ if flags.colocated => Topology::Sharded(vec![groups.collect()]),
        _ if is_sharded => Topology::Sharded(groups.map(|gid| vec![gid]).collect()),
        _ => Topology::Kv,
    })
}

/// Starts a cluster unless `--addr` is set, runs the clients, and returns their measurements.
async fn run_workload(
    flags: &BenchFlags,
    topology: Topology,
    running: Option<StoreAddr>,
    dir: &Path,
) -> Result<Value, CliError> {
    let mut nodes = Processes::with_topology(topology, dir, REPLICAS)?;
    nodes.leader_lease = flags.leader_lease;
    if !flags.round_trip.is_zero() {
        nodes.use_proxy(flags.round_trip)?;
    }
    if flags.addr.is_none() {
        cluster::start(&mut nodes, flags.groups.unwrap_or(DEFAULT_GROUPS), flags.shards).await?;
    }
    let endpoints = running.map_or_else(|| nodes.endpoints(), |store| NodeAddrs(store.nodes().0));
    let connection_count =
        flags.connections.unwrap_or(flags.clients.div_ceil(CLIENTS_PER_CONNECTION));
    let seeds = (0..connection_count.max(1)).map(|number| flags.seed ^ u64::from(number));
    let client_numbers = 0..u64::from(flags.clients);
    let durations = (flags.warmup, flags.duration);
    if flags.workload == WorkloadKind::Lock {
        let mut clients = Vec::new();
        let connect =
            |seed| lockmgr::Connections::new(Arc::new(TcpNetwork), endpoints.0.clone(), seed);
        let connections: Vec<_> = seeds.map(connect).collect();
        for (number, connections) in client_numbers.zip(connections.into_iter().cycle()) {
            let mut rng = Rng::new(flags.seed).fork(number);
            let lock_count = flags.keys;
            let options = OwnerOptions::session(REQUEST_TIMEOUT);
            let session =
                Session::open(connections, options, REQUEST_TIMEOUT, rng.next_u64()).await?;
            clients.push(async move || {
                let name = Name(key(WorkloadKind::Lock, rng.below(lock_count)));
                session
                    .acquire(vec![LockSpec::new(name.clone(), LockMode::X)], REQUEST_TIMEOUT)
                    .await?;
                session.release(name, None).await?;
                Ok("lock")
            });
        }
        return Ok(measure(clients, durations, &nodes.pids()).await?);
    }
    let connect = |seed| testbed::Connections::new(&nodes.topology, endpoints.clone(), seed);
    let connections: Vec<_> = seeds.map(connect).map(Connections::from).collect();
    let map = match &connections[0] {
        Connections::Shard(store) => Some(cluster::shard_map(store).await?),
        _ => None,
    };
    let workload = Rc::new(Workload::new(flags, map)?);
    let mut setup_tasks = JoinSet::new();
    for (number, connections) in client_numbers.zip(connections.iter().cycle()) {
        let workload = Rc::clone(&workload);
        let mut rng = Rng::new(flags.seed).fork(number);
        let mut client = Client::new(connections, rng.next_u64(), REQUEST_TIMEOUT);
        setup_tasks.spawn_local(async move {
            workload.prepare(&mut client, number).await?;
            Ok(async move || workload.request(&mut client, &mut rng).await.map_err(Into::into))
        });
    }
    let clients = setup_tasks.join_all().await.into_iter().collect::<Result<_, CliError>>()?;
    let report = measure(clients, durations, &nodes.pids()).await;
    if flags.addr.is_some() {
        delete_keys(&connections[0], flags.workload).await;
    }
    let mut report = report?;
    report["groups"] = workload.map.as_ref().map_or(1, |map| map.groups.len()).into();
    report["shards"] = workload.map.as_ref().map(|map| map.shards().count()).into();
    if flags.workload == WorkloadKind::Contended {
        report["read"] = value_name(&flags.read.unwrap_or(ReadMode::ForUpdate)).into();
        report["attempts_per_commit"] =
            (workload.attempts.get() as f64 / workload.commits.get() as f64).into();
    }
    Ok(report)
}

/// Deletes the keys of a workload from the user's store.
async fn delete_keys(connections: &Connections, kind: WorkloadKind) {
    let prefix = format!("{KEY_PREFIX}{}/", kind as u8);
    if connections.delete_prefix(prefix.into(), REQUEST_TIMEOUT).await.is_err() {
        eprintln!("cannot delete the benchmark's keys: run synod delete --prefix {KEY_PREFIX}");
    }
}

/// The request generator that all clients share.
struct Workload {
    flags: BenchFlags,
    value: Bytes,
    map: Option<ShardMap>,
    /// With `--cross`: for each group, the indexes of the keys that it owns.
    keys_by_group: Vec<Vec<u64>>,
    /// For `contended`: the cumulative weight of each key.
    cumulative_weights: Vec<f64>,
    /// For `contended`: the attempts that have begun, including those of the warm-up.
    attempts: Cell<u64>,
    /// The number of these attempts that have committed.
    commits: Cell<u64>,
}

/// Returns key `number`. Each workload has its own prefix, because `bank` needs numeric values.
fn key(kind: WorkloadKind, number: u64) -> Bytes {
    Bytes::from(format!("{KEY_PREFIX}{}/{number}", kind as u8))
}

impl Workload {
    fn new(flags: &BenchFlags, map: Option<ShardMap>) -> Result<Self, CliError> {
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        if let (Some(map), Some(cross)) = (&map, flags.cross) {
            for number in 0..flags.keys {
                let gid = map.owner(map.shard_of(&key(flags.workload, number)));
                by_group.entry(gid).or_default().push(number);
            }
            if cross > 0 && by_group.len() < 2 {
                return Err(CliError::new(Exit::Usage, "--cross needs keys in two groups or more"));
            }
        }
        let mut cumulative_weights = Vec::new();
        if flags.workload == WorkloadKind::Contended {
            for rank in 1..=flags.keys {
                cumulative_weights.push(
                    cumulative_weights.last().unwrap_or(&0.0) + (rank as f64).powf(-ZIPF_EXPONENT),
                );
            }
        }
        let value = vec![b'v'; flags.size as usize].into();
        let keys_by_group = by_group.into_values().collect();
        let (flags, (attempts, commits)) = (flags.clone(), Default::default());
        Ok(Self { flags, value, map, keys_by_group, cumulative_weights, attempts, commits })
    }

    /// Configures and connects a client. Writes its share of the keys if the workload reads them.
    async fn prepare(&self, client: &mut Client, client_number: u64) -> Result<(), CliError> {
        let BenchFlags { workload, keys, clients, commit, .. } = self.flags;
        if let (Client::Shard(client), Some(CommitProtocol::Classic)) = (&mut *client, commit) {
            client.ack_at = AckAt::DecisionLogged;
        }
        if matches!(workload, WorkloadKind::Get | WorkloadKind::Mixed) {
            for number in (client_number..keys).step_by(clients.into()) {
                client.put(key(workload, number), self.value.clone()).await?;
            }
        }
        client.get(key(workload, 0)).await.map(drop)
    }

    /// Sends one request and returns its kind.
    async fn request(&self, client: &mut Client, rng: &mut Rng) -> Result<&'static str, CliError> {
        let kind = self.flags.workload;
        let value = self.value.clone();
        if let Client::Shard(client) = client
            && kind.is_transactional()
        {
            return Box::pin(self.transaction(client, rng)).await;
        }
        let key = key(kind, rng.below(self.flags.keys));
        if kind == WorkloadKind::Append {
            client.append(key, value).await?;
            Ok("append")
        } else if kind == WorkloadKind::Get
            || (kind == WorkloadKind::Mixed && rng.chance(MIXED_GETS_PER_MILLE))
        {
            client.get(key).await?.ok_or_else(|| check_failed("a key is missing"))?;
            Ok("get")
        } else {
            client.put(key, value).await?;
            Ok("put")
        }
    }

    /// Runs a transaction on two keys and returns its kind: `one_group` or `cross_group`.
    async fn transaction(
        &self,
        client: &txn2pc::Client,
        rng: &mut Rng,
    ) -> Result<&'static str, CliError> {
        let keys = &self.pick_two_keys(rng).map(|number| key(self.flags.workload, number));
        if self.flags.workload == WorkloadKind::Contended {
            let update = |txn: txn2pc::Txn| async move {
                self.attempts.update(|count| count + 1);
                for key in keys {
                    match self.flags.read {
                        Some(ReadMode::Plain) => txn.get(key.clone()).await?,
                        _ => txn.get_for_update(key.clone()).await?,
                    };
                    txn.put(key.clone(), self.value.clone());
                }
                Ok(())
            };
            client.run(update).await?;
            self.commits.update(|count| count + 1);
        } else {
            let ops = [-1, 1].map(|delta| match self.flags.workload {
                WorkloadKind::Bank => Op::Add { delta, min: i64::MIN, max: i64::MAX },
                _ => Op::Put(self.value.clone()),
            });
            let ops = keys.iter().cloned().zip(ops).collect();
            client.txn(MiniTransaction { compares: Vec::new(), ops }).await?;
        }
        let owner = |key: &Bytes| self.map.as_ref().map(|map| map.owner(map.shard_of(key)));
        Ok(if owner(&keys[0]) == owner(&keys[1]) { "one_group" } else { "cross_group" })
    }

    /// Picks the indexes of a transaction's two keys.
    fn pick_two_keys(&self, rng: &mut Rng) -> [u64; 2] {
        // Only `contended` has weights: sample its Zipf distribution.
        if let Some(total) = self.cumulative_weights.last() {
            let points = [(); 2].map(|()| rng.next_u64() as f64 / u64::MAX as f64 * total);
            return points
                .map(|point| self.cumulative_weights.partition_point(|sum| *sum < point) as u64);
        }
        let Some(cross) = self.flags.cross else {
            return [(); 2].map(|()| rng.below(self.flags.keys));
        };
        let groups = self.keys_by_group.len() as u64;
        let first = rng.below(groups);
        let offset = if rng.below(100) < cross { 1 + rng.below(groups - 1) } else { 0 };
        [first, (first + offset) % groups].map(|group| {
            let keys = &self.keys_by_group[group as usize];
            keys[rng.below(keys.len() as u64) as usize]
        })
    }
}

/// Formats the report as text.
fn format_report(flags: &BenchFlags, report: &Value) -> String {
    let [rate, p50, p90, p99, max] = ["per_second", "p50_ms", "p90_ms", "p99_ms", "max_ms"]
        .map(|name| report[name].as_f64().unwrap_or_default());
    let [servers, client] = ["server_cpu_us_per_op", "client_cpu_us_per_op"]
        .map(|name| report[name].as_f64().map_or("unknown".into(), |us| format!("{us:.1} us")));
    let kind = value_name(&flags.workload);
    let BenchFlags { clients, size, .. } = flags;
    let errors = &report["errors"];
    format!(
        "{kind}: {rate:.0}/s with {clients} clients and {size}-byte values; p50 {p50:.2} ms, \
         p90 {p90:.2}, p99 {p99:.2}, max {max:.2}; {errors} errors\n\
         CPU time per operation: servers {servers}, client {client}"
    )
}

pub(crate) const HELP: &str = "\
Examples:
  synod bench                                    puts of 64 clients, on three temporary nodes
  synod bench put --store pb --clients 1         a primary and its backup
  synod bench lock --keys 1                      all clients compete for one lock
  synod bench txn --groups 4 --cross 10 --round-trip 2ms --commit classic -o json
  synod bench mixed --addr 127.0.0.1:7001 --size 4KiB --duration 30s";
