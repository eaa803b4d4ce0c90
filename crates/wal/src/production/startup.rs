//! The first step of a node on its disk: [`init`] once, and [`DiskIdentity::open`] at every start.

use std::path::Path;

use protocol::{DiskId, NodeId};

use crate::disk::write_atomically;
use crate::production::identity::{DiskIdentity, IDENTITY_FILE};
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
