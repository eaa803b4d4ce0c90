//! The data directory of a node of `synod serve` with `--groups`: a subdirectory for each replica.
//!
//! ```text
//! service     the name of the layer
//! groups      the id of each group that the node has ever hosted, one on each line
//! group-1/    a log and snapshots, as under `synod start`
//! ```
//!
//! A replica that has voted must never start empty again. So the file `groups` lists a group before
//! its replica sends anything, and a subdirectory is only created for a group that the file lacks.
//! If a start is killed between these two steps, the next one opens that subdirectory as it is.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context;
use cluster::{registry::GroupId, storage::directory_name};
use protocol::{Gid, NodeId};
use wal::{
    NodeStorage, OpenError, RealDisk,
    directory::{ClusterFile, check_versions, write_atomically},
};

use crate::{
    data_dir::{self, DataDir, GROUPS_FILE},
    error::{CliError, Exit},
    parts::Parts,
};

/// The next step if the file `groups` is lost or damaged. An older copy could lack a group.
const LIST_HINT: &str =
    "write the id of each group that this node has ever hosted into that file, one on each line";

/// The next step if one replica is damaged. Giving up the node would weaken its other groups too.
pub(crate) const DAMAGED_REPLICA_HINT: &str = "move the damaged group's subdirectory out of --data, and leave that group out of --groups, \
     or go on without the node if it has no other group";

/// The locked subdirectories of a node. Dropping them before [`keep`](Self::keep) removes the new ones.
pub(crate) struct GroupDirs {
    node: NodeId,
    /// The groups in the file `groups`.
    listed: BTreeSet<Gid>,
    /// The subdirectories of the replicas that this start runs.
    hosted: BTreeMap<Gid, DataDir>,
    /// The groups that have removed this node, which never hosts them again.
    removed: BTreeSet<Gid>,
}

impl GroupDirs {
    /// Checks that no first start has succeeded in `root`. Changes nothing.
    pub(crate) fn of_new_node(
        root: &DataDir,
        node: NodeId,
        groups: &BTreeSet<Gid>,
    ) -> Result<Self, CliError> {
        let dirs = Self::read(root, node, groups)?;
        if dirs.listed.is_empty() {
            return Ok(dirs);
        }
        if root.is_claimed() {
            let dir = root.disk.location();
            return Err(OpenError::AlreadyInitialized { dir, file: GROUPS_FILE.to_owned() }.into());
        }
        // The first start was killed just after it had listed its groups.
        Self::of_existing_node(root, node, groups)
    }

    /// Locks the subdirectories in `root`, and checks that `node` may start there with `groups`.
    /// Changes nothing.
    pub(crate) fn of_existing_node(
        root: &DataDir,
        node: NodeId,
        groups: &BTreeSet<Gid>,
    ) -> Result<Self, CliError> {
        let mut dirs = Self::read(root, node, groups)?;
        if dirs.listed.is_empty() {
            return Err(OpenError::Empty { dir: root.disk.location() }.into());
        }

        let mut lost = BTreeSet::new();
        for &group in &dirs.listed {
            let path = replica_path(&root.path, group);
            let Some((dir, file)) = lock_replica(&path, node, group)? else {
                lost.insert(group);
                continue;
            };

            if file.is_removed() {
                dirs.removed.insert(group);
            } else if groups.contains(&group) {
                dirs.hosted.insert(group, dir);
            } else if file.is_used() {
                return Err(omitted_group_error(&path, group));
            }
        }

        // Only a replica's files show that the directory is this node's.
        if lost == dirs.listed {
            return Err(all_replicas_lost_error(&root.path));
        }
        // A lost replica does not keep the node from hosting its other groups.
        if let Some(&group) = lost.intersection(groups).next() {
            return Err(lost_replica_error(&replica_path(&root.path, group), group));
        }
        if groups.is_subset(&dirs.removed) {
            return Err(OpenError::Removed.into());
        }
        Ok(dirs)
    }

    /// Reads the file `groups`, and checks that `root` holds no replica that the file lacks, except
    /// unused ones of `groups`.
    fn read(root: &DataDir, node: NodeId, groups: &BTreeSet<Gid>) -> Result<Self, CliError> {
        check_has_no_log(root)?;
        let listed = read_list(&root.path)?;
        check_replicas_are_listed(&root.path, &listed, groups)?;
        Ok(Self { node, listed, hosted: BTreeMap::new(), removed: BTreeSet::new() })
    }

    /// Opens the storage of each of `groups` that has not removed the node. A new group first gets its
    /// subdirectory.
    pub(crate) fn open(
        &mut self,
        root: &DataDir,
        groups: &BTreeSet<Gid>,
        parts: &Parts,
    ) -> Result<Vec<NodeStorage>, CliError> {
        let mut storages = Vec::new();
        for &group in groups.difference(&self.removed) {
            let dir = match self.hosted.entry(group) {
                Entry::Occupied(existing) => existing.into_mut(),
                Entry::Vacant(missing) => {
                    let dir = missing.insert(DataDir::create(&replica_path(&root.path, group))?);
                    if dir.is_empty() {
                        dir.init(self.node, parts)?;
                    }
                    dir
                }
            };
            let disk = Arc::clone(&dir.disk);
            storages.push(parts.open_storage(disk, self.node, group)?);
        }
        Ok(storages)
    }

    /// Keeps and lists the new subdirectories. Call it before any other node can learn of a new replica.
    pub(crate) fn keep(&mut self, root: &DataDir) -> Result<(), CliError> {
        // Even a write that fails may have listed the new subdirectories, so they must stay.
        let mut has_new_group = false;
        for (&group, dir) in &mut self.hosted {
            dir.keep();
            if self.listed.insert(group) {
                has_new_group = true;
            }
        }

        // An unchanged list is not written, because a node must be able to start on a full disk. But
        // an earlier start may have been killed before the rename of the file was durable.
        let saved = if has_new_group {
            let lines: Vec<String> = self.listed.iter().map(|gid| format!("{}\n", gid.0)).collect();
            write_atomically(&*root.disk, GROUPS_FILE, lines.concat().as_bytes())
        } else {
            root.disk.sync_dir()
        };
        saved.map_err(|source| OpenError::Io {
            dir: root.disk.location(),
            operation: format!("write {GROUPS_FILE}"),
            source,
        })?;
        Ok(())
    }
}

/// Returns the subdirectories that the node in `root` lists for its replicas. Fails if there is a
/// further replica.
pub(crate) fn listed_directories(root: &Path) -> Result<Vec<PathBuf>, CliError> {
    let listed = read_list(root)?;
    if listed.is_empty() {
        let message = format!("{} is missing: {LIST_HINT}", root.join(GROUPS_FILE).display());
        return Err(CliError::new(Exit::Environment, message));
    }
    check_replicas_are_listed(root, &listed, &BTreeSet::new())?;
    Ok(listed.into_iter().map(|group| replica_path(root, group)).collect())
}

/// Reads the file `groups` in `root`. The result is empty only if there is no such file.
fn read_list(root: &Path) -> Result<BTreeSet<Gid>, CliError> {
    let path = root.join(GROUPS_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        result => result.context(format!("cannot read {}", path.display()))?,
    };

    let text = String::from_utf8_lossy(&bytes);
    let parsed: Result<BTreeSet<Gid>, _> = text.lines().map(|line| line.parse().map(Gid)).collect();
    match parsed {
        Ok(listed) if !listed.is_empty() => Ok(listed),
        _ => {
            let message = format!("{} is not a list of groups: {LIST_HINT}", path.display());
            Err(CliError::new(Exit::Storage, message))
        }
    }
}

fn replica_path(root: &Path, group: Gid) -> PathBuf {
    root.join(directory_name(GroupId::Shards(group)))
}

/// Locks the subdirectory of a listed group, and checks whose it is. Returns `None` if the
/// subdirectory or its cluster file is lost.
fn lock_replica(
    path: &Path,
    node: NodeId,
    group: Gid,
) -> Result<Option<(DataDir, ClusterFile)>, CliError> {
    if !data_dir::exists(path)? {
        return Ok(None);
    }
    let dir = DataDir::open(path)?;
    check_versions(&*dir.disk)?;

    let Some(file) = ClusterFile::peek(Arc::clone(&dir.disk))? else { return Ok(None) };
    file.check_node(node)?;
    file.check_group(group)?;
    Ok(Some((dir, file)))
}

/// Fails if `root` has a replica that is not `listed`, unless a start with `groups` can take it over.
fn check_replicas_are_listed(
    root: &Path,
    listed: &BTreeSet<Gid>,
    groups: &BTreeSet<Gid>,
) -> Result<(), CliError> {
    for group in data_dir::groups_below(root)? {
        if !listed.contains(&group) {
            check_unlisted(&replica_path(root, group), group, groups)?;
        }
    }
    Ok(())
}

/// Fails if the subdirectory of an unlisted group has files of a replica, unless that replica is unused
/// and among `groups`. An empty subdirectory may be a mount point.
fn check_unlisted(path: &Path, group: Gid, groups: &BTreeSet<Gid>) -> Result<(), CliError> {
    if data_dir::has_no_node_files(path) {
        return Ok(());
    }

    // A used replica shows that the list is lost or old, and so may lack a lost group too.
    let disk = Arc::new(RealDisk::read_only(path));
    let is_used = ClusterFile::peek(disk)?.is_some_and(|file| file.is_used());
    if !is_used && groups.contains(&group) {
        return Ok(());
    }

    let hint = if is_used {
        LIST_HINT.to_owned()
    } else {
        format!(
            "if the node's first start with {group} was interrupted, repeat that start, or move that \
             subdirectory away; otherwise {LIST_HINT}"
        )
    };
    let message = format!("{} is not listed in the file {GROUPS_FILE}: {hint}", path.display());
    Err(CliError::new(Exit::Environment, message))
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

fn omitted_group_error(path: &Path, group: Gid) -> CliError {
    let message = format!(
        "the directory also holds {group}, whose other replicas depend on this one: add it to \
         --groups, or move {} away if it is damaged or the group has never joined the store",
        path.display()
    );
    CliError::new(Exit::Environment, message)
}

fn all_replicas_lost_error(root: &Path) -> CliError {
    let message = format!(
        "{} has lost the subdirectories of all its groups: put them back, or go on without this \
         node; if none of those groups has ever joined the store, create all their nodes again, with \
         --bootstrap and a new --data",
        root.display()
    );
    CliError::new(Exit::Environment, message)
}

fn lost_replica_error(path: &Path, group: Gid) -> CliError {
    let message = format!(
        "{} is missing or has no file cluster, so this node must not vote in {group}: put the \
         original directory back, or leave that group out of --groups",
        path.display()
    );
    CliError::new(Exit::Environment, message)
}
