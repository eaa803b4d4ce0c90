//! The commands that read and write keys, on the command line and in the shell.

use std::{
    collections::BTreeMap, io::Read, os::unix::ffi::OsStringExt, path::PathBuf, time::Duration,
};

use bytes::Bytes;
use clap::{
    Args, Subcommand,
    builder::{FalseyValueParser, OsStringValueParser, TypedValueParser},
};
use kvpaxos::{Expect, Projection, ScanEntry, Version};
use serde_json::{Value, json};

use crate::{
    error::{CliError, Exit},
    flags::{ClientFlags, Format},
    output,
    output_file::OutputFile,
    store::{Client, Need, StoreAddr},
};

/// The commands that read and write keys.
#[derive(Subcommand)]
pub(crate) enum KvCommand {
    /// Set a key.
    #[command(visible_alias = "set", after_help = PUT_HELP)]
    Put(KeyValue),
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
    /// List all keys, or those with a prefix.
    #[command(after_help = SCAN_HELP)]
    Scan(ScanFlags),
}

/// Parses an argument as bytes, which need not be UTF-8.
fn raw_bytes() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().map(|argument| Bytes::from(argument.into_vec()))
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

/// The flags of `synod scan`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScanFlags {
    /// List only keys with this prefix.
    #[arg(long, env = "SYNOD_PREFIX", default_value = "", hide_default_value = true)]
    #[arg(value_parser = raw_bytes())]
    prefix: Bytes,
    /// List at most this many keys.
    #[arg(long, env = "SYNOD_LIMIT")]
    limit: Option<usize>,
    /// Print keys without their values.
    #[arg(long, env = "SYNOD_KEYS_ONLY", value_parser = FalseyValueParser::new())]
    keys_only: bool,
    /// Print only the number of keys.
    #[arg(long, env = "SYNOD_COUNT_ONLY", value_parser = FalseyValueParser::new())]
    count_only: bool,
    /// List the keys in byte order. The result is held in memory.
    #[arg(long, env = "SYNOD_SORTED", value_parser = FalseyValueParser::new())]
    sorted: bool,
}

/// The condition of a compare-and-set. Exactly one flag is required.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct CasCondition {
    /// Write only if the key has this value.
    #[arg(long, env = "SYNOD_IF_VALUE", value_name = "OLD", allow_hyphen_values = true)]
    #[arg(value_parser = raw_bytes())]
    if_value: Option<Bytes>,
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION", env = "SYNOD_IF_VERSION")]
    if_version: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long, env = "SYNOD_IF_ABSENT", value_parser = FalseyValueParser::new())]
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
    if let KvCommand::Put(pair) | KvCommand::Append(pair) | KvCommand::Cas { pair, .. } =
        &mut command
        && pair.value == "-"
    {
        // One byte above the limit is enough for the value to be refused.
        let limit = kvpaxos::MAX_VALUE as u64 + 1;
        let mut value = Vec::new();
        std::io::stdin().take(limit).read_to_end(&mut value)?;
        pair.value = value.into();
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
        KvCommand::Put(KeyValue { key, value }) => {
            print_written(&key, client.put(key.clone(), value).await?, format)
        }
        KvCommand::Append(KeyValue { key, value }) => {
            print_written(&key, client.append(key.clone(), value).await?, format)
        }
        KvCommand::Get(flags) => get(client, flags, format).await,
        KvCommand::Delete { key, prefix: false, base64 } => {
            match client.delete(decode_key(&key, base64)?).await? {
                true => output::print_result(format, &json!({"deleted": true}), "", "ok, deleted"),
                false => Err(not_found(&[key])),
            }
        }
        // Most likely an unset shell variable.
        KvCommand::Delete { key, .. } if key.is_empty() => {
            Err(CliError::usage("an empty prefix would delete every key: give at least one byte"))
        }
        KvCommand::Delete { key, base64, .. } => {
            let connections = store_addr.connect(std::process::id().into())?;
            let count = connections.delete_prefix(decode_key(&key, base64)?, timeout).await?;
            let table = format!("ok, keys deleted: {count}");
            output::print_result(format, &json!({"count": count}), &count.to_string(), &table)
        }
        KvCommand::Cas { pair: KeyValue { key, value }, condition } => {
            let expect = match (condition.if_value, condition.if_version) {
                (Some(value), _) => Expect::Value(value),
                (None, Some(version)) => Expect::Version(Version(version)),
                (None, None) => Expect::Absent,
            };
            let actual = match client.cas(key.clone(), expect, value).await? {
                Ok(version) => return print_written(&key, Some(version), format),
                Err(Some(version)) => format!("has version {}", version.0),
                Err(None) => "does not exist".to_owned(),
            };
            let key = output::lossy_text(&key);
            let message = format!("not applied: the comparison failed; key {key:?} {actual}");
            Err(CliError::new(Exit::Refused, message))
        }
        KvCommand::Mget { keys } => mget(client, keys, format).await,
        KvCommand::Mset { pairs } => {
            let (pairs, []) = pairs.as_chunks::<2>() else {
                return Err(CliError::usage(
                    "the last key has no value: write KEY VALUE KEY VALUE",
                ));
            };
            let puts = pairs.iter().cloned().map(Into::into);
            let versions = client.put_many(puts.collect()).await?;
            pairs
                .iter()
                .zip(versions)
                .try_for_each(|([key, _], version)| print_written(key, version, format))
        }
        KvCommand::Scan(flags) => scan(client, flags, format).await,
    }
}

/// Returns the key that an argument names. Only base64 can express a zero byte.
fn decode_key(argument: &Bytes, is_base64: bool) -> Result<Bytes, CliError> {
    if !is_base64 {
        return Ok(argument.clone());
    }
    let text = output::lossy_text(argument);
    let key = histcheck::bytes_from_json(&json!({"b64": text})).map(Bytes::from);
    key.ok_or_else(|| CliError::usage(format!("{text:?} is not base64: omit --base64")))
}

fn not_found(keys: &[Bytes]) -> CliError {
    let keys = keys.iter().map(|key| format!("{:?}", output::lossy_text(key)));
    CliError::new(Exit::NotFound, format!("key not found: {}", output::comma_separated(keys)))
}

fn print_written(key: &[u8], version: Option<Version>, format: Format) -> Result<(), CliError> {
    let plain = version.map(|version| version.0.to_string()).unwrap_or_default();
    let table = if version.is_some() { &format!("ok, version {plain}") } else { "ok" };
    output::print_result(format, &entry_to_json(key, None, version), &plain, table)
}

async fn get(client: &mut Client, flags: GetFlags, format: Format) -> Result<(), CliError> {
    let key = decode_key(&flags.key, flags.base64)?;
    let (value, version) = client.get(key.clone()).await?.ok_or_else(|| not_found(&[flags.key]))?;
    let can_replace = true;
    match flags.to.map(|path| OutputFile::open(&path, can_replace)).transpose()? {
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

async fn mget(client: &mut Client, keys: Vec<Bytes>, format: Format) -> Result<(), CliError> {
    let entries = client.get_many(keys.clone()).await?;
    let mut missing = Vec::new();
    for (key, entry) in keys.into_iter().zip(entries) {
        if let Some((value, version)) = entry {
            output::print_data(&format_entry(
                &ScanEntry { key, version, value: Some(value) },
                format,
            ))?;
        } else {
            let object = json!({"key": histcheck::bytes_to_json(&key), "value": null});
            output::print_if_json(format, &object)?;
            missing.push(key);
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(not_found(&missing)) }
}

async fn scan(client: &mut Client, flags: ScanFlags, format: Format) -> Result<(), CliError> {
    let ScanFlags { prefix, limit, keys_only, count_only, sorted } = flags;
    let projection = if keys_only || count_only { Projection::Keys } else { Projection::Values };
    let limit = limit.unwrap_or(usize::MAX);
    let mut remaining = limit;
    let mut ambiguous = 0;
    let mut print_page = |mut page: Vec<ScanEntry>| {
        page.truncate(remaining);
        remaining -= page.len();
        let lines = Vec::from_iter(page.iter().map(|entry| format_entry(entry, format)));
        for (entry, line) in page.iter().zip(&lines) {
            ambiguous += u64::from(entry.key.contains(&b'\t') || line.contains(&b'\n'));
        }
        if !lines.is_empty() {
            output::print_data(&lines.join(&b'\n'))?;
        }
        Ok(remaining > 0)
    };
    if sorted || count_only {
        // Counting needs the map too, because a scan can return a key twice.
        let mut entries = BTreeMap::new();
        let mut collect = |page: Vec<ScanEntry>| {
            entries.extend(page.into_iter().map(|entry| (entry.key.clone(), entry)));
            while entries.len() > limit {
                entries.pop_last();
            }
            Ok(true)
        };
        client.scan(prefix, projection, &mut collect).await?;
        if count_only {
            let count = entries.len().to_string();
            return output::print_result(format, &json!({"count": entries.len()}), &count, &count);
        }
        print_page(entries.into_values().collect())?;
    } else {
        client.scan(prefix, projection, &mut print_page).await?;
    }
    if ambiguous > 0 && format == Format::Plain {
        eprintln!(
            "{ambiguous} entries contain tabs or newlines: use -o json for unambiguous output"
        );
    }
    Ok(())
}

fn format_entry(ScanEntry { key, version, value }: &ScanEntry, format: Format) -> Vec<u8> {
    match (format, value.as_ref()) {
        (Format::Json, value) => entry_to_json(key, value, Some(*version)).to_string().into_bytes(),
        (Format::Plain, Some(value)) => [key, &b"\t"[..], value].concat(),
        (Format::Plain, None) => key.to_vec(),
        (Format::Table, value) => {
            let value =
                value.map_or(String::new(), |value| format!(" = {}", output::escape_cell(value)));
            format!("{}{value}  (version {})", output::escape_cell(key), version.0).into_bytes()
        }
    }
}

fn entry_to_json(key: &[u8], value: Option<&Bytes>, version: Option<Version>) -> Value {
    let mut object = json!({"key": histcheck::bytes_to_json(key)});
    if let Some(value) = value {
        object["value"] = histcheck::bytes_to_json(value);
    }
    if let Some(version) = version {
        // A string, because many JSON parsers round 64-bit integers.
        object["version"] = version.0.to_string().into();
    }
    object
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

const SCAN_HELP: &str = "\
Examples:
  synod scan --prefix user/ --sorted --limit 10
  synod scan --prefix user/ --count-only
  synod scan -o json > dump.jsonl          then: synod load dump.jsonl --format json

A scan is not a consistent snapshot. It may miss keys that are created or
deleted concurrently, and concurrent deletes may cause a key to be listed twice. Plain output
has lines of key, tab, value; use -o json if the data contains tabs or newlines.";

const CAS_HELP: &str = "\
Examples:
  synod cas lock mine --if-absent
  synod cas greeting hello --if-value \"good morning\"
  synod cas greeting hello --if-version 7

Exits with 4 (not applied) if the comparison fails.";
