//! The `synod` binary on the core that the variable `CONSENSUS` names: `paxos` or `raft`.
//!
//! `cargo xtask bench raft` runs this program for both sides, so that they differ in nothing but the
//! core. The nodes that `bench` starts inherit the variable.

use std::{env, process::ExitCode};

use swaps::raft::RaftEngine;
use synod::{Exit, Parts};

/// The allocator of the `synod` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match env::var("CONSENSUS").as_deref() {
        Ok("paxos") => synod::main(),
        Ok("raft") => synod::main_with(Parts::default().consensus("raft", RaftEngine::new)),
        _ => {
            eprintln!("no core is selected: set CONSENSUS to paxos or raft");
            ExitCode::from(Exit::Usage as u8)
        }
    }
}
