//! A node's data directory: one file of its own, and a subdirectory for each replica.
//!
//! ```text
//! node           its id, its copy of the registry, and the list of its replicas
//! group-1/       a log and snapshots, as under `synod serve`
//! registry/  shardmaster/  locks/       only on the first set
//! ```
//!
//! The file decides which replicas exist. A subdirectory is complete before the file lists it, and is
//! deleted after the file has stopped listing it. So a crash never leaves half a replica in use.

use std::{collections::BTreeSet, fs, io, path::PathBuf, sync::Arc};

use protocol::{ClusterVersion, DiskId, Gid, NodeId, record};
use serde::{Deserialize, Serialize};
use wal::{Disk, NodeStorage, OpenError, RealDisk};

use crate::{
    NodeError,
    registry::{FIRST_SET, GroupId, Registry},
};

/// The name of a node's own file.
pub const NODE_FILE: &str = "node";
/// The name of the file in which `synod serve` notes the layer that it runs in a directory.
pub const SERVICE_FILE: &str = "service";
/// The name of the file that holds the id of the directory, until the node's own file does.
const DISK_ID_FILE: &str = "disk-id";
/// The first bytes of a node's file.
const MAGIC: &[u8] = b"SYNODNOD";
/// The newest format version of a node's file, and so of its whole directory. It equals the cluster
/// version, so an older release refuses the directory once that version has risen.
pub const FORMAT_VERSION: u32 = ClusterVersion::NEWEST.0 as u32;
/// The full size of a log segment of the groups that hold no keys. It keeps their disk reserve small.
const SMALL_SEGMENT_BYTES: u64 = 2 << 20;

/// A directory with subdirectories. [`Directory`] is the real one; a simulation brings its own.
pub trait Storage: Send + Sync + 'static {
    /// Opens the subdirectory `name`, or with `""` the directory itself. Creates it if it is missing.
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError>;

    /// Returns the names of the subdirectories.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Deletes a subdirectory. A crash may leave any part of it.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the options of a replica's log. With [`inline`](wal::Config::inline), the node's other
    /// file operations use no thread either.
    fn log_config(&self, group: GroupId) -> wal::Config {
        let mut config = wal::Config::default();
        if !group.gid().is_some() {
            config.segment_bytes = SMALL_SEGMENT_BYTES;
        }
        config
    }

    /// Adapts the storage of a replica that was just opened. A simulation adds its latency here.
    fn adapt(&self, replica: NodeStorage) -> NodeStorage {
        replica
    }
}

/// A directory in the file system.
pub struct Directory(pub PathBuf);

impl Storage for Directory {
    fn disk(&self, name: &str) -> Result<Arc<dyn Disk>, OpenError> {
        let path = if name.is_empty() { self.0.clone() } else { self.0.join(name) };
        Ok(Arc::new(RealDisk::create(&path)?))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.0)?.collect::<io::Result<Vec<_>>>()?.into_iter();
        let dirs = entries.filter(|entry| entry.path().is_dir());
        Ok(dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_dir_all(self.0.join(name))
    }
}

/// Returns the name of the subdirectory of a replica.
#[must_use]
pub fn directory_name(group: GroupId) -> String {
    group.to_string().replace(' ', "-")
}

/// Returns the group whose replica has a subdirectory of this name.
#[must_use]
pub fn group_of_directory(name: &str) -> Option<GroupId> {
    let gid = name.strip_prefix("group-").and_then(|gid| gid.parse().ok()).map_or(FIRST_SET, Gid);
    GroupId::of_set(gid).find(|group| directory_name(*group) == name)
}

/// The contents of a node's own file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// The node's id.
    pub id: NodeId,
    /// The random id of the data directory.
    pub disk: DiskId,
    /// The address that the node has last advertised.
    pub address: String,
    /// The groups of which the node has a replica.
    pub replicas: BTreeSet<GroupId>,
    /// The newest registry that the node has acted on.
    pub registry: Registry,
    /// The highest cluster version that a registry of this node has had. It is the file's format version.
    #[serde(skip)]
    pub cluster_version: ClusterVersion,
}

impl NodeFile {
    /// Reads the file in the directory `root`, which need not be locked.
    ///
    /// # Errors
    ///
    /// If the file is missing, corrupt or of another format version.
    pub fn read(root: &dyn Disk) -> Result<Self, NodeError> {
        let bytes = wal::directory::read_file(root, NODE_FILE).map_err(failed)?;
        let dir = root.location();
        let corrupt = || {
            NodeError::Damaged(format!("{dir} has a file `node` that is corrupt or not Synod's"))
        };

        let rest = bytes.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk());
        let (version, rest) = rest.ok_or_else(corrupt)?;
        let found = u32::from_le_bytes(*version);
        if !(1..=FORMAT_VERSION).contains(&found) {
            let file = NODE_FILE.to_owned();
            let supported = FORMAT_VERSION;
            return Err(OpenError::UnknownVersion { dir, file, found, supported }.into());
        }

        let (checksum, body) = rest.split_first_chunk().ok_or_else(corrupt)?;
        if u32::from_le_bytes(*checksum) != crc32c::crc32c(body) {
            return Err(corrupt());
        }
        let file = record::decode(body).map_err(|_| corrupt())?;
        Ok(Self { cluster_version: ClusterVersion(found as u16), ..file })
    }

    /// Returns the bytes of the file: `"SYNODNOD" version:u32 checksum:u32 record`. The integers are
    /// little-endian, and the checksum is the CRC-32C of the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        record::encode(self, &mut body);
        let version = u32::from(self.cluster_version.0);
        [MAGIC, &version.to_le_bytes(), &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
    }
}

/// A data directory, locked against other processes. Its methods block.
#[derive(Clone)]
pub(crate) struct DataDir {
    storage: Arc<dyn Storage>,
    root: Arc<dyn Disk>,
}

impl DataDir {
    /// Locks the directory, and reads its file. There is none before the node has got an id.
    ///
    /// # Errors
    ///
    /// If the directory is in use, damaged or of another format, or belongs to a server of one layer.
    pub(crate) fn open(storage: Arc<dyn Storage>) -> Result<(Self, Option<NodeFile>), NodeError> {
        let dir = Self { root: storage.disk("")?, storage };
        let damaged =
            |problem: &str| NodeError::Damaged(format!("{} {problem}", dir.root.location()));

        let files = dir.root.list().map_err(failed)?;
        let present = dir.groups()?;
        if files.iter().any(|name| name == wal::directory::IDENTITY_FILE || name == SERVICE_FILE) {
            return Err(NodeError::OtherService(dir.root.location()));
        }
        if !files.iter().any(|name| name == NODE_FILE) {
            if !present.is_empty() {
                return Err(damaged("has replicas, but has lost its file `node`"));
            }
            return Ok((dir, None));
        }

        let file = NodeFile::read(&*dir.root)?;
        if let Some(group) = file.replicas.difference(&present).next() {
            return Err(damaged(&format!("has lost its subdirectory {}", directory_name(*group))));
        }
        // Opening a replica writes to it, so all are checked before the first is opened.
        for group in &file.replicas {
            wal::directory::check_versions(&*dir.storage.disk(&directory_name(*group))?)?;
        }
        Ok((dir, Some(file)))
    }

    /// Returns the id of a directory that has no node yet: the saved one, or else a new one.
    pub(crate) fn disk_id(&self) -> DiskId {
        if let Ok(saved) = wal::directory::read_file(&*self.root, DISK_ID_FILE)
            && let Ok(bytes) = saved.try_into()
        {
            return DiskId(u64::from_le_bytes(bytes));
        }
        wal::random_disk_id()
    }

    /// Saves the id before the registry learns it. Otherwise each start that fails to save the node's
    /// file would use up a node id.
    pub(crate) fn save_disk_id(&self, disk: DiskId) -> Result<(), NodeError> {
        if self.disk_id() == disk {
            return Ok(());
        }
        wal::directory::write_atomically(&*self.root, DISK_ID_FILE, &disk.0.to_le_bytes())
            .map_err(failed)
    }

    /// Replaces the file durably, and then deletes the subdirectories that it does not list.
    pub(crate) fn save(&self, file: &NodeFile) -> Result<(), NodeError> {
        let bytes = file.encode();
        // A node must be able to start on a full disk.
        if wal::directory::read_file(&*self.root, NODE_FILE).is_ok_and(|saved| saved == bytes) {
            self.root.sync_dir().map_err(failed)?;
        } else {
            wal::directory::write_atomically(&*self.root, NODE_FILE, &bytes).map_err(failed)?;
        }

        // The file has the id now, so it does not matter whether this succeeds.
        let _ = self.root.remove(DISK_ID_FILE);

        for group in self.groups()?.difference(&file.replicas) {
            self.storage.remove(&directory_name(*group)).map_err(failed)?;
        }
        Ok(())
    }

    /// Creates an empty replica, and saves `file` with it.
    pub(crate) fn create(&self, file: &mut NodeFile, group: GroupId) -> Result<(), NodeError> {
        let disk = self.storage.disk(&directory_name(group))?;
        wal::init(&*disk, wal::random_disk_id(), file.id, &self.storage.log_config(group))?;
        file.replicas.insert(group);
        self.save(file)
    }

    /// Opens the log and the snapshots of a replica that `file` lists.
    pub(crate) fn open_replica(
        &self,
        file: &NodeFile,
        group: GroupId,
    ) -> Result<NodeStorage, NodeError> {
        let config = self.storage.log_config(group);
        let disk = self.storage.disk(&directory_name(group))?;
        let storage = NodeStorage::open_group(disk, file.id, group.gid(), config).map_err(
            |error| match error {
                OpenError::Empty { dir } => NodeError::Damaged(format!("{dir} has lost its files")),
                error => error.into(),
            },
        )?;

        storage.cluster.save_id(file.registry.cluster).map_err(failed)?;
        if storage.cluster.id() != Some(file.registry.cluster) {
            return Err(NodeError::Damaged(format!(
                "the replica of {group} is from another cluster"
            )));
        }

        Ok(self.storage.adapt(storage))
    }

    /// Returns the free bytes of the disk, if they can be measured.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.root.usage()?.free_bytes)
    }

    /// Runs `work` on another thread, so that the node's replicas go on meanwhile.
    pub(crate) async fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> T + Send + 'static,
    ) -> T {
        let dir = self.clone();
        if self.storage.log_config(GroupId::Registry).inline {
            return work(dir);
        }
        let result = tokio::task::spawn_blocking(|| work(dir)).await;
        result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Returns the groups that have a subdirectory.
    fn groups(&self) -> Result<BTreeSet<GroupId>, NodeError> {
        let names = self.storage.list().map_err(failed)?;
        Ok(names.iter().filter_map(|name| group_of_directory(name)).collect())
    }
}

fn failed(error: io::Error) -> NodeError {
    NodeError::Disk { part: "the data directory".to_owned(), cause: error }
}
