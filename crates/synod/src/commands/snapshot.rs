//! `synod snapshot`: saves a store's state to a file, and restores new clusters from it.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Read, Seek, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use clap::{Args, Subcommand, builder::FalseyValueParser};
use kvpaxos::{Client, Connections, Query, Store};
use net::TcpNetwork;
use paxos::{
    Ballot,
    agreement::Record,
    core::{NodeRecord, Paxos},
};
use paxosrsm::{
    ClientRequest, Codec, Restored, Sessions, Slot, StateMachine, clerk::AttemptResult,
    snapshot::ChunkRequest, state_machine::fingerprint,
};
use protocol::{Lsn, NodeId, record};
use serde_json::json;
use tokio::time::Instant;
use wal::{
    ClusterId, IDENTITY_FILE, NodeStorage, OpenError, RealDisk, SnapshotId, SnapshotStore,
    StreamId,
    snapshots::{MAGIC, Origin, SnapshotHeader},
};

use crate::{
    commands::wal::inspect_error,
    data_dir::{self, DataDir},
    error::{CliError, Exit},
    flags::{ClientFlags, Format},
    output,
    output_file::OutputFile,
    settings,
    store::{self, Need, StoreAddr},
};

/// The number of versions that a restored store skips: four months of 100,000 writes a second.
pub(crate) const SKIPPED_VERSIONS: u64 = 1_000_000_000_000;
/// The delay before polling a node again for a snapshot or a chunk.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The limit on download attempts. A download restarts when the node replaces its snapshot.
const MAX_DOWNLOAD_ATTEMPTS: usize = 5;

/// The arguments of `synod snapshot`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotFlags {
    #[command(subcommand)]
    command: SnapshotCommand,
}

/// The subcommands of `synod snapshot`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save a running store to a file, including all writes acknowledged so far.
    #[command(after_help = "Example:\n  synod snapshot save store.snapshot")]
    Save(SaveFlags),
    /// Create a data directory for a new cluster from a snapshot file. Run it once per node, with
    /// the same file.
    #[command(after_help = "Example:\n  synod snapshot restore store.snapshot --id 1 --data new/1")]
    Restore(RestoreFlags),
    /// Verify a snapshot file and print a summary.
    #[command(after_help = "Example:\n  synod snapshot info store.snapshot")]
    Info {
        /// Read this file.
        file: PathBuf,
    },
}

/// The flags of `synod snapshot save`.
#[derive(Args, Clone, Debug)]
#[command(mut_arg("timeout", |flag| {
    flag.default_value("30s").help("Wait this long for the nodes, and for each step of the transfer")
}))]
pub(crate) struct SaveFlags {
    /// Write the snapshot to this file or pipe; `-` is standard output.
    file: PathBuf,
    #[command(flatten)]
    client: ClientFlags,
    /// Take the snapshot from this node instead of the leader.
    #[arg(long, env = "SYNOD_NODE")]
    node: Option<u16>,
    /// Read this stopped node's directory instead: its newest snapshot, and the commands after it
    /// that its log marks as chosen.
    #[arg(long, env = "SYNOD_FROM")]
    from: Option<PathBuf>,
    /// Replace the file if it exists.
    #[arg(long, env = "SYNOD_FORCE", value_parser = FalseyValueParser::new())]
    force: bool,
}

/// The flags of `synod snapshot restore`.
#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreFlags {
    /// Read this file, as written by `synod snapshot save`.
    file: PathBuf,
    /// Create this data directory.
    #[arg(long, env = "SYNOD_DATA")]
    data: PathBuf,
    /// Set the node id.
    #[arg(long, env = "SYNOD_ID")]
    id: u16,
}

/// Runs a subcommand of `synod snapshot`.
pub(crate) async fn run(flags: &SnapshotFlags, format: Format) -> Result<(), CliError> {
    match &flags.command {
        SnapshotCommand::Save(save) => self::save(save, format).await,
        SnapshotCommand::Restore(restore) => self::restore(restore, format),
        SnapshotCommand::Info { file } => SnapshotExport::load(file)?.print_summary(file, format),
    }
}

/// The replicated state of a key/value store, including its client sessions.
type State = Restored<Sessions<Store>>;

/// A verified snapshot of a store, and the cluster that it comes from.
struct SnapshotExport {
    cluster: ClusterId,
    state: State,
    checksum: u64,
}

fn corruption_error(source: impl std::fmt::Display, reason: &str) -> CliError {
    CliError::new(Exit::Storage, format!("{source} is corrupt ({reason}): use another copy"))
}

fn io_error(action: &str, path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| {
        CliError::new(Exit::Environment, format!("cannot {action} {}: {error}", path.display()))
    }
}

const NOT_A_KV_STORE: &str = "it does not hold the state of a key/value store";

/// Verifies and decodes a snapshot file.
fn read_state(mut file: File) -> io::Result<(Origin, State)> {
    let len = file.metadata()?.len();
    file.rewind()?;
    let (header, state) = SnapshotHeader::read(&mut file, len, State::read)?;
    Ok((header.origin, state.ok_or_else(|| io::Error::other(NOT_A_KV_STORE))?))
}

impl SnapshotExport {
    fn new(cluster: ClusterId, state: State) -> Self {
        Self { cluster, checksum: state.to_payload().into_hash(), state }
    }

    fn load(path: &Path) -> Result<Self, CliError> {
        let file = File::open(path).map_err(io_error("read", path))?;
        if file.metadata().is_ok_and(|found| !found.is_file()) {
            let message = "is not a regular file: copy the snapshot into one first";
            return Err(CliError::new(Exit::Environment, format!("{} {message}", path.display())));
        }
        let mut magic = Vec::new();
        (&file).take(MAGIC.len() as u64).read_to_end(&mut magic).map_err(io_error("read", path))?;
        let path = path.display();
        if magic != MAGIC {
            let message =
                format!("{path} is not a snapshot file: create one with `synod snapshot save`");
            return Err(CliError::new(Exit::Environment, message));
        }
        match read_state(file) {
            Ok((Origin::Export(cluster), state)) => Ok(Self::new(cluster, state)),
            Ok(_) => Err(corruption_error(path, "`snapshot save` did not write it")),
            Err(error) => Err(corruption_error(path, &error.to_string())),
        }
    }

    /// Prints a summary of this snapshot, which is stored at `path`.
    fn print_summary(&self, path: &Path, format: Format) -> Result<(), CliError> {
        let path = path.display().to_string();
        let cluster = self.cluster.to_string();
        let slot = self.state.applied.0;
        let checksum = format!("{:016x}", self.checksum);
        let session_layer = &self.state.machine;
        let keys = session_layer.machine().len();
        let sessions = session_layer.len();
        if format == Format::Json {
            return output::print_json(&json!({"path": path, "cluster": cluster, "slot": slot,
                "keys": keys, "sessions": sessions, "checksum": checksum}));
        }
        output::print_line(format!("{path}: from cluster {cluster}, checksum {checksum}"))?;
        output::print_line(format!("state below slot {slot}: {keys} keys, {sessions} sessions"))
    }
}

async fn save(flags: &SaveFlags, format: Format) -> Result<(), CliError> {
    let file = OutputFile::open(&flags.file, flags.force)?;
    if file.is_stdout() && io::stdout().is_terminal() {
        return Err(CliError::usage("a snapshot is binary: redirect the output, or name a file"));
    }
    let (cluster, state) = match &flags.from {
        Some(dir) => read_directory(dir)?,
        None => download(flags, &file.scratch_dir()).await?,
    };
    let header = SnapshotHeader { index: state.applied.0, origin: Origin::Export(cluster) };
    file.write(|output| header.write(output, state.to_payload().into_payload()))?;
    if file.is_stdout() {
        eprintln!("saved {} keys", state.machine.machine().len());
        return Ok(());
    }
    SnapshotExport::new(cluster, state).print_summary(&flags.file, format)
}

fn unsupported_by_sharded() -> CliError {
    CliError::usage(
        "only `synod serve kvpaxos` has snapshots: export a sharded store, such as that of `synod \
         start`, with `synod scan -o json`",
    )
}

/// Builds a snapshot from a node's newest intact one and the chosen commands that follow it.
fn read_directory(dir: &Path) -> Result<(ClusterId, State), CliError> {
    if data_dir::is_of_start(dir) || data_dir::replica_of_start(dir).is_some() {
        return Err(unsupported_by_sharded());
    }
    let disk = Arc::new(RealDisk::read_only(dir));
    let missing = OpenError::Empty { dir: dir.display().to_string() };
    let identity = if dir.is_dir() { wal::DiskIdentity::peek(&*disk) } else { Err(missing) };
    let identity = identity.map_err(|error| inspect_error(dir, error))?;
    let log = wal::read_records(&*disk).inspect_err(|error| eprintln!("skipped the log: {error}"));
    // The cluster id only labels the file, so a corrupt cluster file does not prevent a rescue.
    let file = wal::ClusterFile::open(disk.clone(), identity.node, identity.disk).ok();
    let cluster = file.and_then(|file| file.id()).unwrap_or(ClusterId(0));
    let newest = SnapshotStore::new(disk).newest(StreamId(0), State::read)?;
    newest.skipped.iter().for_each(|error| eprintln!("skipped a snapshot: {error}"));
    let mut state = match newest.snapshot {
        Some((_, state)) => state.ok_or_else(|| corruption_error(dir.display(), NOT_A_KV_STORE))?,
        None => State::initial(Sessions::new(Store::default())),
    };
    // The log of a `synod serve kvpaxos` node has a single stream.
    if let Some(stream) = log.unwrap_or_default().pop()
        && settings::read_service(dir) == settings::KV_SERVICE
    {
        apply_chosen(&mut state, stream, identity.node)?;
    }
    if state.applied.0 == 0 {
        let message =
            format!("{} holds no data of `synod serve kvpaxos`: nothing was saved", dir.display());
        return Err(CliError::new(Exit::NotFound, message));
    }
    Ok((cluster, state))
}

/// Applies the slots that `log` marks as chosen. A value that was only accepted may not be chosen.
fn apply_chosen(state: &mut State, log: wal::RecoveredStream, id: NodeId) -> Result<(), OpenError> {
    // This replica only decodes the log and never runs, so its voters and seed do not matter.
    let seed = 0;
    let (paxos, _) = record::replay((log.first_lsn, log.records), |records| {
        Paxos::recover(paxos::Config::new(id, vec![id]), seed, state.applied, records)
    })?;
    let Ok(paxos) = paxos.inspect_err(|error| eprintln!("skipped the log: {error}")) else {
        return Ok(());
    };
    while let Some(value) = paxos.learner().value(state.applied) {
        for command in value.commands().unwrap_or_default().iter().filter_map(Codec::decode) {
            state.machine.apply(command);
        }
        state.applied_hash = fingerprint(state.applied_hash, value.as_bytes());
        state.applied.0 += 1;
    }
    let omitted = paxos.acceptor().votes(state.applied..Slot::END).count();
    if omitted > 0 {
        eprintln!("omitted {omitted} later slots of the log, which may hold acknowledged writes");
    }
    Ok(())
}

/// Asks a running node for a snapshot that covers all acknowledged writes, and downloads it.
async fn download(flags: &SaveFlags, scratch_dir: &Path) -> Result<(ClusterId, State), CliError> {
    let timeout = flags.client.timeout;
    let peers = match StoreAddr::find(&flags.client, Need::Keys).await? {
        StoreAddr::Pb { .. } => return Err(store::unsupported_by_pb("snapshots")),
        StoreAddr::Shard { .. } | StoreAddr::Cluster { .. } => {
            return Err(unsupported_by_sharded());
        }
        store_addr => store_addr.nodes(),
    };
    let connections =
        Connections::new(Arc::new(TcpNetwork), peers.0, u64::from(std::process::id()));
    let mut client = Client::new(connections.clone(), u64::from(std::process::id()));
    client.timeout = timeout;
    // Wait until the store serves.
    client.get(Bytes::new()).await?;
    let (node, min_index) = choose_source(flags, &connections, timeout).await?;
    for _ in 0..MAX_DOWNLOAD_ATTEMPTS {
        let deadline = Instant::now() + timeout;
        let upto = loop {
            match connections.snapshot(node, min_index).await {
                Ok(Some(upto)) => break upto,
                _ if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
                Ok(None) => {
                    return Err(download_error(
                        node,
                        "did not take a snapshot in time; check its log output",
                    ));
                }
                Err(error) => {
                    return Err(download_error(node, &format!("cannot be reached ({error})")));
                }
            }
        };
        if upto == Slot(0) {
            let message = "the store is empty: there is nothing to save";
            return Err(CliError::new(Exit::NotFound, message));
        }
        let file = download_chunks(&connections, node, upto, timeout, scratch_dir).await?;
        match file.map(read_state) {
            Some(Ok((_, state))) => {
                return Ok((connections.cluster().expect("a node has replied"), state));
            }
            Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                eprintln!("the snapshot of node {} is corrupt: asking for a new one", node.0);
                drop(connections.report_damaged(node, upto).await);
            }
            Some(Err(error)) => {
                return Err(corruption_error("the node's snapshot", &error.to_string()));
            }
            None => {}
        }
    }
    Err(download_error(node, "did not deliver an intact snapshot; try again, or use --node"))
}

fn download_error(node: NodeId, reason: &str) -> CliError {
    CliError::new(Exit::Environment, format!("nothing was saved: node {} {reason}", node.0))
}

/// Returns the node to download from, and the index that the snapshot must reach.
async fn choose_source(
    flags: &SaveFlags,
    connections: &Connections,
    timeout: Duration,
) -> Result<(NodeId, Slot), CliError> {
    let is_unlisted = |node: &NodeId| !connections.servers().contains(node);
    let requested = flags.node.map(NodeId);
    if let Some(NodeId(id)) = requested.filter(is_unlisted) {
        return Err(CliError::new(
            Exit::Usage,
            format!("node {id} is not among the nodes at --addr"),
        ));
    }
    let bytes = Query::Get(Bytes::new()).to_bytes();
    let read = ClientRequest { bytes, ..ClientRequest::default() };
    let deadline = Instant::now() + timeout;
    let mut retries = net::Retries::new(timeout);
    for &server in connections.servers().iter().cycle().take_while(|_| Instant::now() < deadline) {
        // Only the node that has evaluated a linearizable read is known to have applied every
        // acknowledged write. Its applied index is trusted only if it still leads, because a
        // restart after the read could have lowered that index.
        let result = connections.attempt(server, read.clone(), &mut retries).await;
        if let AttemptResult::Done(_, hint) = result {
            let leader = hint.unwrap_or(server);
            if is_unlisted(&leader) {
                return Err(download_error(leader, "is the leader; add it to --addr"));
            }
            if let Ok(status) = connections.status(leader).await
                && status.replica.consensus.leader == Some(leader)
            {
                return Ok((requested.unwrap_or(leader), status.replica.applied));
            }
        }
        if connections.is_misconfigured() {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let message = format!("the leader cannot be reached: nothing was saved ({})", retries.causes());
    Err(CliError::new(Exit::Environment, message))
}

/// Downloads the snapshot of all slots below `upto` to a temporary file in `dir`. Returns
/// `None` if the node no longer has it.
async fn download_chunks(
    connections: &Connections,
    node: NodeId,
    upto: Slot,
    timeout: Duration,
    dir: &Path,
) -> Result<Option<File>, CliError> {
    let mut file = tempfile::tempfile_in(dir).map_err(io_error("write in", dir))?;
    let mut offset = 0;
    let mut deadline = Instant::now() + timeout;
    loop {
        match connections.snapshot_chunk(node, ChunkRequest { tag: upto, offset }).await {
            Ok(chunk) if chunk.bytes.is_empty() || chunk.offset != offset || chunk.tag != upto => {
                return Ok(None);
            }
            Ok(chunk) => {
                file.write_all(&chunk.bytes).map_err(io_error("write in", dir))?;
                offset += chunk.bytes.len() as u64;
                if offset >= chunk.total {
                    return Ok(Some(file));
                }
                deadline = Instant::now() + timeout;
            }
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            Err(error) => {
                return Err(download_error(node, &format!("cannot be reached ({error})")));
            }
        }
    }
}

/// Restores a data directory. It may be a mount point, so the files are built in a subdirectory.
fn restore(flags: &RestoreFlags, format: Format) -> Result<(), CliError> {
    let mut export = SnapshotExport::load(&flags.file)?;
    export.state.machine.machine_mut().skip_versions(SKIPPED_VERSIONS);
    let dir = &flags.data;
    let id = flags.id;
    let data = dir.display();
    let is_data = |entry: fs::DirEntry| entry.file_name() != "lost+found";
    if fs::read_dir(dir).is_ok_and(|entries| entries.flatten().any(is_data)) {
        return Err(CliError::new(
            Exit::Refused,
            format!("{data} is not empty: choose another --data"),
        ));
    }
    let mut new_dir = DataDir::create(dir)?;
    new_dir.expect_new_node();
    let temporary = tempfile::tempdir_in(dir).map_err(io_error("create", dir))?;
    NodeStorage::init(temporary.path(), NodeId(id), &wal::Config::default())?;
    let storage = NodeStorage::open(temporary.path(), NodeId(id), wal::Config::default())?;
    // Only nodes whose states have the same hash form a group, so all need the same file.
    let hash = &mut export.state.applied_hash;
    *hash = fingerprint(*hash, &export.checksum.to_le_bytes());
    write_initial_state(storage, &export.state)
        .and_then(|()| move_files(temporary.path(), dir))
        .map_err(io_error("create", dir))?;
    new_dir.keep();
    export.print_summary(dir, format)?;
    let start = format!("synod serve kvpaxos --id {id} --data {data} --peers ...");
    eprintln!("restore the other nodes from the same file, then start this one with: {start}");
    Ok(())
}

/// Moves a node's files durably. The identity file goes last, so that a node cannot start from an
/// incomplete directory.
fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = wal::Disk::list(&RealDisk::read_only(from))?;
    names.sort_by_key(|name| name == IDENTITY_FILE);
    names.iter().try_for_each(|name| {
        fs::rename(from.join(name), to.join(name))?;
        File::open(to)?.sync_all()
    })
}

/// Writes a snapshot of `state`, and a log checkpoint that marks its slots as committed and
/// holds no promise.
fn write_initial_state(mut storage: NodeStorage, state: &State) -> io::Result<()> {
    let floor = state.applied;
    let id = SnapshotId { stream: StreamId(0), index: floor.0 };
    storage.snapshots.save(&id, state.to_payload().into_payload())?;
    let checkpoint = Record::Checkpoint { promised: Ballot::NONE, floor, committed: floor };
    let mut bytes = Vec::new();
    record::encode(&NodeRecord::from(checkpoint), &mut bytes);
    storage.log.append(&bytes);
    storage.log.submit();
    wal::await_durable(&mut storage.log, Lsn(1)).map(drop)
}
