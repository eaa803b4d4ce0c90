//! The `synod` binary with redb in place of Synod's log.

use std::process::ExitCode;

use swaps::redb_log::RedbLog;
use synod::Parts;

fn main() -> ExitCode {
    synod::main_with(Parts::default().log("redb", RedbLog::open))
}
