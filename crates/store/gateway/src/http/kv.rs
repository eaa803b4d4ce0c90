//! `/v1/kv`: reads, writes and lists keys. A key's version is its entity tag (RFC 9110, 13.1).

use std::time::Duration;

use axum::{
    Extension, Json,
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    response::{AppendHeaders, IntoResponse, Response},
};
use bytes::Bytes;
use datastore::{
    Entry, Expiry, KeyRange, MAX_KEY, MAX_PAGE_BYTES, MAX_VALUE, Page, Projection, Scan, Version,
};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};
use tokio::time::timeout;
use txn2pc::{AbortReason, Compare, Op, OpResult, ReadResult};

use super::{access::Caller, error::Error, input, json};
use crate::{outages::Outages, users::Role};

/// The default and maximum number of keys in a page.
const MAX_LIMIT: u64 = 1000;
/// How long a listing may look for its first key.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers `GET /v1/kv/KEY` with the value as the body.
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let key = input::path_argument(&uri);
    let [] = input::query(&uri, [])?;
    caller.check(Role::Read, &key)?;

    let _permit = caller.account.store_permit(1, key.len()).await?;
    caller.account.outages().check_reads([&key])?;
    let read = caller.client().await?.transactions().get_many(vec![key.clone()]).await?.pop();
    let Some(ReadResult { value: Some(value), version, deadline }) = read else {
        return Err(Error::new(StatusCode::NOT_FOUND, "the key does not exist"));
    };

    if headers.get(header::IF_MATCH).is_some_and(|tags| !lists_version(tags, version)) {
        return Err(precondition_failed(AbortReason::CompareFailed {
            key,
            version: Some(version),
        }));
    }
    let expiry = AppendHeaders(deadline.map(|deadline| ("synod-expires-at", json::time(deadline))));
    if headers.get(header::IF_NONE_MATCH).is_some_and(|tags| lists_version(tags, version)) {
        return Ok((StatusCode::NOT_MODIFIED, etag(version), expiry, ()).into_response());
    }
    Ok((etag(version), expiry, value).into_response())
}

/// Returns whether a list of entity tags has `version`, or `*`, which stands for any version.
fn lists_version(tags: &HeaderValue, version: Version) -> bool {
    let mut tags = tags.as_bytes().split(|byte| *byte == b',').map(unquote);
    tags.any(|tag| tag == b"*" || input::number(tag) == Some(version.0))
}

/// Answers `PUT /v1/kv/KEY`, whose body is the new value.
pub(super) async fn put(
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Error> {
    let key = input::path_argument(&uri);
    let [ttl] = input::query(&uri, ["ttl"])?;
    caller.check(Role::Write, &key)?;
    check_is_whole_value(&headers)?;
    let expiry = match ttl {
        Some(ttl) => input::ttl(&ttl)?,
        None => Expiry::Never,
    };

    let value = input::body(body, MAX_VALUE, &caller.account).await?;
    let mut ops = vec![Op::Put(value)];
    if expiry != Expiry::Never {
        ops.push(Op::Expire(expiry));
    }

    let [OpResult::Written(version), ..] = write(&caller, &key, &headers, ops).await?[..] else {
        return Err(Error::lost_result());
    };
    Ok((etag(version), Json(json::entry(key, None, Some(version), None))).into_response())
}

/// Fails if the body of a `PUT` is a part of the value or an encoding of it (RFC 9110, 14.5 and 8.4). The
/// store keeps no headers, so a later `GET` would return that body as the value.
fn check_is_whole_value(headers: &HeaderMap) -> Result<(), Error> {
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Error::bad_request(
            "not applied: a PUT replaces the whole value: send all of it, without Content-Range",
        ));
    }
    let encodings = headers.get_all(header::CONTENT_ENCODING);
    if encodings.iter().any(|encoding| !encoding.as_bytes().eq_ignore_ascii_case(b"identity")) {
        let message = "not applied: the body is stored as it is: send it without Content-Encoding";
        return Err(Error::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    Ok(())
}

/// Answers `DELETE /v1/kv/KEY`.
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Json<Value>, Error> {
    let key = input::path_argument(&uri);
    let [] = input::query(&uri, [])?;
    let results = write(&caller, &key, &headers, vec![Op::Delete]).await?;
    let [OpResult::Deleted(existed)] = results[..] else { return Err(Error::lost_result()) };
    Ok(Json(json!({"key": json::Data(key), "deleted": existed})))
}

/// Applies `ops` to `key` if the conditions in `headers` hold.
async fn write(
    caller: &Caller,
    key: &Bytes,
    headers: &HeaderMap,
    ops: Vec<Op>,
) -> Result<Vec<OpResult>, Error> {
    let compares = parse_conditions(headers)?;
    let client = caller.client().await?.transactions().clone();
    let key = key.clone();
    let permit = caller.account.store_permit(0, ops.iter().map(Op::size).sum()).await?;

    // The user may have been restricted while the body arrived.
    caller.check(Role::Write, &key)?;
    caller.account.outages().check_writes([&key])?;

    let is_delete = ops == [Op::Delete];
    let update = async move { client.update(key, compares, ops).await };
    match permit.run(update).await {
        Err(error @ datastore::Error::NoSpace(_)) if is_delete => {
            let hint = datastore::delete_refused_hint("`synod delete --prefix`");
            Err(Error::unavailable(format!("{error}; {hint}")))
        }
        result => result?.map_err(precondition_failed),
    }
}

/// Returns the conditions that `If-Match` and `If-None-Match` put on a write.
fn parse_conditions(headers: &HeaderMap) -> Result<Vec<Compare>, Error> {
    let mut compares = Vec::new();
    for tag in headers.get_all(header::IF_MATCH) {
        compares.push(Compare::Exists);
        if tag != "*" {
            compares.push(Compare::Version(input::version(unquote(tag.as_bytes()))?));
        }
    }
    for tag in headers.get_all(header::IF_NONE_MATCH) {
        if tag != "*" {
            return Err(Error::bad_request("a write takes only `If-None-Match: *`, or If-Match"));
        }
        compares.push(Compare::Absent);
    }
    Ok(compares)
}

fn precondition_failed(reason: AbortReason) -> Error {
    Error::aborted(StatusCode::PRECONDITION_FAILED, reason)
}

fn etag(version: Version) -> [(header::HeaderName, String); 1] {
    [(header::ETAG, format!("\"{}\"", version.0))]
}

/// Removes the quotes of an entity tag. They are optional, because a shell often removes them.
fn unquote(tag: &[u8]) -> &[u8] {
    match tag.trim_ascii() {
        [b'"', inner @ .., b'"'] => inner,
        bare => bare,
    }
}

/// Answers `GET /v1/kv/` with one page of keys, and with the link to the next page if there is one.
pub(super) async fn list(
    Extension(caller): Extension<Caller>,
    uri: Uri,
) -> Result<Response, Error> {
    let [prefix, after, limit, keys_only] =
        input::query(&uri, ["prefix", "after", "limit", "keys_only"])?;
    let prefix = prefix.unwrap_or_default();
    caller.check(Role::Read, &prefix)?;
    let limit = limit.map_or(Some(MAX_LIMIT), |limit| input::number(&limit));
    let Some(limit @ 1..=MAX_LIMIT) = limit else {
        return Err(Error::bad_request(format!("limit is a number from 1 to {MAX_LIMIT}")));
    };
    let is_keys_only = match keys_only.as_deref() {
        None | Some(b"false") => false,
        Some(b"true") => true,
        Some(_) => return Err(Error::bad_request("keys_only is true or false")),
    };

    let scan = Scan {
        range: range_after(prefix.clone(), after),
        limit: limit as usize,
        projection: if is_keys_only { Projection::Keys } else { Projection::Values },
    };
    let _permit = caller.account.store_permit(scan.limit, 0).await?;
    let store = caller.client().await?.store();
    let page = timeout(LIST_TIMEOUT, read_page(store, caller.account.outages(), scan)).await;
    let page = page.map_err(|_| Error::unavailable("the keys stay locked: try again"))??;

    let next = match page.entries.last() {
        Some((last, _)) if page.next.is_some() => {
            let prefix = percent_encode(&prefix, NON_ALPHANUMERIC);
            let after = percent_encode(last, NON_ALPHANUMERIC);
            Some(format!(
                "/v1/kv/?prefix={prefix}&after={after}&limit={limit}&keys_only={is_keys_only}"
            ))
        }
        _ => None,
    };
    let mut entries = Vec::with_capacity(page.entries.len());
    for (key, Entry { value, version, deadline }) in page.entries {
        let value = if is_keys_only { None } else { Some(value) };
        entries.push(json::entry(key, value, Some(version), deadline));
    }
    Ok(json::reply(json!({"entries": entries, "next": next})))
}

/// Returns the range of the keys that begin with `prefix` and, if it is given, come `after` a key.
fn range_after(prefix: Bytes, after: Option<Bytes>) -> KeyRange {
    let mut range = KeyRange::prefix(prefix);
    if let Some(mut after) = after {
        // No key lies between a longer bound and this part of it.
        after.truncate(MAX_KEY);
        let next_key = KeyRange::single(after).end.unwrap_or_default();
        range.start = range.start.max(next_key);
    }
    range
}

/// Reads a page that is empty only at the end of the range, so that its last key can be the cursor.
/// It has one entry, or at most [`MAX_PAGE_BYTES`].
async fn read_page(
    store: &datastore::Client,
    outages: &Outages,
    mut scan: Scan,
) -> Result<Page, Error> {
    let mut page = loop {
        outages.check_page(&scan.range, &store.shards_of_range(&scan.range).await?)?;
        let page = store.scan(scan.clone()).await?;
        match &page.next {
            Some(next) if page.entries.is_empty() => scan.range.start = next.clone(),
            _ => break page,
        }
    };

    let mut bytes = 0;
    let fitting = page.entries.iter().take_while(|(key, entry)| {
        bytes += key.len() + entry.value.len();
        bytes <= MAX_PAGE_BYTES
    });
    let count = fitting.count().max(1);
    if let Some((first_left_out, _)) = page.entries.get(count) {
        page.next = Some(first_left_out.clone());
    }
    page.entries.truncate(count);
    Ok(page)
}
