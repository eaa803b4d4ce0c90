//! Binds a data directory to one service and one fixed set of voters, at the node's first start.
//!
//! A replica that restarted with different peers could form a second quorum. Two leaders would then
//! acknowledge conflicting writes.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use protocol::NodeId;

use crate::{
    config::Addresses,
    error::{CliError, Exit},
};

/// The name of the membership file in a data directory. Part of the disk format.
///
/// The file holds one line, such as `a shardmaster of the nodes 1, 2, 3`.
const FILE_NAME: &str = "company";
/// The text between the service name and the node ids in the membership file.
const MEMBERS_SEPARATOR: &str = " of the nodes ";

// The service names in the membership file. Part of the disk format.
pub(crate) const KV_SERVICE: &str = "map";
pub(crate) const SHARDMASTER_SERVICE: &str = "shardmaster";
pub(crate) const SHARD_SERVICE: &str = "part of a sharded map";
pub(crate) const LOCKS_SERVICE: &str = "lock service";
pub(crate) const VIEW_SERVICE: &str = "view service";
pub(crate) const PB_SERVICE: &str = "primary/backup server";

/// Records the service and the ids of `peers` in `dir`, or checks them against the existing record.
/// Addresses may change between starts.
///
/// # Errors
///
/// Fails if the service or the ids differ, or the file cannot be read or written.
pub fn claim_replica(dir: &Path, service: &str, peers: &Addresses) -> Result<(), CliError> {
    let nodes: Vec<String> = peers.0.keys().map(|NodeId(node)| node.to_string()).collect();
    claim(dir, &format!("{service}{MEMBERS_SEPARATOR}{}", nodes.join(", ")))
}

/// Returns the service that has claimed the directory, or an empty string if none has.
pub(crate) fn read_service(dir: &Path) -> String {
    let recorded = fs::read_to_string(dir.join(FILE_NAME)).unwrap_or_default();
    recorded.trim_end().trim_start_matches("a ").split(MEMBERS_SEPARATOR).take(1).collect()
}

/// Records that the directory belongs to `service`, or fails if it belongs to another one.
pub(crate) fn claim(dir: &Path, service: &str) -> Result<(), CliError> {
    let expected = format!("a {service}");
    let io_error = |error: io::Error| {
        let message = format!("cannot access the membership file in {}: {error}", dir.display());
        CliError::new(Exit::Environment, message)
    };
    match fs::read_to_string(dir.join(FILE_NAME)) {
        Ok(recorded) if recorded.trim_end() == expected => Ok(()),
        Ok(recorded) => Err(CliError::new(
            Exit::Environment,
            format!(
                "{} belongs to \"{}\", not \"{expected}\": a node cannot change its service or \
                 its voters; use the original command and --peers, or another --data",
                dir.display(),
                recorded.trim_end()
            ),
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write_atomically(dir, &expected).map_err(io_error)
        }
        Err(error) => Err(io_error(error)),
    }
}

/// Writes the membership file atomically and durably.
fn write_atomically(dir: &Path, contents: &str) -> io::Result<()> {
    let temporary = dir.join(format!("{FILE_NAME}.new"));
    let mut file = File::create(&temporary)?;
    writeln!(file, "{contents}")?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(FILE_NAME))?;
    File::open(dir)?.sync_all()
}
