//! What only a real store needs. A first reading can skip all of it.
//!
//! | task | file |
//! |---|---|
//! | count a group's memory | `account.rs` |
//! | say which commands a full group refuses | `space.rs` |
//! | measure the load on each shard | `load.rs` |

pub(crate) mod account;
pub(crate) mod load;
pub(crate) mod space;
