//! `synod txn`: runs, inspects and resolves transactions.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::Context;
use bytes::Bytes;
use clap::{Args, Subcommand};
use datastore::Expiry;
use lockmgr::Token;
use serde_json::{Value, json};
use txn2pc::{
    Client, Compare, Error, GlobalTxnStatus, MiniTransaction, Op, OpResult, Query, QueryResult,
    ReadResult, Txn,
    layer::{ShardReply, ShardRequest},
};

use crate::{
    commands::expiry::parse_ttl,
    entries::bytes_to_json,
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output::{self, row},
    store::{self, Need, StoreAddr},
    words::split_commands,
};

/// The arguments of `synod txn`.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct TxnFlags {
    #[command(subcommand)]
    command: TxnCommand,
    #[command(flatten)]
    client: ClientFlags,
}

/// The subcommands of `synod txn`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TxnCommand {
    /// Run a transaction: all of its steps are applied, or none.
    #[command(after_help = RUN_HELP)]
    Run {
        /// Run these steps, one per quoted argument. By default they are read from standard input.
        #[arg(value_name = "STEP")]
        steps: Vec<String>,
        /// Read the steps from this file, one per line; `-` is standard input.
        #[arg(long, conflicts_with = "steps")]
        file: Option<PathBuf>,
    },
    /// Show whether a transaction committed.
    #[command(after_help = STATUS_HELP)]
    Status {
        /// Select the transaction by the handle that an "outcome unknown" error printed:
        /// CLIENT.SEQ@SHARD,SHARD or just CLIENT.SEQ.
        handle: txn2pc::TxnHandle,
    },
    /// Resolve a pending transaction: commit it if every participant voted yes, otherwise abort it.
    #[command(after_help = RESOLVE_HELP)]
    Resolve {
        /// Select the transaction by the handle that an "outcome unknown" error printed:
        /// CLIENT.SEQ@SHARD,SHARD or just CLIENT.SEQ.
        handle: txn2pc::TxnHandle,
    },
    /// List prepared transactions with their locked keys and the requests that they block.
    #[command(after_help = PENDING_HELP)]
    Pending,
}

pub(crate) async fn run(flags: &TxnFlags, format: Format) -> Result<(), CliError> {
    let store_addr = StoreAddr::find(&flags.client, Need::Keys).await?;
    let mut store = store_addr.client(flags.client.timeout)?;
    let client = &store.require(Feature::Transactions).await?.txn2pc().clone();

    match &flags.command {
        TxnCommand::Run { steps, file } => {
            let texts = match file.as_ref().filter(|file| file.as_os_str() != "-") {
                Some(file) => {
                    vec![std::fs::read_to_string(file).context(file.display().to_string())?]
                }
                None if steps.is_empty() => vec![std::io::read_to_string(std::io::stdin())?],
                None => steps.clone(),
            };
            let result = execute(&mut store, &texts, format).await;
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

/// Runs the transaction that `texts` describe, one step per line, and prints its results.
pub(crate) async fn execute(
    store: &mut store::Client,
    texts: &[String],
    format: Format,
) -> Result<(), CliError> {
    let client = store.require(Feature::Transactions).await?.txn2pc().clone();
    let script = &Script::parse(texts)?;
    let mut ops = script.then_ops.iter().chain(script.else_ops.iter().flatten());
    if ops.any(|(_, op)| matches!(op, Op::Expire(_))) {
        store.require(Feature::Expiry).await?;
    }

    // A minitransaction aborts if a condition fails, so `else` needs an interactive transaction.
    let Committed { conditions_held, results } = match &script.else_ops {
        None => {
            let body =
                MiniTransaction { compares: script.compares.clone(), ops: script.then_ops.clone() };
            Committed { conditions_held: true, results: client.txn(body).await? }
        }
        Some(else_ops) => client.run(|txn| run_if_else(txn, script, else_ops)).await?,
    };

    let steps = match &script.else_ops {
        Some(else_ops) if !conditions_held => else_ops,
        _ => &script.then_ops,
    };
    print_results(conditions_held, steps, &results, format)?;
    if results.contains(&OpResult::Discarded) {
        eprintln!(
            "applied: the transaction committed, but its first reply was lost, and some of its \
             results are no longer kept; read those keys again"
        );
    }
    Ok(())
}

/// The outcome of a transaction that has committed.
struct Committed {
    /// If this is false, the `else` branch has run.
    conditions_held: bool,
    /// One result for each step of the branch that has run.
    results: Vec<OpResult>,
}

/// Evaluates the conditions and runs the matching branch as an interactive transaction, which the
/// caller retries on a conflict.
async fn run_if_else(
    txn: Txn,
    script: &Script,
    else_ops: &[(Bytes, Op)],
) -> Result<Committed, Error> {
    let mut conditions_held = true;
    for (key, compare) in &script.compares {
        // The transaction has no buffered writes yet, so these reads return the stored values.
        let holds = match compare {
            Compare::Version(version) => txn.get_stored(key.clone()).await?.version == *version,
            Compare::Value(value) => txn.get(key.clone()).await?.as_ref() == Some(value),
            Compare::Exists => txn.get(key.clone()).await?.is_some(),
            Compare::Absent => txn.get(key.clone()).await?.is_none(),
        };
        if !holds {
            conditions_held = false;
        }
    }

    let steps = if conditions_held { &script.then_ops[..] } else { else_ops };
    let mut results = Vec::with_capacity(steps.len());
    for (key, op) in steps {
        results.push(run_step(&txn, key, op).await?);
    }
    Ok(Committed { conditions_held, results })
}

/// Runs one step in an interactive transaction, and returns its result as a minitransaction would.
async fn run_step(txn: &Txn, key: &Bytes, op: &Op) -> Result<OpResult, Error> {
    // Versions are not printed, so 0 serves as a placeholder.
    let written = OpResult::Written(datastore::Version(0));
    Ok(match op {
        Op::Put(value) => {
            txn.put(key.clone(), value.clone());
            written
        }
        Op::Append(suffix) => {
            txn.append(key.clone(), suffix.clone());
            written
        }
        Op::Token(token) => {
            txn.put_fencing_token(key.clone(), *token);
            written
        }
        Op::Get => {
            let value = txn.get(key.clone()).await?;
            OpResult::Read(ReadResult { value, ..ReadResult::default() })
        }
        Op::Delete => {
            let existed = txn.get(key.clone()).await?.is_some();
            txn.delete(key.clone());
            OpResult::Deleted(existed)
        }
        Op::Expire(expiry) => {
            let exists = txn.get(key.clone()).await?.is_some();
            txn.expire(key.clone(), *expiry);
            OpResult::DeadlineSet(exists)
        }
        Op::Add { delta, min, max } => {
            txn.add(key.clone(), *delta, (*min, *max));
            let sum = txn.get(key.clone()).await?.unwrap_or_default();
            OpResult::Sum(String::from_utf8_lossy(&sum).parse().unwrap_or_default())
        }
    })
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
    let mut object = json!({"key": bytes_to_json(key)});
    match result {
        OpResult::Read(read) => {
            object["value"] = read.value.as_ref().map_or(Value::Null, |value| bytes_to_json(value));
        }
        OpResult::Discarded => object["discarded"] = json!(true),
        OpResult::Written(_) => object["written"] = json!(true),
        OpResult::Deleted(existed) => object["deleted"] = json!(existed),
        OpResult::DeadlineSet(existed) => object["deadline_set"] = json!(existed),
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
        Some(GlobalTxnStatus::Forgotten) | None => ("unknown", Exit::Unknown),
    };
    let printed = output::print_result(
        format,
        &json!({"transaction": handle.to_string(), "status": label}),
        label,
        label,
    );
    if exit == Exit::Ok { printed } else { Err(CliError::silent(exit)) }
}

/// The most written keys, and the most read keys, that are printed for a prepared transaction.
const MAX_PRINTED_KEYS: usize = 32;

/// Prints the prepared transactions of each group that answers.
async fn print_pending(client: &Client, format: Format) -> Result<(), CliError> {
    let gids: BTreeSet<_> = client.shardkv().serving_groups().await?.into_iter().collect();
    // Start all queries before waiting for the first.
    let mut queries = Vec::new();
    for gid in gids {
        let client = client.clone();
        let request = ShardRequest::GroupQuery(gid, Query::PreparedTxns);
        queries.push((gid, tokio::spawn(async move { client.request(request).await })));
    }

    let mut rows = Vec::new();
    let mut silent = Vec::new();
    for (gid, query) in queries {
        let reply = query.await.expect("a query does not panic");
        let Ok(ShardReply::QueryResult(QueryResult::PreparedTxns(prepared))) = reply else {
            silent.push(gid.to_string());
            continue;
        };
        for txn in prepared {
            let handle =
                txn2pc::TxnHandle { id: txn.id, participants: txn.participants }.to_string();
            let cells = |keys: &[Bytes]| -> Vec<_> {
                keys.iter().take(MAX_PRINTED_KEYS).map(|key| output::escape_cell(key)).collect()
            };
            let writes = cells(&txn.writes);
            let reads = cells(&txn.reads);
            let blocked: Vec<_> = txn.waiters.iter().map(ToString::to_string).collect();
            let object = json!({
                "transaction": handle,
                "group": gid.0,
                "writes": writes,
                "reads": reads,
                "blocks": blocked,
            });
            output::print_if_json(format, &object)?;
            rows.push(row![handle, gid.0, writes.join(" "), reads.join(" "), blocked.join(" ")]);
        }
    }

    let columns = ["TRANSACTION", "GROUP", "WRITES", "READS", "BLOCKS"];
    let printed = output::print_table(format, &columns, &rows);
    if silent.is_empty() {
        return printed;
    }
    let message =
        format!("the list is incomplete: {} did not answer; see synod status", silent.join(", "));
    Err(CliError::new(Exit::Environment, message))
}

/// A parsed transaction script.
#[derive(Default)]
struct Script {
    compares: Vec<(Bytes, Compare)>,
    /// The operations to run if all conditions hold.
    then_ops: Vec<(Bytes, Op)>,
    /// The operations to run if a condition fails. With `None`, the transaction aborts instead.
    else_ops: Option<Vec<(Bytes, Op)>>,
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn parse_number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is not an integer in the allowed range"))
}

impl Script {
    /// Parses texts with one step per line. Fails at the first invalid line.
    fn parse(texts: &[String]) -> Result<Self, CliError> {
        // Each text is split by itself, so that an open quote does not take the next argument in.
        let mut lines = Vec::new();
        for text in texts {
            lines.extend(split_commands(text).map_err(CliError::usage)?);
        }

        let mut script = Self::default();
        for mut line in lines {
            lower_keywords(&mut line);
            let words: Vec<&str> = line.iter().map(String::as_str).collect();
            script
                .add_line(&words)
                .map_err(|error| CliError::usage(format!("`{}`: {error}", line.join(" "))))?;
        }
        if script.compares.is_empty() && script.then_ops.is_empty() {
            return Err(CliError::usage("a transaction needs a step: see synod help txn run"));
        }
        Ok(script)
    }

    fn add_line(&mut self, words: &[&str]) -> Result<(), String> {
        match words {
            ["if", condition @ ..] if self.then_ops.is_empty() && self.else_ops.is_none() => {
                self.compares.push(parse_compare(condition)?);
            }
            ["if", ..] => {
                return Err("conditions must come before all other steps".into());
            }
            ["then"] if self.then_ops.is_empty() && self.else_ops.is_none() => {}
            ["else"] if self.else_ops.is_none() && !self.compares.is_empty() => {
                self.else_ops = Some(Vec::new());
            }
            ["then" | "else"] => {
                return Err("out of order: expected if, then, else".into());
            }
            step => {
                let step = parse_op(step)?;
                match &mut self.else_ops {
                    Some(else_ops) => else_ops.push(step),
                    None => self.then_ops.push(step),
                }
            }
        }
        Ok(())
    }
}

/// Puts the keywords of a step into small letters, and leaves its key and its value as they are.
fn lower_keywords(words: &mut [String]) {
    words[0].make_ascii_lowercase();
    if let [step, _key, keyword, ..] = words
        && (step == "if" || (step == "expire" && keyword.eq_ignore_ascii_case("never")))
    {
        keyword.make_ascii_lowercase();
    }
}

fn parse_compare(words: &[&str]) -> Result<(Bytes, Compare), String> {
    let (key, compare) = match words {
        [key, "is", value] => (key, Compare::Value(bytes(value))),
        [key, "exists"] => (key, Compare::Exists),
        [key, "absent"] => (key, Compare::Absent),
        [key, "version", version] => {
            (key, Compare::Version(datastore::Version(parse_number(version)?)))
        }
        _ => return Err("not a condition: see synod help txn run".into()),
    };
    Ok((bytes(key), compare))
}

fn parse_op(words: &[&str]) -> Result<(Bytes, Op), String> {
    let add = |delta: &str, min: i64, max: i64| -> Result<Op, String> {
        Ok(Op::Add { delta: parse_number(delta)?, min, max })
    };
    let (key, op) = match words {
        ["get", key] => (key, Op::Get),
        ["put", key, value] => (key, Op::Put(bytes(value))),
        ["append", key, suffix] => (key, Op::Append(bytes(suffix))),
        ["delete", key] => (key, Op::Delete),
        ["add", key, delta] => (key, add(delta, i64::MIN, i64::MAX)?),
        ["add", key, delta, min] => (key, add(delta, parse_number(min)?, i64::MAX)?),
        ["add", key, delta, min, max] => (key, add(delta, parse_number(min)?, parse_number(max)?)?),
        ["expire", key, "never"] => (key, Op::Expire(Expiry::Never)),
        ["expire", key, ttl] => (key, Op::Expire(Expiry::In(parse_ttl(ttl)?))),
        ["token", key, token] => (key, Op::Token(Token(parse_number(token)?))),
        _ => return Err("not a step: quote each one, as in 'put a 1' 'get b'".into()),
    };
    Ok((bytes(key), op))
}

const RUN_HELP: &str = "\
Examples:
  synod txn run 'add account/ada -5 0' 'add account/bob 5'
  synod txn run 'if lock absent' 'put lock mine' 'get queue'
  synod txn run --file move.txn -o json
  synod txn run <<END
  if greeting is hello
  then
    put greeting \"good morning\"
  else
    get greeting
  END

Steps: get KEY, put KEY VALUE, append KEY VALUE, delete KEY, add KEY NUMBER [MIN [MAX]],
expire KEY DURATION or expire KEY never (after the key's put, which removes a deadline),
token KEY TOKEN (store a fencing token; abort if the key holds a larger one).

Conditions: if KEY is VALUE, if KEY version NUMBER, if KEY exists, if KEY absent.

Words and quotes are those of `synod help shell`.

The keys may be in different shards. If a condition fails and there is no else branch, the
command exits with 4 (not applied).";

const STATUS_HELP: &str = "\
Example:
  synod txn status 17-5c0e93d1a47b2f68.4@3,77

Exits with 0 if the transaction committed, 4 if it aborted, and 5 if it is pending or unknown.
Unknown means that no shard stores its status: it was never prepared, or the status was discarded
after it committed or aborted. If a server that is needed does not answer, the command says so
and also exits with 5.";

const RESOLVE_HELP: &str = "\
Example:
  synod txn resolve 17-5c0e93d1a47b2f68.4@3,77

The exit codes are those of synod txn status. The store resolves a transaction automatically
when it blocks another request. A handle that no shard knows is aborted too, because its requests
may still arrive: copy the handle exactly. A handle of another store stays unknown. That includes
the store whose backup was restored here: read the keys to see whether it was applied.";

const PENDING_HELP: &str = "\
Example:
  synod txn pending -o json

Most transactions are prepared for a few milliseconds. If a group does not answer, the command
lists the transactions of the others and exits with 6.";
