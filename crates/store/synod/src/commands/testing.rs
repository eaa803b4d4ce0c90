//! The commands that test and measure a store: `demo`, `chaos`, `bench` and `check`.
//!
//! This folder is the only part of the binary that uses the test tools [`process_cluster`] and
//! [`history_checker`].

pub(crate) mod bench;
pub(crate) mod chaos;
pub(crate) mod check;
mod conversions;
pub(crate) mod demo;
mod flags;
mod history_page;
pub(crate) mod local_cluster;
