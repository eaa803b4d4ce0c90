//! The settings that a node notes in its data directory, so that later starts need only `--data`.
//!
//! The service and the voters are fixed at the first start. A replica that restarted with different
//! peers could form a second quorum. Addresses may change.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use anyhow::Context;
use toml::Table;

use crate::{
    config::Addresses,
    error::{CliError, Exit},
    output,
};

/// The settings file. It has the format of a `--config` file, with the additional key `service`.
pub(crate) const FILE_NAME: &str = "settings.toml";
const SERVICE_KEY: &str = "service";

// The service names, which are the commands that run them. Part of the disk format.
pub(crate) const KV_SERVICE: &str = "kv";
pub(crate) const SHARDMASTER_SERVICE: &str = "master";
pub(crate) const SHARD_SERVICE: &str = "shard";
pub(crate) const LOCKS_SERVICE: &str = "lock serve";
pub(crate) const VIEW_SERVICE: &str = "view";
pub(crate) const PB_SERVICE: &str = "pb";
pub(crate) const SERVICES: [&str; 6] =
    [KV_SERVICE, SHARDMASTER_SERVICE, SHARD_SERVICE, LOCKS_SERVICE, VIEW_SERVICE, PB_SERVICE];
/// The services whose logs hold Paxos records.
pub(crate) const PAXOS_SERVICES: [&str; 4] =
    [KV_SERVICE, SHARDMASTER_SERVICE, SHARD_SERVICE, LOCKS_SERVICE];

/// The names of flags, and the values of those that are set.
pub(crate) type Settings = Vec<(&'static str, Option<String>)>;

/// Reads the file. The result is empty before the node's first start.
pub(crate) fn read(dir: &Path) -> Result<Table, CliError> {
    let path = dir.join(FILE_NAME);
    if !path.exists() {
        return Ok(Table::new());
    }
    let bytes = fs::read(&path).context(format!("cannot read {}", path.display()))?;
    String::from_utf8_lossy(&bytes).parse().map_err(|_| {
        let hint = "remove it, and start the node with all its flags";
        CliError::new(Exit::Storage, format!("{} is corrupt: {hint}", path.display()))
    })
}

/// Returns the service that has claimed the directory, or an empty string if none has.
pub(crate) fn read_service(dir: &Path) -> String {
    let noted = read(dir).unwrap_or_default();
    noted.get(SERVICE_KEY).and_then(|service| service.as_str()).unwrap_or_default().to_owned()
}

/// Returns the flags noted in `dir`. Fails if the directory belongs to another service.
pub(crate) fn noted_flags(dir: &Path, service: &str) -> Result<Table, CliError> {
    let mut noted = read(dir)?;
    match noted.remove(SERVICE_KEY).as_ref().and_then(|owner| owner.as_str()) {
        Some(owner) if owner != service => Err(wrong_owner_error(dir, &format!("`synod {owner}`"))),
        _ => Ok(noted),
    }
}

fn wrong_owner_error(dir: &Path, owner: &str) -> CliError {
    let message = format!(
        "{} belongs to {owner}: a node cannot change its service or its voters; use the original \
         command and --peers, or another --data",
        dir.display()
    );
    CliError::new(Exit::Environment, message)
}

/// Notes the service and its flags in `dir`. Fails if the service or the voters have changed.
pub(crate) fn claim(dir: &Path, service: &str, settings: Settings) -> Result<(), CliError> {
    let noted = noted_flags(dir, service)?;
    let settings =
        settings.into_iter().filter_map(|(flag, value)| Some((flag.to_owned(), value?.into())));
    let mut settings: Table = settings.collect();
    let voters = |flags: &Table| {
        let peers: Addresses = flags.get("peers")?.as_str()?.parse().ok()?;
        Some(output::comma_separated(peers.0.keys().map(|node| node.0)))
    };
    if let Some(old) = voters(&noted).filter(|old| Some(old) != voters(&settings).as_ref()) {
        return Err(wrong_owner_error(dir, &format!("a group of the nodes {old}")));
    }
    if settings != noted {
        settings.insert(SERVICE_KEY.to_owned(), service.into());
        write_atomically(dir, &settings)
            .context(format!("cannot write {FILE_NAME} in {}", dir.display()))?;
    }
    Ok(())
}

fn write_atomically(dir: &Path, settings: &Table) -> io::Result<()> {
    let temporary = dir.join(format!("{FILE_NAME}.tmp"));
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    for (flag, value) in settings {
        // All values are strings, which TOML quotes as JSON does.
        writeln!(file, "{flag} = {}", serde_json::json!(value.as_str()))?;
    }
    file.sync_all()?;
    fs::rename(&temporary, dir.join(FILE_NAME))?;
    File::open(dir)?.sync_all()
}
