//! Ends the process with a sentence if the data of a directory does not fit into its memory. The system
//! would otherwise kill the process without a word, at every start.
//!
//! The size of the files says little about the memory: a small key takes several times its size, and a log
//! of overwrites adds no data. So only a snapshot that is larger than the memory is refused beforehand. For
//! the rest, a thread watches the resident memory until the data is loaded. Loading keeps the runtime's
//! thread busy, so a task could not do that.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc, time::Duration};

use bytesize::ByteSize;
use cluster::{
    inspect::RETRY_INTERVAL,
    probe::{Hosted, Prober, Replica},
};
use crossbeam_channel::{RecvTimeoutError, Sender, bounded};
use net::{Addr, Network};
use paxosrsm::message::NodeStatus;
use sysinfo::{Process, System};

use crate::{
    error::{CliError, Exit},
    logging, memory,
};

/// The time between two measurements of the resident memory.
const MEASURE_INTERVAL: Duration = Duration::from_millis(2);
/// The process ends when only the system's memory divided by this is left. That covers several measurements.
const MARGIN_DIVISOR: u64 = 32;
/// Loading may pass `--memory` by that limit divided by this. Nothing kills the process there, and a node that
/// was full of data and log must start again with the same flags.
const TOLERANCE_DIVISOR: u64 = 4;
/// Files that are smaller than the limit divided by this fit, even if they hold the smallest keys.
const SMALL_FILES_DIVISOR: u64 = 16;

/// Watches the memory until it is dropped.
pub(crate) struct LoadGuard(Option<Sender<!>>);

impl LoadGuard {
    /// Begins to watch a process that may use `limit` bytes, and is about to load the directory `data`.
    pub(crate) fn new(data: &Path, limit: u64) -> Result<Self, CliError> {
        let FileSizes { snapshot_bytes, log_bytes } = FileSizes::of(data);
        if snapshot_bytes + log_bytes < limit / SMALL_FILES_DIVISOR {
            return Ok(Self(None));
        }

        let snapshot = ByteSize(snapshot_bytes);
        let log = ByteSize(log_bytes);
        let sizes = format!(
            "{} has {snapshot} of snapshots and {log} of log files, and the memory limit is {}",
            data.display(),
            ByteSize(limit)
        );

        let system_bytes = memory::system_bytes();
        let max_resident = (system_bytes - system_bytes / MARGIN_DIVISOR)
            .min(limit.saturating_add(limit / TOLERANCE_DIVISOR));
        let step = if limit < system_bytes {
            "raise --memory"
        } else {
            "give the container or machine more memory"
        };
        // Other programs on the machine may leave less than the limit, so a kill remains possible.
        let warning = format!("loading the data takes over half of the memory: {sizes}");
        let refusal = move |needed| {
            let needed = ByteSize(needed);
            let problem = format!("the data does not fit, as it takes over {needed} in memory");
            CliError::new(Exit::Environment, format!("{problem}: {sizes}; nothing is lost: {step}"))
        };
        if snapshot_bytes > limit {
            return Err(refusal(snapshot_bytes));
        }

        let (guard, dropped) = bounded(0);
        std::thread::Builder::new().name("load-guard".to_owned()).spawn(move || {
            let Ok(mut system) = System::new() else { return };
            let mut has_warned = false;
            while dropped.recv_timeout(MEASURE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let resident = memory::this_process(&mut system).map_or(0, Process::memory);
                if resident > max_resident {
                    refusal(resident).report();
                    logging::flush();
                    // A directory survives a crash at any point.
                    std::process::exit(Exit::Environment as i32);
                }
                if resident > limit / 2 && !has_warned {
                    eprintln!("{warning}");
                    has_warned = true;
                }
            }
        })?;
        Ok(Self(Some(guard)))
    }

    /// Stops watching once the node at `addr` has applied what its replicas knew to be committed when they
    /// first answered. What they fetch from their peers after that is never refused.
    pub(crate) async fn end_when_loaded(self, network: Arc<dyn Network>, addr: Addr) {
        let mut first_committed = BTreeMap::new();
        let mut is_loaded = |replica: &Replica| {
            replica.status.as_ref().is_some_and(|NodeStatus { replica: status, .. }| {
                let end = first_committed.entry(replica.group.clone());
                status.applied >= *end.or_insert(status.consensus.committed)
            })
        };

        let prober = Prober::new(network, addr, Hosted::ByRegistry);
        while self.0.is_some() {
            // A starting node lists no replicas yet. Nor does a spare, but it has no files to watch for.
            if let Ok(probe) = prober.ask().await
                && !probe.replicas.is_empty()
            {
                // Every replica is visited, because `is_loaded` notes its first answer.
                let loaded = probe.replicas.iter().filter(|replica| is_loaded(replica)).count();
                if loaded == probe.replicas.len() {
                    return;
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The sizes of the files that a node loads.
struct FileSizes {
    /// The total size of the newest snapshot of each replica.
    snapshot_bytes: u64,
    /// The total size of all log files.
    log_bytes: u64,
}

impl FileSizes {
    /// Measures the directory `data`. Skips what cannot be read: opening the directory reports that.
    fn of(data: &Path) -> Self {
        let mut sizes = Self { snapshot_bytes: 0, log_bytes: 0 };
        for replica in list_dir(data) {
            let files: Vec<_> =
                list_dir(&replica.path()).filter_map(|file| name_and_size(&file)).collect();
            let named = |prefix| {
                files
                    .iter()
                    .filter(move |(name, _)| name.starts_with(prefix) && !name.ends_with(".tmp"))
            };
            // The name of the newest snapshot sorts last.
            sizes.snapshot_bytes += named("snap-").max().map_or(0, |(_, bytes)| *bytes);
            sizes.log_bytes += named("wal-").map(|(_, bytes)| bytes).sum::<u64>();
        }
        sizes
    }
}

fn list_dir(dir: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

fn name_and_size(file: &fs::DirEntry) -> Option<(String, u64)> {
    Some((file.file_name().into_string().ok()?, file.metadata().ok()?.len()))
}
