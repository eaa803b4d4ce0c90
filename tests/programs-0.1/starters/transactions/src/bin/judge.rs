//! The program that `cargo xtask project transactions --test` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project_suites::transactions::judge::<my_transactions::MyDesign>()
}
