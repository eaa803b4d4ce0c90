//! What the clients of a key/value store ask for.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Request;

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
