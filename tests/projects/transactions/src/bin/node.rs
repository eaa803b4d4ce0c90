//! Runs the design that the environment variable `DESIGN` names as real processes.

use std::{env, process::ExitCode};

use project::transactions::run;
use project_transactions::{solution, synod};

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => run::<solution::Solution>(),
        "synod" => run::<synod::Txn2pc>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
