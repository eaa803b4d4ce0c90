//! The settings that a node notes in its data directory, so that later starts need only `--data`.
//!
//! The service is fixed at the first successful start. The members are not a setting: once the group
//! is founded, its log has them, and `--peers` supplies only addresses.

use std::{fs, path::Path};

use anyhow::Context;
use toml::Table;

use crate::{
    data_dir::{DataDir, SETTINGS_FILE},
    error::{CliError, Exit},
    output_file::OutputFile,
};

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
    let path = dir.join(SETTINGS_FILE);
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
        Some(owner) if owner != service => {
            let hint = "a node cannot change its service; use that command, or another --data";
            let message = format!("{} belongs to `synod {owner}`: {hint}", dir.display());
            Err(CliError::new(Exit::Environment, message))
        }
        _ => Ok(noted),
    }
}

/// Returns the contents of the file for this service and these flags.
pub(crate) fn to_table(service: &str, settings: Settings) -> Table {
    let settings = settings.into_iter().chain([(SERVICE_KEY, Some(service.to_owned()))]);
    settings.filter_map(|(flag, value)| Some((flag.to_owned(), value?.into()))).collect()
}

/// Replaces the file, unless it already has these contents.
pub(crate) fn write(dir: &DataDir, settings: &Table) -> Result<(), CliError> {
    if read(&dir.path)? == *settings {
        return Ok(());
    }
    // All values are strings, which TOML quotes as JSON does.
    let line = |(flag, value): (&String, &toml::Value)| {
        format!("{flag} = {}\n", serde_json::json!(value.as_str()))
    };
    let text: String = settings.iter().map(line).collect();
    // Not through `dir.disk`, which would stop the node if an editor replaced the file.
    let can_replace = true;
    OutputFile::open(&dir.path.join(SETTINGS_FILE), can_replace)?
        .write(|file| file.write_all(text.as_bytes()))
}
