//! What only a real store needs. A first reading can skip all of it.

pub(crate) mod load;
