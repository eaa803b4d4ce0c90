//! Ways to break an implementation of a seam, each of which its suite must see.

mod agreements;

pub(crate) mod machines;
