//! What only the operator of a group needs. A first reading can skip all of it.
//!
//! | task | files |
//! |---|---|
//! | add, remove and replace members | `membership.rs`, which makes the calls of `admin.rs` |
//! | go on with one replica after the majority is lost | `survivor.rs` |
//! | stop a leader without waiting for an election timeout | `handover.rs` |
//! | encrypt and authenticate connections | `tls.rs` |
//! | stay within the memory and the disk | `metered.rs`, `memory.rs`, `space_monitor.rs`, `budget.rs` |
//! | turn the formats of a new release on | `version.rs` |
//! | see what a node does | `meter.rs`, `notice.rs` |
//!
//! The replica's own part in these tasks has no I/O, and is in `core/production/`.

mod admin;
pub(crate) mod budget;
pub(crate) mod handover;
pub(crate) mod membership;
pub mod memory;
pub(crate) mod meter;
pub(crate) mod metered;
pub(crate) mod notice;
pub(crate) mod space_monitor;
pub mod survivor;
#[cfg(feature = "tls")]
pub(crate) mod tls;
pub(crate) mod version;
