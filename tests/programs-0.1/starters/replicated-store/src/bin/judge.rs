//! The program that `cargo xtask project replicated-store --test` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project_suites::replicated_store::judge::<my_replicated_store::MyDesign>()
}
