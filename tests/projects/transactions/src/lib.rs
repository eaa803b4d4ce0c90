//! The designs that show the verdict on transactions to be fair and sharp.

pub mod solution;
#[allow(clippy::todo, reason = "the student's work")]
#[path = "../../../../crates/tools/project/starters/transactions.rs"]
pub mod starter;
pub mod synod;
pub mod wrong;
