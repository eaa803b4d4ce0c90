//! The Redis and HTTP servers of a node, with its metrics and its console.
//!
//! A [`Gateway`] is an ordinary client of a cluster: it holds no data, and the layers below know
//! nothing of it. It runs on a thread of its own, so its clients cannot delay consensus.
//!
//! # Guarantees
//!
//! - **Strictly serializable.** Each command, `MULTI` block, script and HTTP transaction takes effect
//!   at one moment, across shards. Listing and flushing do not, even in a script.
//! - **In order.** The commands of a Redis connection take effect in the order sent, also after a
//!   timeout. While a write waits for a group that is down, that holds only for commands that name its keys.
//! - **An outage takes only its own keys.** Requests for a group that is down are soon refused at once,
//!   and then delay no request for another group.
//! - **No dead end.** A gateway that has reached no group for 30 s closes its Redis connections, so that
//!   clients try another. A command that it leaves unanswered has not begun.
//! - **Explicit outcomes.** An error says whether the request may have been applied.
//! - **Bounded.** All connections share one budget of memory, and scripts have limits of their own.
//!
//! # Assumptions
//!
//! The clocks of the gateway and the nodes roughly agree. Otherwise `TTL` is off by the difference.
//!
//! # Limits
//!
//! Redis values are strings: there are no hashes, lists, sets or publish/subscribe. If a gateway is
//! killed, a client library may send a command again, and so apply it twice.
//!
//! # Where to start reading
//!
//! `server.rs` accepts connections, and `budget.rs` limits them. `outages.rs` finds the groups that are down,
//! and `cut_off.rs` notices that all are. For Redis, `redis/command.rs` parses a command, `redis/keyspace.rs`
//! gives it its meaning, and `redis/executor.rs` runs it in a transaction. `http.rs` has the routes
//! of the HTTP API, and `monitor.rs` those for operators. The manuals are `docs/reference/redis.md`,
//! `docs/reference/http.md` and `docs/guides/monitoring.md`.

mod budget;
mod cut_off;
mod http;
mod metrics;
pub mod monitor;
mod outages;
mod redis;
mod server;
mod shared;
pub mod users;

pub use budget::{CurrentLimits, Limits};
pub use monitor::Monitor;
pub use server::{Config, Gateway, InProcess};
pub use shared::Store;
