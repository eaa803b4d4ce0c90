//! The judge of the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use project_primary_backup::{
    relayed::{Relayed, bug},
    solution, starter, synod, wrong,
};
use project_suites::primary_backup::judge;

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref().unwrap_or("solution") {
        "solution" => judge::<solution::Solution>(),
        "synod" => judge::<synod::Pbservice>(),
        "synod-in-memory" => judge::<synod::PbserviceInMemory>(),
        "starter" => judge::<starter::MyDesign>(),
        "one-server" => judge::<wrong::OneServer>(),
        "at-the-view-service" => judge::<wrong::AtTheViewService>(),
        "relayed" => judge::<Relayed<{ bug::NONE }>>(),
        "relayed-acknowledges-early" => judge::<Relayed<{ bug::ACKNOWLEDGES_EARLY }>>(),
        "relayed-never-acknowledges" => judge::<Relayed<{ bug::NEVER_ACKNOWLEDGES }>>(),
        "relayed-takes-older-state" => judge::<Relayed<{ bug::TAKES_OLDER_STATE }>>(),
        other => {
            eprintln!("error: there is no design `{other}`: use `solution` or `synod`");
            ExitCode::from(2)
        }
    }
}
