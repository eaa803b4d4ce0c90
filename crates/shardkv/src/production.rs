//! What only a real store needs. A first reading can skip all of it.
//!
//! | task | file |
//! |---|---|
//! | count a group's memory | `account.rs`, `accounted.rs` |
//! | say which commands a full group refuses | `space.rs` |
//! | make room for all of a moving shard before it is frozen | `rest.rs`, `group/production.rs`, `migrator/pull/production.rs` |
//! | measure the load on each shard | `load.rs` |

pub(crate) mod account;
pub(crate) mod accounted;
pub(crate) mod load;
mod rest;
pub(crate) mod space;
