//! Runs the golden scripts in `tests/scripts` on the state machine.

use std::error::Error;

use goldenscript::{Context, Runner};
use kvpaxos::{Command, Expect, Query, Store, Version};
use paxosrsm::Service;

use crate::b;

#[derive(Default)]
struct Harness {
    store: Store,
}

impl Runner for Harness {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut next_arg = || args.next_pos().map(str::to_owned).ok_or("an argument is missing");
        let key = b(&next_arg()?);
        let command = match line.name.as_str() {
            "get" => return Ok(format!("{:?}", self.store.query(Query::Get(key)))),
            "put" => Command::Put(key, b(&next_arg()?)),
            "delete" => Command::Delete(key),
            "cas_value" => {
                Command::Cas { key, expect: Expect::Value(b(&next_arg()?)), value: b(&next_arg()?) }
            }
            "cas_version" => {
                let version = Version(next_arg()?.parse()?);
                Command::Cas { key, expect: Expect::Version(version), value: b(&next_arg()?) }
            }
            name => return Err(format!("invalid command {name}").into()),
        };
        Ok(format!("{:?}", self.store.apply(command)))
    }
}

#[test]
fn golden_scripts_match_recorded_output() {
    simulator::run_scripts("tests/scripts", Harness::default);
}
