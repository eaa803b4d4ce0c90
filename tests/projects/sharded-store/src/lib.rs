//! The designs that show the verdict on a sharded store to be fair and sharp.

pub mod solution;
#[allow(clippy::todo, reason = "the student's work")]
#[path = "../../../../crates/tools/project/starters/sharded-store.rs"]
pub mod starter;
pub mod synod;
pub mod wrong;
