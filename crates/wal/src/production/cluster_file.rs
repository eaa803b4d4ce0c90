//! The file that notes a node's cluster id, and which of its groups have a log.
//!
//! A [`Log`] cannot tell a missing file from a first start. So this file notes a group before its
//! first record counts as durable, and an empty log is refused from then on.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, ready},
};

use protocol::{ClusterId, DiskId, Gid, Log, Lsn, NodeId, record};
use serde::{Deserialize, Serialize};

use crate::disk::{read_file, write_atomically};
use crate::{Disk, OpenError};

/// Name of the cluster file.
pub const CLUSTER_FILE: &str = "cluster";

/// A node's cluster file. Each change blocks until it is durable, and happens once per node or group.
pub struct ClusterFile {
    disk: Arc<dyn Disk>,
    owner: Owner,
    /// `None` while there is no file.
    contents: Mutex<Option<Contents>>,
}

/// The node and the disk that a cluster file belongs to.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Owner {
    node: NodeId,
    disk: DiskId,
}

impl Owner {
    fn describe(self) -> String {
        format!("node {} on disk {}", self.node, self.disk)
    }
}

/// What the file holds after a CRC32C and its owner.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Contents {
    cluster: Option<ClusterId>,
    /// The groups whose logs have had a record.
    used: BTreeSet<Gid>,
    /// The groups that have removed this node.
    removed: BTreeSet<Gid>,
}

impl ClusterFile {
    /// Reads the file of `node` on the disk `id`, if there is one.
    ///
    /// # Errors
    ///
    /// If the file is corrupt, has another owner, or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, node: NodeId, id: DiskId) -> Result<Self, OpenError> {
        let dir = disk.location();
        let owner = Owner { node, disk: id };
        let bytes = match read_file(&*disk, CLUSTER_FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { disk, owner, contents: Mutex::new(None) });
            }
            result => result.map_err(OpenError::io(&dir, "read the cluster file"))?,
        };

        let body = match bytes.split_first_chunk() {
            Some((crc, body)) if *crc == crc32c::crc32c(body).to_le_bytes() => body,
            _ => {
                let reason = format!("checksum mismatch in the file {CLUSTER_FILE}");
                return Err(OpenError::CorruptIdentity { dir, reason });
            }
        };

        let (found, contents): (Owner, Contents) = record::decode(body)?;
        if found != owner {
            return Err(OpenError::WrongOwner {
                dir,
                file: CLUSTER_FILE.to_owned(),
                found: found.describe(),
                expected: owner.describe(),
            });
        }
        Ok(Self { disk, owner, contents: Mutex::new(Some(contents)) })
    }

    /// Returns the cluster id, once it is saved.
    #[must_use]
    pub fn id(&self) -> Option<ClusterId> {
        self.lock().as_ref()?.cluster
    }

    /// Saves the cluster id. The first one stays.
    pub fn save_id(&self, id: ClusterId) -> io::Result<()> {
        self.update(|contents| {
            contents.cluster.get_or_insert(id);
        })
    }

    /// Returns whether `group` has removed this node.
    #[must_use]
    pub fn is_removed(&self, group: Gid) -> bool {
        self.read().removed.contains(&group)
    }

    /// Saves that `group` has removed this node, which never hosts that group again.
    pub fn note_removed(&self, group: Gid) -> io::Result<()> {
        self.update(|contents| {
            contents.removed.insert(group);
        })
    }

    /// Returns the groups whose logs have had a record, except those that have removed this node.
    #[must_use]
    pub fn groups(&self) -> BTreeSet<Gid> {
        let Contents { used, removed, .. } = self.read();
        &used - &removed
    }

    /// Creates the file if it is missing, unless the node `has_records` and so must have had one.
    ///
    /// # Errors
    ///
    /// [`OpenError::PartiallyInitialized`], or if the disk fails.
    pub fn create(&self, has_records: bool) -> Result<(), OpenError> {
        if has_records && !self.exists() {
            let reason = format!("it has a log but no file {CLUSTER_FILE}");
            return Err(OpenError::PartiallyInitialized { dir: self.disk.location(), reason });
        }
        self.update(|_| ()).map_err(OpenError::ClusterFile)
    }

    /// Returns whether the disk has the file.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.lock().is_some()
    }

    /// Saves that the log of `group` has had a record.
    pub(crate) fn note_used(&self, group: Gid) -> io::Result<()> {
        self.update(|contents| {
            contents.used.insert(group);
        })
    }

    fn read(&self) -> Contents {
        self.lock().clone().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Option<Contents>> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies `change` durably. Holds the lock meanwhile, because the node's groups share the file.
    fn update(&self, change: impl FnOnce(&mut Contents)) -> io::Result<()> {
        let mut contents = self.lock();
        let mut changed = contents.clone().unwrap_or_default();
        change(&mut changed);
        if contents.as_ref() == Some(&changed) {
            return Ok(());
        }

        let mut body = Vec::new();
        record::encode(&(self.owner, &changed), &mut body);
        let mut bytes = crc32c::crc32c(&body).to_le_bytes().to_vec();
        bytes.extend_from_slice(&body);
        write_atomically(&*self.disk, CLUSTER_FILE, &bytes)?;

        *contents = Some(changed);
        Ok(())
    }
}

/// An empty log, which notes its group in the cluster file before it reports its first record.
pub(crate) struct NewLog {
    log: Box<dyn Log + Send>,
    group: Gid,
    /// The cluster file, until the group is noted in it.
    unnoted_in: Option<Arc<ClusterFile>>,
}

impl NewLog {
    pub(crate) fn new(log: Box<dyn Log + Send>, file: Arc<ClusterFile>, group: Gid) -> Self {
        Self { log, group, unnoted_in: Some(file) }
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
            file.note_used(self.group)?;
            self.unnoted_in = None;
        }
        Poll::Ready(Ok(durable))
    }

    fn truncate_prefix(&mut self, first_needed: Lsn) {
        self.log.truncate_prefix(first_needed);
    }
}
