//! The memory that a server may use: `--memory`, or that of its container or machine.

use std::sync::{Arc, Mutex, PoisonError};

use bytesize::ByteSize;
use clap::Args;
use paxosrsm::memory::MemoryLimit;
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::{error::CliError, flags::parse_size};

/// The free memory below which even a small process does without huge pages, in bytes.
const MIN_FREE_FOR_HUGE_PAGES: u64 = 1 << 30;

#[derive(Args)]
pub(crate) struct MemoryFlag {
    /// Use at most this much memory (256MiB or more), and refuse writes before it runs out [default and
    /// maximum: that of the container or machine].
    #[arg(long, env = "SYNOD_MEMORY", value_name = "SIZE", value_parser = parse_size)]
    memory: Option<u64>,
}

impl MemoryFlag {
    pub(crate) fn limit(&self) -> Result<MemoryLimit, CliError> {
        let bytes = self.memory.unwrap_or(u64::MAX).min(system_bytes());
        if bytes < MemoryLimit::MIN_BYTES {
            let (has, needs) = (ByteSize(bytes), ByteSize(MemoryLimit::MIN_BYTES));
            let limit =
                if self.memory == Some(bytes) { "--memory" } else { "its container's limit" };
            let message = format!("a node needs {needs} of memory, and has {has}: raise {limit}");
            return Err(CliError::usage(message));
        }
        let system = Mutex::new(System::new().ok());
        let resident_bytes = Arc::new(move || {
            let mut system = system.lock().unwrap_or_else(PoisonError::into_inner);
            let resident = system.as_mut().and_then(this_process).map_or(0, Process::memory);
            limit_huge_pages(bytes, resident);
            resident
        });
        limit_huge_pages(bytes, 0);
        Ok(MemoryLimit { bytes, resident_bytes })
    }
}

/// Returns the memory of this process's container or machine, or `u64::MAX` if it is unknown.
pub(crate) fn system_bytes() -> u64 {
    let Ok(mut system) = System::new() else { return u64::MAX };
    system.refresh_memory();
    let container = this_process(&mut system).and_then(Process::cgroup_limits);
    let bytes = container.map_or(system.total_memory(), |limits| limits.total_memory);
    if bytes == 0 { u64::MAX } else { bytes }
}

/// Turns transparent huge pages off once half of the memory is in use. They make a node faster, but Linux
/// fills the gaps in them, so freed memory would become resident again.
fn limit_huge_pages(limit: u64, resident: u64) {
    if limit.saturating_sub(resident) < resident.max(MIN_FREE_FOR_HUGE_PAGES) {
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

fn this_process(system: &mut System) -> Option<&Process> {
    let pid = Pid::from_u32(std::process::id());
    let memory = ProcessRefreshKind::nothing().without_tasks().with_memory();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, memory);
    system.process(pid)
}
