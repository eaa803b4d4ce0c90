//! What the leader's scheduler needs only in a real store. A first reading can skip this folder.
//!
//! - `sweep.rs` repairs the leader's copy of the locks, for example after an election.
//! - `timestamps.rs` has all uses of the group's time, such as the check of a client's clock.
//! - `reports.rs` tells operators who waits for whom.
//!
//! The other two files are tuning for *hot keys*, which many transactions want at once. Such a key
//! allows about one transaction for each round of consensus. Without the tuning, the results would
//! be the same.
//!
//! - `decisions.rs` keeps a decision from taking a round of its own.
//! - `locking_reads.rs` lets transactions take turns already when they read, so that their commits
//!   do not fail.

pub(super) mod decisions;
pub(super) mod locking_reads;
mod reports;
mod sweep;
pub(super) mod timestamps;
