//! `/v1/txn`: runs a minitransaction, and finds the outcome of one that has timed out.

use std::time::Duration;

use axum::{
    Extension, Json,
    body::Body,
    http::{Method, Uri},
    response::Response,
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use txn2pc::{Compare, GlobalTxnStatus, MiniTransaction, Op, OpResult, TxnHandle};

use super::{
    access::Caller,
    error::Error,
    input,
    json::{Data, entry, reply},
};
use crate::{budget::KEY_OVERHEAD, users::Role};

/// The maximum size of a request's body.
const MAX_BODY_BYTES: usize = 2 << 20;
/// About the length of the shortest step in a body, in bytes.
const STEP_BYTES: usize = 12;
/// The total size of the values in a reply. The store limits only those of each group.
const MAX_READ_BYTES: usize = 2 << 20;
/// The length at which the parser's message is cut, because it can quote the whole body.
const MAX_MESSAGE_CHARS: usize = 200;
/// How long the working groups get to tell an outcome, if another group of the transaction is down.
const OUTCOME_TIMEOUT_IN_OUTAGE: Duration = Duration::from_millis(200);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `if` and `then`")]
struct Transaction {
    #[serde(default, rename = "if")]
    conditions: Vec<Condition>,
    #[serde(default, rename = "then")]
    steps: Vec<Step>,
}

// Each item is checked as soon as it is read. A body full of `{}` would otherwise take 200 MiB.
#[derive(Deserialize)]
#[serde(try_from = "ConditionFields")]
struct Condition {
    key: Bytes,
    compare: Compare,
}

#[derive(Deserialize)]
#[serde(try_from = "StepFields")]
struct Step {
    key: Bytes,
    op: Op,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a condition")]
struct ConditionFields {
    key: Data,
    version: Option<String>,
    value: Option<Data>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a step")]
struct StepFields {
    get: Option<Data>,
    put: Option<Data>,
    append: Option<Data>,
    delete: Option<Data>,
    add: Option<Data>,
    expire: Option<Data>,
    value: Option<Data>,
    by: Option<i64>,
    min: Option<i64>,
    max: Option<i64>,
    ttl: Option<String>,
}

impl TryFrom<ConditionFields> for Condition {
    type Error = Error;

    fn try_from(fields: ConditionFields) -> Result<Self, Error> {
        let compare = match (fields.version, fields.value, fields.exists) {
            (Some(version), None, None) => Compare::Version(input::version(version.as_bytes())?),
            (None, Some(Data(value)), None) => Compare::Value(value),
            (None, None, Some(true)) => Compare::Exists,
            (None, None, Some(false)) => Compare::Absent,
            _ => return Err(Error::bad_request("a condition has one of version, value, exists")),
        };
        Ok(Self { key: fields.key.0, compare })
    }
}

impl TryFrom<StepFields> for Step {
    type Error = Error;

    fn try_from(fields: StepFields) -> Result<Self, Error> {
        let StepFields { get, put, append, delete, add, expire, value, by, min, max, ttl } = fields;
        let malformed = || {
            Error::bad_request(
                "a step is one of get, put with value, append with value, delete, add with by \
                 (and min, max), expire with ttl",
            )
        };

        // Exactly one field names the operation, and holds its key.
        let names = ["get", "put", "append", "delete", "add", "expire"];
        let keys = names.into_iter().zip([get, put, append, delete, add, expire]);
        let mut given = keys.filter_map(|(name, key)| Some((name, key?.0)));
        let (Some((name, key)), None) = (given.next(), given.next()) else {
            return Err(malformed());
        };

        // Each operation needs its own fields, and allows no others.
        let op = match (name, value, ttl, by, min.or(max)) {
            ("get", None, None, None, None) => Op::Get,
            ("put", Some(Data(value)), None, None, None) => Op::Put(value),
            ("append", Some(Data(tail)), None, None, None) => Op::Append(tail),
            ("delete", None, None, None, None) => Op::Delete,
            ("add", None, None, Some(delta), _) => {
                Op::Add { delta, min: min.unwrap_or(i64::MIN), max: max.unwrap_or(i64::MAX) }
            }
            ("expire", None, Some(ttl), None, None) => Op::Expire(input::ttl(ttl.as_bytes())?),
            _ => return Err(malformed()),
        };
        Ok(Self { key, op })
    }
}

fn parse(body: Bytes) -> Result<MiniTransaction, Error> {
    let Transaction { conditions, steps } = serde_json::from_slice(&body).map_err(|error| {
        let cause = error.to_string();
        Error::bad_request(format!("the body is not a transaction: {cause:.MAX_MESSAGE_CHARS$}"))
    })?;
    if steps.is_empty() {
        return Err(Error::bad_request("a transaction needs a step in `then`"));
    }
    Ok(MiniTransaction {
        compares: conditions.into_iter().map(|Condition { key, compare }| (key, compare)).collect(),
        ops: steps.into_iter().map(|Step { key, op }| (key, op)).collect(),
    })
}

/// Runs a transaction. The content type is ignored, because `curl -d` calls every body a form.
pub(super) async fn run(
    Extension(caller): Extension<Caller>,
    uri: Uri,
    body: Body,
) -> Result<Response, Error> {
    let [] = input::query(&uri, [])?;
    let text = input::body(body, MAX_BODY_BYTES, &caller.account).await?;

    // Parsing multiplies the size, so it needs the permit too.
    let steps = text.len() / STEP_BYTES;
    let permit = caller.account.store_permit(steps, text.len() + steps * KEY_OVERHEAD).await?;
    let body = parse(text)?;

    for (key, _) in &body.compares {
        caller.check(Role::Read, key)?;
    }
    for (key, op) in &body.ops {
        caller.check(if op.is_read_only() { Role::Read } else { Role::Write }, key)?;
    }
    caller.account.outages().check_transaction(&body)?;

    let keys: Vec<_> = body.ops.iter().map(|(key, _)| key.clone()).collect();
    let client = caller.client().await?.transactions().clone();
    let results = permit.run(async move { client.txn(body).await }).await?;

    let results = describe_all(keys, results);
    Ok(reply(format_args!(r#"{{"committed":true,"results":[{results}]}}"#)))
}

/// Returns the results as JSON objects with commas between them. Once the values exceed
/// [`MAX_READ_BYTES`], the reads are reported as discarded.
fn describe_all(keys: Vec<Bytes>, results: Vec<OpResult>) -> String {
    let mut texts = Vec::with_capacity(results.len());
    let mut read_bytes = 0;
    for (key, mut result) in keys.into_iter().zip(results) {
        if let OpResult::Read(read) = &result {
            read_bytes += read.value.as_ref().map_or(0, Bytes::len);
            if read_bytes > MAX_READ_BYTES {
                result = OpResult::Discarded;
            }
        }
        // A tree of all results would have twenty times the size of their text.
        texts.push(describe(key, result).to_string());
    }
    texts.join(",")
}

fn describe(key: Bytes, result: OpResult) -> Value {
    let (name, value) = match result {
        OpResult::Read(read) if read.value.is_some() => {
            let version = if read.lacks_version() { None } else { Some(read.version) };
            return entry(key, read.value, version, read.deadline);
        }
        OpResult::Read(_) => ("value", Value::Null),
        OpResult::Discarded => ("discarded", true.into()),
        OpResult::Written(_) => ("written", true.into()),
        OpResult::Deleted(existed) => ("deleted", existed.into()),
        OpResult::DeadlineSet(existed) => ("deadline_set", existed.into()),
        OpResult::Sum(sum) => ("sum", sum.to_string().into()),
    };
    json!({"key": Data(key), name: value})
}

/// Tells the outcome of a transaction. `POST` first aborts it, unless it has committed.
///
/// An abort is stored only if a shard or this node knows the transaction. Under a made-up id, it would
/// never expire.
pub(super) async fn outcome(
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
) -> Result<Json<Value>, Error> {
    let handle = input::path_argument(&uri);
    let [] = input::query(&uri, [])?;
    let handle: TxnHandle = String::from_utf8_lossy(&handle).parse().map_err(Error::bad_request)?;
    caller.require(Role::Read)?;
    let should_resolve = method == Method::POST;
    if should_resolve {
        // A handle can be guessed, and does not tell which keys its transaction has.
        caller.check(Role::Write, b"")?;
    }

    // The caller would take a 503, "not applied", for the outcome.
    let client = caller.client().await.map_err(|_| Error::unknown(&handle))?;
    let mut client = client.transactions().clone();

    // Everybody who got a 504 asks just while the group is down. They wait only briefly, and
    // without a permit, so that they delay no request for another group.
    let outage = caller.account.outages().check_shards(&handle.participants).err();
    let _permit = if outage.is_some() {
        client = client.with_timeout(OUTCOME_TIMEOUT_IN_OUTAGE);
        None
    } else {
        Some(caller.account.store_permit(0, 0).await.map_err(|_| Error::unknown(&handle))?)
    };

    let status = if should_resolve {
        client.resolve_if_known(&handle).await
    } else {
        client.status(&handle).await
    };
    if let (Err(_), Some(datastore::Error::Unreachable(cause))) = (&status, outage) {
        return Err(Error::unknown_because(&handle, &cause));
    }

    let status = match status? {
        Some(GlobalTxnStatus::Committed) => "committed",
        Some(GlobalTxnStatus::Aborted) => "aborted",
        Some(GlobalTxnStatus::Undecided) => "pending",
        Some(GlobalTxnStatus::Forgotten) | None => "unknown",
    };
    Ok(Json(json!({"transaction": handle.to_string(), "status": status})))
}
