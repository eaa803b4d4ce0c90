//! The memory that a server may use: `--memory`, or that of its container or machine.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use clap::Args;
use parking_lot::Mutex;
use paxosrsm::memory::MemoryLimit;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::{error::CliError, flags::parse_size};

/// The free memory below which even a small process does without huge pages, in bytes.
const MIN_FREE_FOR_HUGE_PAGES: u64 = 1 << 30;
/// The time between two readings of the container's limit.
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two readings of the resident memory.
const RESIDENT_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Args)]
pub(crate) struct MemoryFlag {
    /// Use at most this much memory (256MiB or more), and refuse writes before it runs out [default and
    /// maximum: that of the container or machine].
    #[arg(long, env = "SYNOD_MEMORY", value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
}

impl MemoryFlag {
    pub(crate) fn limit(&self) -> Result<MemoryLimit, CliError> {
        let limit = limit_up_to(self.memory.unwrap_or(u64::MAX));
        let bytes = (limit.bytes)();
        if bytes < MemoryLimit::MIN_BYTES {
            let has = ByteSize(bytes);
            let needs = ByteSize(MemoryLimit::MIN_BYTES);
            let setting =
                if self.memory == Some(bytes) { "--memory" } else { "its container's limit" };
            let message = format!("a node needs {needs} of memory, and has {has}: raise {setting}");
            return Err(CliError::usage(message));
        }
        Ok(limit)
    }
}

/// Returns the memory of this process's container or machine, but at most `max_bytes`. The result follows
/// the container's limit, which an operator can change at any time.
pub(crate) fn limit_up_to(max_bytes: u64) -> MemoryLimit {
    let bytes = cached(LIMIT_INTERVAL, system_bytes().min(max_bytes), move || {
        Some(read_limit()?.min(max_bytes))
    });

    let mut system = System::new().ok();
    let limit = Arc::clone(&bytes);
    let mut read_resident = move || {
        let resident = this_process(system.as_mut()?)?.memory();
        let resident = resident.saturating_sub(program_bytes().unwrap_or(0));
        limit_huge_pages(limit(), resident);
        Some(resident)
    };
    let resident_bytes = cached(RESIDENT_INTERVAL, read_resident().unwrap_or(0), read_resident);
    MemoryLimit { bytes, resident_bytes }
}

/// Returns a function that calls `read` at most once in each `interval`, and returns its latest result. A
/// reading can fail for a moment, for example for lack of file descriptors.
fn cached(
    interval: Duration,
    initial: u64,
    read: impl FnMut() -> Option<u64> + Send + 'static,
) -> Arc<dyn Fn() -> u64 + Send + Sync> {
    struct Cache<F> {
        read: F,
        read_at: Instant,
        value: u64,
    }

    let cache = Mutex::new(Cache { read, read_at: Instant::now(), value: initial });
    Arc::new(move || {
        let mut cache = cache.lock();
        if cache.read_at.elapsed() >= interval {
            cache.read_at = Instant::now();
            if let Some(value) = (cache.read)() {
                cache.value = value;
            }
        }
        cache.value
    })
}

/// Returns the memory of this process's container or machine, or `u64::MAX` if it is unknown.
pub(crate) fn system_bytes() -> u64 {
    read_limit().unwrap_or(u64::MAX)
}

/// Returns the memory of this process's container or, if that has no limit, of its machine.
///
/// No limit looks like a failed reading. So the container is asked again once a reading has succeeded.
fn read_limit() -> Option<u64> {
    container_bytes().or_else(|| {
        let machine = machine_bytes()?;
        Some(container_bytes().unwrap_or(machine))
    })
}

/// Returns the limit of this process's control group, which is at most the memory of the machine.
fn container_bytes() -> Option<u64> {
    let limits = this_process(&mut System::new().ok()?)?.cgroup_limits()?;
    Some(limits.total_memory).filter(|bytes| *bytes > 0)
}

fn machine_bytes() -> Option<u64> {
    let mut system = System::new().ok()?;
    system.refresh_memory();
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

/// Returns the resident pages of the program's files, which only Linux reports. It drops them before it
/// kills a process. Counting them would keep a small node full although it is idle.
fn program_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("RssFile:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// Turns transparent huge pages off once half of the memory is in use. They make a node faster, but Linux
/// fills the gaps in them, so freed memory would become resident again.
fn limit_huge_pages(limit: u64, resident: u64) {
    if limit.saturating_sub(resident) < resident.max(MIN_FREE_FOR_HUGE_PAGES) {
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

pub(crate) fn this_process(system: &mut System) -> Option<&Process> {
    let pid = Pid::from_u32(std::process::id());
    let memory = ProcessRefreshKind::nothing().without_tasks().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    system.process(pid)
}
