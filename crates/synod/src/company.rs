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

/// Notes who the replicas in this directory vote with, or demands that it is as it was noted. `what` is
/// the kind of store. Where they listen may change.
///
/// # Errors
///
/// If the directory belongs to others, or the file cannot be read or written.
pub fn keep(data: &Path, what: &str, peers: &Addresses) -> Result<(), Failure> {
    let nodes: Vec<String> = peers.0.keys().map(|NodeId(node)| node.to_string()).collect();
    let company = format!("a {what} of the nodes {}", nodes.join(", "));
    let trouble = |error: io::Error| {
        let why = format!("cannot note in {} who its node votes with: {error}", data.display());
        Failure::new(Exit::Environment, why)
    };
    match fs::read_to_string(data.join(FILE)) {
        Ok(known) if known.trim_end() == company => Ok(()),
        Ok(known) => Err(Failure::new(
            Exit::Environment,
            format!(
                "{} belongs to {}, and not to {company}: a replica cannot change whom it votes with; name the same --peers, or another --data",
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
