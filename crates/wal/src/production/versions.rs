//! Raises the version of a directory, and refuses one of another format before anything in it is changed.
//!
//! Opening a directory writes to it, and an unreadable snapshot is replaced. Either could destroy what a
//! later release has written.

use std::io;

use protocol::{ClusterVersion, DiskId, NodeId};

use crate::disk::{read_file, write_atomically};
use crate::format::{DecodedHeader, SegmentHeader};
use crate::production::identity::{self, DiskIdentity, IDENTITY_FILE};
use crate::production::snapshots;
use crate::{Disk, OpenError, format};

/// Raises the cluster version of `node`'s directory to at least `version`, and returns its version.
/// The directory must be open. A directory with another log than Synod's gets its identity file now.
///
/// # Errors
///
/// If the identity file is corrupt, or the disk fails.
pub fn raise_version(
    disk: &dyn Disk,
    node: NodeId,
    version: ClusterVersion,
) -> Result<ClusterVersion, OpenError> {
    let dir = disk.location();
    let found = match read_file(disk, IDENTITY_FILE) {
        Ok(bytes) => DiskIdentity::decode(&bytes, dir.clone())?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            DiskIdentity::new(DiskId::default(), node)
        }
        Err(error) => return Err(OpenError::io(&dir, "read the identity")(error)),
    };
    if found.version >= version {
        return Ok(found.version);
    }

    write_atomically(disk, IDENTITY_FILE, &DiskIdentity { version, ..found }.encode())
        .map_err(OpenError::io(&dir, "raise the version"))?;
    Ok(version)
}

/// Checks the format versions of the identity, the log segments and the snapshots on `disk`. It changes
/// nothing, and leaves damaged files for recovery to report.
///
/// # Errors
///
/// [`OpenError::UnknownVersion`], or if the files cannot be listed.
pub fn check_versions(disk: &dyn Disk) -> Result<(), OpenError> {
    let dir = disk.location();
    for file in disk.list().map_err(OpenError::io(&dir, "list the files"))? {
        // Another format may name its snapshots differently.
        let is_snapshot = file.starts_with("snap-") && !file.ends_with(".tmp");
        let is_segment = format::segment_number(&file).is_some();
        let (magic, supported) = if file == IDENTITY_FILE {
            (identity::MAGIC, identity::VERSIONS)
        } else if is_segment {
            (format::MAGIC, format::VERSION..=format::VERSION)
        } else if is_snapshot {
            (snapshots::MAGIC, snapshots::VERSION..=snapshots::VERSION)
        } else {
            continue;
        };

        let Some(found) = version_of(disk, &file, magic) else { continue };
        if supported.contains(&found) {
            continue;
        }
        // A replica can replace a damaged snapshot, so a flipped bit there must not stop it.
        if is_snapshot && snapshots::verify_checksum(disk, &file).is_err() {
            continue;
        }
        // A segment's header is written in place, so a crash can tear it.
        if is_segment && !has_intact_header(disk, &file) {
            continue;
        }
        return Err(OpenError::UnknownVersion { dir, file, found, supported: *supported.end() });
    }
    Ok(())
}

fn has_intact_header(disk: &dyn Disk, segment: &str) -> bool {
    let mut bytes = vec![0; format::SEGMENT_HEADER_LEN];
    let is_read = disk.open(segment).and_then(|file| file.read_at(0, &mut bytes)).is_ok();
    is_read && !matches!(SegmentHeader::decode(&bytes), DecodedHeader::Invalid)
}

/// Returns the version that follows `magic` at the start of a file.
fn version_of(disk: &dyn Disk, name: &str, magic: [u8; 8]) -> Option<u32> {
    let mut start = [0; 12];
    let file = disk.open(name).ok()?;
    file.read_at(0, &mut start).ok()?;
    let version = start.strip_prefix(&magic)?.first_chunk()?;
    Some(u32::from_le_bytes(*version))
}
