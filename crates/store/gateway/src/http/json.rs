//! Keys, values, versions and deadlines in JSON.
//!
//! The form is that of `synod -o json`, with one difference. If a key or value has a byte below 32
//! other than a tab or a line end, the gateway sends it as base64, while the command prints a
//! string with escapes. Both programs read either form.

use std::fmt;

use axum::{
    http::header,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use datastore::{Timestamp, Version};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};
use serde_json::{Value, json};

/// The last time that RFC 3339 can express: the end of the year 9999.
const MAX_PRINTABLE_TIME: Timestamp = Timestamp(253_402_300_799_999_999);

/// A key or value: a string if it is text, and otherwise `{"b64":"..."}`.
pub(super) struct Data(pub(super) Bytes);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Binary {
    b64: String,
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // JSON needs six bytes for each of these, so 1 MiB of zeros would make a reply of 6 MiB.
        let is_control = |byte: u8| byte < b' ' && !b"\t\n\r".contains(&byte);
        match str::from_utf8(&self.0) {
            Ok(text) if !text.bytes().any(is_control) => serializer.serialize_str(text),
            _ => Binary { b64: STANDARD.encode(&self.0) }.serialize(serializer),
        }
    }
}

// An untagged enum would first copy whatever JSON it finds into a tree of many times the size.
impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DataVisitor)
    }
}

struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or {\"b64\":\"...\"}")
    }

    fn visit_str<E>(self, text: &str) -> Result<Data, E> {
        Ok(Data(Bytes::copy_from_slice(text.as_bytes())))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Data, A::Error> {
        let Binary { b64 } = Binary::deserialize(MapAccessDeserializer::new(map))?;
        let bytes = STANDARD.decode(b64).map_err(|_| de::Error::custom("invalid base64"))?;
        Ok(Data(bytes.into()))
    }
}

/// Returns an object with `key`, and with each of the other fields that is given.
pub(super) fn entry(
    key: Bytes,
    value: Option<Bytes>,
    version: Option<Version>,
    deadline: Option<Timestamp>,
) -> Value {
    let mut object = json!({"key": Data(key)});
    if let Some(value) = value {
        object["value"] = json!(Data(value));
    }
    if let Some(version) = version {
        // A string, because many JSON parsers round 64-bit integers.
        object["version"] = version.0.to_string().into();
    }
    if let Some(deadline) = deadline {
        object["expires_at"] = time(deadline).into();
    }
    object
}

/// Returns a reply that may be large. It is copied, because the buffer in which it has grown can
/// have twice its size, and a client that does not read would hold on to that.
pub(super) fn reply(object: impl fmt::Display) -> Response {
    let body = Bytes::copy_from_slice(object.to_string().as_bytes());
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Formats a time by RFC 3339, in UTC and with microseconds.
pub(super) fn time(time: Timestamp) -> String {
    humantime::format_rfc3339_micros(time.min(MAX_PRINTABLE_TIME).into()).to_string()
}
