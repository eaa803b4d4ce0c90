//! Keeps the [`ClusterVersion`] of a node's connections and of its directories the same.

use std::sync::Arc;

use net::Identity;
use protocol::ClusterVersion;
use wal::{
    OpenError,
    directory::{ClusterFile, raise_version},
};

/// Raises the node to `version`, or to a higher one that one of its replicas' directories has.
///
/// The directories come first, so that an older release refuses them before they hold anything new.
pub(crate) fn raise(
    identity: &Identity,
    files: &[Arc<ClusterFile>],
    version: ClusterVersion,
) -> Result<(), OpenError> {
    let me = identity.node().expect("a server has the identity of a node");
    let mut highest = version;
    // The second pass reaches the directories that come before the one with the highest version.
    for file in files.iter().chain(files) {
        highest = raise_version(&**file.disk(), me, highest)?;
    }
    identity.raise_version(highest);
    Ok(())
}
