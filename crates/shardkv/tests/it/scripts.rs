//! Golden scripts: a shardmaster, groups and their migrators, one request at a time.
//!
//! The commands are `join GID`, `migrate GID [STEPS]`, `change-leader GID`, `get GID KEY` and
//! `append GID CLIENT/SEQ KEY VALUE`. Parentheses around a command hide its output.

use std::{collections::BTreeMap, error::Error};

use goldenscript::{Command as Line, Runner};
use layer_simulations::direct::joining;
use paxosrsm::Service;
use protocol::Time;
use shardkv::{
    Command, Gid, MigratorCommand, Query, QueryResult, Response,
    migrator::{Migrator, MigratorReply, MigratorRequest, Requests},
    task::Task,
};

use crate::fixture::{Harness, append, id, value, write};

struct ScriptRunner {
    harness: Harness,
    migrators: BTreeMap<Gid, RunningMigrator>,
    now: Time,
}

/// A group's migrator and its undelivered requests.
struct RunningMigrator {
    migrator: Migrator,
    pending: Requests,
}

impl ScriptRunner {
    /// Runs a group's migrator until it has printed `steps` lines or is idle.
    fn run_migrator(&mut self, gid: Gid, steps: usize) -> String {
        let RunningMigrator { migrator, pending } =
            self.migrators.entry(gid).or_insert_with(|| RunningMigrator {
                migrator: Migrator::new(gid),
                pending: Vec::new(),
            });
        let mut lines = Vec::new();
        let mut requests = 0..1000;
        while lines.len() < steps {
            requests.next().expect("the migrator becomes idle");
            if pending.is_empty() {
                self.now = migrator.deadline().expect("a next poll").max(self.now);
                *pending = migrator.tick_as_leader(self.now);
            }

            let (id, request) = pending.remove(0);
            let reply = self.harness.run(gid, request.clone());
            if let Some(line) = describe(&self.harness, &request, &reply) {
                lines.push(format!("{gid}  {line}\n"));
            }
            pending.extend(migrator.on_reply(self.now, id, reply));

            // Idle: the poll led only to a request for the next configuration, and there is none.
            if let (
                MigratorRequest::LocalQuery(_),
                &[(_, MigratorRequest::NextConfig { gid, current, identity, membership })],
            ) = (request, &pending[..])
                && let shardmaster::QueryResult::NextConfig(None, _) = self
                    .harness
                    .master
                    .query(shardmaster::Query::NextConfig { gid, current, identity, membership })
            {
                break;
            }
        }
        lines.concat()
    }
}

/// Describes a request and its reply. Returns `None` for routine polling, and for the steps that make room.
fn describe(harness: &Harness, request: &MigratorRequest, reply: &MigratorReply) -> Option<String> {
    let items = |count| if count == 1 { "1 item".into() } else { format!("{count} items") };
    Some(match (request, reply) {
        (
            MigratorRequest::RemoteQuery { gid, query: Query::Chunk { shard, from, .. }, .. },
            MigratorReply::QueryResult(QueryResult::Chunk(chunk)),
        ) => {
            format!("asks {gid} for {shard} from {from:?}: gets {}", items(chunk.items.len()))
        }
        (
            MigratorRequest::RemoteCommand {
                gid,
                command: Command::Migrator(MigratorCommand::FreezeWithin { shard, .. }),
                ..
            },
            MigratorReply::Response(Response::Ok),
        ) => format!("freezes {shard} in {gid}"),
        (MigratorRequest::LocalCommand(command), MigratorReply::Response(Response::Ok)) => {
            match command {
                Command::Migrator(MigratorCommand::Reconfigure(map)) => {
                    format!("applies {}", map.num)
                }
                Command::Migrator(MigratorCommand::Install { shard, chunk, .. }) => {
                    format!(
                        "installs {} of {shard}, up to {:?}",
                        items(chunk.items.len()),
                        chunk.next
                    )
                }
                Command::Migrator(MigratorCommand::Reserve { .. }) => return None,
                Command::Migrator(MigratorCommand::Drop { shard, .. }) => format!("drops {shard}"),
                Command::Migrator(MigratorCommand::FreeDropped { shard, .. }) => {
                    format!("frees {shard}")
                }
                other => format!("{other:?}"),
            }
        }
        (_, MigratorReply::NextConfig(map, _)) => format!("fetches {}", map.as_ref()?.num),
        (MigratorRequest::Installed(groups), MigratorReply::Installed(installed)) => {
            let groups: Vec<_> =
                groups.iter().map(|(gid, num)| format!("{gid} installed {num}")).collect();
            format!("asks the shardmaster: has {}? {installed:?}", groups.join(", "))
        }
        (MigratorRequest::Report(report), _) if report.installed == harness.master.latest().num => {
            format!("reports that it has installed {}", report.installed)
        }
        (MigratorRequest::LocalQuery(_) | MigratorRequest::Report(_), _) => return None,
        (_, MigratorReply::Admitted(_) | MigratorReply::QueryResult(QueryResult::Rest(_))) => {
            return None;
        }
        other => format!("{other:?}"),
    })
}

impl Runner for ScriptRunner {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut next_arg = || args.next_pos().map(str::to_owned).ok_or("an argument is missing");
        let gid = Gid(next_arg()?.parse()?);

        Ok(match line.name.as_str() {
            "join" => {
                self.harness.change(joining(&[gid.0]));
                let map = self.harness.master.latest();
                let owners: Vec<_> =
                    map.assignments.iter().map(|assignment| assignment.gid.to_string()).collect();
                format!("shardmaster  {}: {}", map.num, owners.join(", "))
            }
            "migrate" => {
                self.run_migrator(gid, next_arg().map_or(Ok(usize::MAX), |steps| steps.parse())?)
            }
            "change-leader" => {
                self.migrators.remove(&gid).map(|_| String::new()).ok_or("no leader")?
            }
            "get" => {
                let group = self.harness.group(gid.0);
                let key = next_arg()?;
                if group.shard_for_key(key.as_bytes()).is_none() {
                    return Ok(format!("{gid}  replies wrong group"));
                }
                let value = value(group, &key).ok_or("no value")?;
                format!("{gid}  replies {:?}", String::from_utf8_lossy(&value))
            }
            "append" => {
                let request = next_arg()?;
                let op = append(&next_arg()?, &next_arg()?);
                let (client, seq) = request.split_once('/').ok_or("expected CLIENT/SEQ")?;
                match write(self.harness.group(gid.0), id(client.parse()?, seq.parse()?), op) {
                    Response::Done(kvpaxos::Response::Written(version)) => {
                        format!("{gid}  replies ok, version {}", version.0)
                    }
                    Response::WrongGroup(wrong_group) => {
                        format!("{gid}  replies wrong group, at {}", wrong_group.config)
                    }
                    other => format!("{gid}  replies {other:?}"),
                }
            }
            other => return Err(format!("unknown command {other}").into()),
        })
    }
}

#[test]
fn golden_scripts_match() {
    let runner = || ScriptRunner {
        harness: Harness::new(2, &[]),
        migrators: BTreeMap::new(),
        now: Time::ZERO,
    };
    simulator::run_scripts("tests/scripts", runner);
}
