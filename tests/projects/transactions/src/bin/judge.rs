//! The judge of the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use project_suites::transactions::judge;
use project_transactions::{solution, starter, synod, wrong};

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => judge::<solution::Solution>(),
        "synod" => judge::<synod::Txn2pc>(),
        "starter" => judge::<starter::MyDesign>(),
        "one-group" => judge::<wrong::OneGroup>(),
        "watchdog" => judge::<wrong::Watchdog>(),
        "repeats-writes" => judge::<wrong::RepeatsWrites>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
