//! The `synod` binary on the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use project_consensus::solution::RaftEngine;
use synod::Parts;

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => synod::main_with(Parts::default().consensus("solution", RaftEngine::new)),
        "synod" => synod::main(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
