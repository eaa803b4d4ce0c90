//! Checks recorded histories of a key/value store for linearizability and strict serializability.
//!
//! ```
//! use std::time::Duration;
//!
//! use history_checker::{Invocation, ReturnValue, Operation, Linearizability, check};
//!
//! let put = Invocation::Put { key: "k".into(), value: "v".into() };
//! let get = Invocation::Get { key: "k".into() };
//! // The put returns at time 20, but a get called at time 30 finds no value.
//! let history = [
//!     Operation::invoked(1, 1, 10, put).completed(20, ReturnValue::Done),
//!     Operation::invoked(2, 2, 30, get).completed(40, ReturnValue::Value(None)),
//! ];
//! let report = check(&history, Duration::from_secs(10));
//! assert!(matches!(report.linearizability, Linearizability::Illegal(_)));
//! ```
//!
//! # Guarantees
//!
//! - [`check`] returns [`Linearizability::Ok`] only if it found a linearization: a sequential order
//!   that respects real time and produces every recorded result.
//! - It returns [`Linearizability::Illegal`] only if none exists, and includes a small
//!   counterexample.
//! - If time or memory runs out, it returns [`Linearizability::Unknown`]. Neither that nor a
//!   history with nothing to check counts as [passed](CheckReport::passed).
//! - [`read`] does not panic on any input, and [`check`] does not panic on any history that
//!   [`read`] accepts.
//!
//! # Assumptions
//!
//! - All timestamps come from one monotonic clock.
//! - Each client has at most one pending request.
//! - All keys are initially missing.
//!
//! # Limits
//!
//! Checking is always correct, but fast only if written values are unique. [`check_serializable`]
//! supports only transactions that read lists and append to them. Weaker consistency models are not
//! supported.
//!
//! # Where to start reading
//!
//! `history.rs` for the input and `linearizable.rs` for the verdict. `problem.rs` preprocesses one
//! key's operations, and `search.rs` looks for a linearization. `serializable.rs` and
//! `exactly_once.rs` are independent checkers. `file.rs` stores a history and `timeline.rs` renders
//! it.

mod exactly_once;
mod file;
mod history;
mod linearizable;
mod prefix_tree;
mod problem;
mod search;
mod serializable;
mod timeline;

pub use exactly_once::check_appends;
pub use file::{
    Error, FORMAT_VERSION, History, HistoryHeader, MAX_LINE_LEN, Mark, MarkKind, Writer, read,
};
pub use history::{ByteString, Completion, Invocation, Operation, ReturnValue, StepKind, TxnStep};
pub use linearizable::{
    CheckReport, Counterexample, Counts, LimitExceeded, Linearizability, check,
};
pub use serializable::{
    Anomaly, Dependency, InvolvedTxn, Serializability, check_serializable, try_check_serializable,
};
pub use timeline::{MAX_DISPLAYED_OPERATIONS, timeline};
