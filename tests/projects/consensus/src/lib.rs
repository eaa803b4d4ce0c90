//! The designs with which the judge of the project `consensus` is tested.

pub mod solution;
#[path = "../../../../crates/tools/project/starters/consensus.rs"]
pub mod starter;
pub mod wrong;
