//! Golden scripts: transactions over two groups, one message at a time.

use std::{collections::BTreeMap, error::Error};

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Command as Line, Runner};
use paxosrsm::StateMachine;
use shardkv::{
    Answer, Birth, Body, Command, Gid, Op, Response, ShardId, TxnId,
    clerk::{Parcel, Said},
    votes::Vote,
};
use shardmaster::Change;
use txn2pc::{AckAt, Coordinator, Driven, Errand, Heard, Outcome, Resolver};

use crate::{
    direct::{expire, id, shards_of},
    stage::Stage,
};

type Failure = Box<dyn Error>;

enum Actor {
    Client(Box<Coordinator>, bool),
    Resolver(Box<Resolver>),
}

struct Play {
    stage: Stage,
    actors: BTreeMap<String, (Actor, Vec<Errand>)>,
    /// Every transaction: its name, its shards, and the first thing that was sent for it.
    txns: BTreeMap<String, (TxnId, Vec<ShardId>, Parcel)>,
    printed: String,
}

/// What is asked, in a word or two.
fn asked(parcel: &Parcel) -> &'static str {
    match parcel {
        Parcel::Tell(_, Command::Prepare { .. }) => "prepare",
        Parcel::Tell(_, Command::Settle(all)) if all.iter().all(|one| one.done) => "committed",
        Parcel::Tell(_, Command::Settle(_)) => "aborted",
        Parcel::Tell(_, Command::Fence { .. }) => "never prepare it",
        Parcel::Ask(..) => "what do you know?",
        _ => "?",
    }
}

fn answered(heard: &Heard) -> String {
    let vote = |(shard, vote): &(ShardId, Vote)| match vote {
        Vote::Yes(_) => format!("{shard} votes yes"),
        Vote::No(why) => format!("{shard} votes no: {why}"),
        other => format!("{shard} says {other:?}"),
    };
    match heard {
        Heard::Said(Said::Response(Response::Votes(votes))) => {
            votes.iter().map(vote).collect::<Vec<_>>().join(", ")
        }
        Heard::Said(Said::Response(Response::Standing(all))) => format!("{all:?}"),
        Heard::Said(Said::Answer(Answer::Standing(standing))) => format!("{standing:?}"),
        other => format!("{other:?}"),
    }
}

impl Play {
    fn new() -> Self {
        let (actors, txns) = (BTreeMap::new(), BTreeMap::new());
        Self { stage: Stage::new(4, &[1, 2]), actors, txns, printed: String::new() }
    }

    fn say(&mut self, line: &str) {
        self.printed.push_str(line);
        self.printed.push('\n');
    }

    /// `begin t1 take 0a 5 give 1b 5`
    fn begin(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<(), Failure> {
        let number = self.txns.len() as u64 + 1;
        let id = id(number, 1);
        let mut ops = Vec::new();
        while let Some(verb) = args.next_pos() {
            let verb = verb.to_owned();
            let key = Bytes::from(args.next_pos().ok_or("a key")?.to_owned());
            let mut value = || args.next_pos().map(str::to_owned).ok_or("a value");
            ops.push(match verb.as_str() {
                "put" => (key, Op::Put(Bytes::from(value()?))),
                "give" => (key, Op::Add { delta: value()?.parse()?, min: 0, max: 1000 }),
                "take" => {
                    let sum: i64 = value()?.parse()?;
                    (key, Op::Add { delta: -sum, min: 0, max: 1000 })
                }
                other => return Err(format!("no operation: {other}").into()),
            });
        }
        let body = Body { conds: Vec::new(), ops };
        let map = self.stage.master.newest().clone();
        let mut client = Coordinator::new(id, Birth(number), body, &map, AckAt::Votes);
        let errands = client.begin(&|shards| self.stage.sorted(shards));
        let (shards, first) = (client.participants().to_vec(), errands[0].parcel.clone());
        self.txns.insert(name.into(), (id, shards, first));
        self.actors.insert(name.into(), (Actor::Client(Box::new(client), false), errands));
        Ok(())
    }

    /// Delivers the next request of `name`. Returns whether there was one.
    fn next(&mut self, name: &str) -> Result<bool, Failure> {
        let (actor, errands) = self.actors.get_mut(name).ok_or("nobody of that name")?;
        if errands.is_empty() {
            return Ok(false);
        }
        let Errand { no, parcel, .. } = errands.remove(0);
        let owner = self.stage.master.newest().owner(shards_of(&parcel)[0]);
        let about = format!("{name} to {owner}: {}", asked(&parcel));
        let heard = self.stage.bring(parcel);
        let said = answered(&heard);
        let sort = |shards: &[ShardId]| self.stage.sorted(shards);
        let mut news = None;
        let more = match actor {
            Actor::Client(it, told) => {
                let more = it.heard(no, heard, &sort);
                news = it.outcome().filter(|_| !std::mem::replace(told, it.outcome().is_some()));
                more
            }
            Actor::Resolver(it) => it.heard(no, heard, &sort),
        };
        let news = news.map(|outcome| match outcome {
            Outcome::Committed(outs) => format!("{name}'s client hears: committed {outs:?}"),
            Outcome::Aborted(why) => format!("{name}'s client hears: aborted, {why}"),
            other => format!("{name}'s client hears: {other:?}"),
        });
        errands.extend(more);
        self.say(&format!("{about}: {said}"));
        news.into_iter().for_each(|news| self.say(&news));
        Ok(true)
    }
}

impl Runner for Play {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &goldenscript::Context) -> Result<String, Failure> {
        self.printed.clear();
        let mut args = line.consume_args();
        let name = args.next_pos().ok_or("who?")?.to_owned();
        match line.name.as_str() {
            "begin" => self.begin(&name, &mut args)?,
            "send" => {
                let times: usize = args.next_pos().map_or(Ok(1), str::parse)?;
                for _ in 0..times {
                    self.next(&name)?;
                }
            }
            "run" => while self.next(&name)? {},
            "die" => drop(self.actors.remove(&name)),
            "resolve" => {
                let txn = args.next_pos().ok_or("which transaction?")?;
                let (id, shards, _) = self.txns.get(txn).ok_or("no such transaction")?.clone();
                let mut resolver = Resolver::new(id, shards, true);
                let errands = resolver.begin(&|shards| self.stage.sorted(shards));
                self.actors.insert(name, (Actor::Resolver(Box::new(resolver)), errands));
            }
            "late" => {
                let (.., first) = self.txns.get(&name).ok_or("no such transaction")?.clone();
                let about = format!("{name}, long ago: {}", asked(&first));
                let heard = self.stage.bring(first);
                self.say(&format!("{about}: {}", answered(&heard)));
            }
            "expire" => {
                let client = self.txns[&name].0.client;
                self.stage.groups.values_mut().for_each(|group| expire(group, client));
            }
            "forget" => {
                let (id, shards, _) = self.txns.get(&name).ok_or("no such transaction")?.clone();
                let forget = Command::Forget(shards.into_iter().map(|shard| (id, shard)).collect());
                self.stage.groups.values_mut().for_each(|group| drop(group.apply(forget.clone())));
            }
            "move" => {
                let gid = args.next_pos().ok_or("to whom?")?.parse()?;
                self.stage.change(Change::Move(ShardId(name.parse()?), Gid(gid)));
                self.stage.migrate();
            }
            "read" => {
                let value = self.stage.value(&name);
                let text = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                self.say(&format!("{name} is {}", text.unwrap_or_else(|| "not there".into())));
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()?;
        Ok(self.printed.clone())
    }
}

#[test]
fn every_script_plays_as_written() {
    sim::run_scripts("tests/scripts", Play::new);
}
