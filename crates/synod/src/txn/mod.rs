//! `synod txn`: several things at one moment, and what became of them.

pub mod prompt;
mod script;

use std::io::Read;

use bytes::Bytes;
use serde_json::{Value, json};
use shardkv::{
    Answer, Question, Seen,
    clerk::{Parcel, Said},
    command::Pending,
};
use txn2pc::{Body, Client, Cond, Error, Op, Out, Ruling, Txn};

use crate::{
    cli::{self, Format, Servers, StoreKind, TxnWhat},
    failure::{Exit, Failure},
    print,
    store::{self, Site},
};

pub use script::Script;

/// `synod txn`
///
/// # Errors
///
/// Each exit code says whether anything happened.
pub async fn run(flags: &cli::Txn, format: Format) -> Result<(), Failure> {
    match &flags.what {
        TxnWhat::Run(run) => {
            let script = Script::parse(&text(run)?)?;
            let client = client(&run.servers)?;
            let done = perform(&client, &script, format).await;
            // Nobody should wait for what this process has left behind.
            client.quiet().await;
            done
        }
        TxnWhat::Status(about) => {
            let ruling = client(&about.servers)?.status(&about.name).await?;
            told(&about.name, ruling, format)
        }
        TxnWhat::Resolve(about) => {
            let ruling = client(&about.servers)?.resolve(&about.name).await?;
            told(&about.name, ruling, format)
        }
        TxnWhat::Pending(servers) => pending(&client(servers)?, format).await,
    }
}

fn client(servers: &Servers) -> Result<Client, Failure> {
    let site = Site::of(StoreKind::Shard, servers)?;
    match site.client(servers.budget()) {
        store::Client::Shard(client) => Ok(client),
        _ => unreachable!("a sharded site has such a client"),
    }
}

fn text(run: &cli::TxnRun) -> Result<String, Failure> {
    if !run.steps.is_empty() {
        return Ok(run.steps.join("\n"));
    }
    let mut text = String::new();
    match run.file.as_deref().filter(|file| *file != std::path::Path::new("-")) {
        Some(file) => {
            text = std::fs::read_to_string(file).map_err(|error| {
                Failure::new(Exit::Environment, format!("{}: {error}", file.display()))
            })?;
        }
        None => drop(std::io::stdin().read_to_string(&mut text)?),
    }
    Ok(text)
}

/// Does what a script says, and shows what came of it.
///
/// # Errors
///
/// If nothing was done, or nobody knows.
pub async fn perform(client: &Client, script: &Script, format: Format) -> Result<(), Failure> {
    let ended = match &script.otherwise {
        None => {
            let body = Body { conds: script.conds.clone(), ops: script.then.clone() };
            client.txn(body).await.map(|outs| (true, outs))
        }
        Some(otherwise) => client.run(|txn| either(txn, script, otherwise)).await,
    };
    let (held, outs) = ended?;
    let steps = if held { &script.then } else { script.otherwise.as_ref().unwrap_or(&script.then) };
    show(held, steps, &outs, format)
}

/// Looks whether the conditions hold, and does what belongs to that. If somebody changes what they are
/// about before it is done, all of it is done again.
async fn either(
    txn: Txn,
    script: &Script,
    otherwise: &[(Bytes, Op)],
) -> Result<(bool, Vec<Out>), Error> {
    let mut held = true;
    for (key, cond) in &script.conds {
        // Nothing is written yet, so this is what is stored.
        held &= match cond {
            Cond::Version(version) => txn.stored(key.clone()).await?.version == *version,
            Cond::Value(value) => txn.get(key.clone()).await?.as_ref() == Some(value),
            Cond::Exists => txn.get(key.clone()).await?.is_some(),
            Cond::Absent => txn.get(key.clone()).await?.is_none(),
        };
    }
    let steps = if held { &script.then[..] } else { otherwise };
    let mut outs = Vec::with_capacity(steps.len());
    for (key, op) in steps {
        outs.push(match op {
            Op::Get => {
                let value = txn.get(key.clone()).await?;
                Out::Seen(Seen { value, version: kvpaxos::Version(0) })
            }
            Op::Put(value) => {
                txn.put(key.clone(), value.clone());
                Out::Written(kvpaxos::Version(0))
            }
            Op::Append(tail) => {
                txn.append(key.clone(), tail.clone());
                Out::Written(kvpaxos::Version(0))
            }
            Op::Token(token) => {
                txn.token(key.clone(), *token);
                Out::Written(kvpaxos::Version(0))
            }
            Op::Delete => {
                let existed = txn.get(key.clone()).await?.is_some();
                txn.delete(key.clone());
                Out::Deleted(existed)
            }
            Op::Add { delta, min, max } => {
                txn.add(key.clone(), *delta, (*min, *max));
                let sum = txn.get(key.clone()).await?.unwrap_or_default();
                Out::Sum(String::from_utf8_lossy(&sum).parse().unwrap_or_default())
            }
        });
    }
    Ok((held, outs))
}

fn show(held: bool, steps: &[(Bytes, Op)], outs: &[Out], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        let results: Vec<Value> =
            steps.iter().zip(outs).map(|((key, _), out)| object(key, out)).collect();
        return print::json(&json!({"committed": true, "held": held, "results": results}));
    }
    if format == Format::Table {
        let count =
            if steps.len() == 1 { "1 step".into() } else { format!("{} steps", steps.len()) };
        let which = if held { "" } else { "a condition did not hold; " };
        print::line(format!("ok, {which}{count} at one moment"))?;
    }
    for ((key, _), out) in steps.iter().zip(outs) {
        let value = match out {
            Out::Seen(Seen { value: Some(value), .. }) => print::cell(value),
            Out::Seen(_) if format == Format::Table => "(not there)".into(),
            Out::Sum(sum) => sum.to_string(),
            _ => continue,
        };
        print::line(format!("{}\t{value}", print::cell(key)))?;
    }
    Ok(())
}

fn object(key: &Bytes, out: &Out) -> Value {
    let mut object = json!({"key": histcheck::spell(key)});
    match out {
        Out::Seen(seen) => {
            object["value"] =
                seen.value.as_ref().map_or(Value::Null, |value| histcheck::spell(value));
        }
        Out::Written(_) => object["written"] = json!(true),
        Out::Deleted(existed) => object["deleted"] = json!(existed),
        Out::Sum(sum) => object["sum"] = json!(sum.to_string()),
    }
    object
}

fn told(name: &txn2pc::Receipt, ruling: Option<Ruling>, format: Format) -> Result<(), Failure> {
    let (word, exit) = match ruling {
        Some(Ruling::Done) => ("committed", Exit::Ok),
        Some(Ruling::NotDone) => ("aborted", Exit::Refused),
        Some(Ruling::Open) => ("open", Exit::Unknown),
        Some(Ruling::Forgotten) | None => ("unknown", Exit::NotFound),
    };
    match format {
        Format::Json => print::json(&json!({"transaction": name.to_string(), "is": word}))?,
        Format::Plain | Format::Table => print::line(word)?,
    }
    if exit == Exit::Ok { Ok(()) } else { Err(Failure::told(exit)) }
}

/// What is prepared in each group.
async fn pending(client: &Client, format: Format) -> Result<(), Failure> {
    let store = client.store();
    let mut rows = Vec::new();
    for gid in store.newest_map().await?.groups.into_keys() {
        let parcel = Parcel::AskGroup(gid, Question::Intents);
        let Said::Answer(Answer::Intents(all)) = store.bring(parcel).await? else { continue };
        rows.extend(all.into_iter().map(|pending| (gid, pending)));
    }
    let names = |keys: &[Bytes]| keys.iter().map(|key| print::cell(key)).collect::<Vec<_>>();
    if format == Format::Json {
        return rows.iter().try_for_each(
            |(gid, Pending { id, participants, writes, reads, waits, .. })| {
                let shards: Vec<u16> = participants.iter().map(|shard| shard.0).collect();
                let waits: Vec<String> = waits.iter().map(ToString::to_string).collect();
                print::json(&json!({
                    "group": gid.0, "transaction": id.to_string(), "shards": shards,
                    "writes": names(writes), "reads": names(reads), "waits": waits,
                }))
            },
        );
    }
    let row = |(gid, pending): &(shardkv::Gid, Pending)| {
        let receipt =
            txn2pc::Receipt { id: pending.id, participants: pending.participants.clone() };
        let waits: Vec<String> = pending.waits.iter().map(ToString::to_string).collect();
        vec![
            receipt.to_string(),
            gid.0.to_string(),
            names(&pending.writes).join(" "),
            names(&pending.reads).join(" "),
            waits.join(" "),
        ]
    };
    let rows: Vec<Vec<String>> = rows.iter().map(row).collect();
    print::table(&["TRANSACTION", "GROUP", "WRITES", "READS", "BLOCKS"], &rows)
}
