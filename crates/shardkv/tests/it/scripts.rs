//! Golden scripts: a shardmaster, groups and their movers, one request at a time.

use std::{collections::BTreeMap, error::Error};

use goldenscript::{Command as Line, Runner};
use paxosrsm::StateMachine;
use protocol::Time;
use shardkv::{
    Answer, Command, Gid, Out, Question, Response,
    mover::{Errand, Errands, Heard, Mover},
    session::Told,
};

use crate::{
    fixture::{append, exec, id, value},
    stage::{Stage, joining},
};

struct Play {
    stage: Stage,
    /// Each group's mover, and its requests that were not carried out yet.
    movers: BTreeMap<Gid, (Mover, Errands)>,
    now: Time,
}

impl Play {
    /// Runs the mover of a group until it has printed `steps` lines or has nothing to do.
    fn work(&mut self, gid: Gid, steps: usize) -> String {
        let (mover, open) = self.movers.entry(gid).or_insert((Mover::new(gid), Vec::new()));
        let mut lines = Vec::new();
        while lines.len() < steps {
            if open.is_empty() {
                self.now = mover.deadline().max(self.now);
                *open = mover.wake(self.now, true);
            }
            let (no, errand) = open.remove(0);
            let heard = self.stage.run(gid, errand.clone());
            lines.extend(describe(&self.stage, &errand, &heard).map(|it| format!("{gid}  {it}\n")));
            open.extend(mover.heard(self.now, no, heard));
            if let (Errand::Ask(_), &[(_, Errand::News(gid, has))]) = (errand, &open[..])
                && let shardmaster::Answer::News(None, _) =
                    self.stage.master.query(shardmaster::Question::News { gid, has })
            {
                break;
            }
        }
        lines.concat()
    }
}

/// A line about a request and its result, unless it is routine.
fn describe(stage: &Stage, errand: &Errand, heard: &Heard) -> Option<String> {
    let items = |count| if count == 1 { "1 item".into() } else { format!("{count} items") };
    Some(match (errand, heard) {
        (
            Errand::AskGroup(gid, _, Question::Image { shard, from, .. }),
            Heard::Answer(Answer::Image(piece)),
        ) => {
            format!("asks {gid} for {shard} from {from:?}: gets {}", items(piece.items.len()))
        }
        (
            Errand::TellGroup(gid, _, Command::Freeze { shard, .. }),
            Heard::Response(Response::Noted),
        ) => format!("tells {gid}: stop serving {shard}"),
        (Errand::Tell(command), Heard::Response(Response::Noted)) => match command {
            Command::Follow(map) => format!("follows {}", map.num),
            Command::Install { shard, piece, .. } => {
                format!("installs {} of {shard}, up to {:?}", items(piece.items.len()), piece.next)
            }
            Command::Drop { shard, .. } => format!("lets {shard} go"),
            Command::Sweep { shard, .. } => format!("frees what it had of {shard}"),
            other => format!("{other:?}"),
        },
        (_, Heard::News(map, _)) => format!("hears of {}", map.as_ref()?.num),
        (Errand::Have(all), Heard::Have(have)) => {
            let all: Vec<_> = all.iter().map(|(gid, num)| format!("{gid} all of {num}")).collect();
            format!("asks the shardmaster: has {}? {have:?}", all.join(", "))
        }
        (Errand::Report(report), _) if report.reached == stage.master.newest().num => {
            format!("reports that it has all of {}", report.reached)
        }
        (Errand::Ask(_) | Errand::Report(_), _) => return None,
        other => format!("{other:?}"),
    })
}

impl Runner for Play {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut args = line.consume_args();
        let mut next = || args.next_pos().map(str::to_owned).ok_or("an argument is missing");
        let gid = Gid(next()?.parse()?);
        Ok(match line.name.as_str() {
            "join" => {
                self.stage.change(joining(&[gid.0]));
                let map = self.stage.master.newest();
                let owners: Vec<_> = map.places.iter().map(|it| it.gid.to_string()).collect();
                format!("shardmaster  {}: {}", map.num, owners.join(", "))
            }
            "work" => self.work(gid, next().map_or(Ok(usize::MAX), |steps| steps.parse())?),
            "lose-leader" => self.movers.remove(&gid).map(|_| String::new()).ok_or("no leader")?,
            "get" => {
                let value = value(self.stage.group(gid.0), &next()?).ok_or("no value")?;
                format!("{gid}  answers {:?}", String::from_utf8_lossy(&value))
            }
            "append" => {
                let (request, body) = (next()?, append(&next()?, &next()?));
                let (client, seq) = request.split_once('/').ok_or("write CLIENT/NUMBER")?;
                match exec(self.stage.group(gid.0), id(client.parse()?, seq.parse()?), body) {
                    Response::Told(Told::Done(outs)) => {
                        let [Out::Written(version)] = outs[..] else { panic!("{outs:?}") };
                        format!("{gid}  answers done, version {}", version.0)
                    }
                    Response::Elsewhere(away) => {
                        format!("{gid}  answers wrong group: it is at {}", away.config)
                    }
                    other => format!("{gid}  answers {other:?}"),
                }
            }
            other => return Err(format!("unknown command {other}").into()),
        })
    }
}

#[test]
fn every_script_plays_as_written() {
    let play = || Play { stage: Stage::new(2, &[]), movers: BTreeMap::new(), now: Time::ZERO };
    sim::run_scripts("tests/scripts", play);
}
