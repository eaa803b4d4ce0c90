//! Tuning for keys that many transactions want at once. Without it, the results would be the same.
//!
//! Such a key allows one transaction for each time that its lock is passed on. `decisions.rs` passes the
//! lock on one round of consensus earlier. `locking_reads.rs` lets transactions take turns already when
//! they read, so that their commits do not fail.

mod decisions;
mod locking_reads;

pub(super) use decisions::Decisions;
pub(super) use locking_reads::ProposedWrites;
