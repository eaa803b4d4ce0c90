//! The judge of the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use project_sharded_store::{solution, starter, synod, wrong};
use project_suites::sharded_store::judge;

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => judge::<solution::Solution>(),
        "synod" => judge::<synod::Shardkv>(),
        "starter" => judge::<starter::MyDesign>(),
        "one-group" => judge::<wrong::OneGroup>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
