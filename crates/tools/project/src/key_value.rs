//! What the clients of a key/value store ask for.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{
    Request,
    processes::{Command, Commands},
};

/// The shell's commands for a key/value store.
pub(crate) const COMMANDS: Commands<Operation> = Commands {
    help: "\
get KEY            reads a value
put KEY VALUE      sets a value
append KEY VALUE   adds to a value",
    at_start: &[],
    parse: |words| Operation::parse(words).map(Command::Execute),
    show: |operation, result| match (operation, result) {
        (Operation::Get { .. }, Some(value)) => format!("{value:?}"),
        (Operation::Get { .. }, None) => "no value".to_owned(),
        _ => "ok".to_owned(),
    },
};

/// An operation on one key. At first, no key has a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Returns the key's value, or `None` if it has none.
    Get {
        /// The key to read.
        key: String,
    },
    /// Sets the key's value, and returns `None`.
    Put {
        /// The key to write.
        key: String,
        /// The new value.
        value: String,
    },
    /// Adds to the end of the key's value, and returns `None`. A key without a value counts as empty.
    Append {
        /// The key to write.
        key: String,
        /// The text to add.
        value: String,
    },
}

impl Request for Operation {
    type Reply = Option<String>;
}

impl Operation {
    /// Reads the words of a command, such as `append k v`.
    pub(crate) fn parse(words: &[&str]) -> Option<Self> {
        match *words {
            ["get", key] => Some(Self::Get { key: key.into() }),
            ["put", key, value] => Some(Self::Put { key: key.into(), value: value.into() }),
            ["append", key, value] => Some(Self::Append { key: key.into(), value: value.into() }),
            _ => None,
        }
    }

    /// Returns the key that the operation reads or writes.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Get { key } | Self::Put { key, .. } | Self::Append { key, .. } => key,
        }
    }

    /// Returns the text that the operation writes, or `None` for a get.
    #[must_use]
    pub fn written(&self) -> Option<&str> {
        match self {
            Self::Get { .. } => None,
            Self::Put { value, .. } | Self::Append { value, .. } => Some(value),
        }
    }
}

/// Shows the operation as one types it in the shell, such as `append k v`.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get { key } => write!(f, "get {key}"),
            Self::Put { key, value } => write!(f, "put {key} {value}"),
            Self::Append { key, value } => write!(f, "append {key} {value}"),
        }
    }
}
