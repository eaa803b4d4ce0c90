//! The designs that show the verdict on a replicated store to be fair and sharp.

pub mod solution;
#[allow(clippy::todo, reason = "the student's work")]
#[path = "../../../../crates/tools/project/starters/replicated-store.rs"]
pub mod starter;
pub mod synod;
pub mod wrong;
