//! `redis-benchmark` against the Redis ports of three nodes, or against one `redis-server`.

use std::{net::SocketAddr, path::Path, process::Command, thread};

use anyhow::{Context, Result, bail, ensure};
use peers::{flag, servers};
use process_cluster::ProcessCluster;
use serde_json::{Value, json};

/// A rate limit with a fixed window.
const SCRIPT: &str = "local n = redis.call('incr', KEYS[1]) \
    if n == 1 then redis.call('expire', KEYS[1], 600) end return n";
/// The requests of the first run, whose rate sizes the next. `redis-benchmark` takes no duration.
const FIRST_REQUESTS: f64 = 5000.0;
/// The random writes for each key before gets are measured. They miss 2 % of the keys.
const FILL_FACTOR: f64 = 4.0;

pub(crate) fn measure_port(cluster: &ProcessCluster) -> Result<Value> {
    let announced = |node| {
        let log = cluster.nodes.log(node);
        let (_, rest) = log.rsplit_once("Redis is at redis://")?;
        rest.lines().next()?.parse().ok()
    };
    let addrs: Option<Vec<_>> = cluster.nodes.running().into_iter().map(announced).collect();
    measure(&addrs.context("a node has no Redis port")?)
}

pub(crate) async fn measure_server(dir: &Path) -> Result<Value> {
    // A rewrite's child process would outlive the server.
    let options =
        ["--appendonly", "yes", "--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"];
    let (mut server, addr) = peers::start_redis(dir, &options).await?;
    let report = measure(&[addr; servers::NODES]);
    server.kill(0)?;
    let version = servers::version(Command::new("redis-server")).unwrap_or_default();
    let mut report = report?;
    report["version"] = format!("Redis {}", version.trim_start_matches("v=")).into();
    Ok(report)
}

fn measure(addrs: &[SocketAddr]) -> Result<Value> {
    let addrs = addrs.get(..flag("--nodes")?).filter(|addrs| !addrs.is_empty());
    let addrs = addrs.context("--nodes takes 1 to 3")?;
    let pipeline = flag("--pipeline")?;

    let key = "key:__rand_int__";
    let value = "v".repeat(peers::size()?);
    let put = vec!["set", key, &value];
    let command = match &flag::<String>("--workload")?[..] {
        "put" => put,
        "get" => {
            run(addrs, &put, 16, FILL_FACTOR * flag::<f64>("--keys")?)?;
            vec!["get", key]
        }
        "incr" => vec!["incr", key],
        "script" => vec!["eval", SCRIPT, "1", key],
        _ => bail!("the workloads of Redis are put, get, incr and script"),
    };

    let mut rate = run(addrs, &command, pipeline, FIRST_REQUESTS)?;
    for name in ["--warmup", "--duration"] {
        rate = run(addrs, &command, pipeline, rate * peers::duration(name)?.as_secs_f64())?;
    }
    Ok(json!({ "per_second": rate }))
}

/// Divides the clients and `requests` among `addrs`, and returns the rate until the last reply.
/// `redis-benchmark` fails at the first error.
fn run(addrs: &[SocketAddr], command: &[&str], pipeline: usize, requests: f64) -> Result<f64> {
    let clients = flag::<usize>("--clients")?;
    let requests = requests as usize;
    ensure!(clients >= addrs.len(), "each node needs a client");
    let numbers = [
        ("-c", clients / addrs.len()),
        ("-n", requests.div_ceil(addrs.len())),
        ("-r", flag("--keys")?),
        ("-P", pipeline),
    ];

    let rate = |addr: &SocketAddr| -> Result<f64> {
        let mut program = Command::new("redis-benchmark");
        program.args(["--csv", "-h", &addr.ip().to_string(), "-p", &addr.port().to_string()]);
        program
            .args(numbers.iter().flat_map(|(name, number)| [name.to_string(), number.to_string()]));
        let table = servers::stdout(program.args(command))?;
        let rate = table.lines().last().and_then(|row| row.split("\",\"").nth(1)?.parse().ok());
        rate.with_context(|| format!("redis-benchmark has printed no rate: {table}"))
    };

    let slowest = thread::scope(|scope| {
        let threads: Vec<_> = addrs.iter().map(|addr| scope.spawn(|| rate(addr))).collect();
        let mut rates = threads.into_iter().map(|thread| thread.join().expect("it does not panic"));
        rates.try_fold(f64::MAX, |min, rate| rate.map(|rate| rate.min(min)))
    })?;
    Ok(slowest * addrs.len() as f64)
}
