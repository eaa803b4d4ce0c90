//! The program that `cargo xtask project sharded-store --test` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project_suites::sharded_store::judge::<my_sharded_store::MyDesign>()
}
