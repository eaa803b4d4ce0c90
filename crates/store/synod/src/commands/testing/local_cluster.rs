//! The parts that `demo`, `chaos` and `bench` share: a directory, signals, and the printed verdict.

use std::{collections::BTreeMap, path::Path, pin::Pin};

use anyhow::Context;
use history_checker::Completion;
use process_cluster::{
    BankCounts, Check, Latencies, ProcessCluster, REPLICAS, RunOptions, RunReport, Topology,
    Workload, longest_outage,
};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::{
    flags::{ProcessClusterFlags, StoreKind},
    history_page::{self, CHECK_TIMEOUT},
};
use crate::{
    color::{Color, colorize},
    data_dir,
    error::{CliError, Exit},
    flags::Format,
    output,
    output_file::OutputFile,
    parts::Parts,
};

/// Runs `work` in a `LocalSet` with a directory for its nodes, until it ends or a signal arrives.
///
/// Without `dir` the directory is temporary, and is kept only if `work` fails.
pub async fn supervise(
    dir: Option<&Path>,
    work: impl AsyncFnOnce(&Path) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;

    let mut temporary = None;
    let dir = match dir {
        Some(dir) => dir.to_owned(),
        None => temporary.insert(tempfile::TempDir::with_prefix("synod-")?).path().to_owned(),
    };
    if !data_dir::exists(&dir)? {
        std::fs::create_dir_all(&dir).context(format!("cannot create {}", dir.display()))?;
    }
    let has_files = || dir.read_dir().is_ok_and(|mut files| files.next().is_some());
    if has_files() {
        let message = format!("{} is not empty: choose another directory", dir.display());
        return Err(CliError::new(Exit::Environment, message));
    }

    let work: Pin<Box<dyn Future<Output = _>>> = Box::pin(work(&dir));
    let local = tokio::task::LocalSet::new();
    let interrupted = |exit| Err(CliError::new(exit, "interrupted"));
    let result = tokio::select! {
        // Ctrl-C also stops the nodes. Check signals first, so that this is not reported as a
        // crash.
        biased;
        _ = interrupt.recv() => return interrupted(Exit::Interrupted),
        _ = terminate.recv() => return interrupted(Exit::Terminated),
        _ = hangup.recv() => return interrupted(Exit::HungUp),
        result = local.run_until(work) => result,
    };

    if result.as_ref().is_err_and(|error| error.exit != Exit::Ok) && has_files() {
        if let Some(temporary) = temporary {
            let _path = temporary.keep();
        }
        eprintln!("the nodes' logs and data are in {}", dir.display());
    }
    result
}

/// Returns the topology of a sharded store on this many `nodes`, which form a group for every three.
///
/// These are nodes of `synod start`, where those left over are spares. `start` does not run on other
/// parts, so there each node runs `serve`, and the shardmaster has three further nodes.
pub(crate) fn sharded_topology(nodes: u16, parts: &Parts) -> Topology {
    if parts.are_built_in() {
        return Topology::Start(nodes);
    }
    let groups = 1..=u32::from(nodes / REPLICAS);
    Topology::Sharded(groups.map(|gid| vec![gid]).collect())
}

/// Configures the cluster of `demo` or `chaos` in `dir`, without starting it. Only a sharded store
/// uses the topology `sharded`.
pub(crate) fn new_cluster(
    store: StoreKind,
    sharded: Topology,
    flags: &ProcessClusterFlags,
    dir: &Path,
    can_partition: bool,
) -> Result<ProcessCluster, CliError> {
    let topology = match store {
        StoreKind::Kv => Topology::Kv,
        StoreKind::Pb => Topology::PrimaryBackup { durable: true },
        StoreKind::Shard => sharded,
    };
    let ProcessClusterFlags { clients, seed, max_outage, .. } = *flags;
    Ok(ProcessCluster::new(topology, RunOptions { clients, seed, max_outage, can_partition }, dir)?)
}

/// Writes the history and its page, and prints the verdict of `demo` or `chaos`.
pub(crate) struct Reporter<'a> {
    flags: &'a ProcessClusterFlags,
    format: Format,
    history: Option<OutputFile>,
    html: Option<OutputFile>,
}

impl<'a> Reporter<'a> {
    /// Opens the output files. Call it before the run, so that a wrong path fails at once.
    pub(crate) fn new(flags: &'a ProcessClusterFlags, format: Format) -> Result<Self, CliError> {
        let history = flags.history.as_deref().map(OutputFile::open_beside_verdict).transpose()?;
        Ok(Self { flags, format, history, html: flags.html.open()? })
    }

    /// Stops the clients, runs all checks and prints the verdict. Fails if a check does. `command`
    /// repeats the run, once the clients and the seed are added.
    pub(crate) async fn finish(
        &self,
        cluster: &mut ProcessCluster,
        workload: Workload,
        command: &str,
    ) -> Result<(), CliError> {
        let report = cluster.finish(workload).await?;
        let seed = cluster.seed;
        let command = format!("{command} --clients {} --seed {seed}", self.flags.clients);
        for Check { name, result, .. } in &report.checks {
            if let Err(error) = result {
                eprintln!("{name}: {error}");
            }
        }

        if let Some(file) = &self.history {
            file.write(|output| {
                cluster.recorder.save(output, seed, &command).map_err(std::io::Error::other)
            })?;
        }
        if let Some(file) = &self.html {
            let history = cluster.recorder.history(seed, &command);
            // On another thread, so that signals are still handled.
            let check = tokio::task::spawn_blocking(move || {
                (history_checker::check(&history.operations, CHECK_TIMEOUT), history)
            });
            let (checked, history) =
                check.await.context("cannot check the history for its page")?;
            history_page::write(file, &history, &checked)?;
        }
        self.print_verdict(cluster, &report, &command)
    }

    /// Prints the results of the checks and the statistics of the run. Fails if a check has failed.
    fn print_verdict(
        &self,
        cluster: &ProcessCluster,
        report: &RunReport,
        command: &str,
    ) -> Result<(), CliError> {
        let has_passed = report.checks.iter().all(|check| check.result.is_ok());
        let operations = cluster.recorder.operations();
        let period = &report.period;
        let summary = Summary {
            command,
            has_passed,
            ops: operations.len(),
            unknown: operations.iter().filter(|op| op.outcome == Completion::Unknown).count(),
            outage_ms: longest_outage(&operations, period.end, &[]).as_secs_f64() * 1e3,
            seconds: (period.end - period.start) as f64 / 1e9,
        };

        let text = if self.format == Format::Json {
            self.verdict_as_json(cluster, report, &summary).to_string()
        } else {
            self.verdict_as_text(cluster, report, &summary)
        };
        let printed = output::print_line(text);
        if has_passed { printed } else { Err(CliError::silent(Exit::CheckFailed)) }
    }

    fn verdict_as_json(
        &self,
        cluster: &ProcessCluster,
        report: &RunReport,
        summary: &Summary<'_>,
    ) -> serde_json::Value {
        let checks: BTreeMap<_, _> = report
            .checks
            .iter()
            .map(|check| (check.name, pass_or_fail(check.result.is_ok())))
            .collect();
        let is_dir_kept = self.flags.dir.is_some() || !summary.has_passed;
        json!({
            "verdict": pass_or_fail(summary.has_passed),
            "seed": cluster.seed,
            "ops": summary.ops,
            "unknown": summary.unknown,
            "max_unavailable_ms": summary.outage_ms,
            "checks": checks,
            "seconds": summary.seconds,
            "clients": self.flags.clients,
            "kills": report.kills,
            "leader_kills": report.leader_kills,
            "failover_ms": quantiles(&report.failovers),
            "changes": report.changes,
            "interruption_ms": quantiles(&report.interruptions),
            "transfers": report.bank_counts.map(|counts| counts.transfers),
            "interactive_transfers": report.bank_counts.map(|counts| counts.interactive_transfers),
            "audits": report.bank_counts.map(|counts| counts.audits),
            "moves": cluster.moves,
            "repeat": summary.command,
            "dir": is_dir_kept.then(|| cluster.nodes.dir.to_string_lossy()),
        })
    }

    fn verdict_as_text(
        &self,
        cluster: &ProcessCluster,
        report: &RunReport,
        summary: &Summary<'_>,
    ) -> String {
        let mut lines = Vec::new();
        for Check { name, property, result } in &report.checks {
            let name = name.replace('_', " ");
            let result = colored_verdict(result.is_ok());
            lines.push(format!("  {name:<16}{result}  {property}"));
        }
        if let Some(BankCounts { transfers, audits, .. }) = report.bank_counts {
            lines.push(format!("  {transfers} transfers between accounts, {audits} audits"));
        }
        lines.extend(describe_faults(report));

        let Summary { command, has_passed, ops, unknown, outage_ms, seconds } = *summary;
        let clients = self.flags.clients;
        let seed = cluster.seed;
        lines.push(format!("  to repeat: {command}"));
        lines.push(format!(
            "{}: {ops} operations of {clients} clients in {seconds:.1} s, {unknown} unknown, \
             never unavailable for more than {outage_ms:.0} ms (seed {seed})",
            colored_verdict(has_passed)
        ));
        lines.join("\n")
    }
}

/// What both forms of the verdict say about a run.
struct Summary<'a> {
    /// The command line that repeats the run.
    command: &'a str,
    has_passed: bool,
    ops: usize,
    /// The number of operations whose outcome is unknown.
    unknown: usize,
    /// The length of the longest outage.
    outage_ms: f64,
    seconds: f64,
}

fn quantiles(times: &Latencies) -> serde_json::Value {
    json!({
        "p50": times.quantile_ms(0.5),
        "p99": times.quantile_ms(0.99),
        "max": times.quantile_ms(1.0),
    })
}

fn describe_faults(report: &RunReport) -> Vec<String> {
    let RunReport { kills, leader_kills, failovers, changes, interruptions, .. } = report;
    let times = match (failovers.quantile_ms(0.5), failovers.quantile_ms(1.0)) {
        (Some(p50), Some(max)) => format!(": p50 {p50:.0} ms, max {max:.0} ms"),
        _ => String::new(),
    };
    let mut lines = vec![format!("  kills: {kills}; failovers: {leader_kills}{times}")];
    if let Some((p50, p99)) = interruptions.quantile_ms(0.5).zip(interruptions.quantile_ms(0.99)) {
        let times = format!("p50 {p50:.0} ms, p99 {p99:.0} ms");
        lines.push(format!("  replacements: {changes}; interruptions: {times}"));
    }
    lines
}

pub(crate) fn pass_or_fail(has_passed: bool) -> &'static str {
    if has_passed { "pass" } else { "fail" }
}

fn colored_verdict(has_passed: bool) -> String {
    let color = if has_passed { Color::Green } else { Color::Red };
    colorize(&std::io::stdout(), color, pass_or_fail(has_passed))
}
