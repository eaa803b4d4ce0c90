//! The `synod` binary with raft-rs in place of Paxos.

use std::process::ExitCode;

use swaps::raft::RaftEngine;
use synod::Parts;

fn main() -> ExitCode {
    synod::main_with(Parts::default().consensus("raft", RaftEngine::new))
}
