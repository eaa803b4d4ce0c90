//! Golden scripts: a shardmaster, groups and their movers, one word at a time.

use std::{collections::BTreeMap, error::Error, fs, path::Path};

use bytes::Bytes;
use goldenscript::{Command as Line, Runner};
use paxosrsm::{ClientId, RequestNo, StateMachine};
use protocol::{Gid, Time};
use shardkv::{
    Answer, Body, Command, Group, Op, Out, Question, Response, Seen, TxnId,
    mover::{Errand, ErrandNo, Heard, Mover},
    session::Told,
};
use shardmaster::{Change, Master, Scheme, ShardId};

use crate::stage::joining;

type Failure = Box<dyn Error>;

/// A group, its mover, and what that is about to do.
struct Place {
    group: Group,
    mover: Mover,
    open: Vec<(ErrandNo, Errand)>,
}

struct Play {
    master: Master,
    places: BTreeMap<Gid, Place>,
    now: Time,
    printed: String,
}

impl Play {
    fn new() -> Self {
        let place = |gid: u32| {
            let (group, mover) = (Group::new(Gid(gid)), Mover::new(Gid(gid)));
            (Gid(gid), Place { group, mover, open: Vec::new() })
        };
        let places = (1..=3).map(place).collect();
        let master = Master::new(Scheme::FirstByte, 2);
        Self { master, places, now: Time::ZERO, printed: String::new() }
    }

    fn say(&mut self, line: &str) {
        self.printed.push_str(line);
        self.printed.push('\n');
    }

    fn change(&mut self, change: Change) {
        let command = shardmaster::Command::Change(change);
        let said = match self.master.apply(command) {
            shardmaster::Response::Changed(num) => {
                let owners = self.master.newest().shards().map(|(_, place)| place.gid.to_string());
                format!("{num}: {}", owners.collect::<Vec<_>>().join(", "))
            }
            other => format!("{other:?}"),
        };
        self.say(&format!("shardmaster  {said}"));
    }

    /// The mover of a group does so many things, or everything that there is to do.
    fn work(&mut self, gid: Gid, mut steps: usize) -> Result<(), Failure> {
        while steps > 0 {
            let place = self.places.get_mut(&gid).ok_or("no such group")?;
            if place.open.is_empty() {
                self.now = place.mover.deadline().max(self.now);
                place.open = place.mover.wake(self.now, true);
            }
            let (no, errand) = place.open.remove(0);
            let looks = matches!(errand, Errand::Ask(Question::Duties));
            let (line, heard) = self.run(gid, errand);
            let place = self.places.get_mut(&gid).ok_or("no such group")?;
            place.open.extend(place.mover.heard(self.now, no, heard));
            match line {
                Some(line) => {
                    self.say(&format!("{gid}  {line}"));
                    steps -= 1;
                }
                None if looks
                    && !place.open.iter().any(|(_, errand)| tells(errand, &self.master)) =>
                {
                    break; // It looked, and found nothing to do.
                }
                None => {}
            }
        }
        Ok(())
    }

    fn group(&mut self, gid: Gid) -> &mut Group {
        &mut self.places.get_mut(&gid).expect("a group of this play").group
    }

    /// What becomes of an errand, and a line about it if it is worth one.
    fn run(&mut self, own: Gid, errand: Errand) -> (Option<String>, Heard) {
        match errand {
            Errand::Ask(question) => (None, Heard::Answer(self.group(own).query(question))),
            Errand::AskGroup(gid, _, question) => {
                let about = match &question {
                    Question::Image { shard, from, .. } => {
                        format!("asks {gid} for {shard} from {from:?}")
                    }
                    other => format!("asks {gid} {other:?}"),
                };
                let answer = self.group(gid).query(question);
                let line = match &answer {
                    Answer::Image(piece) => format!("{about}: gets {}", items(piece.items.len())),
                    other => format!("{about}: {other:?}"),
                };
                (Some(line), Heard::Answer(answer))
            }
            Errand::Tell(command) => self.tell(own, command, ""),
            Errand::TellGroup(gid, _, command) => {
                self.tell(gid, command, &format!("tells {gid}: "))
            }
            Errand::News(gid, has) => {
                let question = shardmaster::Question::News { gid, has };
                match self.master.query(question) {
                    shardmaster::Answer::News(map, gone) => {
                        let line = map.as_ref().map(|map| format!("hears of {}", map.num));
                        (line, Heard::News(map, gone))
                    }
                    _ => (None, Heard::Nothing),
                }
            }
            Errand::Have(all) => {
                let about = all.iter().map(|(gid, num)| format!("{gid} all of {num}"));
                let about = about.collect::<Vec<_>>().join(", ");
                match self.master.query(shardmaster::Question::Have(all)) {
                    shardmaster::Answer::Have(have) => (
                        Some(format!("asks the shardmaster: has {about}? {have:?}")),
                        Heard::Have(have),
                    ),
                    _ => (None, Heard::Nothing),
                }
            }
            Errand::Newest => (None, Heard::Newest(self.master.newest().clone())),
            Errand::Report(report) => {
                // That it is still on its way is of no interest to a reader.
                let done = report.reached == self.master.newest().num;
                let line = done.then(|| format!("reports that it has all of {}", report.reached));
                self.master.apply(shardmaster::Command::Report(report));
                (line, Heard::Response(Response::Noted))
            }
        }
    }

    fn tell(&mut self, gid: Gid, command: Command, whom: &str) -> (Option<String>, Heard) {
        let about = match &command {
            Command::Follow(map) => format!("follows {}", map.num),
            Command::Install { shard, piece, .. } => {
                format!("installs {} of {shard}, up to {:?}", items(piece.items.len()), piece.next)
            }
            Command::Freeze { shard, .. } => format!("stop serving {shard}"),
            Command::Drop { shard, .. } => format!("lets {shard} go"),
            Command::Sweep { shard, .. } => format!("frees what it had of {shard}"),
            other => format!("{other:?}"),
        };
        let response = self.group(gid).apply(command);
        let more =
            if response == Response::Noted { String::new() } else { format!(": {response:?}") };
        (Some(format!("{whom}{about}{more}")), Heard::Response(response))
    }

    /// Request 3 of client 1 is written 1/3.
    fn request(&mut self, line: &Line) -> Result<(), Failure> {
        let mut args = line.consume_args();
        let gid = Gid(args.next_pos().ok_or("a group")?.parse()?);
        if line.name == "get" {
            let key = args.next_pos().ok_or("a key")?.to_owned();
            let said = match self.group(gid).query(Question::Read(vec![Bytes::from(key)])) {
                Answer::Read(seen) => value(&seen[0]),
                other => format!("{other:?}"),
            };
            self.say(&format!("{gid}  answers {said}"));
            return args.reject_next();
        }
        let id = args.next_pos().ok_or("a request")?.to_owned();
        let (client, seq) = id.split_once('/').ok_or("a request is written 1/3")?;
        let id = TxnId { client: ClientId(client.parse()?), seq: RequestNo(seq.parse()?) };
        let (key, tail) = (args.next_pos().ok_or("a key")?, args.next_pos().ok_or("a value")?);
        let (key, tail) = (Bytes::from(key.to_owned()), Bytes::from(tail.to_owned()));
        let exec = crate::fixture::exec_command(id, 1, Body::one(key, Op::Append(tail)));
        let said = match self.group(gid).apply(exec) {
            Response::Told(Told::Done(outs)) => match &outs[..] {
                [Out::Written(version)] => format!("done, version {}", version.0),
                other => format!("{other:?}"),
            },
            Response::Elsewhere(away) => format!("wrong group: it is at {}", away.config),
            other => format!("{other:?}"),
        };
        self.say(&format!("{gid}  answers {said}"));
        args.reject_next()
    }
}

fn tells(errand: &Errand, master: &Master) -> bool {
    match errand {
        Errand::News(gid, has) => {
            let question = shardmaster::Question::News { gid: *gid, has: *has };
            matches!(master.query(question), shardmaster::Answer::News(Some(_), _))
        }
        _ => true,
    }
}

fn items(count: usize) -> String {
    if count == 1 { "1 item".into() } else { format!("{count} items") }
}

fn value(seen: &Seen) -> String {
    let text = seen.value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
    text.map_or_else(|| "nothing".into(), |text| format!("{text:?}"))
}

impl Runner for Play {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &goldenscript::Context) -> Result<String, Failure> {
        self.printed.clear();
        let mut args = line.consume_args();
        let mut number = |what: &str| -> Result<u32, Failure> {
            Ok(args.next_pos().ok_or_else(|| format!("{what} is missing"))?.parse()?)
        };
        match line.name.as_str() {
            "join" => self.change(joining(&[number("a group")?])),
            "leave" => self.change(Change::Leave([Gid(number("a group")?)].into())),
            "move" => {
                let (shard, gid) = (number("a shard")?, number("a group")?);
                self.change(Change::Move(ShardId(shard as u16), Gid(gid)));
            }
            "work" => {
                let (gid, steps) = (number("a group")?, number("").unwrap_or(u32::MAX));
                self.work(Gid(gid), steps as usize)?;
            }
            "lose-leader" => {
                // What its mover knew is gone; the group's log is not.
                let place = self.places.get_mut(&Gid(number("a group")?)).ok_or("no such group")?;
                place.mover = Mover::new(place.group.gid());
                place.open.clear();
            }
            "append" | "get" => self.request(line)?,
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(self.printed.clone())
    }
}

#[test]
fn every_script_plays_as_written() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let entries = fs::read_dir(folder).expect("the folder of scripts");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    assert!(!paths.is_empty());
    for path in paths {
        println!("{}", path.display());
        goldenscript::run(&mut Play::new(), &path).expect("it can be read and played");
    }
}

/// The chapter shows a move as it happens today.
#[test]
fn the_chapter_shows_the_move_as_it_plays() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let chapter = fs::read_to_string(root.join("../../docs/shardkv.md")).expect("a chapter");
    let (_, rest) =
        chapter.split_once("<!-- script: a_move -->\n```text\n").expect("the chapter shows a move");
    let play = fs::read_to_string(root.join("tests/scripts/a_move.txt")).expect("a script");
    assert!(rest.starts_with(play.trim_end()), "the chapter shows another move");
}
