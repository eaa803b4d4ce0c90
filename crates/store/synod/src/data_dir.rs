//! A node's data directory while a command sets it up. A command that fails leaves no new node.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use cluster::{
    registry::GroupId,
    storage::{NODE_FILE, SERVICE_FILE, group_of_directory},
};
use protocol::{Gid, NodeId, record::RecordError};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use wal::{
    Disk, OpenError, RealDisk,
    directory::{CLUSTER_FILE, ClusterFile, DiskIdentity, IDENTITY_FILE},
};

use crate::{
    error::{CliError, Exit},
    parts::Parts,
};

/// The file that lists the groups of a node of `synod serve` with `--groups`.
pub(crate) const GROUPS_FILE: &str = "groups";

/// A locked data directory. Dropping it before [`keep`](Self::keep) removes what it has created.
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    pub(crate) disk: Arc<dyn Disk>,
    /// The directories that did not exist before, innermost first.
    new_dirs: Vec<PathBuf>,
    /// The files that were there before a new node was created. `None` if none was.
    earlier_files: Option<Vec<String>>,
}

impl DataDir {
    /// Locks an existing directory.
    pub(crate) fn open(path: &Path) -> Result<Self, CliError> {
        check_usable(path)?;
        let disk = Arc::new(RealDisk::open(path)?);
        Ok(Self { path: path.to_owned(), disk, new_dirs: Vec::new(), earlier_files: None })
    }

    /// Locks a directory, and first creates it and its parents if they are missing.
    pub(crate) fn create(path: &Path) -> Result<Self, CliError> {
        let new_dirs = check_creatable(path)?;
        match RealDisk::create(path) {
            Ok(disk) => {
                let disk = Arc::new(disk);
                Ok(Self { path: path.to_owned(), disk, new_dirs, earlier_files: None })
            }
            // A directory that another process has locked is that process's to remove.
            Err(error @ OpenError::Locked { .. }) => Err(error.into()),
            Err(error) => {
                remove_empty(&new_dirs);
                Err(error.into())
            }
        }
    }

    /// Returns whether the directory has no file of a node.
    pub(crate) fn is_empty(&self) -> bool {
        has_no_node_files(&self.path)
    }

    /// Returns whether a start has succeeded in the directory. Its last step writes the file `service`.
    pub(crate) fn is_claimed(&self) -> bool {
        self.path.join(SERVICE_FILE).exists()
    }

    /// Returns whether the directory belongs to the node `id`. Fails if it holds no node.
    pub(crate) fn is_of_node(&self, id: NodeId, parts: &Parts) -> Result<bool, OpenError> {
        if parts.names.log.is_none() {
            return Ok(DiskIdentity::peek(&*self.disk)?.node == id);
        }
        // Another log has no identity file, and would create itself in an empty directory.
        match ClusterFile::peek(Arc::clone(&self.disk))? {
            Some(file) => Ok(file.check_node(id).is_ok()),
            None => Err(OpenError::Empty { dir: self.disk.location() }),
        }
    }

    /// Creates the files of a new node. Another log than Synod's creates its own when it is opened.
    pub(crate) fn init(&mut self, id: NodeId, parts: &Parts) -> Result<(), OpenError> {
        let is_empty = self.is_empty();
        if is_empty {
            self.earlier_files = self.disk.list().ok();
        }

        if parts.names.log.is_none() {
            wal::init(&*self.disk, wal::random_disk_id(), id, &wal::Config::default())?;
        } else if !is_empty {
            let dir = self.disk.location();
            return Err(OpenError::AlreadyInitialized { dir, file: CLUSTER_FILE.to_owned() });
        }
        Ok(())
    }

    /// Keeps what has been created. Call it before any other node can learn of this one.
    pub(crate) fn keep(&mut self) {
        self.earlier_files = None;
        self.new_dirs.clear();
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if let Some(earlier) = &self.earlier_files {
            let mut names = self.disk.list().unwrap_or_default();
            names.retain(|name| is_node_file(name) && !earlier.contains(name));
            // The identity goes first, so that a node cannot start from the rest.
            names.sort_by_key(|name| name != IDENTITY_FILE);
            for name in &names {
                let _ = self.disk.remove(name);
            }
        }

        remove_empty(&self.new_dirs);
    }
}

/// Returns whether the directory `path` has no file of a node.
pub(crate) fn has_no_node_files(path: &Path) -> bool {
    matches!(DiskIdentity::peek(&RealDisk::read_only(path)), Err(OpenError::Empty { .. }))
}

fn is_node_file(name: &str) -> bool {
    let prefixes = [IDENTITY_FILE, CLUSTER_FILE, SERVICE_FILE, "snap-", "wal-"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn remove_empty(dirs: &[PathBuf]) {
    for dir in dirs {
        let _ = fs::remove_dir(dir);
    }
}

/// Returns whether the directory `path` exists. Fails if something else is in its place, or if it
/// cannot be reached.
pub(crate) fn exists(path: &Path) -> Result<bool, CliError> {
    let unusable = |path: &Path, reason: &str| {
        Err(CliError::new(Exit::Environment, format!("{} {reason}", path.display())))
    };
    let error = match fs::metadata(path) {
        Ok(found) if found.is_dir() => return Ok(true),
        Ok(_) => return unusable(path, "is a file, not a directory: choose another path"),
        Err(error) => error,
    };

    // The cause may lie with a parent.
    if let Some(parent) = path.parent() {
        exists(parent)?;
    }
    match error.kind() {
        io::ErrorKind::NotFound if path.is_symlink() => {
            unusable(path, "is a symbolic link whose target is missing: mount or create the target")
        }
        io::ErrorKind::NotFound => Ok(false),
        _ => unusable(path, &format!("cannot be reached ({error}): check the path and the user")),
    }
}

/// Fails unless a node could run in the directory `path`.
fn check_usable(path: &Path) -> Result<(), CliError> {
    if !exists(path)? {
        let message = format!(
            "{} holds no node, because it does not exist: correct --data, or add --bootstrap once \
             if this is a new node; if it had data, its disk is lost and it must not vote",
            path.display()
        );
        return Err(CliError::new(Exit::Environment, message));
    }
    check_writable(path)
}

/// Fails unless `path` is a writable directory or can become one. Returns the directories that are
/// missing, innermost first.
pub(crate) fn check_creatable(path: &Path) -> Result<Vec<PathBuf>, CliError> {
    let mut missing = Vec::new();
    for dir in path.ancestors() {
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        if exists(dir)? {
            check_writable(dir)?;
            break;
        }
        missing.push(dir.to_owned());
    }
    Ok(missing)
}

fn check_writable(dir: &Path) -> Result<(), CliError> {
    accessat(CWD, dir, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS).map_err(|error| {
        let hint = match error {
            rustix::io::Errno::ROFS => "mount it for writing, or choose another directory",
            _ => "run as its owner, or choose another directory",
        };
        let message = format!("cannot write in {} ({error}): {hint}", dir.display());
        CliError::new(Exit::Environment, message)
    })
}

/// Returns whether `path` is the directory of a node of `synod start`.
pub(crate) fn is_of_start(path: &Path) -> bool {
    path.join(NODE_FILE).is_file() && !path.join(IDENTITY_FILE).exists()
}

/// Returns whether `path` is the directory of a node of `synod serve` with `--groups`.
pub(crate) fn is_of_groups(path: &Path) -> bool {
    if path.join(GROUPS_FILE).is_file() {
        return true;
    }
    // The node may have lost that file.
    path.join(SERVICE_FILE).is_file() && groups_below(path).is_ok_and(|groups| !groups.is_empty())
}

/// Returns the groups of a sharded store that have a subdirectory in `path`.
pub(crate) fn groups_below(path: &Path) -> io::Result<Vec<Gid>> {
    let mut groups = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if let Some(GroupId::Shards(group)) =
            entry.file_name().to_str().and_then(group_of_directory)
            && entry.path().is_dir()
        {
            groups.push(group);
        }
    }
    Ok(groups)
}

/// Returns the node's directory and the group, if `path` is a replica's subdirectory of `synod start`.
pub(crate) fn replica_of_start(path: &Path) -> Option<(PathBuf, GroupId)> {
    possible_replicas(path).find(|(parent, _)| is_of_start(parent))
}

/// Returns the node's directory and the group, if `path` is a replica's subdirectory of `synod serve`.
pub(crate) fn replica_of_groups(path: &Path) -> Option<(PathBuf, GroupId)> {
    possible_replicas(path)
        .find(|(parent, group)| matches!(group, GroupId::Shards(_)) && is_of_groups(parent))
}

/// Returns the parent and the group for each name of `path` that is like a replica's subdirectory.
///
/// A symbolic link has two names. It may be a node's subdirectory that leads elsewhere, or it may
/// lead from elsewhere to such a subdirectory.
fn possible_replicas(path: &Path) -> impl Iterator<Item = (PathBuf, GroupId)> {
    let names = [path.canonicalize(), std::path::absolute(path)];
    names.into_iter().flatten().filter_map(|name| {
        let group = group_of_directory(name.file_name()?.to_str()?)?;
        Some((name.parent()?.to_owned(), group))
    })
}

/// Returns the next step for a node of `synod start` whose directory `data` is damaged.
pub(crate) fn rebuild_hint(data: &Path) -> String {
    let data = data.display();
    format!("if the other nodes have the data, delete {data} and start again with the same line")
}

/// Describes the damage that `error` reports, without its advice, which is for `synod serve`.
pub(crate) fn describe_damage(error: &OpenError) -> Option<String> {
    use OpenError as E;
    Some(match error {
        E::PartiallyInitialized { dir, reason } => format!("{dir} has lost files ({reason})"),
        E::CorruptIdentity { dir, reason } => {
            format!("the identity in {dir} is corrupt ({reason})")
        }
        E::Corrupt { dir, corruption } => {
            format!("durable data is corrupt in {dir} ({corruption})")
        }
        E::WrongIdentity { dir, file, found, .. } => format!("{file} in {dir} belongs to {found}"),
        E::LogLost(_) => "a replica has lost its log".to_owned(),
        E::Recovery(text) => text.split(": replace the node").next()?.to_owned(),
        E::Record(RecordError::Malformed(_)) => error.to_string(),
        _ => return None,
    })
}
