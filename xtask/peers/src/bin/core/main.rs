//! The pure core beside `omnipaxos`: one thread, no network, no disk.
//!
//! All replicas of a group live in one thread. The harness hands the leader a window of entries
//! and then lets replicas take turns, each delivering what it has to say by value, until nobody
//! says anything more; then comes the next window. An entry counts once every replica knows it
//! decided. What counts is the processor time of the thread, so that other programs of a busy
//! machine matter little. Groups are short-lived (some hundred thousand entries) and neither side
//! trims its log; making a group, electing its leader and dropping it are not timed. The allocator
//! is the system's, told to keep what is freed: else the first touch of every page would count,
//! which a log that is trimmed and lives long does not pay.

mod group;
mod omni;
mod synod;

use std::{
    os::unix::process::CommandExt,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use group::{Cell, Group};
use peers::{flag, seconds};
use rustix::time::{ClockId, clock_gettime};

/// How the system's allocator is told to give nothing back, and to take nothing page by page.
const KEEP: [(&str, &str); 2] =
    [("MALLOC_TRIM_THRESHOLD_", "1000000000000"), ("MALLOC_MMAP_THRESHOLD_", "1000000000000")];

fn main() -> Result<()> {
    if KEEP.iter().any(|(name, _)| std::env::var_os(name).is_none()) {
        let mut again = Command::new(std::env::current_exe()?);
        return Err(again.args(std::env::args_os().skip(1)).envs(KEEP).exec().into());
    }
    let (mode, time): (String, _) = (flag("--mode")?, seconds("--seconds")?);
    ensure!(["plain", "bytes", "all-know"].contains(&&mode[..]), "unknown --mode {mode}");
    let cell = Cell {
        replicas: flag("--replicas")?,
        window: flag("--window")?,
        batch: flag("--batch")?,
        size: flag("--size")?,
        bytes: mode == "bytes",
        all_know: mode == "all-know",
    };
    ensure!(
        (2..=9).contains(&cell.replicas) && cell.window > 0,
        "needs 2 to 9 replicas and a window"
    );
    let run = match &flag::<String>("--side")?[..] {
        "synod" => run::<synod::Replicas>,
        _ if cell.numbers() => run::<omni::Replicas<u64>>,
        _ => run::<omni::Replicas<Vec<u8>>>,
    };
    // The first group warms up caches and the allocator, so it runs to its full size.
    run(&cell, Duration::MAX, &mut Totals::default());
    let mut totals = Totals::default();
    while totals.cpu < time {
        run(&cell, time - totals.cpu, &mut totals);
    }
    let report = serde_json::json!({
        "per_second": totals.entries as f64 / totals.cpu.as_secs_f64(),
        "messages_per_entry": totals.messages as f64 / totals.entries as f64,
    });
    println!("{report}");
    Ok(())
}

#[derive(Default)]
struct Totals {
    entries: u64,
    messages: u64,
    cpu: Duration,
}

fn thread_cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

/// One group's life: as many entries as it may hold, or as fit into `time`.
fn run<G: Group>(cell: &Cell, time: Duration, totals: &mut Totals) {
    /// So seldom is the clock looked at, in entries.
    const LOOK: u64 = 256;
    let mut group = G::elected(cell);
    let most = cell.most();
    let said = group.messages();
    let (begun, worked) = (Instant::now(), thread_cpu());
    let (mut proposed, mut look) = (0, LOOK);
    while proposed < most {
        group.propose(cell.window);
        group.carry();
        proposed += cell.window as u64;
        if proposed >= look {
            look = proposed + LOOK;
            if begun.elapsed() >= time {
                break;
            }
        }
    }
    group.settle();
    totals.cpu += thread_cpu() - worked;
    assert_eq!(group.decided(), proposed, "not everything that was proposed is known everywhere");
    totals.entries += proposed;
    totals.messages += group.messages() - said;
}
