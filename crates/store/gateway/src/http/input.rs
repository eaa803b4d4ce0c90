//! Reads the parts of a request. axum's extractors would demand UTF-8, and have no deadline.

use std::{sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody},
    http::{StatusCode, Uri},
};
use bytes::Bytes;
use datastore::{Expiry, Version};
use futures_util::StreamExt;
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use super::error::Error;
use crate::budget::Account;

/// The time within which a body must arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads a body of at most `max_bytes`, and charges `account` for it.
pub(super) async fn body(
    body: Body,
    max_bytes: usize,
    account: &Arc<Account>,
) -> Result<Bytes, Error> {
    let too_large = || {
        let message = format!("not applied: the body may have at most {max_bytes} bytes");
        Error::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    if body.size_hint().lower() > max_bytes as u64 {
        return Err(too_large());
    }

    let read = async {
        // Each chunk is copied: a list of tiny chunks would be much larger than their content.
        let mut chunks = body.into_data_stream();
        let mut all = Vec::new();
        let mut charge = account.charge(0);
        while let Some(chunk) = chunks.next().await {
            let chunk =
                chunk.map_err(|_| Error::bad_request("the body is cut off or malformed"))?;
            if all.len() + chunk.len() > max_bytes {
                return Err(too_large());
            }
            all.extend_from_slice(&chunk);
            charge.set(all.capacity());
            account.pace(chunk.len()).await;
        }
        drop(charge);
        Ok(account.charged(all.into_boxed_slice().into()))
    };

    timeout(BODY_TIMEOUT, read).await.unwrap_or_else(|_| {
        let message = format!("not applied: the body did not arrive within {BODY_TIMEOUT:?}");
        Err(Error::new(StatusCode::REQUEST_TIMEOUT, message))
    })
}

/// Returns the decoded rest of the path after `/v1/ROUTE/`.
pub(super) fn path_argument(uri: &Uri) -> Bytes {
    percent_decode_str(uri.path().splitn(4, '/').nth(3).unwrap_or_default()).collect()
}

/// Returns the query parameters with these `names`. Any other is an error: a misspelled `ttl` would
/// keep a key forever.
pub(super) fn query<const N: usize>(
    uri: &Uri,
    names: [&str; N],
) -> Result<[Option<Bytes>; N], Error> {
    let mut values = [const { None }; N];
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(index) = names.iter().position(|known| *known == name) else {
            let known = if N == 0 { "none".into() } else { names.join(", ") };
            return Err(Error::bad_request(format!("`{name}` is no parameter here; use {known}")));
        };
        let value = percent_decode_str(&value.replace('+', " ")).collect();
        if values[index].replace(value).is_some() {
            return Err(Error::bad_request(format!("give the parameter `{name}` only once")));
        }
    }
    Ok(values)
}

/// Parses a number that consists only of digits.
pub(super) fn number(text: &[u8]) -> Option<u64> {
    let text = str::from_utf8(text).ok()?;
    // `parse` would accept a plus sign.
    if text.starts_with('+') {
        return None;
    }
    text.parse().ok()
}

pub(super) fn version(text: &[u8]) -> Result<Version, Error> {
    let message = "a version is a number in quotes, such as \"7\": take it from an earlier reply";
    number(text).map(Version).ok_or_else(|| Error::bad_request(message))
}

/// Parses a time to live: `never`, or a duration as the command line takes it.
pub(super) fn ttl(text: &[u8]) -> Result<Expiry, Error> {
    if text == b"never" {
        return Ok(Expiry::Never);
    }
    let ttl = str::from_utf8(text).ok().and_then(|text| humantime::parse_duration(text).ok());
    match ttl {
        Some(ttl) if !ttl.is_zero() => Ok(Expiry::In(ttl)),
        _ => Err(Error::bad_request(
            "a ttl is a number above 0 with a unit, such as 500ms, 60s or 1h30m",
        )),
    }
}
