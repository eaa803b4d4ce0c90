//! The operations of a history: each client request with its timing and outcome.

use std::fmt;

/// A key or value.
pub type ByteString = Vec<u8>;

/// One request of one client, finished or abandoned.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    /// Unique id within the history. Each client's ids must increase.
    pub id: u64,
    /// Client id. A client has one pending request at a time, and takes a new id after an unknown
    /// outcome.
    pub client: u64,
    /// Time at which the request was sent, in nanoseconds on a monotonic clock shared by all
    /// clients.
    pub call_time: u64,
    /// Time at which the reply arrived, if it did.
    pub return_time: Option<u64>,
    /// The request.
    pub action: Invocation,
    /// The outcome that the client observed.
    pub outcome: Completion,
    /// The key's version, if the reply included it.
    pub version: Option<u64>,
}

/// A client's request to the store.
#[derive(Clone, Debug, PartialEq)]
pub enum Invocation {
    /// Reads a value.
    Get {
        /// Key to read.
        key: ByteString,
    },
    /// Sets a value.
    Put {
        /// Key to write.
        key: ByteString,
        /// The new value.
        value: ByteString,
    },
    /// Appends to a value. A missing key counts as empty.
    Append {
        /// Key to append to.
        key: ByteString,
        /// Bytes to append.
        value: ByteString,
    },
    /// Removes a key.
    Delete {
        /// Key to remove.
        key: ByteString,
    },
    /// Compare-and-swap: sets a value if the current one equals `expect`.
    Cas {
        /// Key to write.
        key: ByteString,
        /// Expected value, or `None` to expect a missing key.
        expect: Option<ByteString>,
        /// The new value.
        value: ByteString,
    },
    /// Executes several steps atomically. Only [`check_serializable`](crate::check_serializable)
    /// checks these.
    Txn {
        /// The steps in order.
        steps: Vec<TxnStep>,
    },
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnStep {
    /// Type of the step.
    pub kind: StepKind,
    /// Key that the step accesses.
    pub key: ByteString,
    /// The step's argument, or the result of a read.
    pub value: serde_json::Value,
}

/// The type of a transaction step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepKind {
    /// Reads the value.
    Read,
    /// Appends to the value.
    Append,
    /// Replaces the value.
    Write,
    /// Adds a number to a decimal string.
    Add,
    /// Requires a condition to hold.
    Condition,
}

impl StepKind {
    /// Returns whether the step may modify its key.
    #[must_use]
    pub fn is_write(self) -> bool {
        match self {
            Self::Read | Self::Condition => false,
            Self::Append | Self::Write | Self::Add => true,
        }
    }
}

/// The outcome of an operation, as observed by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Completion {
    /// The operation took effect and returned this result.
    Ok(ReturnValue),
    /// The operation had no effect and never will.
    Fail,
    /// The operation may take effect at any time after its call, or never.
    Unknown,
}

/// The result of a successful operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReturnValue {
    /// A put, append, delete or transaction completed.
    Done,
    /// A get returned this value, or `None` for a missing key.
    Value(Option<ByteString>),
    /// A compare-and-swap completed; `true` if it swapped.
    Swapped(bool),
}

impl Operation {
    /// Creates a pending operation, whose outcome is unknown.
    #[must_use]
    pub fn invoked(id: u64, client: u64, call_time: u64, action: Invocation) -> Self {
        Self {
            id,
            client,
            call_time,
            return_time: None,
            action,
            outcome: Completion::Unknown,
            version: None,
        }
    }

    /// Marks the operation as successful at `return_time`.
    #[must_use]
    pub fn completed(self, return_time: u64, result: ReturnValue) -> Self {
        Self { return_time: Some(return_time), outcome: Completion::Ok(result), ..self }
    }

    /// Marks the operation as having failed, without effect, at `return_time`.
    #[must_use]
    pub fn failed(self, return_time: u64) -> Self {
        Self { return_time: Some(return_time), outcome: Completion::Fail, ..self }
    }

    /// Sets the key version that the reply included.
    #[must_use]
    pub fn with_version(self, version: u64) -> Self {
        Self { version: Some(version), ..self }
    }

    /// Returns the accessed key, or `None` for a transaction.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        match &self.action {
            Invocation::Get { key }
            | Invocation::Put { key, .. }
            | Invocation::Append { key, .. }
            | Invocation::Delete { key }
            | Invocation::Cas { key, .. } => Some(key),
            Invocation::Txn { .. } => None,
        }
    }
}

/// Maximum number of bytes of a key or value to show in a message.
const MAX_QUOTED_BYTES: usize = 48;

/// Quotes and escapes a key or value, eliding the middle of a long one.
pub(crate) fn quote(bytes: &[u8]) -> String {
    if bytes.len() <= MAX_QUOTED_BYTES {
        return format!("\"{}\"", bytes.escape_ascii());
    }
    let head = &bytes[..MAX_QUOTED_BYTES / 2];
    let tail = &bytes[bytes.len() - MAX_QUOTED_BYTES / 2..];
    format!("\"{}…{}\" ({} bytes)", head.escape_ascii(), tail.escape_ascii(), bytes.len())
}

/// Quotes a value, or returns "nothing" for a missing one.
pub(crate) fn quote_optional(bytes: Option<&ByteString>) -> String {
    bytes.map_or_else(|| "nothing".into(), |bytes| quote(bytes))
}

impl Operation {
    /// Describes the action and outcome, without the client and times.
    pub(crate) fn summary(&self) -> String {
        Summary(self).to_string()
    }
}

struct Summary<'a>(&'a Operation);

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.action {
            Invocation::Get { .. } => write!(f, "get")?,
            Invocation::Put { value, .. } => write!(f, "put {}", quote(value))?,
            Invocation::Append { value, .. } => write!(f, "append {}", quote(value))?,
            Invocation::Delete { .. } => write!(f, "delete")?,
            Invocation::Cas { expect, value, .. } => {
                write!(f, "cas {} to {}", quote_optional(expect.as_ref()), quote(value))?;
            }
            Invocation::Txn { steps } => write!(f, "transaction of {} steps", steps.len())?,
        }

        match &self.0.outcome {
            Completion::Ok(ReturnValue::Done) => write!(f, " -> done")?,
            Completion::Ok(ReturnValue::Value(observed)) => {
                write!(f, " -> {}", quote_optional(observed.as_ref()))?;
            }
            Completion::Ok(ReturnValue::Swapped(true)) => write!(f, " -> swapped")?,
            Completion::Ok(ReturnValue::Swapped(false)) => write!(f, " -> not swapped")?,
            Completion::Fail => write!(f, " -> failed")?,
            Completion::Unknown => write!(f, " -> unknown")?,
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
