//! Tuning for keys that many transactions want at once. Without it, the results would be the same.
//!
//! Such a key allows about one transaction for each round of consensus. `decisions.rs` keeps a decision from
//! taking a round of its own. `locking_reads.rs` lets transactions take turns already when they read, so
//! that their commits do not fail.

mod decisions;
mod locking_reads;

pub(super) use decisions::Decisions;
pub(super) use locking_reads::ProposedWrites;
