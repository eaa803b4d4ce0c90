//! `synod txn`: several things at one moment, and what became of them.

mod script;

use anyhow::Context;
use bytes::Bytes;
use serde_json::{Value, json};
use shardkv::{
    Answer, Question, Seen,
    clerk::{Parcel, Said},
};
use txn2pc::{Body, Client, Cond, Error, Op, Out, Ruling, Txn};

use crate::{
    cli::{self, Format, StoreKind, TxnWhat},
    failure::{Exit, Failure},
    print::{self, row},
    store::Site,
};

use script::Script;

pub(crate) async fn run(flags: &cli::Txn, format: Format) -> Result<(), Failure> {
    let client = Site::of(StoreKind::Shard, &flags.servers)?.client(flags.servers.budget());
    let client = client.sharded()?;
    match &flags.what {
        TxnWhat::Run { steps, file } => {
            let text = match file.as_ref().filter(|file| file.as_os_str() != "-") {
                Some(file) => std::fs::read_to_string(file).context(file.display().to_string())?,
                None if steps.is_empty() => std::io::read_to_string(std::io::stdin())?,
                None => steps.join("\n"),
            };
            let result = perform(client, &text, format).await;
            // The participants keep their locks until they learn the decision.
            client.quiet().await;
            result
        }
        TxnWhat::Status { name } => told(name, client.status(name).await?, format),
        TxnWhat::Resolve { name } => told(name, client.resolve(name).await?, format),
        TxnWhat::Pending => pending(client, format).await,
    }
}

/// Runs the transaction that `text` describes, one step per line, and prints its results.
pub(crate) async fn perform(client: &Client, text: &str, format: Format) -> Result<(), Failure> {
    let script = &Script::parse(text)?;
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
        let mut out = Out::Written(kvpaxos::Version(0));
        match op {
            Op::Put(value) => txn.put(key.clone(), value.clone()),
            Op::Append(tail) => txn.append(key.clone(), tail.clone()),
            Op::Token(token) => txn.token(key.clone(), *token),
            Op::Get => {
                let value = txn.get(key.clone()).await?;
                out = Out::Seen(Seen { value, version: kvpaxos::Version(0) });
            }
            Op::Delete => {
                out = Out::Deleted(txn.get(key.clone()).await?.is_some());
                txn.delete(key.clone());
            }
            Op::Add { delta, min, max } => {
                txn.add(key.clone(), *delta, (*min, *max));
                let sum = txn.get(key.clone()).await?.unwrap_or_default();
                out = Out::Sum(String::from_utf8_lossy(&sum).parse().unwrap_or_default());
            }
        }
        outs.push(out);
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
        print::line(if held { "ok, committed" } else { "ok, committed the else branch" })?;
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
    print::result(format, &json!({"transaction": name.to_string(), "is": word}), word, word)?;
    if exit == Exit::Ok { Ok(()) } else { Err(Failure::told(exit)) }
}

/// What is prepared in each group.
async fn pending(client: &Client, format: Format) -> Result<(), Failure> {
    let store = client.store();
    let mut rows = Vec::new();
    for gid in store.newest_map().await?.groups.into_keys() {
        let parcel = Parcel::AskGroup(gid, Question::Intents);
        let Said::Answer(Answer::Intents(all)) = store.bring(parcel).await? else { continue };
        for it in all {
            let name = txn2pc::Receipt { id: it.id, participants: it.participants }.to_string();
            let cells = |keys: &[Bytes]| Vec::from_iter(keys.iter().map(|key| print::cell(key)));
            let (writes, reads) = (cells(&it.writes), cells(&it.reads));
            let waits = Vec::from_iter(it.waits.iter().map(ToString::to_string));
            let object = json!({
                "transaction": name, "group": gid.0, "writes": writes, "reads": reads, "waits": waits,
            });
            print::result(format, &object, "", "")?;
            rows.push(row![name, gid.0, writes.join(" "), reads.join(" "), waits.join(" ")]);
        }
    }
    match format {
        Format::Json => Ok(()),
        _ => print::table(&["TRANSACTION", "GROUP", "WRITES", "READS", "BLOCKS"], &rows),
    }
}
