//! `synod wal`: inspects a node's log. It only reads and takes no lock, so the node may be running.
//!
//! A *stream* holds one replica's records, and *positions* number the records of all streams.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{Args, Subcommand};
use cluster::storage::{NodeFile, directory_name};
use paxos::{Value, agreement::Record, core::NodeRecord};
use paxosrsm::{Codec, sessions::Command};
use protocol::record::{decode, replay};
use serde_json::json;
use wal::{
    Inspection, Integrity, OpenError, RealDisk, StreamId, StreamReport,
    directory::{CLUSTER_FILE, ClusterFile},
    internals::{InspectedRecord, RecordBody},
    snapshots::{SnapshotId, SnapshotStore},
};

use crate::{
    commands::start::node_error,
    data_dir,
    entries::bytes_to_json,
    error::{CliError, Exit},
    flags::Format,
    output,
    service::Service,
};

/// The length at which `dump` cuts off a printed record, except in JSON output.
const MAX_RECORD_CHARS: usize = 400;

const EXPORT_HELP: &str = "\
Examples:
  synod wal export data/2 > old.jsonl
  synod load old.jsonl --format json --addr 127.0.0.1:7100

Use this if the view service or the only up-to-date server has lost its disk. Stop all servers,
export one, start a view service and servers in new directories, and load the file.

Export the last primary if its disk survives: it has every acknowledged write. Each server prints
its views as `view N {PRIMARY, BACKUP}`; look for the highest N. Other servers may hold much older
copies. To help compare copies, an export reports how many operations it includes.";

/// The arguments of `synod wal`.
#[derive(Args, Clone, Debug)]
pub(crate) struct WalFlags {
    #[command(subcommand)]
    command: WalCommand,
}

/// The subcommands of `synod wal`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum WalCommand {
    /// Print every record in log order.
    #[command(
        after_help = "Examples:\n  synod wal dump data/1 -o json\n  synod wal dump synod-data/group-1"
    )]
    Dump {
        /// Read this data directory. The node may be running.
        #[arg(env = "SYNOD_DATA")]
        dir: PathBuf,
        /// Print only the records of this stream.
        #[arg(long)]
        stream: Option<u32>,
    },
    /// Check the files of a data directory. Exits with 1 on corruption, but not for a torn tail.
    ///
    /// Checks the log, the snapshots, the identity, the cluster file and the service's name.
    /// Does not check whether this version can decode the data, or whether the directory is an old copy.
    #[command(after_help = "Example:\n  synod wal verify synod-data")]
    Verify {
        /// Read this data directory. The node may be running.
        #[arg(env = "SYNOD_DATA")]
        dir: PathBuf,
    },
    /// Print a primary/backup server's last complete copy of the data, as input for `synod load`.
    #[command(after_help = EXPORT_HELP)]
    Export {
        /// Read this data directory.
        #[arg(env = "SYNOD_DATA")]
        dir: PathBuf,
    },
}

/// Runs a subcommand of `synod wal`. Fails if the log is missing, unreadable or corrupt.
pub(crate) fn run(flags: &WalFlags, format: Format) -> Result<(), CliError> {
    match &flags.command {
        WalCommand::Verify { dir } if data_dir::is_of_start(dir) => verify_replicas(dir, format),
        WalCommand::Dump { dir, .. } if data_dir::is_of_start(dir) => {
            let replicas = replica_directories(dir)?;
            let names = output::comma_separated(replicas.iter().map(|path| path.display()));
            Err(CliError::usage(if replicas.is_empty() {
                format!("{} belongs to a spare, which has no log", dir.display())
            } else {
                format!("each replica has its own log: pass one of {names}")
            }))
        }
        WalCommand::Dump { dir, stream } => dump(dir, *stream, format),
        WalCommand::Verify { dir } => verify(dir, format),
        WalCommand::Export { dir } => export(dir),
    }
}

/// Returns the subdirectories that the file of a node of `synod start` lists.
fn replica_directories(dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let file = NodeFile::read(&RealDisk::read_only(dir));
    let file = file.map_err(|error| match error {
        cluster::NodeError::Open(error @ OpenError::UnknownVersion { .. }) => error.into(),
        error => CliError::new(Exit::CheckFailed, node_error(error, dir)),
    })?;
    Ok(file.replicas.iter().map(|group| dir.join(directory_name(*group))).collect())
}

/// Verifies a node of `synod start`, up to its first damaged replica.
fn verify_replicas(dir: &Path, format: Format) -> Result<(), CliError> {
    let replicas = replica_directories(dir)?;
    if replicas.is_empty() {
        eprintln!("{} belongs to a spare, which has no log", dir.display());
    }
    replicas.iter().try_for_each(|replica| {
        if !replica.is_dir() {
            let message =
                format!("{} is missing: {}", replica.display(), data_dir::rebuild_hint(dir));
            return Err(CliError::new(Exit::CheckFailed, message));
        }
        if format != Format::Json {
            output::print_line(format!("{}:", replica.display()))?;
        }
        verify(replica, format)
    })
}

/// Returns the next step for a damaged directory: `hint`, unless it is a replica of `synod start`.
fn repair_hint(dir: &Path, hint: &str) -> String {
    data_dir::replica_of_start(dir)
        .map_or(hint.to_owned(), |(data, _)| data_dir::rebuild_hint(&data))
}

/// Prints the keys and values of a primary/backup server's log as JSON Lines.
fn export(dir: &Path) -> Result<(), CliError> {
    let is_paxos = Service::of(dir).unwrap_or_default().is_some_and(Service::uses_paxos);
    if is_paxos || data_dir::is_of_start(dir) {
        let message = "holds no primary/backup server: to copy a running store, use `synod backup`";
        return Err(CliError::new(Exit::Environment, format!("{} {message}", dir.display())));
    }
    let streams = wal::internals::read_records(&RealDisk::read_only(dir));
    let server = streams.map_err(|error| inspect_error(dir, error))?.pop().and_then(|stream| {
        let config = pbservice::Config::new(protocol::NodeId(1), "").durable();
        let records = (stream.first_lsn, stream.records);
        replay(records, |records| pbservice::Replica::recover(config, records)).ok()
    });
    let state = server.as_ref().and_then(|(server, _)| server.last_complete_state());
    let Some(state) = state.filter(|state| !state.is_unused()) else {
        let message = "holds no complete copy of a primary/backup store: try another server";
        return Err(CliError::new(Exit::NotFound, format!("{} {message}", dir.display())));
    };
    for (key, value) in state.iter() {
        output::print_json(&json!({"key": bytes_to_json(key), "value": bytes_to_json(value)}))?;
    }
    crate::output_file::sync_stdout()?;
    let operations = state.sessions().clock();
    eprintln!(
        "exported {} keys, the result of {operations} operations; unless this server was the last \
         primary, acknowledged writes may be missing",
        state.len()
    );
    Ok(())
}

/// Converts an error from read-only access, where the usual advice to add --bootstrap would
/// mislead.
fn inspect_error(dir: &Path, error: OpenError) -> CliError {
    if let Err(cause) = data_dir::exists(dir) {
        return cause;
    }
    if let Some((data, _)) = data_dir::replica_of_start(dir) {
        let is_empty = matches!(error, OpenError::Empty { .. });
        let cause = is_empty.then(|| format!("{} has lost its files", dir.display()));
        if let Some(cause) = cause.or_else(|| data_dir::describe_damage(&error)) {
            return CliError::new(
                Exit::CheckFailed,
                format!("{cause}: {}", data_dir::rebuild_hint(&data)),
            );
        }
    }
    match error {
        OpenError::Empty { .. } => {
            let dir = dir.display();
            let message = format!("{dir} holds no node: pass a node's data directory");
            CliError::new(Exit::Environment, message)
        }
        OpenError::PartiallyInitialized { .. } | OpenError::UnknownVersion { .. } => error.into(),
        error => CliError::new(Exit::CheckFailed, error),
    }
}

/// Returns the verdict as text, or an error if the log is corrupt.
fn describe_verdict(dir: &Path, report: &Inspection) -> Result<String, CliError> {
    match &report.verdict {
        Integrity::Clean => Ok("clean".to_owned()),
        Integrity::TornTail { file, offset } => Ok(format!(
            "torn tail in {file} at byte {offset}: the last batch is incomplete and was not \
             acknowledged"
        )),
        Integrity::Corrupt(corruption) => {
            let hint = "treat its disk as lost, and do not start it from an older copy";
            let hint = repair_hint(dir, hint);
            let message = format!("the log in {} is corrupt: {corruption}; {hint}", dir.display());
            Err(CliError::new(Exit::CheckFailed, message))
        }
    }
}

/// Scans the log. Also returns, for each Paxos stream, the slot below which it needs a snapshot.
fn scan_log(dir: &Path) -> Result<(Inspection, BTreeMap<StreamId, u64>), CliError> {
    let is_paxos = Service::of(dir).unwrap_or_default().is_some_and(Service::uses_paxos);
    let mut floors = BTreeMap::new();
    let report = wal::internals::inspect_dir(dir, &mut |entry| {
        if is_paxos
            && let RecordBody::Data { stream, payload, .. } = entry.body
            && let Ok(NodeRecord::Agreement(Record::Checkpoint { floor, .. })) = decode(payload)
        {
            let highest = floors.entry(stream).or_default();
            *highest = floor.0.max(*highest);
        }
    });
    Ok((report.map_err(|error| inspect_error(dir, error))?, floors))
}

/// Reads the cluster file, or says why the node cannot start with it.
fn read_cluster_file(dir: &Path, report: &Inspection) -> Result<ClusterFile, String> {
    let wal::directory::DiskIdentity { node, disk, .. } = report.identity;
    let problem = match ClusterFile::open(Arc::new(RealDisk::read_only(dir)), node, disk) {
        Err(OpenError::WrongOwner { .. }) => "belongs to another disk",
        Err(error) => return Err(inspect_error(dir, error).message),
        // A service creates the file before its first record.
        Ok(file) if file.exists() || report.streams.is_empty() => return Ok(file),
        Ok(file) if matches!(Service::of(dir), Ok(None)) => return Ok(file),
        Ok(_) => "is missing",
    };
    let hint =
        repair_hint(dir, "restore this node's file from a backup, or treat its disk as lost");
    Err(format!("{} {problem}: {hint}", dir.join(CLUSTER_FILE).display()))
}

/// The name of a damaged file outside the log, and the error message.
type Damage = (String, String);

/// Returns the snapshot store as the node would open it, and any damage to the two files.
fn check_small_files(dir: &Path, report: &Inspection) -> (SnapshotStore, Option<Damage>) {
    let store = SnapshotStore::new(Arc::new(RealDisk::read_only(dir)));
    match read_cluster_file(dir, report) {
        Ok(file) => {
            let error = Service::of(dir).err();
            let damage = error.map(|error| (data_dir::SERVICE_FILE.to_owned(), error.message));
            (store.owned_by(Arc::new(file)), damage)
        }
        Err(message) => (store, Some((CLUSTER_FILE.to_owned(), message))),
    }
}

/// Returns the verdict as text, or an error if the log or another file is damaged.
fn summarize(dir: &Path, report: &Inspection, damage: Option<&Damage>) -> Result<String, CliError> {
    let summary = describe_verdict(dir, report)?;
    damage.map_or(Ok(summary), |(_, message)| Err(CliError::new(Exit::CheckFailed, message)))
}

/// Describes a snapshot that the node cannot use.
fn snapshot_damage(dir: &Path, snapshot: &SnapshotId, problem: &str) -> Damage {
    let file = snapshot.file_name();
    let hint = "to restart, the node may need a snapshot from a peer";
    let message = format!("{} {problem}: {hint}", dir.join(&file).display());
    (file, message)
}

fn verify(dir: &Path, format: Format) -> Result<(), CliError> {
    let (report, floors) = scan_log(dir)?;
    let Inspection { identity, segments, unused_segments, position, durable_mark, .. } = report;
    let wal::directory::DiskIdentity { node: protocol::NodeId(node), disk, incarnation, .. } =
        identity;
    let mut lines = vec![
        format!("node {node} on disk {disk}, incarnation {incarnation}"),
        format!("segments: {segments} in use, {unused_segments} spare"),
        format!("positions: written up to {position}, proven durable up to {durable_mark}"),
    ];
    let (store, mut damage) = check_small_files(dir, &report);
    let mut streams = Vec::new();
    for &StreamReport { stream, first_lsn, records, live_bytes } in &report.streams {
        lines.push(format!(
            "{stream}: {records} records from {}, {live_bytes} live bytes",
            first_lsn.0
        ));
        let mut snapshots = Vec::new();
        // A replica of `synod start` has a log of its own, but names its snapshots by its group.
        let owner = data_dir::replica_of_start(dir).map_or(stream, |(_, it)| StreamId(it.gid().0));
        let newest_first = store.list(owner)?;
        let needed = SnapshotId { stream: owner, index: floors.get(&stream).copied().unwrap_or(0) };
        // A node discards the snapshots of a group that has removed it.
        if records > 0 && newest_first.first().map_or(0, |newest| newest.index) < needed.index {
            damage.get_or_insert(snapshot_damage(dir, &needed, "or a later snapshot is missing"));
        }
        for snapshot in newest_first {
            let state = match store.read(&snapshot, |_, _| ()) {
                Ok(()) => "intact".to_owned(),
                // The running node has deleted the file since it was listed.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => {
                    // The log continues from the newest snapshot, which is listed first.
                    if snapshots.is_empty() {
                        let problem = format!("is corrupt ({error})");
                        damage.get_or_insert(snapshot_damage(dir, &snapshot, &problem));
                    }
                    error.to_string()
                }
            };
            lines.push(format!("  snapshot below slot {}: {state}", snapshot.index));
            snapshots.push(json!({"below": snapshot.index, "state": state}));
        }
        streams.push(json!({"stream": stream.0, "first": first_lsn.0, "records": records,
            "live_bytes": live_bytes, "snapshots": snapshots}));
    }
    let summary = summarize(dir, &report, damage.as_ref());
    if format != Format::Json {
        return output::print_line(format!("{}\n{}", summary?, lines.join("\n")));
    }
    let (verdict, location) = match (&report.verdict, damage) {
        (Integrity::Corrupt(corruption), _) => {
            ("corrupt", json!({"file": corruption.file, "offset": corruption.offset}))
        }
        (_, Some((file, _))) => ("corrupt", json!({"file": file})),
        (Integrity::Clean, None) => ("clean", json!(null)),
        (Integrity::TornTail { file, offset }, None) => {
            ("torn", json!({"file": file, "offset": offset}))
        }
    };
    let printed = output::print_json(&json!({
        "dir": dir.display().to_string(),
        "verdict": verdict,
        "location": location,
        "node": node,
        "incarnation": incarnation,
        "disk": disk.to_string(),
        "segments": segments,
        "spare": unused_segments,
        "durable": durable_mark,
        "position": position,
        "live_bytes": report.live_bytes(),
        "streams": streams,
    }));
    summary.and(printed)
}

fn dump(dir: &Path, stream_filter: Option<u32>, format: Format) -> Result<(), CliError> {
    let service = Service::of(dir).unwrap_or_default();
    let print_entry =
        |&InspectedRecord { file, offset, position, durable_mark, body }: &InspectedRecord<'_>| {
            let (stream, length, content) = match body {
                RecordBody::Data { stream, lsn, payload } => {
                    let raw = || format!("undecodable: {}", payload.escape_ascii());
                    let record = format_record(service, payload).unwrap_or_else(raw);
                    (Some(stream.0), payload.len(), format!("{stream} record {}: {record}", lsn.0))
                }
                RecordBody::Truncate { stream, first_needed } => (
                    Some(stream.0),
                    0,
                    format!("{stream} truncated below record {}", first_needed.0),
                ),
                RecordBody::Mark => (None, 0, format!("durable up to position {durable_mark}")),
            };
            match format {
                _ if stream_filter.is_some() && stream != stream_filter => Ok(()),
                Format::Json => output::print_json(&json!({
                    "file": file, "offset": offset, "stream": stream, "position": position,
                    "durable": durable_mark, "length": length, "content": content,
                })),
                _ => output::print_line(format!(
                    "{file} {offset:>9} {position:>8}  {content:.MAX_RECORD_CHARS$}"
                )),
            }
        };
    let mut print_result = Ok(());
    let report = wal::internals::inspect_dir(dir, &mut |entry| {
        if print_result.is_ok() {
            print_result = print_entry(entry);
        }
    });
    print_result?;
    eprintln!("{}", describe_verdict(dir, &report.map_err(|error| inspect_error(dir, error))?)?);
    Ok(())
}

/// Decodes a record of the named service and formats it; `None` if it is not such a record.
fn format_record(service: Option<Service>, bytes: &[u8]) -> Option<String> {
    match service? {
        Service::Viewservice => Some(format!("{:?}", decode::<viewservice::Record>(bytes).ok()?)),
        Service::Pbservice => Some(format!("{:?}", decode::<pbservice::Record>(bytes).ok()?)),
        Service::Kvpaxos => format_paxos_record::<Command<kvpaxos::Command>>(bytes),
        Service::Shardmaster => format_paxos_record::<Command<shardmaster::Command>>(bytes),
        Service::Shardkv => format_paxos_record::<shardkv::Command>(bytes),
        Service::Txn2pc => format_paxos_record::<txn2pc::Command>(bytes),
        Service::Datastore => format_paxos_record::<datastore::Command>(bytes),
        Service::Lockmgr => format_paxos_record::<lockmgr::internals::LogEntry>(bytes),
        Service::Registry => format_paxos_record::<Command<cluster::registry::Command>>(bytes),
    }
}

/// Formats a Paxos record, with its value decoded as a batch of commands `C`.
fn format_paxos_record<C: Codec + Debug>(bytes: &[u8]) -> Option<String> {
    let record = match decode(bytes).ok()? {
        NodeRecord::Agreement(record) => record,
        other => return Some(format!("{other:?}")),
    };
    let has_commands = |value: &Value| !matches!(value, Value::Noop | Value::Membership(_));
    let (fields, value) = match record {
        Record::Accepted { ballot, slot, committed, value } if has_commands(&value) => (
            format!("Accepted {{ ballot: {ballot:?}, slot: {slot:?}, committed: {committed:?}"),
            value,
        ),
        Record::Learned { slot, value } if has_commands(&value) => {
            (format!("Learned {{ slot: {slot:?}"), value)
        }
        record => return Some(format!("{record:?}")),
    };
    let commands: Vec<C> = value.commands()?.iter().map(C::decode).collect::<Option<_>>()?;
    Some(format!("{fields}, value: {commands:?} }}"))
}
