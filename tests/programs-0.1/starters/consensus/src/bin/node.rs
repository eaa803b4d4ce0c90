//! The program that `cargo xtask project consensus --run` starts.

use std::process::ExitCode;

fn main() -> ExitCode {
    synod::main_with(synod::Parts::default().consensus("mine", my_consensus::MyDesign::new))
}
