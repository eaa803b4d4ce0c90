//! `synod bench`: measures throughput, latency and CPU time of one workload.

mod flags;
mod workload;

use std::{num::NonZeroU64, path::Path, rc::Rc, time::Duration};

use lockmgr::{LockMode, LockSpec, LockerOptions, Name, Session};
use process_cluster::{Processes, REPLICAS, Topology, check_failed, cluster, measure};
use protocol::Rng;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{
    flags::StoreKind,
    local_cluster::{pass_or_fail, sharded_topology, supervise},
};
use crate::{
    error::{CliError, Exit},
    features::{Feature, unsupported},
    flags::{ClientFlags, Format, value_name},
    output,
    parts::Parts,
    service::Service,
    store::{self, Client, Connections, Need, StoreAddr},
};
pub(crate) use flags::BenchFlags;
use flags::{CommitProtocol, ReadMode, WorkloadKind};
use workload::{KEY_PREFIX, Workload, key, prefix};

/// The default number of clients that share a connection. A server allows this many requests in
/// flight on one connection.
const CLIENTS_PER_CONNECTION: u32 = 64;
/// The time limit for a request, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The default of `--groups`.
const DEFAULT_GROUPS: u32 = 3;
/// The highest `--zipf`. With it, the first key is drawn in 999 of 1,000 cases.
const MAX_ZIPF_EXPONENT: f64 = 10.0;
/// The highest `--keys` for transactions. The benchmark needs 16 bytes of memory for each key.
const MAX_TXN_KEYS: u64 = 10_000_000;

/// Runs the benchmark. Fails if any request does.
pub(crate) async fn run(flags: &BenchFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    parts.check_leader_lease(flags.leader_lease)?;
    let running = find_running(flags).await?;
    let store = match &running {
        Some(StoreAddr::Pb { .. }) => return Err(unsupported(Service::Pbservice, "bench --addr")),
        _ if flags.workload == WorkloadKind::Lock => flags.store,
        Some(StoreAddr::Shard { .. } | StoreAddr::Cluster { .. }) => Some(StoreKind::Shard),
        _ => flags.store,
    };
    let topology = topology(flags, store, parts)?;

    supervise(None, async |dir| {
        let store = match topology {
            Topology::Start(_) | Topology::Sharded(_) => StoreKind::Shard,
            _ => store.unwrap_or(StoreKind::Kv),
        };
        let mut report = run_workload(flags, topology, running, dir).await?;
        add_settings(&mut report, flags, store);

        let printed = output::print_line(if format == Format::Json {
            report.to_string()
        } else {
            format_report(flags, &report)
        });
        match report["first_error"].as_str() {
            Some(error) => Err(check_failed(format!("requests failed; the first: {error}")).into()),
            None => printed,
        }
    })
    .await
}

/// Adds the verdict and the settings of the run to its measurements.
fn add_settings(report: &mut Value, flags: &BenchFlags, store: StoreKind) {
    // The first four keys are shared with the reports of `demo`, `chaos` and `check`; the rest
    // repeat the flags.
    let fields = json!({
        "verdict": pass_or_fail(report["errors"] == 0),
        "seed": flags.seed,
        "checks": {},
        "max_unavailable_ms": report["max_ms"],
        "mix": value_name(&flags.workload),
        "clients": flags.clients(),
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
        "bandwidth": flags.bandwidth,
    });
    for (name, value) in fields.as_object().into_iter().flatten() {
        report[name] = value.clone();
    }
}

/// Returns the service at `--addr`, if that is set.
async fn find_running(flags: &BenchFlags) -> Result<Option<StoreAddr>, CliError> {
    if flags.addr.is_none() {
        return Ok(None);
    }
    let need = if flags.workload == WorkloadKind::Lock { Need::Locks } else { Need::Keys };
    let client = ClientFlags { addr: flags.addr.clone(), cluster: None, timeout: REQUEST_TIMEOUT };
    let store_addr = StoreAddr::find(&client, need).await?;
    if flags.workload.is_transactional() {
        store_addr.client(REQUEST_TIMEOUT)?.require(Feature::Transactions).await?;
    }
    Ok(Some(store_addr))
}

/// Returns the topology that the flags describe. Rejects flags that would have no effect.
fn topology(
    flags: &BenchFlags,
    store: Option<StoreKind>,
    parts: &Parts,
) -> Result<Topology, CliError> {
    let is_txn = flags.workload.is_transactional();
    let is_sharded =
        store == Some(StoreKind::Shard) || is_txn || flags.groups.is_some() || flags.colocated;
    let is_pb = store == Some(StoreKind::Pb);
    let is_lock = flags.workload == WorkloadKind::Lock;
    let can_cross = matches!(flags.workload, WorkloadKind::Txn | WorkloadKind::Bank);
    let mix = flags.txn_mix();
    let span = if mix.cross.is_some_and(|percent| percent > 0) { mix.span } else { 1 };

    let conflicts = [
        (is_pb && is_sharded, "a primary/backup store has no groups and no transactions"),
        (
            store == Some(StoreKind::Kv) && is_sharded,
            "--store kv has one group, and no transactions",
        ),
        (flags.size > datastore::MAX_VALUE as u64, "--size exceeds the largest value, 1MiB"),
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
        (
            flags.groups.is_some_and(|groups| span > groups as usize),
            "--cross needs two groups or more, and as many as --span",
        ),
        (
            flags.writes.is_some() && flags.workload != WorkloadKind::Txn,
            "--writes needs the workload txn",
        ),
        (span > mix.writes, "--writes must be at least --span"),
        (flags.zipf.is_some() && !is_txn, "--zipf needs a workload of transactions"),
        (!(0.0..=MAX_ZIPF_EXPONENT).contains(&mix.zipf), "--zipf must be from 0 to 10"),
        (is_txn && flags.keys > MAX_TXN_KEYS, "transactions take at most 10,000,000 --keys"),
        (flags.bandwidth == Some(0), "--bandwidth must be more than 0B"),
    ];
    if let Some((_, message)) = conflicts.iter().find(|(applies, _)| *applies) {
        return Err(CliError::new(Exit::Usage, message));
    }

    let groups = 1..=flags.groups.unwrap_or(DEFAULT_GROUPS);
    Ok(match store {
        Some(StoreKind::Pb) => Topology::PrimaryBackup { durable: !flags.in_memory },
        _ if is_lock => Topology::Locks,
        _ if flags.colocated => Topology::Sharded(vec![groups.collect()]),
        _ if flags.shards.is_some() => Topology::Sharded(groups.map(|gid| vec![gid]).collect()),
        _ if is_sharded => sharded_topology(REPLICAS * groups.count() as u16, parts),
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
    if !flags.round_trip.is_zero() || flags.bandwidth.is_some() {
        nodes.use_proxy(flags.round_trip, flags.bandwidth.and_then(NonZeroU64::new))?;
    }
    if flags.addr.is_none() {
        cluster::start(&mut nodes, flags.groups.unwrap_or(DEFAULT_GROUPS), flags.shards).await?;
    }

    if flags.workload == WorkloadKind::Lock {
        let service = running.unwrap_or_else(|| StoreAddr::Locks {
            peers: nodes.endpoints(),
            identity: net::Identity::client(),
        });
        measure_locks(flags, &service, &nodes).await
    } else {
        measure_store(flags, running.as_ref(), &nodes).await
    }
}

/// Returns a seed for each connection. The clients take the connections in turn.
fn connection_seeds(flags: &BenchFlags) -> impl Iterator<Item = u64> {
    let count =
        flags.connections.map_or(flags.clients().div_ceil(CLIENTS_PER_CONNECTION), u32::from);
    (0..count.max(1)).map(|number| flags.seed ^ u64::from(number))
}

/// Measures clients that acquire and release locks at `service`.
async fn measure_locks(
    flags: &BenchFlags,
    service: &StoreAddr,
    nodes: &Processes,
) -> Result<Value, CliError> {
    let connections: Vec<_> =
        connection_seeds(flags).map(|seed| service.connect_locks(seed)).collect();

    let mut clients = Vec::new();
    let client_numbers = 0..u64::from(flags.clients());
    for (number, connections) in client_numbers.zip(connections.into_iter().cycle()) {
        let mut rng = Rng::new(flags.seed).fork(number);
        let lock_count = flags.keys;
        let options = LockerOptions::session(REQUEST_TIMEOUT);
        let session = Session::open(connections, options, REQUEST_TIMEOUT, rng.next_u64()).await?;
        clients.push(async move || {
            let name = Name(key(WorkloadKind::Lock, rng.below(lock_count)));
            let lock = LockSpec::new(name.clone(), LockMode::X);
            session.acquire(vec![lock], REQUEST_TIMEOUT).await?;
            session.release(name, None).await?;
            Ok("lock")
        });
    }
    measure_with_load(clients, flags, nodes).await
}

/// Measures the clients of the `running` store or, without one, of the store on `nodes`.
async fn measure_store(
    flags: &BenchFlags,
    running: Option<&StoreAddr>,
    nodes: &Processes,
) -> Result<Value, CliError> {
    let mut connections = Vec::new();
    for seed in connection_seeds(flags) {
        connections.push(match running {
            Some(store) => store.connect(seed)?,
            None => {
                process_cluster::Connections::new(&nodes.topology, nodes.endpoints(), seed).into()
            }
        });
    }
    let map = match &connections[0] {
        Connections::Shard(store) => Some(cluster::shard_map(store.shardkv()).await?),
        _ => None,
    };
    let workload = Rc::new(Workload::new(flags, map)?);

    // The clients prepare concurrently. Each task returns a function that sends one request.
    let mut setup_tasks = JoinSet::new();
    let client_numbers = 0..u64::from(flags.clients());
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

    // The user's store is cleaned up even if the measurement fails.
    let measured = measure_with_load(clients, flags, nodes).await;
    if let Some(store_addr) = running {
        delete_keys(store_addr, flags.workload).await;
    }

    let mut report = measured?;
    report["groups"] = workload.map.as_ref().map_or(1, |map| map.groups.len()).into();
    report["shards"] = workload.map.as_ref().map(|map| map.shards().count()).into();
    if flags.workload == WorkloadKind::Contended {
        report["read"] = value_name(&flags.read.unwrap_or(ReadMode::ForUpdate)).into();
        report["attempts_per_commit"] = workload.attempts_per_commit().into();
    }
    Ok(report)
}

/// Measures the clients, and adds how busy the machine's CPUs and the nodes' links were.
async fn measure_with_load(
    clients: Vec<impl AsyncFnMut() -> Result<&'static str, process_cluster::Error> + 'static>,
    flags: &BenchFlags,
    nodes: &Processes,
) -> Result<Value, CliError> {
    let busiest_link = async {
        tokio::time::sleep(flags.warmup).await;
        let started = std::time::Instant::now();
        let before = nodes.sending_times();
        tokio::time::sleep(flags.duration).await;
        let after = nodes.sending_times();
        let longest = after
            .into_iter()
            .map(|(node, time)| time - before.get(&node).copied().unwrap_or_default())
            .max();
        longest.map(|time| time.div_duration_f64(started.elapsed()))
    };
    let pids = nodes.pids();
    let (report, busiest_link) =
        tokio::join!(measure(clients, (flags.warmup, flags.duration), &pids), busiest_link);

    let mut report = report?;
    let [rate, servers, client] = ["per_second", "server_cpu_us_per_op", "client_cpu_us_per_op"]
        .map(|name| report[name].as_f64().unwrap_or_default());
    let cores = std::thread::available_parallelism()?.get() as f64;
    report["cpu_percent"] = (100.0 * rate * (servers + client) / 1e6 / cores).into();
    report["busiest_link_percent"] = busiest_link.map(|share| 100.0 * share).into();
    Ok(report)
}

/// Deletes the keys of a workload from the user's store.
async fn delete_keys(store_addr: &StoreAddr, kind: WorkloadKind) {
    match store::delete_prefix(store_addr, prefix(kind).into(), REQUEST_TIMEOUT).await {
        Ok(_) => {}
        Err(error) if error.exit == Exit::Usage => {
            eprintln!("the benchmark's keys stay, because {error}");
        }
        Err(_) => {
            eprintln!("cannot delete the benchmark's keys: run synod delete --prefix {KEY_PREFIX}");
        }
    }
}

/// Formats the report as text.
fn format_report(flags: &BenchFlags, report: &Value) -> String {
    let [rate, p50, p90, p99, max] = ["per_second", "p50_ms", "p90_ms", "p99_ms", "max_ms"]
        .map(|name| report[name].as_f64().unwrap_or_default());
    let [servers, client] = ["server_cpu_us_per_op", "client_cpu_us_per_op"]
        .map(|name| report[name].as_f64().map_or("unknown".into(), |us| format!("{us:.1} us")));
    let kind = value_name(&flags.workload);
    let clients = flags.clients();
    let size = flags.size;
    let load = report["busiest_link_percent"].as_f64().map_or(String::new(), |link| {
        let cpu = report["cpu_percent"].as_f64().unwrap_or_default();
        format!("\nin use: {link:.0} % of the busiest link, {cpu:.0} % of this machine's CPUs")
    });
    let errors = &report["errors"];
    format!(
        "{kind}: {rate:.0}/s with {clients} clients and {size}-byte values; p50 {p50:.2} ms, \
         p90 {p90:.2}, p99 {p99:.2}, max {max:.2}; {errors} errors\n\
         CPU time per operation: servers {servers}, client {client}{load}"
    )
}

pub(crate) const HELP: &str = "\
Examples:
  synod bench                                    puts of 64 clients, on three temporary nodes
  synod bench put --store pb --clients 1         a primary and its backup
  synod bench lock --keys 1                      all clients compete for one lock
  synod bench txn --groups 4 --cross 10 --round-trip 2ms --commit classic -o json
  synod bench mixed --addr 127.0.0.1:7001 --size 4KiB --duration 30s";
