//! Moves one shard back and forth, with `synod shard move`.
//!
//! The releases take turns: the old binary moves the shard to group 2, and the new one back to group 1.

use std::time::Duration;

use anyhow::Result;

use super::{MOVING, Progress, Worker};
use crate::programs::Release;

const PAUSE: Duration = Duration::from_millis(150);

pub(super) fn run(worker: &mut Worker) -> Result<()> {
    let group = match worker.release {
        Release::Old => "2",
        Release::New => "1",
    };
    while worker.goes_on_after(PAUSE) {
        if turn(&worker.shared.records().progress, worker.kind) != worker.release {
            continue;
        }
        let connection = ["--addr", &worker.shared.addrs, "--timeout", "20s"];
        let command = ["shard", "move", "--key", MOVING, "--group", group, "--wait"];
        worker.shared.programs.succeed(worker.release, &[&command[..], &connection].concat())?;
        worker.count_work(1);
    }
    Ok(())
}

fn turn(progress: &Progress, kind: &'static str) -> Release {
    if progress.of(kind, Release::Old) == progress.of(kind, Release::New) {
        Release::Old
    } else {
        Release::New
    }
}
