//! The data directory of a node of `synod serve` with `--groups`: a subdirectory for each replica.
//!
//! ```text
//! service     the name of the layer
//! groups      a line for each group: `1`, or `2 removed` if the group has removed this node
//! group-1/    a log and snapshots, as under `synod start`
//! ```
//!
//! The file `groups` tells a new group from one whose subdirectory is lost. A subdirectory is complete
//! before the file lists it, and the file lists it before its replica sends anything.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fmt::Write,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cluster::{
    registry::GroupId,
    storage::{SERVICE_FILE, directory_name},
};
use protocol::{Gid, NodeId};
use wal::{
    NodeStorage, OpenError, RealDisk,
    directory::{ClusterFile, DiskIdentity, IDENTITY_FILE, check_versions, write_atomically},
};

use crate::{
    data_dir::{self, DataDir, GROUPS_FILE},
    error::{CliError, Exit},
};

/// The contents of the file `groups`.
#[derive(Clone, Default, PartialEq)]
struct GroupList {
    /// The groups that have a subdirectory.
    hosted: BTreeSet<Gid>,
    /// The groups that have removed this node, which never hosts them again.
    removed: BTreeSet<Gid>,
}

impl GroupList {
    /// Reads the list of the node in `root`. The list is empty before the node's first start.
    fn read(root: &Path) -> Result<Self, OpenError> {
        let dir = format!("directory {}", root.display());
        match fs::read(root.join(GROUPS_FILE)) {
            Ok(bytes) => Self::parse(&String::from_utf8_lossy(&bytes)).ok_or_else(|| {
                let reason = format!("the file {GROUPS_FILE} is not a list of groups");
                OpenError::CorruptIdentity { dir, reason }
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // The first start writes the list before the service's name.
                if root.join(SERVICE_FILE).exists() {
                    let reason = format!("it has no file {GROUPS_FILE}");
                    return Err(OpenError::PartiallyInitialized { dir, reason });
                }
                Ok(Self::default())
            }
            Err(source) => {
                Err(OpenError::Io { dir, operation: format!("read {GROUPS_FILE}"), source })
            }
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut list = Self::default();
        for line in text.lines() {
            match line.strip_suffix(" removed") {
                Some(group) => list.removed.insert(Gid(group.parse().ok()?)),
                None => list.hosted.insert(Gid(line.parse().ok()?)),
            };
        }
        // A node has a group from its first start on.
        if list.hosted.is_empty() {
            return None;
        }
        Some(list)
    }

    fn to_text(&self) -> String {
        let mut text = String::new();
        for group in &self.hosted {
            let _ = writeln!(text, "{}", group.0);
        }
        for group in &self.removed {
            let _ = writeln!(text, "{} removed", group.0);
        }
        text
    }
}

/// The locked subdirectories of a node. Dropping them before [`keep`](Self::keep) removes the new ones.
pub(crate) struct GroupDirs {
    node: NodeId,
    /// The list that is on disk.
    saved: GroupList,
    /// The subdirectories of the groups that have not removed this node.
    hosted: BTreeMap<Gid, DataDir>,
    removed: BTreeSet<Gid>,
    /// The subdirectories of `removed` that still exist.
    to_delete: Vec<DataDir>,
}

impl GroupDirs {
    fn new(node: NodeId, saved: GroupList) -> Self {
        let removed = saved.removed.clone();
        Self { node, saved, hosted: BTreeMap::new(), removed, to_delete: Vec::new() }
    }

    /// Checks that `root` holds no node yet. Changes nothing.
    pub(crate) fn of_new_node(root: &DataDir, node: NodeId) -> Result<Self, CliError> {
        check_has_no_log(root)?;
        let saved = GroupList::read(&root.path)?;
        for group in known_groups(root, &saved)? {
            // An empty subdirectory may be a mount point.
            let disk = RealDisk::read_only(&replica_path(&root.path, group));
            let is_empty = matches!(DiskIdentity::peek(&disk), Err(OpenError::Empty { .. }));
            if saved.hosted.contains(&group) || !is_empty {
                let dir = root.disk.location();
                let file = directory_name(GroupId::Shards(group));
                return Err(OpenError::AlreadyInitialized { dir, file }.into());
            }
        }
        Ok(Self::new(node, saved))
    }

    /// Locks the subdirectories in `root`, and checks that `node` may start there with `groups`.
    /// Changes nothing.
    pub(crate) fn of_existing_node(
        root: &DataDir,
        node: NodeId,
        groups: &BTreeSet<Gid>,
    ) -> Result<Self, CliError> {
        check_has_no_log(root)?;
        let mut dirs = Self::new(node, GroupList::read(&root.path)?);
        for &group in &dirs.saved.removed {
            let path = replica_path(&root.path, group);
            if path.is_dir() {
                dirs.to_delete.push(lock_removed_replica(&path, node, group)?);
            }
        }

        let mut has_replica = false;
        for group in known_groups(root, &dirs.saved)? {
            let Some((dir, file)) = dirs.lock_replica(root, group, groups)? else { continue };
            has_replica = true;
            if file.is_removed() {
                dirs.removed.insert(group);
                dirs.to_delete.push(dir);
                continue;
            }
            if file.is_used() && !groups.contains(&group) {
                let message = format!(
                    "the directory also holds {group}, which is not configured: add it to this \
                     node's groups, because its other replicas depend on this one"
                );
                return Err(CliError::new(Exit::Environment, message));
            }
            // An unlisted subdirectory may lack its cluster file. Only `open` completes it.
            if groups.contains(&group) || dirs.saved.hosted.contains(&group) {
                dirs.hosted.insert(group, dir);
            }
        }

        // Empty subdirectories may be all that is left of a node that has voted.
        if !has_replica && dirs.saved.hosted.is_empty() {
            return Err(OpenError::Empty { dir: root.disk.location() }.into());
        }

        // The files of the node's last replica stay, since its group may be recovered from them.
        if groups.is_subset(&dirs.removed) {
            return Err(OpenError::Removed.into());
        }
        Ok(dirs)
    }

    /// Locks the subdirectory of `group`, and checks whose it is. Returns `None` if an earlier start
    /// has ended before it created any file there, or before it created the identity of a group that
    /// is not among `groups`.
    fn lock_replica(
        &self,
        root: &DataDir,
        group: Gid,
        groups: &BTreeSet<Gid>,
    ) -> Result<Option<(DataDir, ClusterFile)>, CliError> {
        let path = replica_path(&root.path, group);
        let is_listed = self.saved.hosted.contains(&group);
        if !data_dir::exists(&path)? {
            return Err(lost_replica_error(&path));
        }

        let dir = DataDir::open(&path)?;
        let identity = match DiskIdentity::peek(&*dir.disk) {
            Err(OpenError::Empty { .. }) if is_listed => return Err(lost_replica_error(&path)),
            Err(OpenError::Empty { .. }) => return Ok(None),
            Err(OpenError::PartiallyInitialized { .. }) if self.is_new_group(group, &dir) => {
                if groups.contains(&group) {
                    return Err(unfinished_replica_error(&path));
                }
                return Ok(None);
            }
            result => result?,
        };
        if identity.node != self.node {
            return Err(OpenError::WrongOwner {
                dir: dir.disk.location(),
                file: IDENTITY_FILE.to_owned(),
                found: format!("node {}", identity.node),
                expected: format!("node {}", self.node),
            }
            .into());
        }

        let file = ClusterFile::open(Arc::clone(&dir.disk), self.node, identity.disk)?;
        file.check_group(group)?;
        // Without the file, the replica of a group that `--groups` omits would pass for unused.
        if is_listed && !file.exists() {
            let reason = "it has a log but no file cluster".to_owned();
            return Err(OpenError::PartiallyInitialized { dir: dir.disk.location(), reason }.into());
        }
        Ok(Some((dir, file)))
    }

    /// Returns whether the replica of `group` in `dir` has never sent anything, because the node has a
    /// list that lacks the group. The cluster file must agree, since the list may be an old copy.
    fn is_new_group(&self, group: Gid, dir: &DataDir) -> bool {
        let file = ClusterFile::open_without_identity(Arc::clone(&dir.disk), self.node);
        !self.saved.hosted.is_empty()
            && !self.saved.hosted.contains(&group)
            && file.is_ok_and(|file| !file.is_used())
    }

    /// Opens the storage of each of `groups` that has not removed the node. A new group first gets its
    /// subdirectory.
    pub(crate) fn open(
        &mut self,
        root: &DataDir,
        groups: &BTreeSet<Gid>,
    ) -> Result<Vec<NodeStorage>, CliError> {
        // On a full disk, the other logs and the list may need this space. The node's last replica
        // keeps its snapshots until a new one has started.
        if !self.hosted.is_empty() {
            for dir in &self.to_delete {
                delete_snapshots(dir);
            }
        }

        let mut storages = Vec::new();
        for &group in groups.difference(&self.removed) {
            let dir = match self.hosted.entry(group) {
                Entry::Occupied(existing) => existing.into_mut(),
                Entry::Vacant(missing) => {
                    let dir = missing.insert(DataDir::create(&replica_path(&root.path, group))?);
                    dir.init(self.node)?;
                    dir
                }
            };
            let disk = Arc::clone(&dir.disk);
            storages.push(NodeStorage::open_group(disk, self.node, group, wal::Config::default())?);
        }
        Ok(storages)
    }

    /// Keeps and lists the new subdirectories, and deletes those of the groups that have removed the
    /// node. Call it before any other node can learn of a new replica.
    pub(crate) fn keep(&mut self, root: &DataDir) -> Result<(), CliError> {
        // Even a write that fails may have listed the new subdirectories, so they must stay.
        for dir in self.hosted.values_mut() {
            dir.keep();
        }

        let list = GroupList {
            hosted: self.hosted.keys().copied().collect(),
            removed: self.removed.clone(),
        };
        // A node must be able to start on a full disk. But an earlier start may have been killed
        // before the rename of the file was durable.
        let saved = if list == self.saved {
            root.disk.sync_dir()
        } else {
            write_atomically(&*root.disk, GROUPS_FILE, list.to_text().as_bytes())
        };
        saved.map_err(|source| OpenError::Io {
            dir: root.disk.location(),
            operation: format!("write {GROUPS_FILE}"),
            source,
        })?;

        for dir in self.to_delete.drain(..) {
            // The next start tries again.
            let _ = fs::remove_dir_all(&dir.path);
        }
        Ok(())
    }
}

/// Returns the subdirectories that the node in `root` lists for its replicas.
pub(crate) fn listed_directories(root: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let list = GroupList::read(root)?;
    Ok(list.hosted.iter().map(|group| replica_path(root, *group)).collect())
}

fn replica_path(root: &Path, group: Gid) -> PathBuf {
    root.join(directory_name(GroupId::Shards(group)))
}

/// Returns the groups that `list` names as hosted, and those whose subdirectory it does not name yet.
fn known_groups(root: &DataDir, list: &GroupList) -> Result<BTreeSet<Gid>, CliError> {
    let mut groups = list.hosted.clone();
    groups.extend(data_dir::groups_below(&root.path)?);
    Ok(&groups - &list.removed)
}

/// Locks the subdirectory of a group that the list names as removed, and checks that the replica agrees.
/// The list has no owner and no checksum, so it may be another node's.
fn lock_removed_replica(path: &Path, node: NodeId, group: Gid) -> Result<DataDir, CliError> {
    // An interrupted deletion may have left any of the files.
    let dir = DataDir::open(path)?;
    let file = ClusterFile::open_without_identity(Arc::clone(&dir.disk), node)?;
    file.check_group(group)?;

    if file.exists() && !file.is_removed() {
        let message = format!(
            "the file {GROUPS_FILE} lists {group} as removed, but the replica in {} has not been \
             removed: put this node's own file {GROUPS_FILE} back",
            path.display()
        );
        return Err(CliError::new(Exit::Environment, message));
    }
    Ok(dir)
}

/// Deletes the snapshots of a removed replica. Those that remain go with the subdirectory.
fn delete_snapshots(dir: &DataDir) {
    for name in dir.disk.list().unwrap_or_default() {
        if name.starts_with("snap-") {
            let _ = dir.disk.remove(&name);
        }
    }
}

/// Fails if `root` itself holds the files of a replica.
fn check_has_no_log(root: &DataDir) -> Result<(), CliError> {
    check_versions(&*root.disk)?;
    if root.is_empty() {
        return Ok(());
    }
    let message = format!(
        "{} belongs to a single replica, not to a node with --groups: choose another --data",
        root.path.display()
    );
    Err(CliError::new(Exit::Environment, message))
}

fn unfinished_replica_error(path: &Path) -> CliError {
    let message = format!(
        "an earlier start has not finished creating {}, and its replica has never run: it is safe to \
         delete that subdirectory; do so, and start again with the same line",
        path.display()
    );
    CliError::new(Exit::Environment, message)
}

fn lost_replica_error(path: &Path) -> CliError {
    let message = format!(
        "{} is missing or empty, so this node must not vote: put the original directory back, or \
         treat the disk as lost and replace the node",
        path.display()
    );
    CliError::new(Exit::Environment, message)
}
