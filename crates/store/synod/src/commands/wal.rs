//! `synod wal`: inspects a node's log. It only reads and takes no lock, so the node may be running.

use std::{
    fmt::Debug,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

use clap::{Args, Subcommand};
use cluster::storage::{NodeFile, SERVICE_FILE, directory_name};
use paxos::{Value, agreement::Record, core::NodeRecord};
use paxosrsm::{Codec, sessions::Command};
use protocol::record::{decode, replay};
use serde_json::json;
use wal::{
    Inspection, Integrity, OpenError, RealDisk, Recovered,
    directory::{CLUSTER_FILE, ClusterFile, DiskIdentity},
    internals::{FrameBody, InspectedFrame},
    snapshots::{self, SnapshotStore},
};

use crate::{
    commands::start::node_error,
    data_dir,
    entries::bytes_to_json,
    error::{CliError, Exit},
    flags::Format,
    group_dirs, output,
    service::{Service, Writer},
};

/// The length at which `dump` cuts off a printed record, except in JSON output.
const MAX_RECORD_CHARS: usize = 400;

/// The next step for a replica of `synod serve` that has lost durable records.
const LOST_DISK_HINT: &str = "treat its disk as lost, and do not start it from an older copy";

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
    let (WalCommand::Dump { dir } | WalCommand::Verify { dir } | WalCommand::Export { dir }) =
        &flags.command;
    check_log_is_built_in(dir)?;

    match &flags.command {
        WalCommand::Verify { dir } => match replica_directories(dir)? {
            Some(replicas) => verify_replicas(dir, &replicas, format),
            None => verify(dir, format),
        },
        WalCommand::Dump { dir } => match replica_directories(dir)? {
            Some(replicas) => Err(choose_replica_error(dir, &replicas)),
            None => dump(dir, format),
        },
        WalCommand::Export { dir } => export(dir),
    }
}

/// Fails if a program with another log has written `dir`.
fn check_log_is_built_in(dir: &Path) -> Result<(), CliError> {
    if let Ok(Some(writer)) = Writer::of(dir)
        && let Some(log) = writer.parts.log
    {
        let message = format!(
            "`wal` reads only Synod's own log, but {} was written with the log {log}: use the tools \
             of that log",
            dir.display()
        );
        return Err(CliError::new(Exit::Environment, message));
    }
    Ok(())
}

/// Returns the subdirectories that a node lists for its replicas, or `None` if `dir` is not the
/// directory of such a node.
fn replica_directories(dir: &Path) -> Result<Option<Vec<PathBuf>>, CliError> {
    if data_dir::is_of_groups(dir) {
        let replicas = group_dirs::listed_directories(dir)
            .map_err(|error| CliError::new(Exit::CheckFailed, error.message))?;
        return Ok(Some(replicas));
    }
    if !data_dir::is_of_start(dir) {
        return Ok(None);
    }

    let file = NodeFile::read(&RealDisk::read_only(dir)).map_err(|error| match error {
        cluster::NodeError::Open(error @ OpenError::UnknownVersion { .. }) => error.into(),
        error => CliError::new(Exit::CheckFailed, node_error(error, dir)),
    })?;
    Ok(Some(file.replicas.iter().map(|group| dir.join(directory_name(*group))).collect()))
}

/// Returns the error for a command that needs one log, but was given the directory of a whole node.
fn choose_replica_error(dir: &Path, replicas: &[PathBuf]) -> CliError {
    if replicas.is_empty() {
        return CliError::usage(format!("{} belongs to a spare, which has no log", dir.display()));
    }
    let names = output::comma_separated(replicas.iter().map(|path| path.display()));
    CliError::usage(format!("each replica has its own log: pass one of {names}"))
}

/// Verifies the `replicas` of the node in `dir`, up to the first damaged one.
fn verify_replicas(dir: &Path, replicas: &[PathBuf], format: Format) -> Result<(), CliError> {
    if replicas.is_empty() {
        eprintln!("{} belongs to a spare, which has no log", dir.display());
    }

    for replica in replicas {
        if !replica.is_dir() || data_dir::has_no_node_files(replica) {
            let hint = if data_dir::is_of_start(dir) {
                data_dir::rebuild_hint(dir)
            } else {
                "put it back or, if the node has given up that group, verify the other \
                 subdirectories one at a time"
                    .to_owned()
            };
            let message = format!("{} is missing or empty: {hint}", replica.display());
            return Err(CliError::new(Exit::CheckFailed, message));
        }
        if format != Format::Json {
            output::print_line(format!("{}:", replica.display()))?;
        }
        verify(replica, format)?;
    }
    Ok(())
}

/// Returns the next step for a damaged directory: `hint`, unless it is a replica's subdirectory.
fn repair_hint(dir: &Path, hint: &str) -> String {
    replica_hint(dir).unwrap_or_else(|| hint.to_owned())
}

/// Returns the next step for the damaged directory `dir`, if it is a replica's subdirectory.
fn replica_hint(dir: &Path) -> Option<String> {
    if let Some((data, _)) = data_dir::replica_of_start(dir) {
        return Some(data_dir::rebuild_hint(&data));
    }
    data_dir::replica_of_groups(dir).map(|_| group_dirs::DAMAGED_REPLICA_HINT.to_owned())
}

/// Returns the service whose records are in `dir`, if that is known. Returns `None` for the records of
/// another consensus core, which only that core can decode.
fn decodable_service(dir: &Path) -> Option<Service> {
    let writer = Writer::of(dir).unwrap_or_default()?;
    writer.parts.consensus.is_none().then_some(writer.service)
}

/// Rebuilds a primary/backup server from its records. Returns `None` if they are not such records.
fn replay_pb_server(recovered: Recovered) -> Option<pbservice::Replica> {
    let config = pbservice::Config::new(protocol::NodeId(1), "").durable();
    let Recovered { first_lsn, records } = recovered;
    let (server, _) =
        replay(first_lsn, records, |records| pbservice::Replica::recover(config, records)).ok()?;
    Some(server)
}

/// Prints the keys and values of a primary/backup server's log as JSON Lines.
fn export(dir: &Path) -> Result<(), CliError> {
    let writer = Writer::of(dir).unwrap_or_default();
    if writer.is_some_and(|writer| writer.service.uses_consensus()) || data_dir::is_of_start(dir) {
        let message = "holds no primary/backup server: to copy a running store, use `synod backup`";
        return Err(CliError::new(Exit::Environment, format!("{} {message}", dir.display())));
    }

    let recovered = wal::internals::read_records(&RealDisk::read_only(dir))
        .map_err(|error| inspect_error(dir, error))?;
    let server = replay_pb_server(recovered);
    let state = server.as_ref().and_then(pbservice::Replica::last_complete_state);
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

    // The library's advice is about a whole node, so a replica's subdirectory gets its own.
    if let Some(hint) = replica_hint(dir) {
        let damage = match &error {
            OpenError::Empty { .. } => Some(format!("{} has lost its files", dir.display())),
            error => data_dir::describe_damage(error),
        };
        if let Some(cause) = damage {
            return CliError::new(Exit::CheckFailed, format!("{cause}: {hint}"));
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
    match &report.integrity {
        Integrity::Clean => Ok("clean".to_owned()),
        Integrity::TornTail { file, offset } => Ok(format!(
            "torn tail in {file} at byte {offset}: the last batch is incomplete and was not \
             acknowledged"
        )),
        Integrity::Corrupt(corruption) => {
            let hint = repair_hint(dir, LOST_DISK_HINT);
            let message = format!("the log in {} is corrupt: {corruption}; {hint}", dir.display());
            Err(CliError::new(Exit::CheckFailed, message))
        }
    }
}

/// Scans the log. Also returns the slot below which a Paxos log needs a snapshot, or else 0.
fn scan_log(dir: &Path) -> Result<(Inspection, u64), CliError> {
    let is_paxos = decodable_service(dir).is_some_and(Service::uses_consensus);
    let mut highest_floor = 0;
    let report = wal::internals::inspect_dir(dir, &mut |entry| {
        if is_paxos
            && let FrameBody::Data { payload, .. } = entry.body
            && let Ok(NodeRecord::Agreement(Record::Checkpoint { floor, .. })) = decode(payload)
        {
            highest_floor = highest_floor.max(floor.0);
        }
    });
    Ok((report.map_err(|error| inspect_error(dir, error))?, highest_floor))
}

/// Reads the cluster file, or says why the node cannot start with it.
fn read_cluster_file(dir: &Path, report: &Inspection) -> Result<ClusterFile, String> {
    let DiskIdentity { node, disk, .. } = report.identity;
    let path = dir.join(CLUSTER_FILE).display().to_string();
    let problem = match ClusterFile::open(Arc::new(RealDisk::read_only(dir)), node, disk) {
        Err(OpenError::WrongIdentity { .. }) => "belongs to another disk",
        Err(error) => return Err(inspect_error(dir, error).message),
        Ok(file) if is_of_another_group(dir, &file) => {
            // The replica may be intact, so the usual advice would give up too much.
            let hint = "put each subdirectory back under its own name";
            return Err(format!("{path} belongs to another group: {hint}"));
        }
        // A service creates the file before its first record.
        Ok(file) if file.exists() || !report.has_had_records() => return Ok(file),
        Ok(file) if matches!(Writer::of(dir), Ok(None)) => return Ok(file),
        Ok(_) => "is missing",
    };
    let hint =
        repair_hint(dir, "restore this node's file from a backup, or treat its disk as lost");
    Err(format!("{path} {problem}: {hint}"))
}

/// Returns whether `dir` is a replica's subdirectory, and is named after another group than `file`.
fn is_of_another_group(dir: &Path, file: &ClusterFile) -> bool {
    let replica = data_dir::replica_of_start(dir).or_else(|| data_dir::replica_of_groups(dir));
    replica.is_some_and(|(_, group)| file.check_group(group.gid()).is_err())
}

/// A damaged file outside the log.
struct Damage {
    file: String,
    message: String,
}

/// Returns the snapshot store as the node would open it, and any damage to the cluster file or to the
/// service's name.
fn check_small_files(dir: &Path, report: &Inspection) -> (SnapshotStore, Option<Damage>) {
    let store = SnapshotStore::new(Arc::new(RealDisk::read_only(dir)));
    match read_cluster_file(dir, report) {
        Ok(file) => {
            let damage = Writer::of(dir)
                .err()
                .map(|error| Damage { file: SERVICE_FILE.to_owned(), message: error.message });
            (store.with_cluster_file(Arc::new(file)), damage)
        }
        Err(message) => (store, Some(Damage { file: CLUSTER_FILE.to_owned(), message })),
    }
}

/// A snapshot file that was read to its end.
struct CheckedSnapshot {
    index: u64,
    /// Why the node cannot use the snapshot, or `None` if it is intact.
    problem: Option<String>,
}

impl CheckedSnapshot {
    fn state(&self) -> &str {
        self.problem.as_deref().unwrap_or("intact")
    }
}

/// Reads the snapshots with these `indexes`, and leaves out those that no longer exist.
fn check_snapshots(store: &SnapshotStore, indexes: &[u64]) -> Vec<CheckedSnapshot> {
    let mut checked = Vec::new();
    for &index in indexes {
        let problem = match store.read(index, |_, _| ()) {
            Ok(()) => None,
            // The running node has deleted the file since it was listed.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => Some(error.to_string()),
        };
        checked.push(CheckedSnapshot { index, problem });
    }
    checked
}

/// Describes a snapshot that the node cannot use.
fn snapshot_damage(dir: &Path, index: u64, problem: &str) -> Damage {
    let file = snapshots::file_name(index);
    let hint = "to restart, the node may need a snapshot from a peer";
    let message = format!("{} {problem}: {hint}", dir.join(&file).display());
    Damage { file, message }
}

/// What `verify` has found in the directory of one replica.
struct Findings {
    log: Inspection,
    /// Newest first.
    snapshots: Vec<CheckedSnapshot>,
    /// The first damage outside the log.
    damage: Option<Damage>,
}

impl Findings {
    /// Checks all files in `dir`.
    fn of(dir: &Path) -> Result<Self, CliError> {
        let (log, floor) = scan_log(dir)?;
        let (store, mut damage) = check_small_files(dir, &log);

        // The log continues from the newest snapshot, so only that one must be there and intact.
        let newest_first = store.list()?;
        let newest_index = newest_first.first().copied().unwrap_or(0);
        if newest_index < floor {
            damage.get_or_insert(snapshot_damage(dir, floor, "or a later snapshot is missing"));
        }
        let snapshots = check_snapshots(&store, &newest_first);
        if let Some(CheckedSnapshot { index, problem: Some(problem) }) = snapshots.first() {
            damage.get_or_insert(snapshot_damage(dir, *index, &format!("is corrupt ({problem})")));
        }

        Ok(Self { log, snapshots, damage })
    }

    /// Returns the verdict as text, or an error if the log or another file is damaged.
    fn summarize(&self, dir: &Path) -> Result<String, CliError> {
        let summary = describe_verdict(dir, &self.log)?;
        match &self.damage {
            Some(damage) => Err(CliError::new(Exit::CheckFailed, &damage.message)),
            None => Ok(summary),
        }
    }

    fn to_text(&self) -> String {
        let log = &self.log;
        let DiskIdentity { node, disk, incarnation, .. } = log.identity;
        let mut lines = vec![
            format!("node {} on disk {disk}, incarnation {incarnation}", node.0),
            format!("segments: {} in use, {} spare", log.segments, log.unused_segments),
            format!(
                "frames: written up to {}, proven durable up to {}",
                log.last_frame, log.durable_mark
            ),
            format!(
                "records: {} from LSN {}, {} live bytes",
                log.records, log.first_lsn.0, log.live_bytes
            ),
        ];
        for snapshot in &self.snapshots {
            lines.push(format!("snapshot below slot {}: {}", snapshot.index, snapshot.state()));
        }
        lines.join("\n")
    }

    fn to_json(&self, dir: &Path) -> serde_json::Value {
        let log = &self.log;
        let (verdict, location) = match (&log.integrity, &self.damage) {
            (Integrity::Corrupt(corruption), _) => {
                ("corrupt", json!({"file": corruption.file, "offset": corruption.offset}))
            }
            (_, Some(damage)) => ("corrupt", json!({"file": damage.file})),
            (Integrity::Clean, None) => ("clean", json!(null)),
            (Integrity::TornTail { file, offset }, None) => {
                ("torn", json!({"file": file, "offset": offset}))
            }
        };
        let snapshots: Vec<_> = self
            .snapshots
            .iter()
            .map(|snapshot| json!({"below": snapshot.index, "state": snapshot.state()}))
            .collect();

        json!({
            "dir": dir.display().to_string(),
            "verdict": verdict,
            "location": location,
            "node": log.identity.node.0,
            "incarnation": log.identity.incarnation,
            "disk": log.identity.disk.to_string(),
            "segments": log.segments,
            "spare": log.unused_segments,
            "durable": log.durable_mark,
            "frame": log.last_frame,
            "first": log.first_lsn.0,
            "records": log.records,
            "live_bytes": log.live_bytes,
            "snapshots": snapshots,
        })
    }
}

/// Checks and describes the directory of one replica.
fn verify(dir: &Path, format: Format) -> Result<(), CliError> {
    let findings = Findings::of(dir)?;
    let summary = findings.summarize(dir);
    if format != Format::Json {
        return output::print_line(format!("{}\n{}", summary?, findings.to_text()));
    }

    // Damage is reported in preference to a closed output.
    let printed = output::print_json(&findings.to_json(dir));
    summary?;
    printed
}

/// Prints every frame of the log in `dir`, and then the verdict.
fn dump(dir: &Path, format: Format) -> Result<(), CliError> {
    let service = decodable_service(dir);
    let mut printed = Ok(());
    let report = wal::internals::inspect_dir(dir, &mut |entry| {
        if printed.is_ok() {
            printed = print_frame(entry, service, format);
        }
    });
    printed?;

    let report = report.map_err(|error| inspect_error(dir, error))?;
    eprintln!("{}", describe_verdict(dir, &report)?);
    Ok(())
}

fn print_frame(
    entry: &InspectedFrame<'_>,
    service: Option<Service>,
    format: Format,
) -> Result<(), CliError> {
    let InspectedFrame { file, offset, frame_number, durable_mark, body } = *entry;
    let (length, content) = match body {
        FrameBody::Data { lsn, payload } => {
            let record = format_record(service, payload)
                .unwrap_or_else(|| format!("undecodable: {}", payload.escape_ascii()));
            (payload.len(), format!("record {}: {record}", lsn.0))
        }
        FrameBody::Truncate { first_needed } => {
            (0, format!("truncated below record {}", first_needed.0))
        }
        FrameBody::Mark => (0, format!("durable up to frame {durable_mark}")),
    };

    if format == Format::Json {
        return output::print_json(&json!({
            "file": file,
            "offset": offset,
            "frame": frame_number,
            "durable": durable_mark,
            "length": length,
            "content": content,
        }));
    }
    output::print_line(format!(
        "{file} {offset:>9} {frame_number:>8}  {content:.MAX_RECORD_CHARS$}"
    ))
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
