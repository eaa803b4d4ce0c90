//! `synod expire`, `synod ttl` and the flag `--ttl`: keys that the store deletes at a deadline.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use datastore::{Expiry, KeyRange};
use serde_json::json;

use crate::{
    entries::{describe_remaining, entry_to_json, not_found, raw_bytes, seconds_until},
    error::CliError,
    features::Feature,
    flags::{Format, parse_duration},
    output,
    store::Client,
};

/// The flag `--ttl` of a write.
#[derive(Args, Clone, Debug)]
pub(crate) struct TtlFlag {
    /// Delete the key after this time. Without this flag, the key does not expire.
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    pub(crate) ttl: Option<Duration>,
}

/// The flags of `synod expire`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ExpireFlags {
    /// Change the deadline of this key.
    #[arg(value_parser = raw_bytes())]
    key: Bytes,
    /// Delete the key after this time, such as 30s.
    #[arg(value_name = "DURATION", value_parser = parse_ttl, required_unless_present = "never")]
    ttl: Option<Duration>,
    /// Remove the deadline instead.
    #[arg(long, conflicts_with = "ttl")]
    never: bool,
}

/// Parses a time to live. Zero is refused, because other stores take it to mean *never*.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, &'static str> {
    match parse_duration(text)? {
        Duration::ZERO => Err("a time to live of 0 would delete the key: give a longer one"),
        _ if text.contains('M') => Err("M would be months: write m for minutes, or months"),
        ttl => Ok(ttl),
    }
}

pub(crate) async fn expire(
    client: &mut Client,
    ExpireFlags { key, ttl, .. }: ExpireFlags,
    format: Format,
) -> Result<(), CliError> {
    let store = client.require(Feature::Expiry).await?;
    if !store.expire(key.clone(), ttl.map_or(Expiry::Never, Expiry::In)).await? {
        return Err(not_found(&[key]));
    }

    let table = match ttl {
        Some(ttl) => format!("ok, expires in {}", humantime::format_duration(ttl)),
        None => "ok, does not expire".to_owned(),
    };
    let mut object = entry_to_json(&key, None, None);
    object["expires"] = ttl.is_some().into();
    output::print_result(format, &object, "", &table)
}

pub(crate) async fn ttl(client: &mut Client, key: Bytes, format: Format) -> Result<(), CliError> {
    let store = client.require(Feature::Expiry).await?.clone();
    let Some(entry) = client.first_entry(KeyRange::single(key.clone())).await? else {
        return Err(not_found(&[key]));
    };
    let seconds = match entry.deadline {
        Some(deadline) => Some(seconds_until(deadline, store.txn2pc().time(&key).await?)),
        None => None,
    };

    let mut object = entry_to_json(&key, None, Some(entry.version));
    object["expires_at"] = json!(entry.deadline.map(output::format_time));
    object["seconds"] = json!(seconds);
    let plain = seconds.map_or("never".to_owned(), |seconds| seconds.to_string());
    output::print_result(format, &object, &plain, &describe_remaining(seconds))
}

pub(crate) const EXPIRE_HELP: &str = "\
Examples:
  synod expire service/web-1 30s       set or renew the deadline
  synod expire service/web-1 --never   remove it

The key keeps its value and gets a new version. Exits with 3 if it does not exist, or has expired.";

pub(crate) const TTL_HELP: &str = "\
Examples:
  synod ttl service/web-1
  synod ttl service/web-1 -o json      with the deadline

Plain output is the number of seconds by the time of the key's group, rounded up, or `never`. Exits
with 3 if the key does not exist.";
