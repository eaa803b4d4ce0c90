//! Replies, and their encoding in RESP2 and RESP3.

use bytes::{Bytes, BytesMut};
use redis_protocol::{resp2, resp3, resp3::types::VerbatimStringFormat};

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
    /// The reply of `EXEC` if a watched key has changed. It is never part of another reply.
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
pub(super) fn err(message: impl std::fmt::Display) -> Reply {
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

    pub(super) fn flag(is_set: bool) -> Self {
        Self::Integer(is_set.into())
    }

    /// Returns about the size of the encoded reply, in bytes.
    pub(super) fn size(&self) -> usize {
        ITEM_OVERHEAD
            + match self {
                Self::Status(bytes) | Self::Bulk(bytes) => bytes.len(),
                Self::Error(text) | Self::Text(text) => text.len(),
                Self::Integer(_) | Self::Nil | Self::NilArray => 0,
                Self::Array(items) | Self::Set(items) => items.iter().map(Self::size).sum(),
                Self::Map(pairs) => pairs.iter().map(|(_, value)| value.size()).sum(),
            }
    }

    /// Appends the reply to `output`.
    pub(super) fn encode(self, resp: Resp, output: &mut BytesMut) {
        let encoded = match resp {
            // The library has only the other nil of RESP2.
            Resp::V2 if self == Self::NilArray => return output.extend_from_slice(b"*-1\r\n"),
            Resp::V2 => resp2::encode::extend_encode(output, &self.into_resp2(), false),
            Resp::V3 => resp3::encode::complete::extend_encode(output, &self.into_resp3(), false),
        };
        encoded.expect("the buffer grows as needed");
    }

    fn into_resp2(self) -> resp2::types::BytesFrame {
        use resp2::types::BytesFrame as Frame;
        match self {
            Self::Status(text) => Frame::SimpleString(text),
            Self::Error(text) => Frame::Error(one_line(&text).into()),
            Self::Integer(number) => Frame::Integer(number),
            Self::Bulk(bytes) => Frame::BulkString(bytes),
            Self::Text(text) => Frame::BulkString(text.into()),
            Self::Nil | Self::NilArray => Frame::Null,
            Self::Array(items) | Self::Set(items) => {
                Frame::Array(items.into_iter().map(Self::into_resp2).collect())
            }
            Self::Map(pairs) => {
                let items = pairs.into_iter().flat_map(|(name, value)| [Self::bulk(name), value]);
                Frame::Array(items.map(Self::into_resp2).collect())
            }
        }
    }

    fn into_resp3(self) -> resp3::types::BytesFrame {
        use resp3::types::BytesFrame as Frame;
        let attributes = None;
        match self {
            Self::Status(data) => Frame::SimpleString { data, attributes },
            Self::Error(text) => Frame::SimpleError { data: one_line(&text).into(), attributes },
            Self::Integer(data) => Frame::Number { data, attributes },
            Self::Bulk(data) => Frame::BlobString { data, attributes },
            Self::Text(text) => {
                let format = VerbatimStringFormat::Text;
                Frame::VerbatimString { data: text.into(), format, attributes }
            }
            Self::Nil | Self::NilArray => Frame::Null,
            Self::Array(items) => {
                Frame::Array { data: items.into_iter().map(Self::into_resp3).collect(), attributes }
            }
            Self::Set(items) => {
                Frame::Set { data: items.into_iter().map(Self::into_resp3).collect(), attributes }
            }
            Self::Map(pairs) => {
                let pair = |(name, value)| (Self::bulk(name).into_resp3(), Self::into_resp3(value));
                Frame::Map { data: pairs.into_iter().map(pair).collect(), attributes }
            }
        }
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Nil, Self::Bulk)
    }
}

/// Replaces line breaks, with which a client's text in a status or an error could forge a reply.
pub(super) fn one_line(text: &str) -> String {
    text.replace(['\r', '\n'], " ")
}
