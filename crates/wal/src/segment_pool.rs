//! Segments ready for use: filled and named durably ahead of time, by a thread of their own, so
//! that the writer neither waits for a new file nor finds out in the middle of a batch that the
//! disk is full.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};
use protocol::mutants;

use crate::format::segment_name;
use crate::{Config, Disk, DiskFile};

/// Bytes of zeros written and synced at once.
const FILL_CHUNK_BYTES: usize = 256 << 10;

/// Pause between two pieces of zeros. A segment that is prepared at full speed keeps the device so
/// busy that the log's own syncs take ten times as long; at this pace a segment of 32 MiB is ready
/// in less than a second, and a log in a hurry does not wait for the pauses.
const FILL_INTERVAL: Duration = Duration::from_millis(4);

/// Jobs and answers that may wait. The writer asks for a handful at a time.
const MAX_JOBS: usize = 64;

/// A segment's file that has not begun.
pub(crate) struct FreeSegment {
    pub(crate) number: u64,
    pub(crate) len: u64,
    pub(crate) file: Arc<dyn DiskFile>,
}

enum Job {
    /// Create segment `number` of `len` bytes.
    Create { number: u64, len: u64 },
    /// Give the file of a segment that nobody needs a new number.
    Recycle { old_number: u64, segment: FreeSegment },
    /// Remove a file that is not needed.
    Remove { name: String },
}

/// The shelf.
pub(crate) struct SegmentPool {
    disk: Arc<dyn Disk>,
    config: Config,
    ready: VecDeque<io::Result<FreeSegment>>,
    /// Segments ordered and not yet received.
    in_progress: usize,
    next_number: u64,
    preallocator: Option<Preallocator>,
}

/// The thread that prepares; without it, jobs are done at once by whoever asks.
struct Preallocator {
    jobs: Sender<Job>,
    results: Receiver<io::Result<FreeSegment>>,
    thread: JoinHandle<()>,
    /// The writer waits for a segment: no more pauses until it has it.
    is_urgent: Arc<AtomicBool>,
}

impl SegmentPool {
    /// A shelf whose next segment is `next_number`.
    pub(crate) fn new(disk: Arc<dyn Disk>, config: Config, next_number: u64) -> io::Result<Self> {
        let preallocator =
            if config.inline { None } else { Some(Preallocator::start(disk.clone())?) };
        Ok(Self { disk, config, ready: VecDeque::new(), in_progress: 0, next_number, preallocator })
    }

    /// Sees to it that one segment is ready, or will be soon.
    pub(crate) fn replenish(&mut self) {
        if self.len() == 0 {
            let (number, len) = (self.allocate_number(), self.config.segment_bytes);
            self.submit(Job::Create { number, len });
        }
    }

    /// Segments ready or ordered.
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.in_progress
    }

    /// The next segment, with room for `len` bytes. Waits for it if it must.
    pub(crate) fn take(&mut self, len: u64) -> io::Result<FreeSegment> {
        self.replenish();
        let mut segment = match (self.ready.pop_front(), &self.preallocator) {
            (Some(segment), _) => segment?,
            (None, Some(preallocator)) => {
                self.in_progress -= 1;
                preallocator.is_urgent.store(true, Ordering::Relaxed);
                let segment = preallocator.results.recv();
                preallocator.is_urgent.store(false, Ordering::Relaxed);
                segment.map_err(|_| io::Error::other("the preparing thread died"))??
            }
            (None, None) => unreachable!("without a thread, a job is done when it is ordered"),
        };
        if segment.len < len {
            fill_with_zeros(&*segment.file, segment.len, len, None)?;
            segment.file.sync()?;
            segment.len = len;
        }
        Ok(segment)
    }

    /// Takes back a segment that nobody needs: to be reused, or removed when there are enough.
    pub(crate) fn release(&mut self, old_number: u64, len: u64, file: Arc<dyn DiskFile>) {
        if self.len() < self.config.pool_segments && len == self.config.segment_bytes {
            let segment = FreeSegment { number: self.allocate_number(), len, file };
            self.submit(Job::Recycle { old_number, segment });
        } else {
            self.remove(segment_name(old_number));
        }
    }

    /// Removes a file, sooner or later. If that fails, the next opening tries again.
    pub(crate) fn remove(&mut self, name: String) {
        self.submit(Job::Remove { name });
    }

    fn allocate_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    fn submit(&mut self, job: Job) {
        match &self.preallocator {
            None => self.ready.extend(run_job(&*self.disk, job, None)),
            Some(preallocator) => {
                self.in_progress += usize::from(!matches!(job, Job::Remove { .. }));
                while let Ok(segment) = preallocator.results.try_recv() {
                    self.in_progress -= 1;
                    self.ready.push_back(segment);
                }
                // Only a thread that died does not take the job; `take` says so.
                let _ = preallocator.jobs.send(job);
            }
        }
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        if let Some(Preallocator { jobs, results, thread, is_urgent }) = self.preallocator.take() {
            is_urgent.store(true, Ordering::Relaxed);
            drop((jobs, results));
            // A panic there was already reported by its own message.
            let _ = thread.join();
        }
    }
}

impl Preallocator {
    fn start(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let (jobs, job_receiver) = bounded::<Job>(MAX_JOBS);
        let (result_sender, results) = bounded(MAX_JOBS);
        let is_urgent = Arc::new(AtomicBool::new(false));
        let thread_is_urgent = Arc::clone(&is_urgent);
        let thread = thread::Builder::new().name("wal-shelf".to_owned()).spawn(move || {
            for job in job_receiver {
                if let Some(segment) = run_job(&*disk, job, Some(&thread_is_urgent))
                    && result_sender.send(segment).is_err()
                {
                    return;
                }
            }
        })?;
        Ok(Self { jobs, results, thread, is_urgent })
    }
}

fn run_job(
    disk: &dyn Disk,
    job: Job,
    is_urgent: Option<&AtomicBool>,
) -> Option<io::Result<FreeSegment>> {
    match job {
        Job::Create { number, len } => Some(preallocate(disk, number, len, is_urgent)),
        Job::Recycle { old_number, segment } => Some(
            disk.rename(&segment_name(old_number), &segment_name(segment.number))
                .and_then(|()| sync_directory(disk))
                .map(|()| segment),
        ),
        Job::Remove { name } => {
            // A file that stays is found again, and is not part of the log, at the next opening.
            let _ = disk.remove(&name);
            None
        }
    }
}

/// Creates segment `number`: zeros, synced, and its name synced. Not begun.
pub(crate) fn create_segment(disk: &dyn Disk, number: u64, len: u64) -> io::Result<FreeSegment> {
    preallocate(disk, number, len, None)
}

fn preallocate(
    disk: &dyn Disk,
    number: u64,
    len: u64,
    is_urgent: Option<&AtomicBool>,
) -> io::Result<FreeSegment> {
    let name = segment_name(number);
    let file = disk.open(&name, true)?;
    if let Err(error) = fill_with_zeros(&*file, 0, len, is_urgent).and_then(|()| file.sync()) {
        // A full disk is kinder to others without half a segment on it.
        let _ = disk.remove(&name);
        return Err(error);
    }
    sync_directory(disk)?;
    Ok(FreeSegment { number, len, file })
}

fn sync_directory(disk: &dyn Disk) -> io::Result<()> {
    if mutants::is_enabled("no-directory-sync") {
        return Ok(());
    }
    disk.sync_dir()
}

/// Writes zeros from `from` up to `to`, so that later writes change no metadata. With pauses between
/// the pieces unless there is nobody to wait for, or somebody who waits.
fn fill_with_zeros(
    file: &dyn DiskFile,
    from: u64,
    to: u64,
    is_urgent: Option<&AtomicBool>,
) -> io::Result<()> {
    let zeros = vec![0; FILL_CHUNK_BYTES.min((to - from) as usize)];
    let mut offset = from;
    while offset < to {
        let chunk_len = zeros.len().min((to - offset) as usize);
        file.write_at(offset, &zeros[..chunk_len])?;
        let is_throttled = is_urgent.is_some_and(|is_urgent| !is_urgent.load(Ordering::Relaxed));
        if is_throttled && offset + (chunk_len as u64) < to {
            // Piece by piece: one flush of a whole segment would hold up the log's own syncs.
            file.sync()?;
            thread::sleep(FILL_INTERVAL);
        }
        offset += chunk_len as u64;
    }
    Ok(())
}
