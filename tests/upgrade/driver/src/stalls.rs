//! Finds the periods in which the machine itself stands still.
//!
//! All nodes share one disk and a few cores, often those of a virtual machine. While one sync of that disk
//! takes seconds, no store can answer a write, so the wait says nothing about the upgrade.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    path::Path,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};

use crate::wait::now;

/// The pause between two syncs of the probe.
const PAUSE: Duration = Duration::from_millis(50);
/// The time from which on a pause and a sync count as a stall. A machine that is only busy needs far less.
const MIN_STALL: Duration = Duration::from_millis(500);

/// A thread that keeps syncing one byte, and uses nothing of Synod. Dropping this value stops it.
pub(crate) struct StallProbe {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<io::Result<Vec<Range<u64>>>>,
}

impl StallProbe {
    /// Starts to probe the disk of `dir`.
    pub(crate) fn start(dir: &Path) -> Result<Self> {
        let path = dir.join("stall-probe");
        let file = File::create(&path).context(format!("cannot create {path:?}"))?;
        let (stop, stopped) = mpsc::channel();

        let thread = thread::spawn(move || {
            let mut moments = vec![now()];
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                file.write_all_at(b"x", 0)?;
                file.sync_data()?;
                moments.push(now());
            }
            Ok(stalls_between(&moments))
        });
        Ok(Self { stop, thread })
    }

    /// Returns the stalls since the start.
    pub(crate) fn finish(self) -> Result<Vec<Range<u64>>> {
        drop(self.stop);
        let stalls = self.thread.join().map_err(|_| anyhow!("the probe's thread has panicked"))?;
        stalls.context("cannot probe the disk")
    }
}

/// Returns the long gaps between the `moments` at which a sync has ended.
fn stalls_between(moments: &[u64]) -> Vec<Range<u64>> {
    let gaps = moments.array_windows().map(|&[start, end]| start..end);
    gaps.filter(|gap| Duration::from_nanos(gap.end - gap.start) >= MIN_STALL).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: u64 = 1_000_000;

    #[test]
    fn busy_machine_has_no_stall() {
        let moments = [0, 60, 550, 2550, 2610, 3110].map(|time| time * MILLISECOND);
        assert_eq!(stalls_between(&moments), [moments[2]..moments[3], moments[4]..moments[5]]);
    }
}
