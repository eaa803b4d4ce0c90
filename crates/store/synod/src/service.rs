//! The service to which a data directory belongs. Its first successful start decides that.

use std::{fs, path::Path};

use anyhow::Context;
use cluster::{registry::GroupId, storage::SERVICE_FILE};

use crate::{
    data_dir,
    error::{CliError, Exit},
    output_file::{IfExists, OutputFile},
};

/// What writes a log. The names are those of `synod serve`, and part of the disk format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Service {
    Kvpaxos,
    Shardmaster,
    Shardkv,
    Txn2pc,
    Datastore,
    Lockmgr,
    Viewservice,
    Pbservice,
    /// Only `synod start` runs it.
    Registry,
}

impl Service {
    /// Returns the service of the log in `dir`, or `None` before its first start.
    pub(crate) fn of(dir: &Path) -> Result<Option<Self>, CliError> {
        if let Some((_, group)) = data_dir::replica_of_start(dir) {
            return Ok(Some(match group {
                GroupId::Shards(_) => Self::Datastore,
                GroupId::Registry => Self::Registry,
                GroupId::Shardmaster => Self::Shardmaster,
                GroupId::Locks => Self::Lockmgr,
            }));
        }
        if let Some((node_dir, _)) = data_dir::replica_of_groups(dir) {
            return Self::of(&node_dir);
        }

        let path = dir.join(SERVICE_FILE);
        if !path.exists() {
            return Ok(None);
        }
        wal::directory::check_versions(&wal::RealDisk::read_only(dir))?;
        let name = fs::read(&path).context(format!("cannot read {}", path.display()))?;
        let Ok(service) = String::from_utf8_lossy(&name).trim().parse() else {
            let hint = "remove it, and start the node with its usual line";
            let message = format!("{} is corrupt: {hint}", path.display());
            return Err(CliError::new(Exit::Storage, message));
        };
        Ok(Some(service))
    }

    /// Returns whether the log holds Paxos records.
    pub(crate) fn uses_paxos(self) -> bool {
        !matches!(self, Self::Viewservice | Self::Pbservice)
    }

    /// Fails if `dir` belongs to another service, or to `synod start`.
    pub(crate) fn check_may_use(self, dir: &Path) -> Result<(), CliError> {
        let is_of_start = data_dir::is_of_start(dir) || data_dir::replica_of_start(dir).is_some();
        let command = match Self::of(dir)? {
            _ if is_of_start => "start".to_owned(),
            Some(other) if other != self => format!("serve {other}"),
            _ => return Ok(()),
        };
        let hint = "use that command, or another --data";
        let message = format!("{} belongs to `synod {command}`: {hint}", dir.display());
        Err(CliError::new(Exit::Environment, message))
    }

    /// Writes the service's name into `dir`, unless it has one.
    pub(crate) fn claim(self, dir: &Path) -> Result<(), CliError> {
        let path = dir.join(SERVICE_FILE);
        if path.exists() {
            return Ok(());
        }
        OutputFile::open(&path, IfExists::Refuse)?.write(|file| writeln!(file, "{self}"))
    }
}
