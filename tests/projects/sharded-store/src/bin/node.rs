//! Runs the design that the environment variable `DESIGN` names as real processes.

use std::{env, process::ExitCode};

use project::sharded_store::run;
use project_sharded_store::{solution, synod};

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => run::<solution::Solution>(),
        "synod" => run::<synod::Shardkv>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
