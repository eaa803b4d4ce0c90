//! Keys, values and deadlines as the commands take and print them.

use std::{
    os::unix::ffi::OsStringExt,
    time::{Duration, SystemTime},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use datastore::{Entry, Projection, Timestamp, Version};
use serde_json::{Value, json};

use crate::{
    error::{CliError, Exit},
    flags::Format,
    output,
};

/// Parses an argument as bytes, which need not be UTF-8.
pub(crate) fn raw_bytes() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().map(|argument| Bytes::from(argument.into_vec()))
}

pub(crate) fn not_found(keys: &[Bytes]) -> CliError {
    let keys = keys.iter().map(|key| format!("{:?}", output::lossy_text(key)));
    CliError::new(Exit::NotFound, format!("key not found: {}", output::comma_separated(keys)))
}

/// Formats a key and its entry as one line, without the line end.
pub(crate) fn format_entry(
    key: &[u8],
    entry: &Entry,
    projection: Projection,
    format: Format,
) -> Vec<u8> {
    let Entry { value, version, deadline } = entry;
    let value = if projection == Projection::Values { Some(value) } else { None };
    match format {
        Format::Json => stored_entry_to_json(key, entry, projection).to_string().into_bytes(),
        Format::Plain => match value {
            Some(value) => [key, &b"\t"[..], value].concat(),
            None => key.to_vec(),
        },
        Format::Table => {
            let expiry = deadline.map(|deadline| describe_deadline(Some(deadline)));
            describe_entry(key, value.map(|value| ("=", value)), *version, expiry).into_bytes()
        }
    }
}

/// Returns a key with its version, its deadline and, if `projection` asks for it, its value.
pub(crate) fn stored_entry_to_json(key: &[u8], entry: &Entry, projection: Projection) -> Value {
    let value = (projection == Projection::Values).then_some(&entry.value);
    let mut object = entry_to_json(key, value, Some(entry.version));
    if let Some(deadline) = entry.deadline {
        object["expires_at"] = output::format_time(deadline).into();
    }
    object
}

/// Describes an entry for people, as in `key = value  (version 7, expires in 29s)`. `value` comes
/// with the sign before it.
pub(crate) fn describe_entry(
    key: &[u8],
    value: Option<(&str, &Bytes)>,
    version: Version,
    expiry: Option<String>,
) -> String {
    let value = value.map(|(sign, value)| format!(" {sign} {}", output::escape_cell(value)));
    let expiry = expiry.map(|expiry| format!(", {expiry}")).unwrap_or_default();
    let key = output::escape_cell(key);
    let value = value.unwrap_or_default();
    format!("{key}{value}  (version {}{expiry})", version.0)
}

/// Encodes a key or value as a string if it is UTF-8, and otherwise as `{"b64":"..."}`.
pub(crate) fn bytes_to_json(bytes: &[u8]) -> Value {
    match str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "b64": STANDARD.encode(bytes) }),
    }
}

/// Decodes the output of [`bytes_to_json`]. Returns `None` for any other JSON value.
pub(crate) fn bytes_from_json(value: &Value) -> Option<Bytes> {
    let bytes = match value {
        Value::String(text) => text.clone().into_bytes(),
        Value::Object(fields) if fields.len() == 1 => {
            STANDARD.decode(fields.get("b64")?.as_str()?).ok()?
        }
        _ => return None,
    };
    Some(bytes.into())
}

pub(crate) fn entry_to_json(key: &[u8], value: Option<&Bytes>, version: Option<Version>) -> Value {
    let mut object = json!({"key": bytes_to_json(key)});
    if let Some(value) = value {
        object["value"] = bytes_to_json(value);
    }
    if let Some(version) = version {
        // A string, because many JSON parsers round 64-bit integers.
        object["version"] = version.0.to_string().into();
    }
    object
}

/// Returns the whole seconds from `now` until `deadline`, rounded up.
pub(crate) fn seconds_until(deadline: Timestamp, now: Timestamp) -> u64 {
    deadline.0.saturating_sub(now.0).div_ceil(1_000_000)
}

/// Describes a deadline for people, by this machine's clock.
pub(crate) fn describe_deadline(deadline: Option<Timestamp>) -> String {
    describe_remaining(deadline.map(|deadline| seconds_until(deadline, SystemTime::now().into())))
}

/// Describes the seconds that a key has left, as in `expires in 29s`.
pub(crate) fn describe_remaining(seconds: Option<u64>) -> String {
    let Some(seconds) = seconds else { return "does not expire".to_owned() };
    format!("expires in {}", humantime::format_duration(Duration::from_secs(seconds)))
}
