//! Preallocation and recycling of segment files.
//!
//! A background thread fills each new file with zeros and syncs it and its directory entry. The
//! writer therefore rarely waits for a file, and does not run out of space in the middle of a
//! write. The files of a new log begin small and double in size.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::format::segment_name;
use crate::{Config, Disk, DiskFile};

/// Bytes of zeros written and synced at once.
const FILL_CHUNK_BYTES: usize = 256 << 10;

/// Pause between chunks of zeros, skipped while the writer is waiting.
///
/// Filling at full speed makes the log's own syncs ten times slower. At this rate a 32 MiB segment
/// takes less than a second.
const FILL_INTERVAL: Duration = Duration::from_millis(4);

/// Capacity of the job and result channels. Only a few jobs are pending at a time.
const MAX_JOBS: usize = 64;

/// A segment in use.
pub(crate) struct LiveSegment {
    pub(crate) number: u64,
    pub(crate) len: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    /// LSN that the segment's first record has, or will have.
    pub(crate) first_lsn: u64,
}

/// A preallocated or recycled segment file that is ready for use.
pub(crate) struct FreeSegment {
    pub(crate) number: u64,
    pub(crate) len: u64,
    pub(crate) file: Arc<dyn DiskFile>,
}

enum Job {
    /// Creates segment `number` with `len` bytes.
    Create { number: u64, len: u64 },
    /// Renames a released segment to its new number.
    Recycle { old_number: u64, segment: FreeSegment },
    /// Removes a file.
    Remove { name: String },
}

/// The pool of free segments.
pub(crate) struct SegmentPool {
    pub(crate) disk: Arc<dyn Disk>,
    config: Config,
    ready: VecDeque<io::Result<FreeSegment>>,
    /// Number of segments requested from the preallocator and not yet received.
    in_progress: usize,
    next_number: u64,
    /// Size in bytes of the segment that the writer uses.
    current_len: u64,
    /// `None` with [`Config::inline`], where jobs run synchronously.
    preallocator: Option<Preallocator>,
}

/// The background thread that runs jobs.
struct Preallocator {
    jobs: Sender<Job>,
    results: Receiver<io::Result<FreeSegment>>,
    thread: JoinHandle<()>,
    /// Disables throttling while the writer waits for a segment.
    is_urgent: Arc<AtomicBool>,
}

impl SegmentPool {
    /// Creates an empty pool for a writer whose segment has this `number` and `current_len` bytes.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        config: Config,
        number: u64,
        current_len: u64,
    ) -> io::Result<Self> {
        let preallocator =
            if config.inline { None } else { Some(Preallocator::start(disk.clone())?) };
        Ok(Self {
            disk,
            config,
            ready: VecDeque::new(),
            in_progress: 0,
            next_number: number + 1,
            current_len,
            preallocator,
        })
    }

    /// Requests a new segment unless one is ready or in progress.
    pub(crate) fn replenish(&mut self) {
        self.collect_results();
        if self.len() == 0 {
            let number = self.allocate_number();
            let len = self.next_len();
            self.submit(Job::Create { number, len });
        }
    }

    /// Returns the size in bytes that a new segment gets.
    pub(crate) fn next_len(&self) -> u64 {
        self.config.segment_len(2 * self.current_len)
    }

    /// Returns the number of segments that are ready or in progress.
    pub(crate) fn len(&self) -> usize {
        self.ready.len() + self.in_progress
    }

    /// Returns the next free segment, extended to at least `len` bytes. Blocks until one is ready.
    pub(crate) fn take(&mut self, len: u64) -> io::Result<FreeSegment> {
        let mut segment = self.next_segment()?;
        if segment.len < len {
            fill_with_zeros(&*segment.file, segment.len, len, None)?;
            segment.file.sync()?;
            segment.len = len;
        }
        self.current_len = segment.len;
        Ok(segment)
    }

    /// Waits for a free segment, and requests one if none is on its way.
    fn next_segment(&mut self) -> io::Result<FreeSegment> {
        // An earlier job may have failed for a reason that has passed, such as a full disk. Only the
        // failure of a job that starts now is reported.
        while self.len() > 0 {
            if let Ok(segment) = self.next_result() {
                return Ok(segment);
            }
        }
        self.replenish();
        self.next_result()
    }

    /// Waits for the result of the oldest job.
    fn next_result(&mut self) -> io::Result<FreeSegment> {
        if let Some(result) = self.ready.pop_front() {
            return result;
        }

        let preallocator = self.preallocator.as_ref().expect("an inline job has finished");
        self.in_progress -= 1;
        preallocator.is_urgent.store(true, Ordering::Relaxed);
        let result = preallocator.results.recv();
        preallocator.is_urgent.store(false, Ordering::Relaxed);
        result.map_err(|_| io::Error::other("the preallocator thread panicked"))?
    }

    /// Receives the finished segments, and forgets the failed jobs.
    fn collect_results(&mut self) {
        if let Some(preallocator) = &self.preallocator {
            for result in preallocator.results.try_iter() {
                self.in_progress -= 1;
                self.ready.push_back(result);
            }
        }
        self.ready.retain(Result::is_ok);
    }

    /// Recycles a segment that is no longer needed. Removes it instead if the pool is full, or if it
    /// is oversized or smaller than the current one.
    ///
    /// The pool keeps only one segment while disk space is low, and while the segments still grow.
    pub(crate) fn release(&mut self, old: LiveSegment, is_space_low: bool) {
        let LiveSegment { number: old_number, len, file, .. } = old;
        let is_growing = len < self.config.segment_bytes;
        let capacity = if is_space_low || is_growing { 1 } else { self.config.pool_segments };

        self.collect_results();
        if self.len() < capacity && len == self.config.segment_len(self.current_len) {
            let segment = FreeSegment { number: self.allocate_number(), len, file };
            self.submit(Job::Recycle { old_number, segment });
        } else {
            // Close first: closing a removed file would free its blocks on the writer thread.
            drop(file);
            self.remove(segment_name(old_number));
        }
    }

    /// Schedules the removal of a file.
    pub(crate) fn remove(&mut self, name: String) {
        self.submit(Job::Remove { name });
    }

    fn allocate_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }

    /// Hands a job to the background thread, or runs the job at once if there is no thread.
    fn submit(&mut self, job: Job) {
        match &self.preallocator {
            None => {
                if let Some(result) = run_job(&*self.disk, job, None) {
                    self.ready.push_back(result);
                }
            }
            Some(preallocator) => {
                let has_result = !matches!(job, Job::Remove { .. });
                if has_result {
                    self.in_progress += 1;
                }
                // Sending fails only if the thread panicked, which `take` reports.
                let _ = preallocator.jobs.send(job);
            }
        }
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        if let Some(Preallocator { jobs, results, thread, is_urgent }) = self.preallocator.take() {
            is_urgent.store(true, Ordering::Relaxed);
            // The thread stops when it finds either channel closed.
            drop(jobs);
            drop(results);
            // A panic in the thread was already printed.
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

        let thread =
            thread::Builder::new().name("wal-preallocate".to_owned()).spawn(move || {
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

/// Runs a job. Returns its free segment or its error, or `None` for a removal.
fn run_job(
    disk: &dyn Disk,
    job: Job,
    is_urgent: Option<&AtomicBool>,
) -> Option<io::Result<FreeSegment>> {
    match job {
        Job::Create { number, len } => Some(preallocate(disk, number, len, is_urgent)),
        Job::Recycle { old_number, segment } => Some(
            disk.rename(&segment_name(old_number), &segment_name(segment.number))
                .and_then(|()| disk.sync_dir())
                .map(|()| segment),
        ),
        Job::Remove { name } => {
            // A leftover file is harmless, and recovery retries the removal.
            let _ = disk.remove(&name);
            None
        }
    }
}

/// Durably creates the zero-filled segment `number`, without throttling.
pub(crate) fn create_segment(disk: &dyn Disk, number: u64, len: u64) -> io::Result<FreeSegment> {
    preallocate(disk, number, len, None)
}

/// Durably creates the zero-filled segment `number`. See [`fill_with_zeros`] for `is_urgent`.
fn preallocate(
    disk: &dyn Disk,
    number: u64,
    len: u64,
    is_urgent: Option<&AtomicBool>,
) -> io::Result<FreeSegment> {
    let name = segment_name(number);
    let file = disk.create(&name)?;
    let filled = fill_with_zeros(&*file, 0, len, is_urgent).and_then(|()| file.sync());
    if let Err(error) = filled.and_then(|()| disk.sync_dir()) {
        // Do not leave a partial file on a disk that may be full.
        let _ = disk.remove(&name);
        return Err(error);
    }
    Ok(FreeSegment { number, len, file })
}

/// Writes zeros to `from..to`, so that later writes change no file metadata. The background thread
/// passes `is_urgent`, and pauses between chunks until that flag is set.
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
            // Sync each chunk: flushing a whole segment at once would delay the log's own syncs.
            file.sync()?;
            thread::sleep(FILL_INTERVAL);
        }
        offset += chunk_len as u64;
    }
    Ok(())
}
