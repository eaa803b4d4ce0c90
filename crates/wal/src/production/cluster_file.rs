//! The file that notes a replica's group and cluster id, and whether its log has had a record.
//!
//! A [`Log`] cannot tell a missing file from a first start. So this file notes the log's use before
//! its first record counts as durable, and an empty log is refused from then on.

use std::{
    io,
    sync::Arc,
    task::{Context, Poll, ready},
};

use parking_lot::{Mutex, MutexGuard};
use protocol::{ClusterId, DiskId, Gid, Log, Lsn, NodeId, record};
use serde::{Deserialize, Serialize};

use crate::disk::{read_file, write_atomically};
use crate::{Disk, OpenError};

/// Name of the cluster file.
pub const CLUSTER_FILE: &str = "cluster";

/// A replica's cluster file. Each change blocks until it is durable, and happens only once.
pub struct ClusterFile {
    disk: Arc<dyn Disk>,
    identity: FileIdentity,
    /// `None` while there is no file.
    contents: Mutex<Option<Contents>>,
}

/// The node and the disk that a cluster file belongs to.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct FileIdentity {
    node: NodeId,
    disk: DiskId,
}

impl FileIdentity {
    fn describe(self) -> String {
        format!("node {} on disk {}", self.node, self.disk)
    }
}

/// What the file holds after a CRC32C and its identity.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Contents {
    group: Gid,
    cluster: Option<ClusterId>,
    /// Whether the log has had a record.
    is_used: bool,
    /// Whether the group has removed this node.
    is_removed: bool,
}

impl ClusterFile {
    /// Reads the file of `node` on the disk `id`, if there is one.
    ///
    /// # Errors
    ///
    /// If the file is corrupt, belongs to another node or disk, or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, node: NodeId, id: DiskId) -> Result<Self, OpenError> {
        let identity = FileIdentity { node, disk: id };
        let Some(file) = Self::peek(Arc::clone(&disk))? else {
            return Ok(Self { disk, identity, contents: Mutex::new(None) });
        };
        if file.identity != identity {
            return Err(file.wrong_identity(file.identity.describe(), identity.describe()));
        }
        Ok(file)
    }

    /// Reads the file, if there is one, from a directory that may have no identity. The file may have
    /// any identity, so use the result only for reading.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or cannot be read.
    pub fn peek(disk: Arc<dyn Disk>) -> Result<Option<Self>, OpenError> {
        let dir = disk.location();
        let bytes = match read_file(&*disk, CLUSTER_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(OpenError::io(&dir, "read the cluster file"))?,
        };

        let body = match bytes.split_first_chunk() {
            Some((crc, body)) if *crc == crc32c::crc32c(body).to_le_bytes() => body,
            _ => {
                let reason = format!("checksum mismatch in the file {CLUSTER_FILE}");
                return Err(OpenError::CorruptIdentity { dir, reason });
            }
        };

        let (identity, contents): (FileIdentity, Contents) = record::decode(body)?;
        Ok(Some(Self { disk, identity, contents: Mutex::new(Some(contents)) }))
    }

    /// Returns the replica's directory.
    #[must_use]
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the cluster id, once it is saved.
    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.read().cluster
    }

    /// Saves the cluster id. The first one stays.
    pub fn save_id(&self, id: ClusterId) -> io::Result<()> {
        self.update(|contents| {
            contents.cluster.get_or_insert(id);
        })
    }

    /// Gives the cluster id that one of a node's `files` has to the others. A file lacks the id if its
    /// replica was added later, or if the node crashed while it saved the id.
    ///
    /// # Errors
    ///
    /// [`OpenError::WrongIdentity`] if two files have different ids, or if the disk fails.
    pub fn share_id(files: &[Arc<Self>]) -> Result<(), OpenError> {
        let Some(id) = files.iter().find_map(|file| file.id()) else { return Ok(()) };

        for file in files {
            if let Some(other) = file.id()
                && other != id
            {
                return Err(
                    file.wrong_identity(format!("cluster {other}"), format!("cluster {id}"))
                );
            }
        }
        for file in files {
            file.save_id(id).map_err(OpenError::ClusterFile)?;
        }
        Ok(())
    }

    /// Returns the replica's group.
    #[must_use]
    pub fn group(&self) -> Gid {
        self.read().group
    }

    /// Returns whether the log has had a record.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.read().is_used
    }

    /// Returns whether the group has removed this node.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.read().is_removed
    }

    /// Saves that the group has removed this node, which never hosts that group again.
    pub fn note_removed(&self) -> io::Result<()> {
        self.update(|contents| contents.is_removed = true)
    }

    /// Checks that a file from [`peek`](Self::peek) belongs to `node`.
    ///
    /// # Errors
    ///
    /// [`OpenError::WrongIdentity`].
    pub fn check_node(&self, node: NodeId) -> Result<(), OpenError> {
        if self.identity.node != node {
            return Err(
                self.wrong_identity(format!("node {}", self.identity.node), format!("node {node}"))
            );
        }
        Ok(())
    }

    /// Checks that the file, if there is one, belongs to a replica of `group`.
    ///
    /// # Errors
    ///
    /// [`OpenError::WrongIdentity`].
    pub fn check_group(&self, group: Gid) -> Result<(), OpenError> {
        if self.exists() && self.group() != group {
            let found = format!("group {}", self.group().0);
            return Err(self.wrong_identity(found, format!("group {}", group.0)));
        }
        Ok(())
    }

    /// Creates the file for a replica of `group` if it is missing, unless the log `has_records` and
    /// so must have had one.
    pub(crate) fn create(&self, group: Gid, has_records: bool) -> Result<(), OpenError> {
        if self.exists() {
            return Ok(());
        }
        if has_records {
            let reason = format!("it has a log but no file {CLUSTER_FILE}");
            return Err(OpenError::PartiallyInitialized { dir: self.disk.location(), reason });
        }
        self.update(|contents| contents.group = group).map_err(OpenError::ClusterFile)
    }

    /// Returns whether the disk has the file.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.lock().is_some()
    }

    /// Saves that the log has had a record.
    pub(crate) fn note_used(&self) -> io::Result<()> {
        self.update(|contents| contents.is_used = true)
    }

    fn wrong_identity(&self, found: String, expected: String) -> OpenError {
        let file = CLUSTER_FILE.to_owned();
        OpenError::WrongIdentity { dir: self.disk.location(), file, found, expected }
    }

    fn read(&self) -> Contents {
        self.lock().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Contents>> {
        self.contents.lock()
    }

    /// Applies `change` durably. Holds the lock meanwhile, because several tasks share the file.
    fn update(&self, change: impl FnOnce(&mut Contents)) -> io::Result<()> {
        let mut contents = self.lock();
        let mut changed = contents.unwrap_or_default();
        change(&mut changed);
        if contents.as_ref() == Some(&changed) {
            return Ok(());
        }

        let mut body = Vec::new();
        record::encode(&(self.identity, &changed), &mut body);
        let mut bytes = crc32c::crc32c(&body).to_le_bytes().to_vec();
        bytes.extend_from_slice(&body);
        write_atomically(&*self.disk, CLUSTER_FILE, &bytes)?;

        *contents = Some(changed);
        Ok(())
    }
}

/// An empty log, which notes its use in the cluster file before it reports its first record.
pub(crate) struct NewLog {
    log: Box<dyn Log + Send>,
    /// The cluster file, until the use is noted in it.
    unnoted_in: Option<Arc<ClusterFile>>,
}

impl NewLog {
    pub(crate) fn new(log: Box<dyn Log + Send>, file: Arc<ClusterFile>) -> Self {
        Self { log, unnoted_in: Some(file) }
    }
}

impl Log for NewLog {
    fn append(&mut self, record: &[u8]) {
        self.log.append(record);
    }

    fn submit(&mut self) {
        self.log.submit();
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Lsn>> {
        let durable = ready!(self.log.poll_durable(cx))?;
        if let Some(file) = &self.unnoted_in {
            file.note_used()?;
            self.unnoted_in = None;
        }
        Poll::Ready(Ok(durable))
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.log.truncate_prefix(first_needed);
    }
}
