//! Runs the golden scripts in `tests/scripts` on a shardmaster with six shards.

use std::error::Error;

use goldenscript::{Context, Runner};
use paxosrsm::Service;
use shardmaster::{Change, Query, QueryResult, Response, Scheme, ShardMaster};

use crate::fixture::{apply, join, leave, report};

struct Harness {
    master: ShardMaster,
}

impl Harness {
    /// Applies a change, and describes the new configuration or the refusal.
    fn change(&mut self, change: Change) -> String {
        if let Response::Refused(refusal) = apply(&mut self.master, change) {
            return format!("refused: {refusal}");
        }
        let map = self.master.latest();
        let (owners, previous): (Vec<_>, Vec<_>) =
            map.assignments.iter().map(|shard| (shard.gid.0, shard.previous_owner.0)).unzip();
        format!("{}: owners {owners:?}, previous owners {previous:?}", map.num)
    }

    fn describe_draining(&self) -> String {
        let QueryResult::Overview(overview) = self.master.query(Query::Overview) else {
            panic!("expected Overview")
        };
        let gids: Vec<_> = overview.draining_groups().iter().map(|gid| gid.0).collect();
        format!("draining groups: {gids:?}")
    }
}

impl Runner for Harness {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut next_arg = || args.next_pos().map(str::to_owned).ok_or("an argument is missing");
        let gid = next_arg()?.parse()?;
        match line.name.as_str() {
            "join" => Ok(self.change(join(&[gid]))),
            "leave" => Ok(self.change(leave(&[gid]))),
            "report" => {
                report(&mut self.master, gid, next_arg()?.parse()?, &[]);
                Ok(self.describe_draining())
            }
            name => Err(format!("invalid command {name}").into()),
        }
    }
}

#[test]
fn golden_scripts_match_recorded_output() {
    simulator::run_scripts("tests/scripts", || Harness {
        master: ShardMaster::new(Scheme::HashTag, 6),
    });
}
