//! What clients asked, when, and what they heard: the only evidence a checker accepts.

use std::fmt;

/// A key or a value: any bytes at all.
pub type ByteString = Vec<u8>;

/// One request of one client, finished or abandoned.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    /// Names this operation within its history. A client numbers its own upwards.
    pub id: u64,
    /// Who asked. A client has one request open at a time; one that gave up on an unknown outcome
    /// goes on under a new number.
    pub client: u64,
    /// When the request left, in nanoseconds of one monotonic clock.
    pub call_time: u64,
    /// When the answer arrived; `None` if none did.
    pub return_time: Option<u64>,
    /// What was asked.
    pub action: Action,
    /// What was heard.
    pub outcome: Outcome,
    /// The version of the key that an answer named.
    pub version: Option<u64>,
}

/// What was asked.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The value, please.
    Get {
        /// Of this key.
        key: ByteString,
    },
    /// Make the value this one.
    Put {
        /// Of this key.
        key: ByteString,
        /// The new value.
        value: ByteString,
    },
    /// Add to the end; a missing key counts as empty.
    Append {
        /// To this key.
        key: ByteString,
        /// What is added.
        value: ByteString,
    },
    /// Make the key missing.
    Delete {
        /// This key.
        key: ByteString,
    },
    /// Make the value this one if it still is what I believe.
    Cas {
        /// Of this key.
        key: ByteString,
        /// What I believe; `None`: that the key is missing.
        expect: Option<ByteString>,
        /// The new value.
        value: ByteString,
    },
    /// Several steps at once. Kept as recorded; not checked here.
    Txn {
        /// The steps in order.
        steps: Vec<TxnStep>,
    },
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnStep {
    /// What it does.
    pub kind: StepKind,
    /// To which key.
    pub key: ByteString,
    /// With what, or what it saw, exactly as recorded.
    pub value: serde_json::Value,
}

/// What a step of a transaction does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepKind {
    /// Sees the value.
    Read,
    /// Adds to the end.
    Append,
    /// Replaces the value.
    Write,
    /// Adds a number to a decimal string.
    Add,
    /// Demands that something holds.
    Condition,
}

impl StepKind {
    /// Whether the step may change its key.
    #[must_use]
    pub fn is_write(self) -> bool {
        match self {
            Self::Read | Self::Condition => false,
            Self::Append | Self::Write | Self::Add => true,
        }
    }
}

/// What was heard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It happened, and this is the answer.
    Ok(OpResult),
    /// It certainly had no effect and never will.
    Fail,
    /// It may have happened, may still happen, or never.
    Unknown,
}

/// The answer to an operation that happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// To everything that only changes something.
    Done,
    /// To a get: the value, or that the key is missing.
    Value(Option<ByteString>),
    /// To a compare-and-swap: whether it swapped.
    Swapped(bool),
}

impl Operation {
    /// A request that has just left: its outcome is unknown until somebody hears more.
    #[must_use]
    pub fn invoked(id: u64, client: u64, call_time: u64, action: Action) -> Self {
        Self {
            id,
            client,
            call_time,
            return_time: None,
            action,
            outcome: Outcome::Unknown,
            version: None,
        }
    }

    /// The same request, answered at `return_time`.
    #[must_use]
    pub fn completed(self, return_time: u64, result: OpResult) -> Self {
        Self { return_time: Some(return_time), outcome: Outcome::Ok(result), ..self }
    }

    /// The same request, refused at `return_time`: it certainly had no effect.
    #[must_use]
    pub fn failed(self, return_time: u64) -> Self {
        Self { return_time: Some(return_time), outcome: Outcome::Fail, ..self }
    }

    /// The same answer, naming the key's version.
    #[must_use]
    pub fn with_version(self, version: u64) -> Self {
        Self { version: Some(version), ..self }
    }

    /// The one key it touches; `None` for a transaction.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        match &self.action {
            Action::Get { key }
            | Action::Put { key, .. }
            | Action::Append { key, .. }
            | Action::Delete { key }
            | Action::Cas { key, .. } => Some(key),
            Action::Txn { .. } => None,
        }
    }
}

/// Bytes of a key or value that a line of narration has room for.
const MAX_QUOTED_BYTES: usize = 48;

/// How a key or value looks in a sentence: quoted, escaped, cut in the middle if it is long.
pub(crate) fn quote(bytes: &[u8]) -> String {
    if bytes.len() <= MAX_QUOTED_BYTES {
        return format!("\"{}\"", bytes.escape_ascii());
    }
    let (head, tail) =
        (&bytes[..MAX_QUOTED_BYTES / 2], &bytes[bytes.len() - MAX_QUOTED_BYTES / 2..]);
    format!("\"{}…{}\" ({} bytes)", head.escape_ascii(), tail.escape_ascii(), bytes.len())
}

/// The same for what may be missing.
pub(crate) fn quote_optional(bytes: Option<&ByteString>) -> String {
    bytes.map_or_else(|| "nothing".into(), |bytes| quote(bytes))
}

impl Operation {
    /// What was asked and heard, without who and when.
    pub(crate) fn summary(&self) -> String {
        Summary(self).to_string()
    }
}

struct Summary<'a>(&'a Operation);

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.action {
            Action::Get { .. } => write!(f, "get")?,
            Action::Put { value, .. } => write!(f, "put {}", quote(value))?,
            Action::Append { value, .. } => write!(f, "append {}", quote(value))?,
            Action::Delete { .. } => write!(f, "delete")?,
            Action::Cas { expect, value, .. } => {
                write!(f, "cas {} to {}", quote_optional(expect.as_ref()), quote(value))?;
            }
            Action::Txn { steps } => write!(f, "transaction of {} steps", steps.len())?,
        }
        match &self.0.outcome {
            Outcome::Ok(OpResult::Done) => write!(f, " -> done")?,
            Outcome::Ok(OpResult::Value(observed)) => {
                write!(f, " -> {}", quote_optional(observed.as_ref()))?;
            }
            Outcome::Ok(OpResult::Swapped(true)) => write!(f, " -> swapped")?,
            Outcome::Ok(OpResult::Swapped(false)) => write!(f, " -> not swapped")?,
            Outcome::Fail => write!(f, " -> refused")?,
            Outcome::Unknown => write!(f, " -> unknown")?,
        }
        match self.0.version {
            Some(version) => write!(f, " at version {version}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} client {} {}", self.id, self.client, Summary(self))?;
        match self.return_time {
            Some(return_time) => write!(f, "  [{} .. {} ns]", self.call_time, return_time),
            None => write!(f, "  [{} ns ..]", self.call_time),
        }
    }
}
