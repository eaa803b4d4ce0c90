//! The program that `cargo xtask project consensus --test` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    layer_suites::judge_consensus(my_consensus::MyDesign::new)
}
