//! Replies, and their encoding in RESP2 and RESP3.
//!
//! The crate `redis-protocol` 6.0 would append a zero byte to `:999999999999999`, and lacks `*-1`.

use std::fmt::{Display, Write};

use bytes::{Bytes, BytesMut};

use crate::budget::Busy;

/// The maximum size of one reply, in bytes.
pub(super) const MAX_REPLY_BYTES: usize = 8 << 20;
/// The bytes that are counted for each argument or reply, besides its content.
pub(super) const ITEM_OVERHEAD: usize = 32;

/// The version of the protocol that a connection speaks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Resp {
    #[default]
    V2 = 2,
    V3 = 3,
}

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Status(Bytes),
    /// A code such as `ERR`, and a message.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Nil,
    /// The reply of `EXEC` if a watched key has changed.
    NilArray,
    Array(Vec<Self>),
    /// An array in RESP2.
    Set(Vec<Self>),
    /// An array of names and values in RESP2.
    Map(Vec<(&'static str, Self)>),
    /// Lines for a person to read.
    Text(String),
}

/// Returns an error with the code `ERR`.
pub(super) fn err(message: impl Display) -> Reply {
    Reply::Error(format!("ERR {message}"))
}

pub(super) fn syntax_error() -> Reply {
    err("syntax error")
}

impl Reply {
    pub(super) const OK: Self = Self::status("OK");

    pub(super) const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    pub(super) fn bulk(value: impl Into<Bytes>) -> Self {
        Self::Bulk(value.into())
    }

    pub(super) fn count(count: usize) -> Self {
        Self::Integer(count as i64)
    }

    /// Returns 1 or 0. Commands reply with these integers for yes and no.
    pub(super) fn flag(is_set: bool) -> Self {
        Self::Integer(is_set.into())
    }

    /// Returns about the size of the encoded reply, in bytes.
    pub(super) fn size(&self) -> usize {
        let content_bytes = match self {
            Self::Status(bytes) | Self::Bulk(bytes) => bytes.len(),
            Self::Error(text) | Self::Text(text) => text.len(),
            Self::Integer(_) | Self::Nil | Self::NilArray => 0,
            Self::Array(items) | Self::Set(items) => items.iter().map(Self::size).sum(),
            Self::Map(pairs) => pairs.iter().map(|(_, value)| value.size()).sum(),
        };
        ITEM_OVERHEAD + content_bytes
    }

    /// Appends the reply to `output`.
    pub(super) fn encode(&self, resp: Resp, output: &mut BytesMut) {
        match (self, resp) {
            (Self::Status(text), _) => line(output, '+', one_line(&String::from_utf8_lossy(text))),
            (Self::Error(text), _) => line(output, '-', one_line(text)),
            (Self::Integer(number), _) => line(output, ':', number),
            (Self::Bulk(bytes), _) => string(output, '$', bytes),
            (Self::Text(text), Resp::V2) => string(output, '$', text.as_bytes()),
            (Self::Text(text), Resp::V3) => string(output, '=', format!("txt:{text}").as_bytes()),
            (Self::Nil, Resp::V2) => line(output, '$', -1),
            (Self::NilArray, Resp::V2) => line(output, '*', -1),
            (Self::Nil | Self::NilArray, Resp::V3) => line(output, '_', ""),
            (Self::Array(items) | Self::Set(items), _) => {
                let is_set = matches!((self, resp), (Self::Set(_), Resp::V3));
                line(output, if is_set { '~' } else { '*' }, items.len());
                for item in items {
                    item.encode(resp, output);
                }
            }
            (Self::Map(pairs), _) => {
                match resp {
                    Resp::V2 => line(output, '*', 2 * pairs.len()),
                    Resp::V3 => line(output, '%', pairs.len()),
                }
                for (name, value) in pairs {
                    string(output, '$', name.as_bytes());
                    value.encode(resp, output);
                }
            }
        }
    }
}

/// Appends a line. In RESP, its first character tells the `kind` of the value.
fn line(output: &mut BytesMut, kind: char, content: impl Display) {
    write!(output, "{kind}{content}\r\n").expect("the buffer grows as needed");
}

/// Appends a line with the length of `bytes`, and then the bytes, which may contain line breaks.
fn string(output: &mut BytesMut, kind: char, bytes: &[u8]) {
    line(output, kind, bytes.len());
    output.reserve(bytes.len() + 2);
    output.extend_from_slice(bytes);
    output.extend_from_slice(b"\r\n");
}

impl From<Busy> for Reply {
    fn from(busy: Busy) -> Self {
        Self::Error(format!("TRYAGAIN {busy}"))
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Nil, Self::Bulk)
    }
}

/// Replaces line breaks, with which a client's text in a status or an error could forge a reply.
fn one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}
