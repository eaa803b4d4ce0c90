//! The commands that read and write keys, on the command line and in the shell.

use std::{io::Read, path::PathBuf, time::Duration};

use bytes::Bytes;
use clap::{Args, Subcommand};
use datastore::{Entry, Expect, Expiry, Projection, Version};
use serde_json::json;

use crate::{
    commands::{
        expiry::{self, ExpireFlags, TtlFlag},
        scan::{self, ScanFlags},
    },
    entries::{bytes_from_json, bytes_to_json, entry_to_json, format_entry, not_found, raw_bytes},
    error::{CliError, Exit},
    features::Feature,
    flags::{ClientFlags, Format},
    output,
    output_file::{IfExists, OutputFile},
    store::{self, Client, Need, StoreAddr},
};

/// The commands that read and write keys.
#[derive(Subcommand)]
pub(crate) enum KvCommand {
    /// Set a key.
    #[command(visible_alias = "set", after_help = PUT_HELP)]
    Put {
        #[command(flatten)]
        pair: KeyValue,
        #[command(flatten)]
        ttl: TtlFlag,
    },
    /// Append to a key's value.
    #[command(after_help = APPEND_HELP)]
    Append(KeyValue),
    /// Print a key's value.
    #[command(after_help = GET_HELP)]
    Get(GetFlags),
    /// Delete a key, or all keys with a prefix.
    #[command(visible_alias = "del", after_help = DELETE_HELP)]
    Delete {
        /// Delete this key.
        #[arg(value_parser = raw_bytes())]
        key: Bytes,
        /// Delete every key that begins with KEY, and print how many were deleted.
        #[arg(long)]
        prefix: bool,
        /// Read KEY as base64, as `scan -o json` prints a key that is not text.
        #[arg(long)]
        base64: bool,
    },
    /// Set a key if its value or version matches (compare-and-set).
    #[command(after_help = CAS_HELP)]
    Cas {
        #[command(flatten)]
        pair: KeyValue,
        #[command(flatten)]
        condition: CasCondition,
        #[command(flatten)]
        ttl: TtlFlag,
    },
    /// Read several keys atomically.
    #[command(after_help = MGET_HELP)]
    Mget {
        /// Read these keys.
        #[arg(required = true, value_name = "KEY", value_parser = raw_bytes())]
        keys: Vec<Bytes>,
    },
    /// Set several keys atomically.
    #[command(after_help = MSET_HELP)]
    Mset {
        /// Set each KEY to the VALUE that follows it.
        #[arg(required = true, num_args = 2.., value_names = ["KEY", "VALUE"])]
        #[arg(allow_negative_numbers = true, value_parser = raw_bytes())]
        pairs: Vec<Bytes>,
    },
    /// List keys in byte order: all, by prefix or by range.
    #[command(after_help = scan::HELP)]
    Scan(ScanFlags),
    /// Set, renew or remove the time after which a key is deleted.
    #[command(after_help = expiry::EXPIRE_HELP)]
    Expire(ExpireFlags),
    /// Print the time until a key expires.
    #[command(after_help = expiry::TTL_HELP)]
    Ttl {
        /// Read the deadline of this key.
        #[arg(value_parser = raw_bytes())]
        key: Bytes,
    },
}

impl KvCommand {
    /// Returns the command's value if that is `-`, which on the command line means standard input.
    pub(crate) fn dash_value(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::Put { pair, .. } | Self::Append(pair) | Self::Cas { pair, .. }
                if pair.value == "-" =>
            {
                Some(&mut pair.value)
            }
            _ => None,
        }
    }
}

/// The flags of `synod get`.
#[derive(Args, Clone, Debug)]
pub(crate) struct GetFlags {
    /// Read this key.
    #[arg(value_parser = raw_bytes())]
    key: Bytes,
    /// Read KEY as base64, as `scan -o json` prints a key that is not text.
    #[arg(long)]
    base64: bool,
    /// Write the exact value to this file; `-` is standard output.
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

/// A key and a value.
#[derive(Args, Clone, Debug)]
pub(crate) struct KeyValue {
    /// Write to this key.
    #[arg(value_parser = raw_bytes())]
    key: Bytes,
    /// Write this value; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true, value_parser = raw_bytes())]
    value: Bytes,
}

/// The condition of a compare-and-set. Exactly one flag is required.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct CasCondition {
    /// Write only if the key has this value.
    #[arg(long, value_name = "OLD", allow_hyphen_values = true)]
    #[arg(value_parser = raw_bytes())]
    if_value: Option<Bytes>,
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long)]
    if_absent: bool,
}

/// Runs a command from the command line, where the value `-` means standard input.
pub(crate) async fn run(
    mut command: KvCommand,
    flags: &ClientFlags,
    format: Format,
) -> Result<(), CliError> {
    let store_addr = StoreAddr::find(flags, Need::Keys).await?;
    let mut client = store_addr.client(flags.timeout)?;

    if let Some(dash) = command.dash_value() {
        // One byte above the limit is enough for the value to be refused.
        let limit = datastore::MAX_VALUE as u64 + 1;
        let mut value = Vec::new();
        std::io::stdin().take(limit).read_to_end(&mut value)?;
        *dash = value.into();
    }

    let result = execute(command, &mut client, &store_addr, flags.timeout, format).await;
    client.drain().await;
    result
}

/// Executes a command and prints its result. `delete --prefix` opens more clients at `store_addr`.
pub(crate) async fn execute(
    command: KvCommand,
    client: &mut Client,
    store_addr: &StoreAddr,
    timeout: Duration,
    format: Format,
) -> Result<(), CliError> {
    match command {
        KvCommand::Put { pair: KeyValue { key, value }, ttl: TtlFlag { ttl } } => {
            let version = match ttl {
                Some(ttl) => {
                    let store = client.require(Feature::Expiry).await?;
                    Some(store.put_expiring(key.clone(), value, Expiry::In(ttl)).await?)
                }
                None => client.put(key.clone(), value).await?,
            };
            print_written(&key, version, format)
        }
        KvCommand::Append(KeyValue { key, value }) => {
            let version = client.append(key.clone(), value).await?;
            print_written(&key, version, format)
        }
        KvCommand::Get(flags) => get(client, flags, format).await,
        KvCommand::Delete { key, prefix: false, base64 } => {
            if client.delete(decode_key(&key, base64)?).await? {
                output::print_result(format, &json!({"deleted": true}), "", "ok, deleted")
            } else {
                Err(not_found(&[key]))
            }
        }
        // Most likely an unset shell variable.
        KvCommand::Delete { key, .. } if key.is_empty() => {
            Err(CliError::usage("an empty prefix would delete every key: give at least one byte"))
        }
        KvCommand::Delete { key, base64, .. } => {
            let count =
                store::delete_prefix(store_addr, decode_key(&key, base64)?, timeout).await?;
            let table = format!("ok, keys deleted: {count}");
            output::print_result(format, &json!({"count": count}), &count.to_string(), &table)
        }
        KvCommand::Cas { pair, condition, ttl } => cas(client, pair, condition, ttl, format).await,
        KvCommand::Mget { keys } => mget(client, keys, format).await,
        KvCommand::Mset { pairs } => mset(client, &pairs, format).await,
        KvCommand::Scan(flags) => scan::run(client, &flags, format).await,
        KvCommand::Expire(flags) => expiry::expire(client, flags, format).await,
        KvCommand::Ttl { key } => expiry::ttl(client, key, format).await,
    }
}

/// Returns the key that an argument names. Only base64 can express a zero byte.
fn decode_key(argument: &Bytes, is_base64: bool) -> Result<Bytes, CliError> {
    if !is_base64 {
        return Ok(argument.clone());
    }
    let text = output::lossy_text(argument);
    let key = bytes_from_json(&json!({"b64": text}));
    key.ok_or_else(|| CliError::usage(format!("{text:?} is not base64: omit --base64")))
}

fn print_written(key: &[u8], version: Option<Version>, format: Format) -> Result<(), CliError> {
    let plain = version.map(|version| version.0.to_string()).unwrap_or_default();
    let table = if version.is_some() { &format!("ok, version {plain}") } else { "ok" };
    output::print_result(format, &entry_to_json(key, None, version), &plain, table)
}

async fn get(client: &mut Client, flags: GetFlags, format: Format) -> Result<(), CliError> {
    let key = decode_key(&flags.key, flags.base64)?;
    let (value, version) = client.get(key.clone()).await?.ok_or_else(|| not_found(&[flags.key]))?;

    let file = flags.to.map(|path| OutputFile::open(&path, IfExists::Replace)).transpose()?;
    match file {
        Some(file) if file.is_stdout() => output::print_bytes(&value),
        Some(file) => {
            file.write(|output| output.write_all(&value))?;
            output::print_if_json(format, &entry_to_json(&key, None, version))
        }
        None if format == Format::Json => {
            output::print_json(&entry_to_json(&key, Some(&value), version))
        }
        None => output::print_data(&value),
    }
}

async fn cas(
    client: &mut Client,
    KeyValue { key, value }: KeyValue,
    condition: CasCondition,
    TtlFlag { ttl }: TtlFlag,
    format: Format,
) -> Result<(), CliError> {
    let expect = match (condition.if_value, condition.if_version) {
        (Some(value), _) => Expect::Value(value),
        (None, Some(version)) => Expect::Version(Version(version)),
        (None, None) => Expect::Absent,
    };

    let actual = match client.cas(key.clone(), expect, value, ttl).await? {
        Ok(version) => return print_written(&key, Some(version), format),
        Err(Some(version)) => format!("has version {}", version.0),
        Err(None) => "does not exist".to_owned(),
    };
    let key = output::lossy_text(&key);
    let message = format!("not applied: the comparison failed; key {key:?} {actual}");
    Err(CliError::new(Exit::Refused, message))
}

async fn mget(client: &mut Client, keys: Vec<Bytes>, format: Format) -> Result<(), CliError> {
    let entries = client.get_many(keys.clone()).await?;
    let mut missing = Vec::new();
    for (key, entry) in keys.into_iter().zip(entries) {
        if let Some((value, version)) = entry {
            let entry = Entry { value, version, deadline: None };
            output::print_data(&format_entry(&key, &entry, Projection::Values, format))?;
        } else {
            let object = json!({"key": bytes_to_json(&key), "value": null});
            output::print_if_json(format, &object)?;
            missing.push(key);
        }
    }

    if !missing.is_empty() {
        return Err(not_found(&missing));
    }
    Ok(())
}

/// Sets the keys in `arguments`, each of which is followed by its value.
async fn mset(client: &mut Client, arguments: &[Bytes], format: Format) -> Result<(), CliError> {
    let (pairs, []) = arguments.as_chunks::<2>() else {
        return Err(CliError::usage("the last key has no value: write KEY VALUE KEY VALUE"));
    };

    let puts = pairs.iter().map(|[key, value]| (key.clone(), value.clone())).collect();
    let versions = client.put_many(puts).await?;
    for ([key, _], version) in pairs.iter().zip(versions) {
        print_written(key, version, format)?;
    }
    Ok(())
}

const GET_HELP: &str = "\
Examples:
  synod get greeting
  synod get greeting -o json           with its version, for cas --if-version
  synod get picture --to picture.png   the exact bytes, without a newline
  synod get greeting --addr 127.0.0.1:7100

Prints the value and a newline. Control characters are escaped only on a terminal.";

const DELETE_HELP: &str = "\
Examples:
  synod delete greeting                exits with 3 if the key does not exist
  synod delete --prefix user/          not atomic: repeat it after a failure
  synod delete --base64 AP8=           the key with the bytes 0 and 255";

const PUT_HELP: &str = "\
Examples:
  synod put greeting \"good morning\"
  synod put picture - < picture.png
  synod put service/web-1 10.0.0.7 --ttl 30s     renew it with synod expire

Prints the key's new version, except in a primary/backup store. Put -- before a non-numeric
value that starts with a dash: synod put greeting -- --hello--";

const APPEND_HELP: &str = "\
Example:
  synod append greeting \", all\"

After exit code 5 (outcome unknown), check with synod get: a retry may append twice.";

const MGET_HELP: &str = "\
Examples:
  synod mget user/1 user/2
  synod mget user/1 user/2 -o json

Plain output has lines of key, tab, value. Missing keys are reported on standard error, with
exit code 3.";

const MSET_HELP: &str = "\
Example:
  synod mset user/1 ada user/2 grace

Prints the new versions in order. Put -- before non-numeric arguments that start with a dash.";

const CAS_HELP: &str = "\
Examples:
  synod cas leader web-1 --if-absent --ttl 10s
  synod cas greeting hello --if-value \"good morning\"
  synod cas greeting hello --if-version 7

Exits with 4 (not applied) if the comparison fails.";
