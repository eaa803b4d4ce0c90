//! Parts of Synod replaced by libraries from the registry, as models for your own.
//!
//! Each is behind a feature, so that the default build compiles none of them. Run their tests with
//! `cargo test -p swaps --all-features`. `docs/guides/swap.md` walks through them.
//!
//! Each program in `src/bin` is the `synod` binary on these parts.

#[cfg(feature = "raft")]
pub mod raft;
#[cfg(feature = "redb")]
pub mod redb_log;
