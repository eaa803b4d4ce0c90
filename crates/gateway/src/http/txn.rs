//! `/v1/txn`: runs a minitransaction, and finds the outcome of one that has timed out.

use std::{fmt, marker::PhantomData};

use axum::{
    Extension, Json,
    body::Body,
    http::{Method, Uri},
    response::Response,
};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer,
    de::{self, SeqAccess, Visitor},
};
use serde_json::{Value, json};
use txn2pc::{Compare, GlobalTxnStatus, MAX_OPERATIONS, MiniTransaction, Op, OpResult, TxnHandle};

use super::{
    access::Caller,
    error::Error,
    input,
    json::{Data, entry, reply},
};
use crate::users::Role;

/// The maximum size of a request's body.
const MAX_BODY_BYTES: usize = 2 << 20;
/// The total size of the values in a reply. The store limits only those of each group.
const MAX_READ_BYTES: usize = 2 << 20;
/// The length at which the parser's message is cut, because it can quote the whole body.
const MAX_MESSAGE_CHARS: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `if` and `then`")]
struct Transaction {
    #[serde(default, rename = "if", deserialize_with = "bounded")]
    conditions: Vec<Condition>,
    #[serde(default, rename = "then", deserialize_with = "bounded")]
    steps: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a condition")]
struct Condition {
    key: Data,
    version: Option<String>,
    value: Option<Data>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a step")]
struct Step {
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

impl Condition {
    fn parse(self) -> Result<(Bytes, Compare), Error> {
        let compare = match (self.version, self.value, self.exists) {
            (Some(version), None, None) => Compare::Version(input::version(version.as_bytes())?),
            (None, Some(Data(value)), None) => Compare::Value(value),
            (None, None, Some(true)) => Compare::Exists,
            (None, None, Some(false)) => Compare::Absent,
            _ => return Err(Error::bad_request("a condition has one of version, value, exists")),
        };
        Ok((self.key.0, compare))
    }
}

impl Step {
    fn parse(self) -> Result<(Bytes, Op), Error> {
        let Self { get, put, append, delete, add, expire, value, by, min, max, ttl } = self;
        let malformed = || {
            Error::bad_request(
                "a step is one of get, put with value, append with value, delete, add with by \
                 (and min, max), expire with ttl",
            )
        };
        let names = ["get", "put", "append", "delete", "add", "expire"];
        let keys = names.into_iter().zip([get, put, append, delete, add, expire]);
        let mut given = keys.filter_map(|(name, key)| Some((name, key?.0)));
        let (Some((name, key)), None) = (given.next(), given.next()) else {
            return Err(malformed());
        };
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
        Ok((key, op))
    }
}

/// Deserializes at most [`MAX_OPERATIONS`] items. A body full of `{}` would otherwise take 200 MiB.
fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Vec<T>, D::Error> {
    struct Bounded<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Bounded<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX_OPERATIONS} items")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<T>, A::Error> {
            let mut items = Vec::new();
            while let Some(item) = seq.next_element()? {
                if items.len() == MAX_OPERATIONS {
                    return Err(de::Error::invalid_length(MAX_OPERATIONS + 1, &self));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    input.deserialize_seq(Bounded(PhantomData))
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
        compares: conditions.into_iter().map(Condition::parse).collect::<Result<_, _>>()?,
        ops: steps.into_iter().map(Step::parse).collect::<Result<_, _>>()?,
    })
}

/// Runs a transaction. The content type is ignored, because `curl -d` calls every body a form.
pub(super) async fn run(
    Extension(caller): Extension<Caller>,
    uri: Uri,
    body: Body,
) -> Result<Response, Error> {
    let [] = input::query(&uri, [])?;
    let body = parse(input::body(body, MAX_BODY_BYTES).await?)?;
    for (key, _) in &body.compares {
        caller.check(Role::Read, key)?;
    }
    for (key, op) in &body.ops {
        caller.check(if op.is_read_only() { Role::Read } else { Role::Write }, key)?;
    }
    let keys = Vec::from_iter(body.ops.iter().map(|(key, _)| key.clone()));
    let results = caller.client().await?.transactions().txn(body).await?;
    let mut bytes = 0;
    let results = keys.into_iter().zip(results).map(|(key, result)| {
        let OpResult::Read(read) = &result else { return describe(key, result) };
        bytes += read.value.as_ref().map_or(0, Bytes::len);
        describe(key, if bytes > MAX_READ_BYTES { OpResult::Discarded } else { result })
    });
    Ok(reply(&json!({"committed": true, "results": Value::from_iter(results)})))
}

fn describe(key: Bytes, result: OpResult) -> Value {
    let (name, value) = match result {
        OpResult::Read(read) if read.value.is_some() => {
            let version = (!read.lacks_version()).then_some(read.version);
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
pub(super) async fn outcome(
    Extension(caller): Extension<Caller>,
    method: Method,
    uri: Uri,
) -> Result<Json<Value>, Error> {
    let (handle, []) = (input::path_argument(&uri), input::query(&uri, [])?);
    let handle: TxnHandle = String::from_utf8_lossy(&handle).parse().map_err(Error::bad_request)?;
    let should_resolve = method == Method::POST;
    if should_resolve {
        // A handle can be guessed, and does not tell which keys its transaction has.
        caller.check(Role::Write, b"")?;
    }
    // The caller would take a 503, "not applied", for the outcome.
    let client = caller.client().await.map_err(|_| Error::unknown(&handle))?.transactions();
    let status = match should_resolve {
        true => client.resolve(&handle).await,
        false => client.status(&handle).await,
    };
    let status = match status? {
        Some(GlobalTxnStatus::Committed) => "committed",
        Some(GlobalTxnStatus::Aborted) => "aborted",
        Some(GlobalTxnStatus::Undecided) => "pending",
        Some(GlobalTxnStatus::Forgotten) | None => "unknown",
    };
    Ok(Json(json!({"transaction": handle.to_string(), "status": status})))
}
