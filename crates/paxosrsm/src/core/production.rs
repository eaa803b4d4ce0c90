//! The parts of the replica that the chapter leaves to "In production".
//!
//! | task | files |
//! |---|---|
//! | refuse writes before a disk or the memory is full | `space.rs`, `admission.rs` |
//! | pass a change of the members on to consensus | `membership.rs` |
//! | detect a state machine that is not deterministic | `divergence.rs` |
//! | report to the operator | `status.rs` |
//! | agree on the wall-clock time | `clock.rs` |
//! | read at a follower | `local_reads.rs` |

pub(super) mod admission;
pub(super) mod clock;
pub(super) mod divergence;
pub(super) mod local_reads;
mod membership;
pub(super) mod space;
mod status;
