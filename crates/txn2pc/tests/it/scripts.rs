//! Golden scripts: transactions over two groups, one message at a time.
//!
//! A key's first digit is its shard. `send NAME [COUNT]` delivers the next requests of a
//! coordinator or resolver, and `run NAME` delivers all. Parentheses around a command hide its
//! output.

use std::{collections::BTreeMap, error::Error};

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Command as Line, Runner};
use layer_simulations::direct::{describe_request, describe_result, shards_of};
use paxosrsm::StateMachine;
use shardkv::Gid;
use shardmaster::Change;
use txn2pc::{
    AckAt, Command, MiniTransaction, Op, ShardId, StartTimestamp, TxnId,
    commit::{Call, Coordinator, OnMissingVote, Resolver},
    layer::{Outcome, ShardRequest},
};

use crate::fixture::{Harness, expire, id};

type BoxError = Box<dyn Error>;

enum Driver {
    Coordinator { coordinator: Box<Coordinator>, is_outcome_printed: bool },
    Resolver(Box<Resolver>),
}

/// A coordinator or a resolver, with its requests that are not yet delivered.
struct Actor {
    driver: Driver,
    requests: Vec<Call>,
}

/// A transaction that the script has begun.
#[derive(Clone)]
struct BegunTxn {
    id: TxnId,
    shards: Vec<ShardId>,
    first_request: ShardRequest,
}

/// Actors and transactions are stored under their names in the script.
struct ScriptRunner {
    harness: Harness,
    actors: BTreeMap<String, Actor>,
    txns: BTreeMap<String, BegunTxn>,
    output: String,
}

impl ScriptRunner {
    fn new() -> Self {
        Self {
            harness: Harness::new(4, &[1, 2]),
            actors: BTreeMap::new(),
            txns: BTreeMap::new(),
            output: String::new(),
        }
    }

    fn print(&mut self, line: &str) {
        self.output.push_str(line);
        self.output.push('\n');
    }

    /// Starts a coordinator, as in `begin t1 debit 0a 5 credit 1b 5`.
    fn begin(&mut self, name: &str, args: &mut ArgumentConsumer<'_>) -> Result<(), BoxError> {
        let number = self.txns.len() as u64 + 1;
        let id = id(number, 1);
        let mut ops = Vec::new();
        while let Some(verb) = args.next_pos() {
            let verb = verb.to_owned();
            let key = Bytes::from(args.next_pos().ok_or("missing key")?.to_owned());
            let mut value = || args.next_pos().map(str::to_owned).ok_or("missing value");
            ops.push(match verb.as_str() {
                "put" => (key, Op::Put(Bytes::from(value()?))),
                "credit" => (key, Op::Add { delta: value()?.parse()?, min: 0, max: 1000 }),
                "debit" => {
                    let amount: i64 = value()?.parse()?;
                    (key, Op::Add { delta: -amount, min: 0, max: 1000 })
                }
                other => return Err(format!("unknown operation {other}").into()),
            });
        }

        let body = MiniTransaction { compares: Vec::new(), ops };
        let map = self.harness.master.latest().clone();
        let mut coordinator =
            Coordinator::new(id, StartTimestamp(number), body, &map, AckAt::Votes);
        let requests = coordinator.start(&|shards| self.harness.group_by_owner(shards));

        let shards = coordinator.participants().to_vec();
        let first_request = requests[0].request.clone();
        self.txns.insert(name.into(), BegunTxn { id, shards, first_request });
        let driver =
            Driver::Coordinator { coordinator: Box::new(coordinator), is_outcome_printed: false };
        self.actors.insert(name.into(), Actor { driver, requests });
        Ok(())
    }

    /// Delivers the next request of `name`. Returns whether there was one.
    fn deliver_next(&mut self, name: &str) -> Result<bool, BoxError> {
        let Actor { driver, requests } =
            self.actors.get_mut(name).ok_or("no such coordinator or resolver")?;
        if requests.is_empty() {
            return Ok(false);
        }

        let Call { id: request_id, request, .. } = requests.remove(0);
        assert!(request_id.0 < 100, "{name} never stops sending requests");
        let owner = self.harness.master.latest().owner(shards_of(&request)[0]);
        let prefix = format!("{name} to {owner}: {}", describe_request(&request));
        let result = self.harness.route(request);
        let reply = describe_result(&result);

        let by_owner = |shards: &[ShardId]| self.harness.group_by_owner(shards);
        let mut acknowledgment = None;
        let next_requests = match driver {
            Driver::Coordinator { coordinator, is_outcome_printed } => {
                let next_requests = coordinator.on_result(request_id, result, &by_owner);
                if !*is_outcome_printed {
                    acknowledgment = coordinator.outcome();
                    *is_outcome_printed = acknowledgment.is_some();
                }
                next_requests
            }
            Driver::Resolver(resolver) => resolver.on_result(request_id, result, &by_owner),
        };
        let acknowledgment = acknowledgment.map(|outcome| match outcome {
            Ok(Outcome::Committed(results)) => format!("{name} outcome: committed {results:?}"),
            Ok(Outcome::Aborted(reason)) => format!("{name} outcome: aborted, {reason}"),
            Err(expired) if expired.is_forgotten => format!("{name} outcome: Forgotten"),
            Err(_) => format!("{name} outcome: ClientExpired"),
        });
        requests.extend(next_requests);

        self.print(&format!("{prefix}: {reply}"));
        if let Some(acknowledgment) = acknowledgment {
            self.print(&acknowledgment);
        }
        Ok(true)
    }
}

impl Runner for ScriptRunner {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &goldenscript::Context) -> Result<String, BoxError> {
        self.output.clear();
        let mut args = line.consume_args();
        let name = args.next_pos().ok_or("missing argument")?.to_owned();

        match line.name.as_str() {
            "begin" => self.begin(&name, &mut args)?,
            "send" => {
                let times: usize = args.next_pos().map_or(Ok(1), str::parse)?;
                for _ in 0..times {
                    self.deliver_next(&name)?;
                }
            }
            "run" => while self.deliver_next(&name)? {},
            "crash" => {
                self.actors.remove(&name);
            }
            "resolve" => {
                let txn = args.next_pos().ok_or("missing transaction")?;
                let BegunTxn { id, shards, .. } =
                    self.txns.get(txn).ok_or("no such transaction")?.clone();
                let mut resolver = Resolver::new(id, shards, OnMissingVote::ForceVote);
                let requests = resolver.start(&|shards| self.harness.group_by_owner(shards));
                let driver = Driver::Resolver(Box::new(resolver));
                self.actors.insert(name, Actor { driver, requests });
            }
            "replay" => {
                let first =
                    self.txns.get(&name).ok_or("no such transaction")?.first_request.clone();
                let prefix = format!("{name} replayed: {}", describe_request(&first));
                let result = self.harness.route(first);
                self.print(&format!("{prefix}: {}", describe_result(&result)));
            }
            "expire" => {
                let client = self.txns[&name].id.client;
                for group in self.harness.groups.values_mut() {
                    expire(group, client);
                }
            }
            "forget" => {
                let BegunTxn { id, shards, .. } =
                    self.txns.get(&name).ok_or("no such transaction")?.clone();
                let forget = Command::Forget(shards.into_iter().map(|shard| (id, shard)).collect());
                for group in self.harness.groups.values_mut() {
                    group.apply(forget.clone());
                }
            }
            "move" => {
                let gid = args.next_pos().ok_or("missing group")?.parse()?;
                self.harness.change(Change::Move(ShardId(name.parse()?), Gid(gid)));
                self.harness.migrate();
            }
            "read" => {
                let value = self.harness.value(&name);
                let text = value.map(|value| String::from_utf8_lossy(&value).into_owned());
                self.print(&format!("{name} is {}", text.unwrap_or_else(|| "missing".into())));
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.reject_next()?;
        Ok(self.output.clone())
    }
}

#[test]
fn golden_scripts_match() {
    simulator::run_scripts("tests/scripts", ScriptRunner::new);
}
