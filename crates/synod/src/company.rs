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
    failure::{Exit, Failure},
    settings::Addresses,
};

/// The file in a node's directory.
const FILE: &str = "company";
/// In that file, the text between the service and its members.
const MEMBERS: &str = " of the nodes ";

/// Notes who the replicas in this directory vote with, or demands that it is as it was noted. `what` is
/// the kind of store. Where they listen may change.
///
/// # Errors
///
/// If the directory belongs to others, or the file cannot be read or written.
pub fn keep(data: &Path, what: &str, peers: &Addresses) -> Result<(), Failure> {
    let nodes: Vec<String> = peers.0.keys().map(|NodeId(node)| node.to_string()).collect();
    claim(data, &format!("{what}{MEMBERS}{}", nodes.join(", ")))
}

/// Returns the service that has claimed the directory, or an empty string if none has.
pub(crate) fn service(data: &Path) -> String {
    let known = fs::read_to_string(data.join(FILE)).unwrap_or_default();
    known.trim_end().trim_start_matches("a ").split(MEMBERS).take(1).collect()
}

/// Records that the directory belongs to `service`, or fails if it belongs to another one.
pub(crate) fn claim(data: &Path, service: &str) -> Result<(), Failure> {
    let company = format!("a {service}");
    let trouble = |error: io::Error| {
        let why = format!("cannot note in {} who its node votes with: {error}", data.display());
        Failure::new(Exit::Environment, why)
    };
    match fs::read_to_string(data.join(FILE)) {
        Ok(known) if known.trim_end() == company => Ok(()),
        Ok(known) => Err(Failure::new(
            Exit::Environment,
            format!(
                "{} belongs to {}, and not to {company}: a node cannot change whom it votes with or what it serves; use the same command and --peers, or another --data",
                data.display(),
                known.trim_end()
            ),
        )),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            note(data, &company).map_err(trouble)
        }
        Err(error) => Err(trouble(error)),
    }
}

/// There for good when this returns, and whole whenever it is there.
fn note(data: &Path, company: &str) -> io::Result<()> {
    let fresh = data.join(format!("{FILE}.new"));
    let mut file = File::create(&fresh)?;
    writeln!(file, "{company}")?;
    file.sync_all()?;
    fs::rename(&fresh, data.join(FILE))?;
    File::open(data)?.sync_all()
}
