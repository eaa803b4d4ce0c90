//! The program that `cargo xtask project primary-backup --test` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    project_suites::primary_backup::judge::<my_primary_backup::MyDesign>()
}
