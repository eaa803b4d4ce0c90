//! What a group needs in production, beyond agreement. The datastore and the standalone library
//! share these parts, and none of them does I/O.
//!
//! - [`founding`] gives a new group its first membership, and refuses an emptied disk.
//! - [`notice`] words the lines of the operator's log, and limits their repeats.
//! - [`replace`] plans the changes of membership that replace one member with another.
//! - [`snapshot`] transfers the state to a peer that has missed compacted slots.

pub mod founding;
pub mod notice;
pub mod replace;
pub mod snapshot;
