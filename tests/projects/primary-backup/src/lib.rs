//! The designs that show the verdict on a primary/backup store to be fair and sharp.

pub mod relayed;
pub mod solution;
#[allow(clippy::todo, reason = "the student's work")]
#[path = "../../../../crates/tools/project/starters/primary-backup.rs"]
pub mod starter;
pub mod synod;
pub mod wrong;
