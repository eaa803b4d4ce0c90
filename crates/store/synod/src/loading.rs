//! Ends the process with a sentence if the data of a directory does not fit into its memory. The system
//! would otherwise kill the process without a word, at every start.
//!
//! The size of the files says little about the memory: a small key takes several times its size, and a log
//! of overwrites adds no data. So only a snapshot that is larger than the memory is refused beforehand. For
//! the rest, a thread watches the resident memory until the data is loaded. Loading keeps the runtime's
//! thread busy, so a task could not do that.

use std::{collections::BTreeMap, convert::Infallible, fs, path::Path, sync::Arc, time::Duration};

use bytesize::ByteSize;
use cluster::{
    inspect::RETRY_INTERVAL,
    probe::{Hosted, Probe, Replica},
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
pub(crate) struct LoadGuard(Option<Sender<Infallible>>);

impl LoadGuard {
    /// Begins to watch a process that may use `limit` bytes, and is about to load the directory `data`.
    pub(crate) fn new(data: &Path, limit: u64) -> Result<Self, CliError> {
        let (snapshot_bytes, log_bytes) = file_bytes(data);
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
        let mut warning = Some(format!("loading the data takes over half of the memory: {sizes}"));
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
            while dropped.recv_timeout(MEASURE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let resident = memory::this_process(&mut system).map_or(0, Process::memory);
                if resident > max_resident {
                    refusal(resident).report();
                    logging::flush();
                    // A directory survives a crash at any point.
                    std::process::exit(Exit::Environment as i32);
                }
                warning.take_if(|_| resident > limit / 2).inspect(|text| eprintln!("{text}"));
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
        while self.0.is_some() {
            // A starting node lists no replicas yet. Nor does a spare, but it has no files to watch for.
            if let Ok(probe) = Probe::ask(&network, &addr, &Hosted::ByRegistry).await
                && probe.replicas.iter().map(&mut is_loaded).min() == Some(true)
            {
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns the total size of the newest snapshot of each replica, and that of all log files. Opening the
/// directory reports what cannot be read.
fn file_bytes(data: &Path) -> (u64, u64) {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut snapshot_bytes = 0;
    let mut log_bytes = 0;
    for replica in list(data) {
        let file = |it: fs::DirEntry| {
            Some((it.file_name().into_string().ok()?, it.metadata().ok()?.len()))
        };
        let files: Vec<_> = list(&replica.path()).filter_map(file).collect();
        let named = |prefix| {
            files
                .iter()
                .filter(move |(name, _)| name.starts_with(prefix) && !name.ends_with(".tmp"))
        };
        snapshot_bytes += named("snap-").max().map_or(0, |(_, bytes)| *bytes);
        log_bytes += named("wal-").map(|(_, bytes)| bytes).sum::<u64>();
    }
    (snapshot_bytes, log_bytes)
}
