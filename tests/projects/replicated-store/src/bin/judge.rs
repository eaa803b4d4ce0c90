//! The judge of the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use project_replicated_store::{solution, starter, synod, wrong};
use project_suites::replicated_store::judge;

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => judge::<solution::Solution>(),
        "synod" => judge::<synod::Kvpaxos>(),
        "starter" => judge::<starter::MyDesign>(),
        "spins" => judge::<wrong::Spins>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
