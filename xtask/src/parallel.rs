//! Runs jobs on several threads, and reports their results in order.

use std::{
    sync::{Mutex, mpsc},
    thread,
};

use anyhow::Result;

use crate::process::open_file_limit;

/// The most jobs that run at once. It bounds their memory on a machine with many cores.
const MAX_THREADS: usize = 32;

/// The open files that are set aside for each job. Starting a child process takes seven.
const FILES_PER_THREAD: usize = 8;

pub(crate) fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// How many threads take their jobs from each end of the list.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Threads {
    pub(crate) from_front: usize,
    pub(crate) from_back: usize,
}

impl Threads {
    /// Returns `count` threads that start the jobs in their order.
    pub(crate) fn from_front(count: usize) -> Self {
        Self { from_front: count, from_back: 0 }
    }

    /// Reduces the threads to what the machine allows, and keeps their proportion. One stays at the front.
    fn bounded(self, open_files: usize) -> Self {
        let wanted = (self.from_front + self.from_back).max(1);
        let total = wanted.min(open_files / FILES_PER_THREAD).clamp(1, MAX_THREADS);
        let from_front = (self.from_front * total / wanted).max(1);
        Self { from_front, from_back: total - from_front }
    }
}

/// Calls `work` for each of `jobs`, on at most these `threads`. Calls `report` for a result as soon as
/// those before it are reported. After an error of `report`, only the running jobs finish.
pub(crate) fn in_order<'a, J: Sync, R: Send>(
    jobs: &'a [J],
    threads: Threads,
    work: impl Fn(&J) -> R + Sync,
    mut report: impl FnMut(&J, R) -> Result<()>,
) -> Result<()> {
    let (senders, receivers): (Vec<_>, Vec<_>) = jobs.iter().map(|_| mpsc::channel()).unzip();
    let pending = Mutex::new(jobs.iter().zip(senders));
    let lock_pending = || pending.lock().expect("no job runs under the lock");
    let take_first = || lock_pending().next();
    let take_last = || lock_pending().next_back();
    let run_jobs = |take: &dyn Fn() -> Option<(&'a J, mpsc::Sender<R>)>| {
        while let Some((job, sender)) = take() {
            if sender.send(work(job)).is_err() {
                return;
            }
        }
    };

    let threads = threads.bounded(open_file_limit());
    thread::scope(|scope| {
        for _ in 0..threads.from_front {
            scope.spawn(|| run_jobs(&take_first));
        }
        for _ in 0..threads.from_back {
            scope.spawn(|| run_jobs(&take_last));
        }
        for (job, receiver) in jobs.iter().zip(receivers) {
            report(job, receiver.recv()?)?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn first_job_is_reported_first_although_it_waits_for_the_last() -> Result<()> {
        let (sender, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        let work = |job: &u8| match job {
            1 => receiver.lock().unwrap().recv_timeout(Duration::from_secs(60)).is_ok(),
            2 => true,
            _ => sender.send(()).is_ok(),
        };
        let mut reported = Vec::new();
        in_order(&[1, 2, 3], Threads::from_front(2), work, |job, is_done| {
            reported.push((*job, is_done));
            Ok(())
        })?;
        assert_eq!(reported, [(1, true), (2, true), (3, true)]);
        Ok(())
    }

    #[test]
    fn last_job_starts_beside_the_first_if_a_thread_takes_from_the_back() -> Result<()> {
        let (sender, receiver) = mpsc::channel();
        let receiver = Mutex::new(receiver);
        // The first two jobs wait for the last, so two threads at the front would never reach it.
        let work = |job: &u8| match job {
            1 | 2 => receiver.lock().unwrap().recv_timeout(Duration::from_secs(60)).is_ok(),
            _ => sender.send(()).and(sender.send(())).is_ok(),
        };
        in_order(&[1, 2, 3], Threads { from_front: 1, from_back: 1 }, work, |job, is_done| {
            anyhow::ensure!(is_done, "job {job} has waited in vain");
            Ok(())
        })
    }

    #[test]
    fn threads_stay_within_their_maximum_and_the_open_files() {
        let bounded = |count, files| Threads::from_front(count).bounded(files).from_front;
        assert_eq!([16, 1000].map(|count| bounded(count, 1024)), [16, MAX_THREADS]);
        assert_eq!([128, 4].map(|files| bounded(1000, files)), [16, 1]);

        let many = Threads { from_front: 100, from_back: 300 };
        assert_eq!(many.bounded(1024), Threads { from_front: 8, from_back: 24 });
        assert_eq!(many.bounded(4), Threads::from_front(1));
    }
}
