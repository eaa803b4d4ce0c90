//! The `synod` binary on raft-rs and redb together.

use std::process::ExitCode;

use swaps::{raft::RaftEngine, redb_log::RedbLog};
use synod::Parts;

fn main() -> ExitCode {
    synod::main_with(Parts::default().consensus("raft", RaftEngine::new).log("redb", RedbLog::open))
}
