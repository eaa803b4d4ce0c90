//! The program that `cargo xtask project replicated-store --run` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project::replicated_store::run::<my_replicated_store::MyDesign>()
}
