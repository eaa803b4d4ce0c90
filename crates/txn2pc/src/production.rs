//! Bounds what transactions make a group keep. A first reading can skip all of it.
//!
//! | task | file |
//! |---|---|
//! | count the memory of intents and statuses | `account.rs`, `commit/statuses/production.rs` |
//! | say which commands a full group refuses | `space.rs` |
//! | bound what a refused transaction leaves behind | `commit/coordinator/production.rs` |
//! | discard the large results that are kept for retries | `results.rs` |

#![deny(clippy::disallowed_methods)]

mod account;
mod results;
mod space;
