//! The program that `cargo xtask project transactions --run` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project::transactions::run::<my_transactions::MyDesign>()
}
