//! The identity file, which binds a data directory to one node and gives it a random disk id.
//!
//! Only [`init`](crate::init) creates it. A node whose disk was wiped therefore fails to start,
//! instead of voting without its earlier promises.
//!
//! The file's version stands for the whole directory, and rises with the [`ClusterVersion`]. An older
//! release thus refuses the directory before it meets a record that it cannot read.

use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;

use protocol::{ClusterVersion, DiskId, NodeId};

use crate::OpenError;
use crate::format::MAX_COUNTER;

/// Name of the identity file.
pub const IDENTITY_FILE: &str = "identity";

pub(crate) const MAGIC: [u8; 8] = *b"SYNODIDN";
/// The file's version is the cluster version plus this.
const VERSION_OFFSET: u32 = 3;
pub(crate) const VERSIONS: RangeInclusive<u32> =
    file_version(ClusterVersion::V1)..=file_version(ClusterVersion::NEWEST);
const ENCODED_LEN: usize = 40;

const fn file_version(version: ClusterVersion) -> u32 {
    version.0 as u32 + VERSION_OFFSET
}

/// Draws the id for a new data directory from the operating system's randomness.
#[must_use]
pub fn random_disk_id() -> DiskId {
    DiskId(RandomState::new().hash_one(()))
}

/// The node and the disk that a data directory belongs to, and its current incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdentity {
    /// The directory's random id.
    pub disk: DiskId,
    /// Node that owns the directory.
    pub node: NodeId,
    /// Number of times the directory was opened. Each open increments it durably.
    pub incarnation: u64,
    /// The newest formats that the directory may hold.
    pub version: ClusterVersion,
}

impl DiskIdentity {
    /// Returns the identity of a directory that has never been opened.
    pub(crate) fn new(disk: DiskId, node: NodeId) -> Self {
        Self { disk, node, incarnation: 0, version: ClusterVersion::V1 }
    }

    pub(crate) fn describe(&self) -> String {
        format!("node {} on disk {}", self.node, self.disk)
    }

    /// Encodes the identity, with these byte offsets:
    ///
    /// ```text
    /// 0 "SYNODIDN"    12 u32 checksum   24 u64 node
    /// 8 u32 version   16 u64 disk       32 u64 incarnation
    /// ```
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_LEN);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&file_version(self.version).to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.disk.0.to_le_bytes());
        bytes.extend_from_slice(&u64::from(self.node.0).to_le_bytes());
        bytes.extend_from_slice(&self.incarnation.to_le_bytes());

        // The checksum covers the whole file, with zeros in its own place.
        let crc = crc32c::crc32c(&bytes);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8], dir: String) -> Result<Self, OpenError> {
        let corrupt = |reason: &str| OpenError::CorruptIdentity {
            dir: dir.clone(),
            reason: reason.to_owned(),
        };
        if bytes.len() < 16 || bytes[..8] != MAGIC {
            return Err(corrupt("wrong magic bytes"));
        }
        let version = u32::from_le_bytes(bytes[8..12].try_into().expect("4 bytes"));
        if !VERSIONS.contains(&version) {
            return Err(OpenError::UnknownVersion {
                dir,
                file: IDENTITY_FILE.to_owned(),
                found: version,
                supported: *VERSIONS.end(),
            });
        }

        if bytes.len() != ENCODED_LEN {
            return Err(corrupt("wrong length"));
        }
        let mut without_checksum = bytes.to_vec();
        without_checksum[12..16].fill(0);
        if crc32c::crc32c(&without_checksum).to_le_bytes() != bytes[12..16] {
            return Err(corrupt("checksum mismatch"));
        }

        let u64_at = |offset: usize| {
            u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("8 bytes"))
        };
        let node = u16::try_from(u64_at(24)).map_err(|_| corrupt("node id out of range"))?;
        let incarnation = u64_at(32);
        if incarnation > MAX_COUNTER {
            return Err(corrupt("incarnation out of range"));
        }
        let version = ClusterVersion((version - VERSION_OFFSET) as u16);
        Ok(Self { disk: DiskId(u64_at(16)), node: NodeId(node), incarnation, version })
    }
}
