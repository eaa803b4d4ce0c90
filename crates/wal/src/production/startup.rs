//! The first step of a node on its disk: [`init`] once, and [`DiskIdentity::open`] at every start.

use std::path::Path;

use protocol::{DiskId, NodeId};

use crate::disk::{read_file, write_atomically};
use crate::format::{FIRST_SEGMENT, segment_number};
use crate::production::cluster_file::CLUSTER_FILE;
use crate::production::identity::{DiskIdentity, IDENTITY_FILE};
use crate::production::versions::check_versions;
use crate::{Config, Disk, OpenError, RealDisk, recovery};

/// Initializes an empty disk for a new node. Take `id` from [`random_disk_id`](crate::random_disk_id).
///
/// The identity is written last, so a crash never leaves an identity without a log. After a crash
/// before that, the disk still counts as empty, and the call can be repeated.
///
/// # Errors
///
/// [`OpenError::AlreadyInitialized`] or [`OpenError::PartiallyInitialized`] if the disk has any
/// file of a node.
pub fn init(
    disk: &dyn Disk,
    id: DiskId,
    node: NodeId,
    config: &Config,
) -> Result<DiskIdentity, OpenError> {
    config.validate()?;

    let dir = disk.location();
    match DiskIdentity::peek(disk) {
        Err(OpenError::Empty { .. }) => {}
        Err(error @ (OpenError::PartiallyInitialized { .. } | OpenError::Io { .. })) => {
            return Err(error);
        }
        Ok(_) | Err(_) => {
            return Err(OpenError::AlreadyInitialized { dir, file: IDENTITY_FILE.to_owned() });
        }
    }

    let identity = DiskIdentity::new(id, node);
    recovery::create_first_segment(disk, &identity, config)
        .and_then(|()| write_atomically(disk, IDENTITY_FILE, &identity.encode()))
        .map_err(OpenError::io(&dir, "create the node"))?;
    Ok(identity)
}

/// Creates `dir` if it is missing, locks it, and calls [`init`] on it.
pub fn init_dir(
    dir: &Path,
    id: DiskId,
    node: NodeId,
    config: &Config,
) -> Result<DiskIdentity, OpenError> {
    init(&RealDisk::create(dir)?, id, node, config)
}

impl DiskIdentity {
    /// Reads the identity without modifying the disk.
    ///
    /// # Errors
    ///
    /// Fails if the directory is not fully initialized, the file is corrupt, or any file has an
    /// unknown version.
    pub fn peek(disk: &dyn Disk) -> Result<Self, OpenError> {
        check_versions(disk)?;

        let dir = disk.location();
        let names = disk.list().map_err(OpenError::io(&dir, "list the files"))?;
        if !names.iter().any(|name| name == IDENTITY_FILE) {
            // A new node must not take over files that an earlier node has left. The first segment
            // alone is what an interrupted `init` leaves. It never holds a record, because each
            // start continues in a new segment.
            let is_node_file = |name: &&String| {
                segment_number(name).is_some_and(|number| number != FIRST_SEGMENT)
                    || name.starts_with("snap-")
                    || *name == CLUSTER_FILE
            };
            if let Some(name) = names.iter().find(is_node_file) {
                let reason = format!("it has the file {name} but no identity");
                return Err(OpenError::PartiallyInitialized { dir, reason });
            }
            return Err(OpenError::Empty { dir });
        }
        let has_log = names.iter().any(|name| segment_number(name).is_some());
        if !has_log {
            let reason = "it has an identity but no log".to_owned();
            return Err(OpenError::PartiallyInitialized { dir, reason });
        }

        let bytes =
            read_file(disk, IDENTITY_FILE).map_err(OpenError::io(&dir, "read the identity"))?;
        Self::decode(&bytes, dir)
    }

    /// Checks that the disk belongs to `node`, and durably increments the incarnation.
    ///
    /// # Errors
    ///
    /// [`OpenError::WrongIdentity`], or any error of [`peek`](Self::peek).
    pub fn open(disk: &dyn Disk, node: NodeId) -> Result<Self, OpenError> {
        let dir = disk.location();
        let found = Self::peek(disk)?;
        if found.node != node {
            return Err(OpenError::WrongIdentity {
                dir,
                file: IDENTITY_FILE.to_owned(),
                found: found.describe(),
                expected: format!("node {node}"),
            });
        }

        recovery::free_space_to_start(disk);
        let next = Self { incarnation: found.incarnation + 1, ..found };
        write_atomically(disk, IDENTITY_FILE, &next.encode())
            .map_err(OpenError::io(&dir, "increment the incarnation"))?;
        Ok(next)
    }
}
