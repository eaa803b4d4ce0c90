//! `synod restore` and `synod check backup`: verify a backup, and write it into a running store.
//!
//! A restore reads all its input first, so that it writes nothing of a file whose end is damaged, or
//! whose keys do not fit.

mod room;

use std::{
    fs::File,
    io::{self, IsTerminal, Seek},
    os::fd::AsFd,
    path::{Path, PathBuf},
    time::SystemTime,
};

use clap::Args;
use cluster::backup::{Header, ReadError, Reader, Totals, Writer};
use datastore::{KeyRange, Timestamp, Version};

use crate::{
    commands::{
        backup::{DEFAULT_TIMEOUT, print_summary, skip_tokens},
        load::{self, Batches, WriterFlags},
    },
    error::{CliError, Exit},
    features::Feature,
    flags::Format,
    progress::Progress,
    store::{Need, StoreAddr},
};

/// The flags of `synod restore`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("timeout", |flag| flag.default_value(DEFAULT_TIMEOUT)))]
pub(crate) struct RestoreFlags {
    /// Read this file or pipe, as written by `synod backup`; `-` is standard input.
    file: PathBuf,
    /// Write even if the store has keys. Those that the backup lacks are kept.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    writers: WriterFlags,
}

pub(crate) async fn run(flags: &RestoreFlags, format: Format) -> Result<(), CliError> {
    let path = flags.file.clone();
    let timeout = flags.writers.client.timeout;
    let VerifiedBackup { file, header, totals } = open_verified(&path)?;

    let store_addr = StoreAddr::find(&flags.writers.client, Need::Keys).await?;
    let mut client = store_addr.client(timeout)?;
    let store = client.require(Feature::Backups).await?.clone();
    let has_keys = client.first_entry(KeyRange::default()).await?.is_some();
    if has_keys && !flags.force {
        let hint = "restore into a new store, or use --force to write over its keys";
        let message = format!("not applied: the store has keys: {hint}");
        return Err(CliError::new(Exit::Refused, message));
    }

    let mut admin = room::admin(&store_addr, timeout).await?;
    if let Some(admin) = &mut admin {
        let map = store.shardkv().latest_map().await?;
        let needs = room::Needs::of_backup(&file, totals, map, has_keys)
            .map_err(|error| read_error(&path, error))?;
        needs.check(&mut client, admin).await?;
    }

    // The old store may have issued versions after the backup, which clients may still compare.
    // So may an earlier restore of the same file, which the time in microseconds has outrun.
    let skipped = Timestamp::from(SystemTime::now()).0;
    store.skip_versions(Version(header.summary.last_version.0.saturating_add(skipped))).await?;
    let token = header.token_floor(SystemTime::now().into());
    skip_tokens(&store_addr, token, timeout).await?;

    let read = move |batches: &mut Batches| read_keys(&path, file, totals, batches);
    // A node whose memory or disk is full of its log has room again after its next snapshot.
    let write = load::write_all(&store_addr, &flags.writers, timeout, read);
    let written = match &mut admin {
        Some(admin) => admin.while_restoring(write).await,
        None => write.await,
    };
    written.and_then(|written| written.input).map_err(|error| {
        let message = format!("the restore is incomplete ({error}): repeat it with --force");
        CliError::new(Exit::Unknown, message)
    })?;
    print_summary("restored", &flags.file, &header, totals, format)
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

Start a new store first; it may have any number of nodes. The whole backup is verified before
anything is written, so a pipe is first copied to a temporary file. A backup that clearly does not
fit into the memory, the quota or the disk of a node is refused, with exit code 4.

A restore is not atomic: admit clients afterwards, and repeat it with --force after a failure. Keys
keep their deadlines, and versions and fencing tokens continue above those of the old store.";

pub(crate) const CHECK_HELP: &str = "\
Examples:
  synod check backup monday.backup
  zcat monday.backup.gz | synod check backup -

Exits with 1 if the backup is incomplete or damaged, and with 6 if the file is not a backup.";
