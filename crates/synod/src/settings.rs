//! The settings that a node notes in its data directory, so that later starts need only `--data`.
//!
//! The service is fixed at the first successful start. The members are not a setting: once the group
//! is founded, its log has them, and `--peers` supplies only addresses.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use cluster::registry::GroupId;
use tokio::sync::watch;
use toml::Table;

use crate::{
    addresses::Addresses,
    data_dir::{self, DataDir, SETTINGS_FILE},
    error::{CliError, Exit},
    output_file::OutputFile,
};

const SERVICE_KEY: &str = "service";
/// The shardmaster's replicas as a shard node has last seen them. No flag has this name.
pub(crate) const MASTER_MEMBERS_KEY: &str = "master-members";

// The service names, which are the layers of `synod serve`. Part of the disk format.
pub(crate) const KV_SERVICE: &str = "kvpaxos";
pub(crate) const SHARDMASTER_SERVICE: &str = "shardmaster";
pub(crate) const SHARD_SERVICE: &str = "shardkv";
pub(crate) const LOCKS_SERVICE: &str = "lockmgr";
pub(crate) const VIEW_SERVICE: &str = "viewservice";
pub(crate) const PB_SERVICE: &str = "pbservice";
/// The registry, which only `synod start` runs.
pub(crate) const REGISTRY_SERVICE: &str = "registry";
/// The services whose logs hold Paxos records.
pub(crate) const PAXOS_SERVICES: [&str; 5] =
    [KV_SERVICE, SHARDMASTER_SERVICE, SHARD_SERVICE, LOCKS_SERVICE, REGISTRY_SERVICE];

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

/// Returns the noted value of a flag, if there is one.
pub(crate) fn read_flag(dir: &Path, flag: &str) -> Option<String> {
    Some(read(dir).ok()?.get(flag)?.as_str()?.to_owned())
}

/// Returns the service that has claimed the directory, or an empty string if none has.
pub(crate) fn read_service(dir: &Path) -> String {
    let noted = read(dir).unwrap_or_default();
    let service = match data_dir::replica_of_start(dir).map(|(_, group)| group) {
        Some(GroupId::Shards(_)) => SHARD_SERVICE,
        Some(GroupId::Registry) => REGISTRY_SERVICE,
        Some(GroupId::Shardmaster) => SHARDMASTER_SERVICE,
        Some(GroupId::Locks) => LOCKS_SERVICE,
        None => noted.get(SERVICE_KEY).and_then(|service| service.as_str()).unwrap_or_default(),
    };
    service.to_owned()
}

/// Returns the flags noted in `dir`. Fails if the directory belongs to another service.
pub(crate) fn noted_flags(dir: &Path, service: &str) -> Result<Table, CliError> {
    if data_dir::is_of_start(dir) || data_dir::replica_of_start(dir).is_some() {
        let hint = "use that command, or another --data";
        let message = format!("{} belongs to `synod start`: {hint}", dir.display());
        return Err(CliError::new(Exit::Environment, message));
    }
    let mut noted = read(dir)?;
    noted.remove(MASTER_MEMBERS_KEY);
    match noted.remove(SERVICE_KEY).as_ref().and_then(|owner| owner.as_str()) {
        Some(owner) if owner != service => {
            let hint = "a node cannot change its service; use that command, or another --data";
            let message = format!("{} belongs to `synod serve {owner}`: {hint}", dir.display());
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
    write_at(&dir.path, settings)
}

fn write_at(dir: &Path, settings: &Table) -> Result<(), CliError> {
    if read(dir)? == *settings {
        return Ok(());
    }
    // All values are strings, which TOML quotes as JSON does.
    let line = |(flag, value): (&String, &toml::Value)| {
        format!("{flag} = {}\n", serde_json::json!(value.as_str()))
    };
    let text: String = settings.iter().map(line).collect();
    // Not through `dir.disk`, which would stop the node if an editor replaced the file.
    let can_replace = true;
    OutputFile::open(&dir.join(SETTINGS_FILE), can_replace)?
        .write(|file| file.write_all(text.as_bytes()))
}

/// Returns the shardmaster's replicas that the node has seen since it was first started with this
/// `--master`. They take its place, so that an old start script does no harm.
pub(crate) fn master_members(dir: &Path, flag: &Addresses) -> Option<Addresses> {
    let noted = read(dir).ok()?;
    let addresses = |key| noted.get(key)?.as_str()?.parse::<Addresses>().ok();
    addresses(MASTER_MEMBERS_KEY).filter(|_| addresses("master").as_ref() == Some(flag))
}

/// Notes the shardmaster's replicas whenever they change.
pub(crate) async fn follow_master(dir: PathBuf, mut master: watch::Receiver<paxosrsm::Members>) {
    while master.changed().await.is_ok() {
        let addrs = master.borrow_and_update().addrs.clone();
        let addrs = addrs.into_iter().map(|(node, addr)| (node, addr.into()));
        let (dir, members) = (dir.clone(), Addresses(addrs.collect()).to_string());
        let note = move || {
            let mut noted = read(&dir)?;
            noted.insert(MASTER_MEMBERS_KEY.to_owned(), members.into());
            write_at(&dir, &noted)
        };
        // The node can serve without the note, but may need --master at its next start.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(note).await {
            error.report();
        }
    }
}
