//! Ways to break an implementation of a seam, each of which its suite must see.

mod consensus;

pub(crate) mod state_machines;
