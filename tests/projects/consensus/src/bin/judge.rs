//! The judge of the project `consensus`, for the design that the environment variable `DESIGN` names.

use std::{env, process::ExitCode};

use consensus_suite::{MAX_TRAILING_ENTRIES, judge_consensus};
use paxosrsm::{MultiPaxos, paxos::Tuning};
use project_consensus::{
    solution::RaftEngine,
    starter::MyDesign,
    wrong::{NeverSyncs, Spins},
};

fn main() -> ExitCode {
    match env::var("DESIGN").as_deref() {
        Ok("solution") => judge_consensus(RaftEngine::new),
        Ok("synod") => judge_consensus(|me, members| {
            let tuning = Tuning { trailing_slots: MAX_TRAILING_ENTRIES, ..Tuning::default() };
            MultiPaxos::new(me, members).tuning(tuning)
        }),
        Ok("starter") => judge_consensus(MyDesign::new),
        Ok("never-syncs") => {
            judge_consensus(|me, members| NeverSyncs(RaftEngine::new(me, members)))
        }
        Ok("spins") => judge_consensus(|_, _| Spins),
        _ => {
            eprintln!("error: set DESIGN to solution, synod, starter, never-syncs or spins");
            ExitCode::from(2)
        }
    }
}
