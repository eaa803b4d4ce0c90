//! Deterministic simulation and other test tools for I/O-free protocol cores.
//!
//! A [`World`] runs real cores over a simulated network, disks and clock. A [`FaultPlan`] schedules
//! crashes and partitions, and a [`SystemUnderTest`] supplies the workload and the invariants:
//!
//! ```
//! use std::time::Duration;
//!
//! use protocol::NodeId;
//! use simulator::{FaultPlan, SystemUnderTest, World};
//!
//! fn check_under_faults<S: SystemUnderTest>(new_system: fn() -> S) {
//!     let nodes = [1, 2, 3].map(NodeId);
//!     simulator::seeds(100, |seed| {
//!         let plan = FaultPlan::random(seed, &nodes, Duration::from_secs(4));
//!         let mut world = World::new(new_system(), &nodes, plan);
//!         world.run(Duration::from_secs(30)).unwrap_or_else(|violation| panic!("{violation}"));
//!     });
//! }
//! ```
//!
//! `examples/quickstart.rs` has a complete system.
//!
//! # Guarantees
//!
//! - **Deterministic.** The same binary and seed produce the same events in the same order. A
//!   failing seed prints the command that replays it.
//! - **Checked at every step.** Invariants are checked after each event on a node, and each
//!   outgoing message is checked against the sender's durable records.
//! - **Checked for liveness.** After the fault phase, all faults are healed and the system must
//!   reach *quiescence*: clients have finished and nodes agree.
//! - **Realistic crashes.** A crash keeps the durable records and a random prefix of the others. A
//!   reply to a call made before the crash is never delivered after the restart. A restart may
//!   also find the newest of the truncated records, as in a log that frees only whole segments.
//!
//! # Assumptions
//!
//! Cores are deterministic: they read no clock and do not depend on hash order.
//! [`SystemUnderTest::recover_twin`] enables a check of this.
//!
//! # Limits
//!
//! Messages and records are passed as Rust values; only their encoded size is computed. Framing and
//! the real log are covered by the tests of `net` and `wal`, and by the process tests.
//!
//! # Where to start reading
//!
//! [`World`] for the simulator and [`FaultPlan`] for its faults. A system can keep track of its nodes
//! with [`Hosts`], and count the rare states that it reaches with [`CodeProbes`]. [`World::present`] and
//! [`observation`] let the lab show a run. The other tools do not use the
//! simulator: [`ScriptRunner`] for golden scripts, [`Golden`] for golden bytes, [`seeds()`] for
//! seeds, [`Driver`] for a single core, and [`explore()`] for model checks. The [`Depth`] says how
//! many seeds and states a test tries. With [`event!`], a test says what led to its failure, and with
//! [`assert_same!`], where two states differ.

mod code_probes;
mod depth;
mod difference;
mod driver;
mod explore;
mod fault_plan;
mod golden;
mod hardware;
mod hosts;
pub mod observation;
mod runner;
mod script_runner;
mod seeds;
mod special_plans;
mod trace;
mod world;

pub use code_probes::CodeProbes;
pub use depth::{Depth, depth, has_few_seeds, is_replay, is_shallow, is_soak, seed_range};
pub use difference::{difference, text_difference};
pub use driver::{Driver, SentCall};
pub use explore::{Model, explore};
pub use fault_plan::{
    DurationRange, Fault, FaultPlan, LONG_DELAY, LinkProfile, SLOWDOWN, random_partition, shrink,
};
pub use golden::Golden;
pub use hardware::{BusyTime, CpuCosts, Hardware};
pub use hosts::{Hosts, Timers};
pub use runner::{
    TestRun, assert_choice, binary_path, in_own_process, panic_message, panic_text,
    report_other_choice, report_skipped, run_test, scratch_dir,
};
pub use script_runner::{Loss, ScriptRunner, run_scripts};
pub use seeds::seeds;
pub use special_plans::{add_leader_churn, lossy_plan, power_cut_plan, reliable_plan};
pub use trace::{begin_run, is_tracing, print_event, untraced};
pub use world::{
    CheckResult, ClusterView, FaultStats, Io, Output, Payload, Record, Reply, SystemUnderTest,
    Violation, WATCHDOG_TIMEOUT, World, is_recording, try_seed,
};

/// Converts a string to `Bytes`.
#[must_use]
pub fn b(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}
