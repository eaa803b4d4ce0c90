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

/// Calls `work` for each of `jobs`, on up to `threads` threads. Calls `report` for a result as soon as
/// those before it are reported. After an error of `report`, only the running jobs finish.
pub(crate) fn in_order<J: Sync, R: Send>(
    jobs: &[J],
    threads: usize,
    work: impl Fn(&J) -> R + Sync,
    mut report: impl FnMut(&J, R) -> Result<()>,
) -> Result<()> {
    let (senders, receivers): (Vec<_>, Vec<_>) = jobs.iter().map(|_| mpsc::channel()).unzip();
    let pending = Mutex::new(jobs.iter().zip(senders));
    let next = || pending.lock().expect("no job runs under the lock").next();
    let run_jobs = || {
        while let Some((job, sender)) = next() {
            if sender.send(work(job)).is_err() {
                return;
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..bounded(threads, open_file_limit()) {
            scope.spawn(run_jobs);
        }
        jobs.iter().zip(receivers).try_for_each(|(job, receiver)| report(job, receiver.recv()?))
    })
}

fn bounded(threads: usize, open_files: usize) -> usize {
    threads.min(open_files / FILES_PER_THREAD).clamp(1, MAX_THREADS)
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
        in_order(&[1, 2, 3], 2, work, |job, is_done| {
            reported.push((*job, is_done));
            Ok(())
        })?;
        assert_eq!(reported, [(1, true), (2, true), (3, true)]);
        Ok(())
    }

    #[test]
    fn threads_stay_within_their_maximum_and_the_open_files() {
        assert_eq!([16, 1000].map(|threads| bounded(threads, 1024)), [16, MAX_THREADS]);
        assert_eq!([128, 4].map(|files| bounded(1000, files)), [16, 1]);
    }
}
