//! The parts that the programs in this package share: flags, servers and their directory.
//!
//! Each program makes one measurement and prints it as a JSON object. `cargo xtask bench` passes
//! all flags, repeats the measurement and builds the table.

pub mod servers;

use std::{str::FromStr, time::Duration};

use anyhow::{Context, Result};

/// Parses the value of a required flag.
pub fn flag<T: FromStr>(name: &str) -> Result<T> {
    let value = std::env::args().skip_while(|word| word != name).nth(1);
    value
        .and_then(|value| value.parse().ok())
        .with_context(|| format!("{name} needs a valid value"))
}

/// Parses a duration with a unit, such as `1.5s`.
pub fn duration(name: &str) -> Result<Duration> {
    flag::<humantime::Duration>(name).map(Into::into)
}

/// Parses `--size`, such as `256B`, and returns it in bytes.
pub fn size() -> Result<usize> {
    Ok(flag::<bytesize::ByteSize>("--size")?.0.try_into()?)
}

/// Runs a measurement with a temporary directory, and prints its report. A signal cancels it.
#[cfg(feature = "stack")]
#[tokio::main(flavor = "current_thread")]
pub async fn run(
    measure: impl AsyncFnOnce(&std::path::Path) -> Result<serde_json::Value>,
) -> Result<()> {
    let measuring = synod::supervise(None, async |dir| {
        let report = measure(dir)
            .await
            .map_err(|error| process_cluster::check_failed(format!("{error:#}")))?;
        // More failures than this share of the successes invalidate a measurement.
        if report["errors"].as_f64() > report["ops"].as_f64().map(|ops| ops * 0.01) {
            return Err(process_cluster::check_failed(&report["first_error"]).into());
        }
        println!("{report}");
        Ok(())
    });
    Ok(measuring.await?)
}

/// Configures a cluster of the binary at `--synod`. Starts no node.
#[cfg(feature = "stack")]
pub fn new_cluster(
    topology: process_cluster::Topology,
    dir: &std::path::Path,
) -> Result<process_cluster::ProcessCluster> {
    // The programs bring their own clients, and run no checks of `process_cluster`.
    let clients = 0;
    let max_outage = Duration::MAX;
    let options =
        process_cluster::RunOptions { clients, seed: None, max_outage, can_partition: false };
    let mut cluster = process_cluster::ProcessCluster::new(topology, options, dir)?;
    cluster.nodes = cluster.nodes.with_program(&flag::<std::path::PathBuf>("--synod")?);
    Ok(cluster)
}

/// Starts a `redis-server` that takes no snapshots. [Kill](servers::Servers::kill) it afterwards: it has
/// no handler for SIGQUIT, which a shell's background job ignores.
#[cfg(feature = "stack")]
pub async fn start_redis(
    dir: &std::path::Path,
    options: &[&str],
) -> Result<(servers::Servers, std::net::SocketAddr)> {
    let addr = std::net::SocketAddr::from(([127, 0, 0, 1], servers::free_ports(1)?[0]));
    let mut command = std::process::Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &addr.port().to_string(), "--save", ""]);
    let mut server = servers::Servers::default();
    server
        .start(command.args(options).current_dir(dir), &dir.join("redis.log"))
        .context("cannot run redis-server: install it (Debian: redis-server)")?;
    let connect = async || std::net::TcpStream::connect(addr).ok();
    process_cluster::cluster::wait_for("redis-server", connect).await?;
    Ok((server, addr))
}
