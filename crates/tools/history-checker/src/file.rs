//! The history file format: JSON Lines. After an optional header, each line holds a client
//! operation or a [`Mark`], a cluster event such as a crash.

use std::io::{BufRead, Read, Write};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Value, json};
use thiserror::Error;

use crate::history::{
    ByteString, Completion, Invocation, Operation, ReturnValue, StepKind, TxnStep,
};

/// The format version that this crate reads and writes.
pub const FORMAT_VERSION: u64 = 1;

/// Maximum line length in bytes. Ample for 1 MiB values in any encoding.
pub const MAX_LINE_LEN: usize = 64 << 20;

/// An error from reading or writing a history file.
#[derive(Debug, Error)]
pub enum Error {
    /// The underlying reader or writer failed.
    #[error("the history could not be read or written: {0}")]
    Io(#[from] std::io::Error),
    /// A line is malformed.
    #[error("line {line}: {reason}")]
    Line {
        /// Line number, starting at 1.
        line: usize,
        /// Description of the problem.
        reason: String,
    },
}

/// The optional first line, which describes how the history was recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryHeader {
    /// The format version, [`FORMAT_VERSION`].
    pub synod_history: u64,
    /// Version of the recording program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Seed that reproduces the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// Command line of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The commit the program was built from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
}

/// The contents of a history file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The first line, if it is a header.
    pub header: Option<HistoryHeader>,
    /// Client operations, in file order.
    pub operations: Vec<Operation>,
    /// Cluster events, in file order. They do not affect the verdict.
    pub marks: Vec<Mark>,
}

/// A cluster event, such as a crash, that the timeline shows next to the operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Short description, such as `killed replica 2`.
    pub mark: String,
    /// Start time in nanoseconds, on the same clock as the operations.
    pub at: u64,
    /// End time, if the event has a duration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// Category, which selects the color in the timeline.
    #[serde(default)]
    pub kind: MarkKind,
}

/// The category of a [`Mark`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MarkKind {
    /// A server stopped.
    Kill,
    /// A server restarted.
    #[serde(rename = "back")]
    Restart,
    /// A network partition started or healed.
    Cut,
    /// The leader changed.
    Leader,
    /// Any other event.
    #[default]
    Note,
}

/// Reads a history, skipping blank lines.
///
/// # Errors
///
/// [`Error::Line`] for the first malformed line, or [`Error::Io`] if reading fails.
pub fn read(mut input: impl BufRead) -> Result<History, Error> {
    let mut history = History::default();
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        let line_error = |reason: String| Error::Line { line: number, reason };
        if input.by_ref().take(MAX_LINE_LEN as u64 + 1).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if line.len() > MAX_LINE_LEN {
            return Err(line_error(format!("longer than {MAX_LINE_LEN} bytes")));
        }
        if line.trim_ascii().is_empty() {
            continue;
        }

        if number == 1
            && let Some(header) = parse_header(&line).map_err(line_error)?
        {
            history.header = Some(header);
            continue;
        }

        match serde_json::from_slice::<JsonOperation>(&line) {
            Ok(json) => history.operations.push(json.into_operation().map_err(line_error)?),
            Err(error) => match serde_json::from_slice::<Mark>(&line) {
                Ok(mark) => history.marks.push(mark),
                Err(_) => return Err(line_error(error.to_string())),
            },
        }
    }
    Ok(history)
}

/// Parses the first line. Returns `None` if it is not a header.
fn parse_header(line: &[u8]) -> Result<Option<HistoryHeader>, String> {
    let Ok(value) = serde_json::from_slice::<Value>(line) else { return Ok(None) };
    let Some(format) = value.get("synod_history") else { return Ok(None) };
    if format != FORMAT_VERSION {
        return Err(format!("unsupported format {format}, expected {FORMAT_VERSION}"));
    }
    serde_json::from_value(value).map(Some).map_err(|e| e.to_string())
}

/// Writes a history file line by line.
#[derive(Debug)]
pub struct Writer<W> {
    output: W,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes `header` as the first line.
    pub fn new(output: W, header: &HistoryHeader) -> Result<Self, Error> {
        let mut writer = Self { output };
        writer.write_line(&HistoryHeader { synod_history: FORMAT_VERSION, ..header.clone() })?;
        Ok(writer)
    }

    fn write_line(&mut self, value: &impl Serialize) -> Result<(), Error> {
        serde_json::to_writer(&mut self.output, value).map_err(std::io::Error::from)?;
        Ok(self.output.write_all(b"\n")?)
    }

    /// Writes one operation.
    pub fn record(&mut self, operation: &Operation) -> Result<(), Error> {
        self.write_line(&JsonOperation::from_operation(operation))
    }

    /// Writes one mark.
    pub fn mark(&mut self, mark: &Mark) -> Result<(), Error> {
        self.write_line(mark)
    }

    /// Flushes and returns the underlying writer.
    pub fn finish(mut self) -> Result<W, Error> {
        self.output.flush()?;
        Ok(self.output)
    }
}

/// The JSON form of an operation, with the fields of all actions.
#[derive(Serialize, Deserialize)]
struct JsonOperation {
    id: u64,
    client: u64,
    call: u64,
    #[serde(rename = "return", default)]
    return_time: Option<u64>,
    op: JsonAction,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<JsonBytes>,
    #[serde(
        default,
        deserialize_with = "deserialize_present",
        skip_serializing_if = "Option::is_none"
    )]
    expect: Option<Option<JsonBytes>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
    outcome: JsonOutcome,
    #[serde(
        default,
        deserialize_with = "deserialize_present",
        skip_serializing_if = "Option::is_none"
    )]
    result: Option<Option<JsonBytes>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    swapped: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ops: Option<Vec<Value>>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum JsonAction {
    Get,
    Put,
    Append,
    Delete,
    Cas,
    Txn,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum JsonOutcome {
    Ok,
    Fail,
    Unknown,
}

/// Encodes bytes as in a history file: a string if they are UTF-8, otherwise `{"b64":"..."}`.
fn bytes_to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "b64": STANDARD.encode(bytes) }),
    }
}

/// Decodes the output of [`bytes_to_json`]. Returns `None` for any other JSON value.
fn bytes_from_json(value: &Value) -> Option<ByteString> {
    match value {
        Value::String(text) => Some(text.clone().into_bytes()),
        Value::Object(fields) if fields.len() == 1 => {
            STANDARD.decode(fields.get("b64")?.as_str()?).ok()
        }
        _ => None,
    }
}

/// Distinguishes a `null` field, `Some(None)`, from an absent one.
fn deserialize_present<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Option<JsonBytes>>, D::Error> {
    Option::<JsonBytes>::deserialize(deserializer).map(Some)
}

/// Bytes that serialize as in [`bytes_to_json`].
struct JsonBytes(ByteString);

impl Serialize for JsonBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => bytes_to_json(&self.0).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for JsonBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        bytes_from_json(&value)
            .map(Self)
            .ok_or_else(|| de::Error::custom("expected a string or {\"b64\":\"...\"}"))
    }
}

impl JsonOperation {
    fn from_operation(operation: &Operation) -> Self {
        let mut json = Self {
            id: operation.id,
            client: operation.client,
            call: operation.call_time,
            return_time: operation.return_time,
            op: match operation.action {
                Invocation::Get { .. } => JsonAction::Get,
                Invocation::Put { .. } => JsonAction::Put,
                Invocation::Append { .. } => JsonAction::Append,
                Invocation::Delete { .. } => JsonAction::Delete,
                Invocation::Cas { .. } => JsonAction::Cas,
                Invocation::Txn { .. } => JsonAction::Txn,
            },
            key: operation.key().map(|key| JsonBytes(key.to_vec())),
            expect: None,
            value: None,
            outcome: match operation.outcome {
                Completion::Ok(_) => JsonOutcome::Ok,
                Completion::Fail => JsonOutcome::Fail,
                Completion::Unknown => JsonOutcome::Unknown,
            },
            result: None,
            swapped: None,
            version: operation.version,
            ops: None,
        };

        match &operation.action {
            Invocation::Get { .. } | Invocation::Delete { .. } => {}
            Invocation::Put { value, .. } | Invocation::Append { value, .. } => {
                json.value = Some(JsonBytes(value.clone()));
            }
            Invocation::Cas { expect, value, .. } => {
                json.expect = Some(expect.clone().map(JsonBytes));
                json.value = Some(JsonBytes(value.clone()));
            }
            Invocation::Txn { steps } => json.ops = Some(steps.iter().map(step_to_json).collect()),
        }

        match &operation.outcome {
            Completion::Ok(ReturnValue::Value(observed)) => {
                json.result = Some(observed.clone().map(JsonBytes));
            }
            Completion::Ok(ReturnValue::Swapped(swapped)) => json.swapped = Some(*swapped),
            Completion::Ok(ReturnValue::Done) | Completion::Fail | Completion::Unknown => {}
        }
        json
    }

    fn into_operation(self) -> Result<Operation, String> {
        let missing_field = |field: &str| format!("missing field \"{field}\"");
        if self.outcome == JsonOutcome::Ok && self.return_time.is_none() {
            return Err("the outcome \"ok\" requires a \"return\" time".into());
        }
        if self.return_time.is_some_and(|return_time| return_time < self.call) {
            return Err("\"return\" is earlier than \"call\"".into());
        }

        let result = match self.op {
            JsonAction::Get => {
                self.result.map(|observed| ReturnValue::Value(observed.map(|blob| blob.0)))
            }
            JsonAction::Cas => self.swapped.map(ReturnValue::Swapped),
            JsonAction::Put | JsonAction::Append | JsonAction::Delete | JsonAction::Txn => {
                Some(ReturnValue::Done)
            }
        };
        let outcome = match self.outcome {
            JsonOutcome::Ok => {
                let field = if matches!(self.op, JsonAction::Get) { "result" } else { "swapped" };
                Completion::Ok(result.ok_or_else(|| missing_field(field))?)
            }
            JsonOutcome::Fail => Completion::Fail,
            JsonOutcome::Unknown => Completion::Unknown,
        };

        let key = || self.key.map(|blob| blob.0).ok_or_else(|| missing_field("key"));
        let value = || self.value.map(|blob| blob.0).ok_or_else(|| missing_field("value"));
        let action = match self.op {
            JsonAction::Get => Invocation::Get { key: key()? },
            JsonAction::Put => Invocation::Put { key: key()?, value: value()? },
            JsonAction::Append => Invocation::Append { key: key()?, value: value()? },
            JsonAction::Delete => Invocation::Delete { key: key()? },
            JsonAction::Cas => Invocation::Cas {
                key: key()?,
                expect: self.expect.ok_or_else(|| missing_field("expect"))?.map(|blob| blob.0),
                value: value()?,
            },
            JsonAction::Txn => {
                let ops = self.ops.ok_or_else(|| missing_field("ops"))?;
                Invocation::Txn { steps: ops.iter().map(step_from_json).collect::<Result<_, _>>()? }
            }
        };

        let Self { id, client, call: call_time, return_time, version, .. } = self;
        Ok(Operation { id, client, call_time, return_time, action, outcome, version })
    }
}

/// The name of each step kind in the file.
const STEP_KIND_NAMES: [(&str, StepKind); 5] = [
    ("r", StepKind::Read),
    ("append", StepKind::Append),
    ("w", StepKind::Write),
    ("add", StepKind::Add),
    ("cond", StepKind::Condition),
];

fn step_to_json(step: &TxnStep) -> Value {
    let kind_name =
        STEP_KIND_NAMES.iter().find(|(_, kind)| *kind == step.kind).map(|(name, _)| *name);
    json!([kind_name, bytes_to_json(&step.key), step.value])
}

fn step_from_json(value: &Value) -> Result<TxnStep, String> {
    let parts = value.as_array().map(Vec::as_slice);
    let Some([name, key, step_value]) = parts else {
        return Err("a transaction step must be [kind, key, value]".into());
    };
    let kind = STEP_KIND_NAMES.iter().find(|(known, _)| name == known).map(|(_, kind)| *kind);
    let kind = kind.ok_or_else(|| format!("unknown step kind {name}"))?;
    let key = bytes_from_json(key).ok_or("invalid key in a transaction step")?;
    Ok(TxnStep { kind, key, value: step_value.clone() })
}
