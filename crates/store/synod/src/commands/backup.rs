//! `synod backup`: writes the whole store, as it is at one moment, to a file or a pipe.

use std::{
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use bytesize::ByteSize;
use clap::Args;
use cluster::backup::{Header, Put, Totals, Writer};
use lockmgr::Token;
use serde_json::json;

use crate::{
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output,
    output_file::{IfExists, OutputFile},
    progress::Progress,
    signals,
    store::{Need, StoreAddr},
};

/// The default `--timeout` of a backup or restore, where one failed request costs the whole run.
pub(crate) const DEFAULT_TIMEOUT: &str = "30s";

/// The flags of `synod backup`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("timeout", |flag| flag.default_value(DEFAULT_TIMEOUT)))]
pub(crate) struct BackupFlags {
    /// Write the backup to this file or pipe; `-` is standard output.
    file: PathBuf,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: ClientFlags,
}

pub(crate) async fn run(flags: &BackupFlags, format: Format) -> Result<(), CliError> {
    let if_exists = if flags.force { IfExists::Replace } else { IfExists::Refuse };
    let file = OutputFile::open(&flags.file, if_exists)?;
    if file.is_terminal() {
        return Err(CliError::usage("a backup is binary: redirect the output, or name a file"));
    }

    let (header, totals) = tokio::select! {
        written = take(flags, &file) => written?,
        // Dropping the other branch deletes the temporary file.
        exit = signals::interruption()? => {
            return Err(CliError::new(exit, "interrupted: no backup was taken"));
        }
    };

    if file.is_stdout() {
        eprintln!("{}", describe(&header, totals));
        return Ok(());
    }
    print_summary("saved", &flags.file, &header, totals, format)
}

/// Writes a backup of the store to `file`.
async fn take(flags: &BackupFlags, file: &OutputFile) -> Result<(Header, Totals), CliError> {
    let store_addr = StoreAddr::find(&flags.client, Need::Keys).await?;
    let mut client = store_addr.client(flags.client.timeout)?;
    let store = client.require(Feature::Backups).await?;

    let mut backup = store.backup().await?;
    let cluster = store.shardkv().cluster().unwrap_or_default();
    let summary = backup.summary();
    // Asking after the backup's moment covers every token that its keys hold.
    let last_token = skip_tokens(&store_addr, Token(0), flags.client.timeout).await?;
    let header = Header { cluster, time: SystemTime::now().into(), summary, last_token };

    let failed = |error| file.error(&error);
    let mut draft = file.begin()?;
    let mut writer = Writer::new(&mut draft, header).map_err(failed)?;
    let mut progress = Progress::new("saving", summary.keys);
    while let Some(page) = backup.next_page().await? {
        for (key, entry) in page {
            let put = Put { key, value: entry.value, deadline: entry.deadline };
            writer.add(&put).map_err(failed)?;
        }
        progress.update(writer.totals());
    }
    let totals = writer.finish().map_err(failed)?;
    draft.finish()?;
    Ok((header, totals))
}

/// Makes the store's later fencing tokens higher than `token`, and returns its highest token so far.
pub(crate) async fn skip_tokens(
    store_addr: &StoreAddr,
    token: Token,
    timeout: Duration,
) -> Result<Token, CliError> {
    // A store of `synod serve` has no lock service.
    let StoreAddr::Cluster { .. } = store_addr else { return Ok(token) };
    let locks = store_addr.connect_locks(std::process::id().into());
    locks.skip_tokens(token, timeout).await.map_err(|error| {
        let hint = "check `synod status`, and repeat the command";
        let message = format!("nothing was written: the lock service has failed ({error}): {hint}");
        CliError::new(Exit::Environment, message)
    })
}

fn describe(header: &Header, Totals { keys, bytes, checksum }: Totals) -> String {
    let size = ByteSize(bytes);
    let cluster = header.cluster;
    let time = humantime::format_rfc3339_seconds(output::printable_time(header.time));
    format!("{keys} keys ({size}) of cluster {cluster} at {time}, checksum {checksum:08x}")
}

/// Prints what the backup at `path` holds, after the word `outcome`.
pub(crate) fn print_summary(
    outcome: &str,
    path: &Path,
    header: &Header,
    totals: Totals,
    format: Format,
) -> Result<(), CliError> {
    let object = json!({
        "path": path.display().to_string(),
        "cluster": header.cluster.to_string(),
        "time": output::format_time(header.time),
        "version": header.summary.last_version.0.to_string(),
        "keys": totals.keys,
        "bytes": totals.bytes,
        "checksum": format!("{:08x}", totals.checksum),
    });
    let line = format!("{outcome}: {}", describe(header, totals));
    output::print_result(format, &object, &line, &line)
}

pub(crate) const HELP: &str = "\
Examples:
  synod backup monday.backup
  synod backup - | gzip > monday.backup.gz

The backup has the keys, values and deadlines of one moment: every write that was acknowledged
before the command, and each transaction wholly or not at all. Locks are not included. A sharded
store delays writes briefly to find that moment. Run one backup at a time: a new one ends the other.

Verify the file with synod check backup, and read it back with synod restore.";
