//! `synod txn`: runs, inspects and resolves transactions.

mod script;

use anyhow::Context;
use bytes::Bytes;
use serde_json::{Value, json};
use shardkv::{
    Query, QueryResult, ReadResult,
    clerk::{ShardReply, ShardRequest},
};
use txn2pc::{Client, Compare, Error, GlobalTxnStatus, MiniTransaction, Op, OpResult, Txn};

use crate::{
    cli::{self, Format, StoreKind, TxnCommand},
    error::{CliError, Exit},
    output::{self, row},
    store::StoreAddr,
};

use script::Script;

pub(crate) async fn run(flags: &cli::TxnFlags, format: Format) -> Result<(), CliError> {
    let client = StoreAddr::from_flags(StoreKind::Shard, &flags.store_flags)?
        .client(flags.store_flags.timeout());
    let client = client.txn_client()?;
    match &flags.command {
        TxnCommand::Run { steps, file } => {
            let text = match file.as_ref().filter(|file| file.as_os_str() != "-") {
                Some(file) => std::fs::read_to_string(file).context(file.display().to_string())?,
                None if steps.is_empty() => std::io::read_to_string(std::io::stdin())?,
                None => steps.join("\n"),
            };
            let result = execute(client, &text, format).await;
            // The participants keep their locks until they learn the decision.
            client.drain().await;
            result
        }
        TxnCommand::Status { handle } => print_status(handle, client.status(handle).await?, format),
        TxnCommand::Resolve { handle } => {
            print_status(handle, client.resolve(handle).await?, format)
        }
        TxnCommand::Pending => print_pending(client, format).await,
    }
}

/// Runs the transaction that `text` describes, one step per line, and prints its results.
pub(crate) async fn execute(client: &Client, text: &str, format: Format) -> Result<(), CliError> {
    let script = &Script::parse(text)?;
    let outcome = match &script.else_ops {
        None => {
            let body =
                MiniTransaction { compares: script.compares.clone(), ops: script.then_ops.clone() };
            client.txn(body).await.map(|results| (true, results))
        }
        Some(else_ops) => client.run(|txn| run_if_else(txn, script, else_ops)).await,
    };
    let (conditions_held, results) = outcome?;
    let steps = if conditions_held {
        &script.then_ops
    } else {
        script.else_ops.as_ref().unwrap_or(&script.then_ops)
    };
    print_results(conditions_held, steps, &results, format)
}

/// Evaluates the conditions and runs the matching branch as an interactive transaction, which the
/// caller retries on a conflict. Returns whether the conditions held, and the results.
async fn run_if_else(
    txn: Txn,
    script: &Script,
    else_ops: &[(Bytes, Op)],
) -> Result<(bool, Vec<OpResult>), Error> {
    let mut conditions_held = true;
    for (key, compare) in &script.compares {
        // The transaction has no buffered writes yet, so these reads return the stored values.
        conditions_held &= match compare {
            Compare::Version(version) => txn.get_stored(key.clone()).await?.version == *version,
            Compare::Value(value) => txn.get(key.clone()).await?.as_ref() == Some(value),
            Compare::Exists => txn.get(key.clone()).await?.is_some(),
            Compare::Absent => txn.get(key.clone()).await?.is_none(),
        };
    }
    let steps = if conditions_held { &script.then_ops[..] } else { else_ops };
    let mut results = Vec::with_capacity(steps.len());
    for (key, op) in steps {
        let mut result = OpResult::Written(kvpaxos::Version(0));
        match op {
            Op::Put(value) => txn.put(key.clone(), value.clone()),
            Op::Append(suffix) => txn.append(key.clone(), suffix.clone()),
            Op::Token(token) => txn.token(key.clone(), *token),
            Op::Get => {
                let value = txn.get(key.clone()).await?;
                result = OpResult::Read(ReadResult { value, version: kvpaxos::Version(0) });
            }
            Op::Delete => {
                result = OpResult::Deleted(txn.get(key.clone()).await?.is_some());
                txn.delete(key.clone());
            }
            Op::Add { delta, min, max } => {
                txn.add(key.clone(), *delta, (*min, *max));
                let sum = txn.get(key.clone()).await?.unwrap_or_default();
                result = OpResult::Sum(String::from_utf8_lossy(&sum).parse().unwrap_or_default());
            }
        }
        results.push(result);
    }
    Ok((conditions_held, results))
}

fn print_results(
    conditions_held: bool,
    steps: &[(Bytes, Op)],
    results: &[OpResult],
    format: Format,
) -> Result<(), CliError> {
    if format == Format::Json {
        let results: Vec<Value> = steps
            .iter()
            .zip(results)
            .map(|((key, _), result)| result_to_json(key, result))
            .collect();
        return output::print_json(
            &json!({"committed": true, "conditions_held": conditions_held, "results": results}),
        );
    }
    if format == Format::Table {
        output::print_line(if conditions_held {
            "ok, committed"
        } else {
            "ok, committed the else branch"
        })?;
    }
    for ((key, _), result) in steps.iter().zip(results) {
        let value = match result {
            OpResult::Read(ReadResult { value: Some(value), .. }) => output::escape_cell(value),
            OpResult::Read(_) if format == Format::Table => "(not found)".into(),
            OpResult::Sum(sum) => sum.to_string(),
            _ => continue,
        };
        output::print_line(format!("{}\t{value}", output::escape_cell(key)))?;
    }
    Ok(())
}

fn result_to_json(key: &Bytes, result: &OpResult) -> Value {
    let mut object = json!({"key": histcheck::bytes_to_json(key)});
    match result {
        OpResult::Read(read) => {
            object["value"] =
                read.value.as_ref().map_or(Value::Null, |value| histcheck::bytes_to_json(value));
        }
        OpResult::Written(_) => object["written"] = json!(true),
        OpResult::Deleted(existed) => object["deleted"] = json!(existed),
        OpResult::Sum(sum) => object["sum"] = json!(sum.to_string()),
    }
    object
}

fn print_status(
    handle: &txn2pc::TxnHandle,
    status: Option<GlobalTxnStatus>,
    format: Format,
) -> Result<(), CliError> {
    let (label, exit) = match status {
        Some(GlobalTxnStatus::Committed) => ("committed", Exit::Ok),
        Some(GlobalTxnStatus::Aborted) => ("aborted", Exit::Refused),
        Some(GlobalTxnStatus::Undecided) => ("pending", Exit::Unknown),
        Some(GlobalTxnStatus::Forgotten) | None => ("unknown", Exit::NotFound),
    };
    output::print_result(
        format,
        &json!({"transaction": handle.to_string(), "status": label}),
        label,
        label,
    )?;
    if exit == Exit::Ok { Ok(()) } else { Err(CliError::silent(exit)) }
}

/// Prints the prepared transactions of each group.
async fn print_pending(client: &Client, format: Format) -> Result<(), CliError> {
    let store = client.store();
    let mut rows = Vec::new();
    for gid in store.latest_map().await?.groups.into_keys() {
        let request = ShardRequest::GroupQuery(gid, Query::PreparedTxns);
        let ShardReply::QueryResult(QueryResult::PreparedTxns(prepared)) =
            store.request(request).await?
        else {
            continue;
        };
        for txn in prepared {
            let handle =
                txn2pc::TxnHandle { id: txn.id, participants: txn.participants }.to_string();
            let cells =
                |keys: &[Bytes]| Vec::from_iter(keys.iter().map(|key| output::escape_cell(key)));
            let (writes, reads) = (cells(&txn.writes), cells(&txn.reads));
            let blocked = Vec::from_iter(txn.waiters.iter().map(ToString::to_string));
            let object = json!({
                "transaction": handle, "group": gid.0, "writes": writes, "reads": reads, "blocks": blocked,
            });
            output::print_result(format, &object, "", "")?;
            rows.push(row![handle, gid.0, writes.join(" "), reads.join(" "), blocked.join(" ")]);
        }
    }
    match format {
        Format::Json => Ok(()),
        _ => output::print_table(&["TRANSACTION", "GROUP", "WRITES", "READS", "BLOCKS"], &rows),
    }
}
