//! `synod status`: the health of a store in one sentence, and a line for each node.

mod table;

use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, sleep};

use crate::{
    error::{CliError, Exit},
    flags::{ClientFlags, Format, parse_duration},
    inspection::Inspection,
    output,
};

/// The delay between two inspections.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);

/// The flags of `synod status`.
#[derive(Args, Clone, Debug)]
pub(crate) struct StatusFlags {
    /// Wait up to this long, such as 30s, for the store to serve and to finish its changes.
    #[arg(long, default_value = "0s", value_parser = parse_duration)]
    #[arg(value_name = "DURATION")]
    wait: Duration,
    /// Add columns about each node's log and disk.
    #[arg(long)]
    verbose: bool,
    #[command(flatten)]
    client: ClientFlags,
}

/// Repeats the inspection until its result is final or `--wait` has passed, and prints the last one.
pub(crate) async fn run(flags: &StatusFlags, format: Format) -> Result<(), CliError> {
    let start = Instant::now();
    let client = &flags.client;
    loop {
        let inspection =
            Inspection::of(&client.endpoints(), client.cluster(), client.timeout).await?;
        let report = &inspection.report;
        if (report.health.is_serving() && !report.is_changing) || start.elapsed() >= flags.wait {
            return print(&inspection, format, flags.verbose);
        }
        sleep(WAIT_INTERVAL).await;
    }
}

/// Fails if the store does not serve. The error repeats the verdict only if that could not be printed.
fn print(inspection: &Inspection, format: Format, is_verbose: bool) -> Result<(), CliError> {
    let printed = match format {
        Format::Json => output::print_bytes(inspection.to_json().as_bytes()),
        _ => table::print(inspection, format, is_verbose),
    };
    if inspection.report.health.is_serving() {
        return printed;
    }
    match printed {
        Ok(()) => Err(CliError::silent(Exit::CheckFailed)),
        Err(_) => Err(CliError::new(Exit::CheckFailed, inspection.report.summary())),
    }
}

pub(crate) const HELP: &str = "\
Examples:
  synod status
  synod status --addr db1:7001,db2:7001 -o json
  synod status --wait 30s

Exits with 0 if the store is healthy or degraded, and with 1 if it is not serving or raises an
alarm. With the address of a lock service, it shows that service.

A node is `down` if its machine says that nothing listens at its address, and no replica is in
contact with it. A node that gives no answer at all is `not-reached`: it may well be working.

BEHIND is the number of slots that a member lacks, and CONTACT the time since its last reply, both
as the leader sees them.

With --verbose, COMMITTED, APPLIED and TRUNCATED are slots of the node's log, and LAG is COMMITTED
minus APPLIED. BATCH is the mean number of commands per proposal, SYNC-US the duration of the last
sync in microseconds, and HASH a hash of all applied commands and their responses.";
