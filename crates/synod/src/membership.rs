//! Whom a replica votes with: written down when it first runs, and the same for ever.
//!
//! A replica that came back with other companions could lead beside the old ones, and both would
//! acknowledge what the other never sees.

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

/// The file in a node's directory.
const FILE_NAME: &str = "company";
/// In that file, the text between the service and its members.
const MEMBERS_SEPARATOR: &str = " of the nodes ";

/// Notes who the replicas in this directory vote with, or demands that it is as it was noted. `service` is
/// the kind of store. Where they listen may change.
///
/// # Errors
///
/// If the directory belongs to others, or the file cannot be read or written.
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
        let message = format!("cannot note in {} who its node votes with: {error}", dir.display());
        CliError::new(Exit::Environment, message)
    };
    match fs::read_to_string(dir.join(FILE_NAME)) {
        Ok(recorded) if recorded.trim_end() == expected => Ok(()),
        Ok(recorded) => Err(CliError::new(
            Exit::Environment,
            format!(
                "{} belongs to {}, and not to {expected}: a node cannot change whom it votes with or what it serves; use the same command and --peers, or another --data",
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

/// There for good when this returns, and whole whenever it is there.
fn write_atomically(dir: &Path, contents: &str) -> io::Result<()> {
    let temporary = dir.join(format!("{FILE_NAME}.new"));
    let mut file = File::create(&temporary)?;
    writeln!(file, "{contents}")?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(FILE_NAME))?;
    File::open(dir)?.sync_all()
}
