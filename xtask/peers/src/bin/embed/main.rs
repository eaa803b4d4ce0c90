//! A job queue on `paxosrsm` or on ezraft, and the failover of `paxosrsm` or of `paxos::server`.
//!
//! A measurement starts this program three more times, with `--node`, as the servers.

mod failover;
mod group;
mod load;
mod on_ezraft;
mod on_paxos;
mod on_paxosrsm;
mod queue;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, bail};
use peers::flag;
use serde_json::{Value, json};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::LocalSet,
};

fn main() -> Result<()> {
    let side: String = flag("--side")?;
    let is_failover = flag::<String>("--workload")? == "failover";
    match flag("--node") {
        Ok(node) => serve(&side, is_failover, node),
        Err(_) => run(measure(&side, is_failover)),
    }
}

/// Runs one server on tokio's default runtime, which has a thread for each core.
#[tokio::main]
async fn serve(side: &str, is_failover: bool, node: usize) -> Result<()> {
    let addrs: Vec<_> = flag::<String>("--addrs")?.split(',').map(String::from).collect();
    let dir: PathBuf = flag("--data")?;
    let serving = async {
        match side {
            "paxos" => on_paxos::serve(node, &addrs, &dir).await,
            "paxosrsm" => on_paxosrsm::serve(node, &addrs, &dir, is_failover).await,
            "ezraft" => on_ezraft::serve(node, &addrs, ezraft::FileStorage::new(dir).await?).await,
            _ => on_ezraft::serve(node, &addrs, on_ezraft::Memory::default()).await,
        }
    };
    // `Servers` ends a process with SIGQUIT, which would otherwise dump its core.
    let mut quit = signal(SignalKind::quit())?;
    tokio::select! {
        result = serving => result,
        _ = quit.recv() => std::process::exit(0),
    }
}

/// Runs a measurement and prints its report. A signal cancels it, which ends its servers.
#[tokio::main(flavor = "current_thread")]
async fn run(measuring: impl Future<Output = Result<Value>>) -> Result<()> {
    let tasks = LocalSet::new();
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        report = tasks.run_until(measuring) => println!("{}", report?),
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
    Ok(())
}

async fn measure(side: &str, is_failover: bool) -> Result<Value> {
    match (side, is_failover) {
        ("paxos", true) => failover::measure(failover::last_writer).await,
        ("paxosrsm", true) => failover::measure(on_paxosrsm::leader).await,
        ("paxosrsm", false) => load::measure(on_paxosrsm::connect).await,
        ("ezraft" | "ezraft-memory", false) => load::measure(on_ezraft::connect).await,
        _ => bail!("--side {side} does not run this workload"),
    }
}

/// Returns the count and the quantiles of `samples`.
fn distribution(mut samples: Vec<Duration>) -> Value {
    samples.sort_unstable();
    let [min, p50, p99, max] = [0, 50, 99, 100].map(|percent| {
        let sample = samples.get(samples.len() * percent / 100).or(samples.last());
        sample.map(|sample| sample.as_secs_f64() * 1e3)
    });
    json!({ "events": samples.len(), "min_ms": min, "p50_ms": p50, "p99_ms": p99, "max_ms": max })
}
