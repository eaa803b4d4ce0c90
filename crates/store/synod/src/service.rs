//! The service and the parts to which a data directory belongs. Its first successful start decides that.
//!
//! The file `service` has the name of the service, and then a line for each part that is not Synod's own:
//!
//! ```text
//! kvpaxos
//! consensus raft
//! log redb
//! ```

use std::{fs, path::Path};

use anyhow::Context;
use cluster::{registry::GroupId, storage::SERVICE_FILE};

use crate::{
    data_dir,
    error::{CliError, Exit},
    output_file::{IfExists, OutputFile},
    parts::{PartNames, Parts},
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
    /// Returns whether the log holds the records of a consensus core.
    pub(crate) fn uses_consensus(self) -> bool {
        !matches!(self, Self::Viewservice | Self::Pbservice)
    }
}

/// What has written a data directory. Nothing else can read its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Writer {
    pub(crate) service: Service,
    pub(crate) parts: PartNames,
}

impl Writer {
    /// Returns the writer of the directories that `service` writes when it runs on `parts`.
    pub(crate) fn new(service: Service, parts: &Parts) -> Self {
        let mut parts = parts.names.clone();
        if !service.uses_consensus() {
            parts.consensus = None;
        }
        Self { service, parts }
    }

    /// Returns the writer of the log in `dir`, or `None` before its first start.
    pub(crate) fn of(dir: &Path) -> Result<Option<Self>, CliError> {
        if let Some((_, group)) = data_dir::replica_of_start(dir) {
            let service = match group {
                GroupId::Shards(_) => Service::Datastore,
                GroupId::Registry => Service::Registry,
                GroupId::Shardmaster => Service::Shardmaster,
                GroupId::Locks => Service::Lockmgr,
            };
            return Ok(Some(Self { service, parts: PartNames::default() }));
        }
        if let Some((node_dir, _)) = data_dir::replica_of_groups(dir) {
            return Self::of(&node_dir);
        }

        let path = dir.join(SERVICE_FILE);
        if !path.exists() {
            return Ok(None);
        }
        wal::directory::check_versions(&wal::RealDisk::read_only(dir))?;
        let bytes = fs::read(&path).context(format!("cannot read {}", path.display()))?;
        let Some(writer) = Self::parse(&String::from_utf8_lossy(&bytes)) else {
            let hint = "remove it, and start the node with its usual line";
            let message = format!("{} is corrupt: {hint}", path.display());
            return Err(CliError::new(Exit::Storage, message));
        };
        Ok(Some(writer))
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.trim().lines();
        let service = lines.next()?.parse().ok()?;

        let mut parts = PartNames::default();
        for line in lines {
            match line.split_once(' ')? {
                ("consensus", name) => parts.consensus = Some(name.to_owned()),
                ("log", name) => parts.log = Some(name.to_owned()),
                _ => return None,
            }
        }
        Some(Self { service, parts })
    }

    /// Fails if `dir` belongs to another service, to other parts, or to `synod start`.
    pub(crate) fn check_may_use(&self, dir: &Path) -> Result<(), CliError> {
        let is_of_start = data_dir::is_of_start(dir) || data_dir::replica_of_start(dir).is_some();
        let reason = match Self::of(dir)? {
            _ if is_of_start => "belongs to `synod start`: use that command".to_owned(),
            Some(Self { service, .. }) if service != self.service => {
                format!("belongs to `synod serve {service}`: use that command")
            }
            Some(Self { parts, .. }) if parts != self.parts => format!(
                "was written with {parts}, but this node runs on {}: use the program that wrote it",
                self.parts
            ),
            _ => return Ok(()),
        };
        let message = format!("{} {reason}, or another --data", dir.display());
        Err(CliError::new(Exit::Environment, message))
    }

    /// Writes the names of the service and its parts into `dir`, unless it has a writer.
    pub(crate) fn claim(&self, dir: &Path) -> Result<(), CliError> {
        let path = dir.join(SERVICE_FILE);
        if path.exists() {
            return Ok(());
        }

        let mut text = format!("{}\n", self.service);
        if let Some(name) = &self.parts.consensus {
            text += &format!("consensus {name}\n");
        }
        if let Some(name) = &self.parts.log {
            text += &format!("log {name}\n");
        }
        OutputFile::open(&path, IfExists::Refuse)?.write(|file| file.write_all(text.as_bytes()))
    }
}
