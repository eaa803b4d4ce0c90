//! The program that `cargo xtask project sharded-store --run` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project::sharded_store::run::<my_sharded_store::MyDesign>()
}
