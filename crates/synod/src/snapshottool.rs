//! `synod snapshot`: a store's whole state as one file, and new clusters made from it.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use clap::{Args, Subcommand, builder::FalseyValueParser};
use kvpaxos::{Client, Connections, Store};
use net::Tcp;
use paxos::{Ballot, Paxos, Record, Slot, Value, batch};
use paxosrsm::{
    Coded, Index, Restored, Sessions, StateMachine, machine::fingerprint, message::Chunk,
};
use protocol::{Lsn, NodeId, record};
use serde_json::json;
use tokio::time::Instant;
use wal::{
    ClusterId, OpenError, RealDisk, Snapshots, Storage, StreamId,
    snapshots::{Header, MAGIC, MAX_SNAPSHOT},
};

use crate::{
    cli::{Format, StoreKind},
    company,
    failure::{Exit, Failure},
    logtool, print,
    settings::Addresses,
    store,
};

/// How often a node that is writing a snapshot is asked whether it is done.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a snapshot may be replaced by a newer one while it is pulled.
const ATTEMPTS: usize = 5;

/// `synod snapshot`
#[derive(Args, Clone, Debug)]
pub struct SnapshotTool {
    /// What to do.
    #[command(subcommand)]
    pub what: Doing,
}

/// What can be done with snapshots.
#[derive(Clone, Debug, Subcommand)]
pub enum Doing {
    /// Save the state of a running store to a file: everything that was acknowledged before.
    #[command(after_help = "Example:\n  synod snapshot save store.snapshot")]
    Save(Save),
    /// Make the directory of one node of a new cluster from such a file. Do it once for each
    /// node, from the same file.
    #[command(after_help = "Example:\n  synod snapshot restore store.snapshot --id 1 --data new/1")]
    Restore(Restore),
    /// What is in such a file, and whether it is whole.
    #[command(after_help = "Example:\n  synod snapshot info store.snapshot")]
    Info {
        /// The file.
        file: PathBuf,
    },
}

/// `synod snapshot save`
#[derive(Args, Clone, Debug)]
pub struct Save {
    /// The file to write.
    pub file: PathBuf,
    /// The nodes of the store: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_PEERS")]
    pub peers: Option<Addresses>,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// How long to wait for the nodes, and for each step of the transfer, in milliseconds.
    #[arg(long, env = "SYNOD_TIMEOUT", default_value_t = 30_000)]
    pub timeout: u64,
    /// Take it from this node instead of the leader.
    #[arg(long, env = "SYNOD_NODE")]
    pub node: Option<u16>,
    /// Read this stopped node's directory instead: its newest snapshot, and the commands after it
    /// that its log marks as chosen.
    #[arg(long, env = "SYNOD_FROM")]
    pub from: Option<PathBuf>,
    /// Replace the file if it exists.
    #[arg(long, env = "SYNOD_FORCE", value_parser = FalseyValueParser::new())]
    pub force: bool,
}

/// `synod snapshot restore`
#[derive(Args, Clone, Debug)]
pub struct Restore {
    /// The file that `synod snapshot save` wrote.
    pub file: PathBuf,
    /// The node's new directory.
    #[arg(long, env = "SYNOD_DATA")]
    pub data: PathBuf,
    /// The node's number.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// The number of the new cluster. By default one that follows from the file, so that nodes
    /// restored from different files never meet; the variable of other commands is not asked, since
    /// it names the old cluster.
    #[arg(long)]
    pub cluster: Option<u64>,
}

/// `synod snapshot`
///
/// # Errors
///
/// Each exit code says what was done.
pub async fn run(
    flags: &SnapshotTool,
    (store, format): (StoreKind, Format),
) -> Result<(), Failure> {
    match &flags.what {
        Doing::Save(_) if store == StoreKind::Pb => Err(store::lacks("snapshots")),
        Doing::Save(_) if store == StoreKind::Shard => Err(store::one_group_only("snapshots")),
        Doing::Save(save) => self::save(save, format).await,
        Doing::Restore(restore) => self::restore(restore, format),
        Doing::Info { file } => Export::load(file)?.show(file, format),
    }
}

type State = Restored<Sessions<Store>>;

/// A verified snapshot of a store, and the cluster that it comes from.
struct Export {
    cluster: ClusterId,
    state: State,
    payload: Bytes,
}

fn damaged(what: impl std::fmt::Display, why: &str) -> Failure {
    Failure::new(Exit::Storage, format!("{what} is damaged ({why}): use another copy of it"))
}

fn cannot(action: &str, path: &Path) -> impl Fn(io::Error) -> Failure {
    move |why| Failure::new(Exit::Environment, format!("cannot {action} {}: {why}", path.display()))
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

const NO_STORE: &str = "it does not hold the state of a key/value store";

impl Export {
    /// Verifies `image`. Without `cluster`, its header must name the cluster.
    fn new(image: &Bytes, cluster: Option<ClusterId>) -> Result<Self, &'static str> {
        let (header, payload) = Header::verify(image)?;
        let cluster = cluster.or(header.exported_from).ok_or("`snapshot save` did not write it")?;
        let state = State::open(image).ok_or(NO_STORE)?;
        Ok(Self { cluster, state, payload: image.slice_ref(payload) })
    }

    fn load(file: &Path) -> Result<Self, Failure> {
        let mut image = Vec::new();
        let read = File::open(file).and_then(|it| it.take(MAX_SNAPSHOT).read_to_end(&mut image));
        read.map_err(cannot("read", file))?;
        let file = file.display();
        if !image.starts_with(&MAGIC) {
            let why = format!("{file} is no saved snapshot: name a file of `synod snapshot save`");
            return Err(Failure::new(Exit::Environment, why));
        }
        Self::new(&image.into(), None).map_err(|why| damaged(file, why))
    }

    fn image(&self, exported_from: Option<ClusterId>) -> Vec<u8> {
        Header { index: self.state.applied.0, exported_from }.seal(&[&self.payload])
    }

    fn checksum(&self) -> u64 {
        fingerprint(self.state.applied.0, &self.payload)
    }

    /// Prints a summary of this snapshot, which is stored at `path`.
    fn show(&self, path: &Path, format: Format) -> Result<(), Failure> {
        let (path, cluster) = (path.display().to_string(), self.cluster.0.to_string());
        let (slot, checksum) = (self.state.applied.0, format!("{:016x}", self.checksum()));
        let (keys, sessions) = (self.state.machine.machine().len(), self.state.machine.len());
        if format == Format::Json {
            return print::json(&json!({"path": path, "cluster": cluster, "slot": slot,
                "keys": keys, "sessions": sessions, "checksum": checksum}));
        }
        print::line(format!("{path}: cluster {cluster}, checksum {checksum}"))?;
        print::line(format!("everything below slot {slot}: {keys} keys, {sessions} sessions"))
    }
}

async fn save(flags: &Save, format: Format) -> Result<(), Failure> {
    let file = &flags.file;
    if !flags.force && file.exists() {
        let why = format!("{} exists already: choose another name, or use --force", file.display());
        return Err(Failure::new(Exit::Refused, why));
    }
    let (cluster, image) = match (&flags.from, &flags.peers) {
        (Some(dir), _) => read_directory(dir)?,
        (None, Some(peers)) => (ClusterId(flags.cluster.into()), pull(flags, peers).await?),
        (None, None) => {
            let why = "say where from: --peers names a running store, --from a node's directory";
            return Err(Failure::new(Exit::Usage, why));
        }
    };
    let export = Export::new(&image.into(), Some(cluster));
    let export = export.map_err(|why| damaged("the node's snapshot", why))?;
    let write = || {
        let mut temporary = tempfile::NamedTempFile::new_in(parent(file))?;
        temporary.write_all(&export.image(Some(cluster)))?;
        temporary.as_file().sync_all()?;
        if flags.force { temporary.persist(file) } else { temporary.persist_noclobber(file) }?;
        File::open(parent(file))?.sync_all()
    };
    write().map_err(cannot("write", file))?;
    export.show(file, format)
}

/// Builds a snapshot from a node's newest intact one and the chosen commands that follow it.
fn read_directory(dir: &Path) -> Result<(ClusterId, Vec<u8>), Failure> {
    let disk = Arc::new(RealDisk::read_only(dir));
    let missing = OpenError::Empty { dir: dir.display().to_string() };
    let identity = if dir.is_dir() { wal::Identity::peek(&*disk) } else { Err(missing) };
    let identity = identity.map_err(|error| logtool::trouble(dir, error))?;
    let log = wal::survey::read_records(&*disk).inspect_err(|why| eprintln!("passed over: {why}"));
    let newest = Snapshots::new(disk).newest(StreamId(0))?;
    newest.damaged.iter().for_each(|why| eprintln!("passed over: {why}"));
    let mut state = match newest.found {
        Some((_, it)) => State::open(&it.into()).ok_or_else(|| damaged(dir.display(), NO_STORE))?,
        None => State::fresh(Sessions::new(Store::default())),
    };
    if let Some(log) = log.unwrap_or_default().pop().filter(|_| company::service(dir) == "map") {
        apply_chosen(&mut state, log, identity.node)?;
    }
    if state.applied.0 == 0 {
        let why = format!("{} holds no data of `synod kv`: nothing was saved", dir.display());
        return Err(Failure::new(Exit::NotFound, why));
    }
    Ok((identity.cluster, state.to_image()))
}

/// Applies the slots that `log` marks as chosen. A vote alone does not prove a choice.
fn apply_chosen(state: &mut State, log: wal::Recovered, me: NodeId) -> Result<(), OpenError> {
    let (paxos, _) = record::replay((log.first, log.records), |past| {
        Paxos::recover(paxos::Config::new(me, vec![me]), 0, state.applied, past)
    })?;
    let paxos = paxos.expect("the default configuration is valid");
    while let Some(value) = paxos.ledger().chosen(state.applied) {
        let value = if let Value::Data(value) = value { value } else { &Bytes::new() };
        for command in batch::unpack(value).iter().flatten().filter_map(Coded::decode) {
            state.machine.apply(command);
        }
        state.chain = fingerprint(state.chain, value);
        state.applied.0 += 1;
    }
    let rest = paxos.ledger().entries_from(state.applied).count();
    if rest > 0 {
        eprintln!("left out: {rest} later slots of the log, which may hold acknowledged writes");
    }
    Ok(())
}

/// Has a running node take a snapshot of at least everything acknowledged so far, and pulls it.
async fn pull(flags: &Save, peers: &Addresses) -> Result<Vec<u8>, Failure> {
    let connections = Connections::new(
        Arc::new(Tcp),
        flags.cluster,
        peers.0.clone(),
        u64::from(std::process::id()),
    );
    let budget = Duration::from_millis(flags.timeout);
    let mut client = Client::new(connections.clone(), u64::from(std::process::id()));
    client.budget = budget;
    // Answered by a leader that a majority has just confirmed: it has applied all there is.
    client.get(Bytes::new()).await?;
    let (node, covering) = source(flags, &connections).await?;
    for _ in 0..ATTEMPTS {
        let deadline = Instant::now() + budget;
        let upto = loop {
            match connections.snapshot(node, covering).await {
                Ok(Some(upto)) => break upto,
                _ if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
                Ok(None) => {
                    return Err(gave_up(node, "took no snapshot in time; see what it logs"));
                }
                Err(error) => return Err(gave_up(node, &format!("cannot be reached ({error})"))),
            }
        };
        if upto == Index(0) {
            let why = "the store is empty: there is nothing to save";
            return Err(Failure::new(Exit::NotFound, why));
        }
        if let Some(payload) = pieces(&connections, node, upto, budget).await? {
            return Ok(payload);
        }
    }
    Err(gave_up(node, "replaces its snapshots faster than they can be pulled; try again"))
}

fn gave_up(node: NodeId, why: &str) -> Failure {
    Failure::new(Exit::Environment, format!("nothing was saved: node {} {why}", node.0))
}

/// Which node to take it from, and what the snapshot must cover.
async fn source(flags: &Save, connections: &Connections) -> Result<(NodeId, Index), Failure> {
    let mut covering = Index(0);
    let mut node = None;
    for server in connections.servers() {
        let Ok(status) = connections.status(*server).await else { continue };
        covering = covering.max(status.replica.applied);
        if status.replica.agreement.role == "leader" || node.is_none() {
            node = Some(*server);
        }
    }
    let named = flags.node.map(NodeId);
    if let Some(named) = named.filter(|named| !connections.servers().contains(named)) {
        let why = format!("--peers does not name node {}", named.0);
        return Err(Failure::new(Exit::Usage, why));
    }
    let none = || Failure::new(Exit::Environment, "no node can be reached: nothing was saved");
    Ok((named.or(node).ok_or_else(none)?, covering))
}

/// All of a snapshot, piece by piece; `None` if it is gone there.
async fn pieces(
    connections: &Connections,
    node: NodeId,
    upto: Index,
    budget: Duration,
) -> Result<Option<Vec<u8>>, Failure> {
    let mut payload = Vec::new();
    let mut deadline = Instant::now() + budget;
    loop {
        let offset = payload.len() as u64;
        match connections.piece(node, Chunk { upto, offset }).await {
            Ok(piece) if piece.bytes.is_empty() || piece.offset != offset || piece.upto != upto => {
                return Ok(None);
            }
            Ok(piece) => {
                payload.extend_from_slice(&piece.bytes);
                if payload.len() as u64 >= piece.total {
                    return Ok(Some(payload));
                }
                deadline = Instant::now() + budget;
            }
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
            Err(error) => return Err(gave_up(node, &format!("cannot be reached ({error})"))),
        }
    }
}

/// Builds the directory under a temporary name, so that it appears complete or not at all.
fn restore(flags: &Restore, format: Format) -> Result<(), Failure> {
    let (export, dir, id) = (Export::load(&flags.file)?, &flags.data, flags.id);
    let is_old = |cluster: u64| ClusterId(cluster.into()) == export.cluster;
    // An integer in a settings file has at most 63 bits.
    let derived = export.checksum() >> 1;
    let cluster = flags.cluster.unwrap_or(if is_old(derived) { derived ^ 1 } else { derived });
    if is_old(cluster) {
        let why = "a restored node has forgotten its promises and must never meet its old cluster";
        return Err(Failure::new(Exit::Refused, format!("{why}: choose another --cluster")));
    }
    let data = dir.display();
    if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::new(Exit::Refused, format!("{data} is not empty: name a new --data")));
    }
    let temporary =
        fs::create_dir_all(parent(dir)).and_then(|()| tempfile::tempdir_in(parent(dir)));
    let temporary = temporary.map_err(cannot("create", dir))?;
    Storage::init(temporary.path(), cluster, NodeId(id), &wal::Config::default())?;
    let storage = Storage::open(temporary.path(), cluster, NodeId(id), wal::Config::default())?;
    fill(storage, export.state.applied, export.image(None))
        .and_then(|()| fs::rename(&temporary, dir))
        .and_then(|()| File::open(parent(dir))?.sync_all())
        .map_err(cannot("create", dir))?;
    Export { cluster: ClusterId(cluster.into()), ..export }.show(dir, format)?;
    let start = format!("synod kv --id {id} --cluster {cluster} --data {data} --peers ...");
    eprintln!("restore the other nodes from the same file, then start this one with: {start}");
    Ok(())
}

/// Writes the snapshot, and a checkpoint without a promise that marks its slots as chosen.
fn fill(mut storage: Storage, floor: Slot, image: Vec<u8>) -> io::Result<()> {
    storage.snapshots.save(StreamId(0), floor.0, image)?;
    let checkpoint =
        Record::Checkpoint { promised: Ballot::NONE, floor, settled: floor, snapshot: Some(floor) };
    let mut bytes = Vec::new();
    record::encode(&checkpoint, &mut bytes);
    storage.log.append(&bytes);
    storage.log.push();
    wal::suite::await_durable(&mut storage.log, Lsn(1)).map(drop)
}
