//! `synod restore` and `synod check backup`: verify a backup, and write it into a running store.
//!
//! A restore reads all its input first, so that it writes nothing of a file whose end is damaged, or
//! whose keys do not fit. It then closes the store until all keys are written. Only `--force` writes to a
//! store that stays open, in the way of `synod load`.

mod room;

use std::{
    fs::File,
    io::{self, IsTerminal, Seek},
    os::fd::AsFd,
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::Args;
use cluster::{
    ClusterVersion,
    backup::{Header, ReadError, Reader, Totals, Writer},
};
use datastore::{KeyRange, Restore, RestoreError, RestoreRefusal, Timestamp, Version};
use serde_json::json;

use crate::{
    commands::{
        backup::{DEFAULT_TIMEOUT, print_summary, skip_tokens},
        load::{self, Batches, WriterFlags},
    },
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output,
    progress::Progress,
    store::{Client, Need, StoreAddr},
};

/// The next step after a restore has failed in a closed store.
const REPEAT_OR_ABORT: &str = "repeat it, or give it up with `synod restore --abort`";

/// The flags of `synod restore`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("timeout", |flag| flag.default_value(DEFAULT_TIMEOUT)))]
pub(crate) struct RestoreFlags {
    /// Read this file or pipe, as written by `synod backup`; `-` is standard input.
    #[arg(required_unless_present = "abort")]
    file: Option<PathBuf>,
    /// Write over the keys of a store that is in use, while it goes on serving its clients.
    #[arg(long)]
    force: bool,
    /// Give up a restore that has not finished: delete its keys, and open the empty store.
    #[arg(long, conflicts_with_all = ["file", "force"])]
    abort: bool,
    #[command(flatten)]
    writers: WriterFlags,
}

/// What a restore finds in the store.
#[derive(Clone, Copy, PartialEq)]
enum Found {
    /// No key, or only those of a restore that has not finished.
    Unused,
    Keys,
    /// No key, but the store cannot be closed before its upgrade is finalized.
    OldVersion,
}

pub(crate) async fn run(flags: &RestoreFlags, format: Format) -> Result<(), CliError> {
    match &flags.file {
        Some(path) => restore(path, flags, format).await,
        None => abort(&flags.writers.client, format).await,
    }
}

async fn restore(path: &Path, flags: &RestoreFlags, format: Format) -> Result<(), CliError> {
    let timeout = flags.writers.client.timeout;
    let VerifiedBackup { file, header, totals } = open_verified(path)?;

    let store_addr = StoreAddr::find(&flags.writers.client, Need::Keys).await?;
    let mut client = store_addr.client(timeout)?;
    let store = client.require(Feature::Backups).await?.clone();
    let found = look_at(&store, &store_addr, &mut client).await?;
    match found {
        Found::Keys if !flags.force => return Err(has_keys()),
        Found::OldVersion if !flags.force => {
            let other_way = "use --force, which serves clients a part of the keys meanwhile";
            return Err(CliError::new(
                Exit::Refused,
                format!("{}, or {other_way}", old_version(&store_addr)),
            ));
        }
        _ => {}
    }

    let mut admin = room::admin(&store_addr, timeout).await?;
    if let Some(admin) = &mut admin {
        let map = store.shardkv().latest_map().await?;
        let needs = room::Needs::of_backup(&file, totals, map, found == Found::Keys)
            .map_err(|error| read_error(path, error))?;
        needs.check(&mut client, admin).await?;
    }

    // The old store may have issued versions after the backup, which clients may still compare.
    // So may an earlier restore of the same file, which the time in microseconds has outrun.
    let skipped = Timestamp::from(SystemTime::now()).0;
    store.skip_versions(Version(header.summary.last_version.0.saturating_add(skipped))).await?;
    let token = header.token_floor(SystemTime::now().into());
    skip_tokens(&store_addr, token, timeout).await?;

    let restore = if found == Found::Unused { begin(&store).await? } else { None };
    if found == Found::Unused && restore.is_none() && !flags.force {
        let cause = "an earlier restore had written all its keys, or a client has written since";
        let message = format!("the backup was not restored, and the store is open: {cause}");
        return Err(CliError::new(Exit::Refused, message));
    }
    let (writers, next_step) = match &restore {
        Some(restore) => (flags.writers.of_restore(restore), REPEAT_OR_ABORT),
        None => (flags.writers.connect(&store_addr)?, "repeat it with --force"),
    };
    let incomplete = |error: CliError| {
        let cause = error.message.trim_start_matches("not applied: ");
        CliError::new(Exit::Unknown, format!("the restore is incomplete ({cause}): {next_step}"))
    };

    let name = path.to_owned();
    let read = move |batches: &mut Batches| read_keys(&name, file, totals, batches);
    // A node whose memory or disk is full of its log has room again after its next snapshot.
    let write = load::write_all(writers, timeout, read);
    let written = match &mut admin {
        Some(admin) => admin.while_restoring(write).await,
        None => write.await,
    };
    written.and_then(|written| written.input).map_err(incomplete)?;
    if let Some(restore) = restore {
        restore.finish().await.map_err(may_be_closed)?;
    }
    print_summary("restored", path, &header, totals, format)
}

/// Runs `synod restore --abort`.
async fn abort(flags: &ClientFlags, format: Format) -> Result<(), CliError> {
    let store_addr = StoreAddr::find(flags, Need::Keys).await?;
    let mut client = store_addr.client(flags.timeout)?;
    let store = client.require(Feature::Backups).await?;

    let store = store.clone();
    let (outcome, text) = match has_unfinished_restore(&store, &store_addr).await? {
        Some(true) => match begin(&store).await? {
            Some(restore) => {
                restore.finish().await.map_err(may_be_closed)?;
                ("deleted", "deleted the restored keys, and opened the store")
            }
            None => (
                "kept",
                "opened the store with its keys, because clients could already use a part of it",
            ),
        },
        // Under `synod serve`, a node of version 1 can be in a closed group.
        None if client.first_entry(KeyRange::default()).await.is_err() => {
            return Err(old_version(&store_addr));
        }
        Some(false) | None => ("none", "no restore is unfinished, so nothing was changed"),
    };
    match format {
        Format::Json => output::print_json(&json!({"restored_keys": outcome})),
        _ => output::print_line(text),
    }
}

async fn look_at(
    store: &datastore::Client,
    store_addr: &StoreAddr,
    client: &mut Client,
) -> Result<Found, CliError> {
    let is_unfinished = has_unfinished_restore(store, store_addr).await?;
    if is_unfinished != Some(true) && client.first_entry(KeyRange::default()).await?.is_some() {
        return Ok(Found::Keys);
    }
    Ok(if is_unfinished.is_some() { Found::Unused } else { Found::OldVersion })
}

/// Returns `None` for a store of version 1.
async fn has_unfinished_restore(
    store: &datastore::Client,
    store_addr: &StoreAddr,
) -> Result<Option<bool>, CliError> {
    // A cluster tells its version, so its nodes need not be sent a query that they may not know.
    if let Some(mut admin) = room::admin(store_addr, store.shardkv().timeout).await?
        && admin.overview().await.registry.cluster_version() < ClusterVersion::V2
    {
        return Ok(None);
    }
    match store.has_unfinished_restore().await {
        Err(RestoreError::Refused(RestoreRefusal::OldVersion)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Closes the store, and deletes what an earlier restore has left. Returns `None` if the store turns out to
/// be in use, and is then open.
async fn begin(store: &datastore::Client) -> Result<Option<Restore>, CliError> {
    match store.begin_restore().await {
        Ok(restore) => Ok(Some(restore)),
        Err(RestoreError::Refused(RestoreRefusal::HasKeys)) => Ok(None),
        Err(error @ RestoreError::Denied(_)) => Err(error.into()),
        Err(error) => Err(may_be_closed(error)),
    }
}

/// Returns the error for a failed step. Other groups may have taken the step, so it is never *not applied*.
fn may_be_closed(error: RestoreError) -> CliError {
    let cause = error.to_string();
    let cause = cause.trim_start_matches("not applied: ");
    CliError::new(Exit::Unknown, format!("the store may be closed ({cause}): {REPEAT_OR_ABORT}"))
}

fn has_keys() -> CliError {
    let hint = "restore into a new store, or use --force to write over its keys";
    CliError::new(Exit::Refused, format!("{}: {hint}", RestoreRefusal::HasKeys))
}

fn old_version(store_addr: &StoreAddr) -> CliError {
    let step = match store_addr {
        StoreAddr::Cluster { .. } => {
            "once all nodes run this release, run `synod finalize-upgrade`"
        }
        _ => "once all nodes run this release, restart them with --cluster-version 2",
    };
    CliError::new(Exit::Refused, format!("{}: {step}", RestoreRefusal::OldVersion))
}

/// Pushes all keys of the backup in `file`. `path` names the backup in errors.
fn read_keys(
    path: &Path,
    file: File,
    totals: Totals,
    batches: &mut Batches,
) -> Result<(), CliError> {
    let failed = |error| read_error(path, error);
    let (mut reader, _) = Reader::open(file).map_err(failed)?;
    let mut progress = Progress::new("restoring", totals.keys);
    let now = Timestamp::from(SystemTime::now());
    let mut expired = 0_u64;
    while let Some(put) = reader.next_key().map_err(failed)? {
        if put.deadline.is_some_and(|deadline| deadline <= now) {
            expired += 1;
        }
        batches.push(put)?;
        progress.update(reader.totals());
    }
    drop(progress);

    if expired > 0 {
        // All keys are sent, and the time of each group decides which it keeps.
        eprintln!("keys that have expired since the backup, by this machine's clock: {expired}");
    }
    Ok(())
}

/// Runs `synod check backup`.
pub(crate) fn check(path: &Path, format: Format) -> Result<(), CliError> {
    let (header, totals) = verify(path, &open(path)?, None).map_err(|error| match error.exit {
        Exit::Storage => CliError::new(Exit::CheckFailed, error),
        _ => error,
    })?;
    print_summary("intact", path, &header, totals, format)
}

fn open(path: &Path) -> Result<File, CliError> {
    let file = if path == Path::new("-") {
        io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(path)
    };
    let file = file.map_err(|error| read_error(path, error.into()))?;
    if file.is_terminal() {
        return Err(CliError::usage("a backup is binary: redirect the input, or name a file"));
    }
    Ok(file)
}

/// A backup that was read to its end and found intact.
struct VerifiedBackup {
    /// A file from which to read the backup again, from its start.
    file: File,
    header: Header,
    totals: Totals,
}

/// Verifies the input. A pipe is copied to a temporary file, because it can be read only once.
fn open_verified(path: &Path) -> Result<VerifiedBackup, CliError> {
    let input = open(path)?;
    let can_reread = input.metadata()?.is_file() && (&input).stream_position()? == 0;
    let copy = if can_reread { None } else { Some(tempfile::tempfile().map_err(copy_error)?) };
    let (header, totals) = verify(path, &input, copy.as_ref())?;

    let mut file = copy.unwrap_or(input);
    file.rewind()?;
    Ok(VerifiedBackup { file, header, totals })
}

/// Reads all of `input`, and writes it to `copy` if that is given.
fn verify(path: &Path, input: &File, copy: Option<&File>) -> Result<(Header, Totals), CliError> {
    let failed = |error| read_error(path, error);
    let (mut reader, header) = Reader::open(input).map_err(failed)?;
    let mut copy = copy.map(|file| Writer::new(file, header)).transpose().map_err(copy_error)?;

    let mut progress = Progress::new("verifying", header.summary.keys);
    while let Some(put) = reader.next_key().map_err(failed)? {
        if let Some(copy) = &mut copy {
            copy.add(&put).map_err(copy_error)?;
        }
        progress.update(reader.totals());
    }
    if let Some(copy) = copy {
        copy.finish().map_err(copy_error)?;
    }
    Ok((header, reader.totals()))
}

fn copy_error(error: io::Error) -> CliError {
    let dir = std::env::temp_dir();
    let hint = "name a regular file, or set TMPDIR";
    let message = format!("cannot copy the input to {} ({error}): {hint}", dir.display());
    CliError::new(Exit::Environment, message)
}

fn read_error(path: &Path, error: ReadError) -> CliError {
    let (exit, problem) = match error {
        ReadError::Io(error) => (Exit::Environment, format!("cannot be read: {error}")),
        ReadError::Foreign => (
            Exit::Environment,
            "is not a backup: give a file of `synod backup`, without compression".to_owned(),
        ),
        ReadError::OtherVersion(version) => (
            Exit::Environment,
            format!(
                "has format version {version} and this program reads version {}: use the version of \
                 synod that wrote it",
                cluster::backup::FORMAT_VERSION
            ),
        ),
        ReadError::Incomplete => {
            (Exit::Storage, "is incomplete (its end is missing): use another copy".to_owned())
        }
        ReadError::Damaged(reason) => {
            (Exit::Storage, format!("is damaged ({reason}): use another copy"))
        }
    };
    let name = if path == Path::new("-") { Path::new("standard input") } else { path };
    CliError::new(exit, format!("{} {problem}", name.display()))
}

pub(crate) const HELP: &str = "\
Examples:
  synod restore monday.backup
  zcat monday.backup.gz | synod restore -
  synod restore --abort

Start a new store first; it may have any number of nodes. The whole backup is verified before
anything is written, so a pipe is first copied to a temporary file. A backup that clearly does not
fit into the memory, the quota or the disk of a node is refused, with exit code 4.

The store refuses all other clients until the restore has finished, also if this command is killed.
Then repeat the command, which starts over, or give up with --abort. Keys keep their deadlines, and
versions and fencing tokens continue above those of the old store.

A store that has keys is refused without --force. With it, the store stays open: each key of the
backup overwrites the present one, and the other keys stay. Clients see a mix of both until the end,
their writes meanwhile may be overwritten, and their watches must start again. After a failure,
nothing shows that keys are missing, so repeat the command.";

pub(crate) const CHECK_HELP: &str = "\
Examples:
  synod check backup monday.backup
  zcat monday.backup.gz | synod check backup -

Exits with 1 if the backup is incomplete or damaged, and with 6 if the file is not a backup.";
