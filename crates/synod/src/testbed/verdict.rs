//! The checks at the end of a run, and their report.

use std::{collections::BTreeMap, ops::Range, rc::Rc, time::Duration};

use histcheck::{Completion, Operation, Verdict};
use serde_json::json;

use super::{
    Recorder, RecordingClient, Testbed, Workload, check_failed,
    cluster::{self, TIMEOUT},
    measure::Latencies,
    workload::{PRIVATE_PREFIX, SHARED_KEYS, private_key, shared_key},
};
use crate::{
    error::{CliError, Exit},
    flags::Format,
    output::{self, Color},
    store::Connections,
};

/// The name of a check, the property that it checks, and its result.
pub type Check = (&'static str, &'static str, Result<(), CliError>);

/// Reads every key of a stopped [`Workload`], and checks the history and the replicas.
pub async fn run_checks(
    recorder: &Rc<Recorder>,
    connections: &Connections,
    clients: u64,
) -> Vec<Check> {
    let durable = check_durable(recorder, connections, clients).await;
    let equal = cluster::check_replicas_equal(connections).await;
    let mut checks = vec![
        (
            "linearizable",
            "the operations have a valid real-time order",
            check_linearizable(recorder).await,
        ),
        ("durable", "every acknowledged write was applied exactly once", durable),
        ("replicas_equal", "all replicas hold the same state", equal),
    ];
    if let Connections::Shard(store) = connections {
        let result = cluster::check_one_owner(store).await;
        checks.push(("one_owner", "every shard is served by one group", result));
    }
    checks
}

/// Checks that each acknowledged append to a client's private key appears exactly once. The
/// linearizability check covers their order.
async fn check_durable(
    recorder: &Rc<Recorder>,
    connections: &Connections,
    clients: u64,
) -> Result<(), CliError> {
    let seed = 0xFEED;
    let mut reader = RecordingClient::new(recorder, connections, seed);
    let mut read = async |key: &[u8]| {
        reader
            .get_with_retries(key, TIMEOUT)
            .await
            .ok_or_else(|| check_failed("the final reads timed out"))
    };
    // These reads enter the history, so the linearizability check also sees the final values.
    for key in (0..SHARED_KEYS).map(shared_key) {
        read(&key).await?;
    }
    let mut appends_by_key: BTreeMap<_, _> =
        (0..clients).map(|client| (private_key(client, 0), Vec::new())).collect();
    for (index, operation) in recorder.operations().iter().enumerate() {
        if let Some(key) = operation.key().filter(|key| key.starts_with(PRIVATE_PREFIX.as_bytes()))
        {
            appends_by_key.entry(key.to_vec()).or_default().push(index);
        }
    }
    for (key, indexes) in appends_by_key {
        let value = read(&key).await?.unwrap_or_default();
        let operations = recorder.operations();
        let appends: Vec<_> = indexes.into_iter().map(|index| &operations[index]).collect();
        histcheck::exactly_once::check_appends(&value, b';', &appends).map_err(check_failed)?;
    }
    Ok(())
}

async fn check_linearizable(recorder: &Recorder) -> Result<(), CliError> {
    let operations = recorder.operations().clone();
    // On another thread, so that signals are still handled.
    let search = tokio::task::spawn_blocking(move || histcheck::check(&operations, TIMEOUT));
    let report = search.await.map_err(check_failed)?;
    match &report.verdict {
        Verdict::Illegal(violation) => Err(check_failed(violation)),
        Verdict::Unknown(_) => Err(check_failed("the checker timed out")),
        Verdict::Ok if report.is_vacuous() => Err(check_failed("the history has nothing to check")),
        Verdict::Ok => Ok(()),
    }
}

/// Returns the longest time from a request until its key was next served, or until `end` if it
/// never was. Time within the `excused` periods, which must not overlap, does not count.
///
/// Each key is judged alone, so that the replies of other groups cannot hide an outage.
#[must_use]
pub fn longest_outage(operations: &[Operation], end: u64, excused: &[Range<u64>]) -> Duration {
    let mut acks = BTreeMap::<_, Vec<u64>>::new();
    for operation in operations.iter().filter(|op| matches!(op.outcome, Completion::Ok(_))) {
        acks.entry(operation.key()).or_default().extend(operation.return_time);
    }
    acks.values_mut().for_each(|times| times.sort_unstable());
    let requests = operations.iter().filter(|op| op.key().is_some() && op.call_time < end);
    let outages = requests.map(|request| {
        let from = request.call_time;
        let times = acks.get(&request.key()).map_or(&[][..], Vec::as_slice);
        let until = *times.get(times.partition_point(|time| *time < from)).unwrap_or(&end);
        let overlap =
            |period: &Range<u64>| period.end.min(until).saturating_sub(period.start.max(from));
        until - from - excused.iter().map(overlap).sum::<u64>()
    });
    Duration::from_nanos(outages.max().unwrap_or_default())
}

impl Testbed {
    fn check_available(&self) -> Check {
        let now = self.recorder.now();
        let outage = longest_outage(&self.recorder.operations(), now, &self.expected_outages);
        let result = match outage <= self.flags.max_outage {
            true => Ok(()),
            false => Err(check_failed(format!("a key was unavailable for {outage:.1?}"))),
        };
        ("available", "no tolerable fault caused a long outage", result)
    }

    /// Stops the clients, runs all checks and prints the verdict. Fails if a check does.
    pub(crate) async fn finish(
        &mut self,
        workload: Workload,
        command: &str,
        format: Format,
    ) -> Result<(), CliError> {
        let recorder = &self.recorder;
        let seed = self.seed;
        let clients = self.flags.clients;
        let command = format!("synod {command} --clients {clients} --seed {seed}");
        let period = workload.stop().await;
        let available = self.check_available();
        recorder.log("the clients have stopped; checking");
        cluster::wait_until_up(&mut self.nodes).await?;
        let bank_checks = match &mut self.bank {
            Some(bank) => bank.stop_and_check().await,
            None => Vec::new(),
        };
        let mut checks = run_checks(recorder, &self.connections, clients.into()).await;
        checks.extend(bank_checks);
        checks.push(available);
        for (name, _, result) in &checks {
            if let Err(error) = result {
                eprintln!("{name}: {error}");
            }
        }
        if let Some(file) = &self.history {
            file.write(|output| {
                recorder.save(output, seed, &command).map_err(std::io::Error::other)
            })?;
        }
        self.print_verdict(&checks, &period, &command, format)
    }

    /// Prints the results of the checks and the statistics of the run. Fails if a check has failed.
    fn print_verdict(
        &self,
        checks: &[Check],
        period: &Range<u64>,
        command: &str,
        format: Format,
    ) -> Result<(), CliError> {
        let recorder = &self.recorder;
        let seed = self.seed;
        let clients = self.flags.clients;
        let has_passed = checks.iter().all(|(_, _, result)| result.is_ok());
        let [transfers, interactive, audits] =
            self.bank.as_ref().map_or([None; 3], |bank| bank.counts().map(Some));
        let operations = recorder.operations();
        let unknown = operations.iter().filter(|op| op.outcome == Completion::Unknown).count();
        let outage_ms = longest_outage(&operations, period.end, &[]).as_secs_f64() * 1e3;
        let ops = operations.len();
        let seconds = (period.end - period.start) as f64 / 1e9;
        let kills = self.kills;
        let leader_kills = self.failovers.len();
        let failovers = Latencies::new(self.failovers.clone());
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| failovers.quantile_ms(quantile));
        let mut lines = Vec::new();
        if format == Format::Json {
            let checks: BTreeMap<_, _> = checks
                .iter()
                .map(|(name, _, result)| (*name, pass_or_fail(result.is_ok())))
                .collect();
            let is_dir_kept = self.flags.dir.is_some() || !has_passed;
            let report = json!({
                "verdict": pass_or_fail(has_passed), "seed": seed, "ops": ops, "unknown": unknown,
                "max_unavailable_ms": outage_ms, "checks": checks, "seconds": seconds,
                "clients": clients, "kills": kills, "leader_kills": leader_kills,
                "failover_ms": { "p50": p50, "p99": p99, "max": max },
                "transfers": transfers, "interactive_transfers": interactive, "audits": audits,
                "moves": self.moves, "repeat": command,
                "dir": is_dir_kept.then(|| self.nodes.dir.to_string_lossy()),
            });
            lines.push(report.to_string());
        } else {
            for (name, property, result) in checks {
                let name = name.replace('_', " ");
                let result = colored_verdict(result.is_ok());
                lines.push(format!("  {name:<16}{result}  {property}"));
            }
            if let Some((transfers, audits)) = transfers.zip(audits) {
                lines.push(format!("  {transfers} transfers between accounts, {audits} audits"));
            }
            let times =
                p50.zip(max).map(|(p50, max)| format!(": p50 {p50:.0} ms, max {max:.0} ms"));
            let times = times.unwrap_or_default();
            lines.push(format!("  kills: {kills}; failovers: {leader_kills}{times}"));
            lines.push(format!("  to repeat: {command}"));
            lines.push(format!(
                "{}: {ops} operations of {clients} clients in {seconds:.1} s, {unknown} unknown, \
                 never unavailable for more than {outage_ms:.0} ms (seed {seed})",
                colored_verdict(has_passed)
            ));
        }
        let printed = output::print_line(lines.join("\n"));
        if has_passed { printed } else { Err(CliError::silent(Exit::CheckFailed)) }
    }
}

pub(crate) fn pass_or_fail(has_passed: bool) -> &'static str {
    if has_passed { "pass" } else { "fail" }
}

fn colored_verdict(has_passed: bool) -> String {
    let color = if has_passed { Color::Green } else { Color::Red };
    output::colorize(&std::io::stdout(), color, pass_or_fail(has_passed))
}
