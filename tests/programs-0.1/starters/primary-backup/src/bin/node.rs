//! The program that `cargo xtask project primary-backup --run` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project::primary_backup::run::<my_primary_backup::MyDesign>()
}
