//! Compares `paxos::raw_node::RawNode` with `omnipaxos` and raft-rs: one thread, no network, no disk.
//!
//! The harness proposes a window of entries at the leader, delivers messages until none is in
//! flight, and repeats. It measures the thread's CPU time, without elections. See
//! `docs/reference/performance.md` for the details.

mod group;
mod omni;
mod raft_rs;
mod synod;

use std::{
    os::unix::process::CommandExt,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use group::{Group, Params};
use peers::{duration, flag};
use rustix::time::{ClockId, clock_gettime};

/// Makes the system allocator keep freed memory, so that page faults are not measured.
const MALLOC_SETTINGS: [(&str, &str); 2] =
    [("MALLOC_TRIM_THRESHOLD_", "1000000000000"), ("MALLOC_MMAP_THRESHOLD_", "1000000000000")];

fn main() -> Result<()> {
    if MALLOC_SETTINGS.iter().any(|(name, _)| std::env::var_os(name).is_none()) {
        let mut again = Command::new(std::env::current_exe()?);
        return Err(again.args(std::env::args_os().skip(1)).envs(MALLOC_SETTINGS).exec().into());
    }

    let time = duration("--duration")?;
    let params = Params {
        replicas: flag("--replicas")?,
        window: flag("--window")?,
        batch: flag("--batch")?,
        size: peers::size()?,
    };
    ensure!(
        (2..=9).contains(&params.replicas) && params.window > 0,
        "needs 2 to 9 replicas and a window"
    );
    let run = match &flag::<String>("--side")?[..] {
        "synod" => run::<synod::Replicas>,
        "raft-rs" => run::<raft_rs::Replicas>,
        _ => run::<omni::Replicas>,
    };

    // The first group warms up caches and the allocator, so it runs to its full size.
    run(&params, Duration::MAX, &mut Totals::default());
    let mut totals = Totals::default();
    while totals.cpu < time {
        run(&params, time - totals.cpu, &mut totals);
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

/// Runs one group until it has decided its maximum of entries or `time` has passed.
fn run<G: Group>(params: &Params, time: Duration, totals: &mut Totals) {
    /// The number of entries between two readings of the clock.
    const CLOCK_INTERVAL: u64 = 256;
    let mut group = G::with_leader(params);
    let max_entries = params.max_entries();
    let messages_before = group.messages();
    let started = Instant::now();
    let cpu_before = thread_cpu();

    let mut proposed = 0;
    let mut next_check = CLOCK_INTERVAL;
    while proposed < max_entries {
        group.propose(params.window);
        group.deliver_all();
        proposed += params.window as u64;
        if proposed >= next_check {
            next_check = proposed + CLOCK_INTERVAL;
            if started.elapsed() >= time {
                break;
            }
        }
    }

    group.quiesce();
    totals.cpu += thread_cpu() - cpu_before;
    assert_eq!(group.decided(), proposed, "a replica has not learned every entry");
    totals.entries += proposed;
    totals.messages += group.messages() - messages_before;
}
