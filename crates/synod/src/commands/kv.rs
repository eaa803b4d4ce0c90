//! The commands that read and write keys, on the command line and in the shell.

use std::io::Read;

use bytes::Bytes;
use clap::{Args, Subcommand, builder::FalseyValueParser};
use kvpaxos::{Entry, Expect, Projection, Version};
use serde_json::{Value, json};

use crate::{
    error::{CliError, Exit},
    flags::{Format, StoreFlags, StoreKind},
    output,
    store::{Client, StoreAddr},
};

/// The commands that read and write keys.
#[derive(Subcommand)]
pub(crate) enum KvCommand {
    /// Set a key.
    #[command(after_help = PUT_HELP)]
    Put(KeyValue),
    /// Append to a key's value.
    #[command(after_help = APPEND_HELP)]
    Append(KeyValue),
    /// Print a key's value.
    #[command(after_help = GET_HELP)]
    Get {
        /// Read this key.
        key: String,
    },
    /// Delete a key.
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// Delete this key.
        key: String,
    },
    /// Set a key if its current value or version matches (compare-and-set).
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
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Set several keys atomically.
    #[command(after_help = MSET_HELP)]
    Mset {
        /// Set each KEY to the VALUE that follows it.
        #[arg(required = true, num_args = 2.., value_names = ["KEY", "VALUE"])]
        #[arg(allow_negative_numbers = true)]
        pairs: Vec<String>,
    },
    /// List all keys, or those with a prefix.
    #[command(after_help = SCAN_HELP)]
    Scan(ScanFlags),
}

/// A key and a value.
#[derive(Args, Clone, Debug)]
pub(crate) struct KeyValue {
    /// Write to this key.
    key: String,
    /// Write this value; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
}

/// The flags of `synod scan`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ScanFlags {
    /// List only keys with this prefix.
    #[arg(long, env = "SYNOD_PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// List at most this many keys.
    #[arg(long, env = "SYNOD_LIMIT")]
    limit: Option<usize>,
    /// Print keys without their values.
    #[arg(long, env = "SYNOD_KEYS_ONLY", value_parser = FalseyValueParser::new())]
    keys_only: bool,
}

/// The condition of a compare-and-set. Exactly one flag is required.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct CasCondition {
    /// Write only if the key has this value.
    #[arg(long, env = "SYNOD_IF_VALUE", value_name = "OLD", allow_hyphen_values = true)]
    if_value: Option<String>,
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION", env = "SYNOD_IF_VERSION")]
    if_version: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long, env = "SYNOD_IF_ABSENT", value_parser = FalseyValueParser::new())]
    if_absent: bool,
}

/// Runs a command from the command line, where the value `-` means standard input.
pub(crate) async fn run(
    command: KvCommand,
    store_flags: &StoreFlags,
    store: StoreKind,
    format: Format,
) -> Result<(), CliError> {
    let mut client = StoreAddr::from_flags(store, store_flags)?.client(store_flags.timeout());
    let mut stdin_value = None;
    if let KvCommand::Put(pair) | KvCommand::Append(pair) | KvCommand::Cas { pair, .. } = &command
        && pair.value == "-"
    {
        // One byte above the limit is enough for the value to be refused.
        let limit = kvpaxos::MAX_VALUE as u64 + 1;
        std::io::stdin().take(limit).read_to_end(stdin_value.insert(Vec::new()))?;
    }
    let result = execute(command, stdin_value, &mut client, format).await;
    client.drain().await;
    result
}

/// Executes a command and prints its result. `stdin_value`, if set, replaces the command's value.
pub(crate) async fn execute(
    command: KvCommand,
    stdin_value: Option<Vec<u8>>,
    client: &mut Client,
    format: Format,
) -> Result<(), CliError> {
    let value_bytes = |value: String| Bytes::from(stdin_value.unwrap_or(value.into_bytes()));
    match command {
        KvCommand::Put(KeyValue { key, value }) => {
            print_written(&key, client.put(key.clone().into(), value_bytes(value)).await?, format)
        }
        KvCommand::Append(KeyValue { key, value }) => print_written(
            &key,
            client.append(key.clone().into(), value_bytes(value)).await?,
            format,
        ),
        KvCommand::Get { key } => match client.get(key.clone().into()).await? {
            Some((value, version)) if format == Format::Json => {
                output::print_json(&entry_to_json(key.as_bytes(), Some(&value), version))
            }
            Some((value, _)) => output::print_line(value),
            None => Err(not_found(&[key])),
        },
        KvCommand::Delete { key } => match client.delete(key.clone().into()).await? {
            true => output::print_result(format, &json!({"deleted": true}), "", "ok, deleted"),
            false => Err(not_found(&[key])),
        },
        KvCommand::Cas { pair: KeyValue { key, value }, condition } => {
            let expect = match (condition.if_value, condition.if_version) {
                (Some(value), _) => Expect::Value(value.into()),
                (None, Some(version)) => Expect::Version(Version(version)),
                (None, None) => Expect::Absent,
            };
            let actual = match client.cas(key.clone().into(), expect, value_bytes(value)).await? {
                Ok(version) => return print_written(&key, Some(version), format),
                Err(Some(version)) => format!("has version {}", version.0),
                Err(None) => "does not exist".to_owned(),
            };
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
            let puts = pairs.iter().cloned().map(|[key, value]| (key.into(), value.into()));
            let versions = client.put_many(puts.collect()).await?;
            pairs
                .iter()
                .zip(versions)
                .try_for_each(|([key, _], version)| print_written(key, version, format))
        }
        KvCommand::Scan(flags) => scan(client, flags, format).await,
    }
}

fn not_found(keys: &[String]) -> CliError {
    let keys = output::comma_separated(keys.iter().map(|key| format!("{key:?}")));
    CliError::new(Exit::NotFound, format!("key not found: {keys}"))
}

fn print_written(key: &str, version: Option<Version>, format: Format) -> Result<(), CliError> {
    let plain = version.map(|version| version.0.to_string()).unwrap_or_default();
    let table = if version.is_some() { &format!("ok, version {plain}") } else { "ok" };
    output::print_result(format, &entry_to_json(key.as_bytes(), None, version), &plain, table)
}

async fn mget(client: &mut Client, keys: Vec<String>, format: Format) -> Result<(), CliError> {
    let entries = client.get_many(keys.iter().cloned().map(Bytes::from).collect()).await?;
    let mut missing = Vec::new();
    for (key, entry) in keys.into_iter().zip(entries) {
        if let Some((value, version)) = entry {
            output::print_line(format_entry(
                &Entry { key: key.into(), version, value: Some(value) },
                format,
            ))?;
        } else {
            output::print_if_json(format, &json!({"key": key, "value": null}))?;
            missing.push(key);
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(not_found(&missing)) }
}

async fn scan(client: &mut Client, flags: ScanFlags, format: Format) -> Result<(), CliError> {
    let projection = if flags.keys_only { Projection::Keys } else { Projection::Values };
    let mut remaining = flags.limit.unwrap_or(usize::MAX);
    let mut ambiguous = 0;
    let mut on_page = |mut page: Vec<Entry>| {
        page.truncate(remaining);
        remaining -= page.len();
        let lines = Vec::from_iter(page.iter().map(|entry| format_entry(entry, format)));
        for (entry, line) in page.iter().zip(&lines) {
            ambiguous += u64::from(entry.key.contains(&b'\t') || line.contains(&b'\n'));
        }
        if !lines.is_empty() {
            output::print_line(lines.join(&b'\n'))?;
        }
        Ok(remaining > 0)
    };
    client.scan(flags.prefix.into(), projection, &mut on_page).await?;
    if ambiguous > 0 && format == Format::Plain {
        eprintln!(
            "{ambiguous} entries contain tabs or newlines: use -o json for unambiguous output"
        );
    }
    Ok(())
}

fn format_entry(Entry { key, version, value }: &Entry, format: Format) -> Vec<u8> {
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
  synod --store pb get greeting --view 127.0.0.1:7100

Plain output is the unescaped value, followed by a newline.";

const DELETE_HELP: &str = "\
Example:
  synod delete greeting                exits with 3 if the key does not exist";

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
  synod scan --prefix user/ --limit 10
  synod scan -o json > dump.jsonl          then: synod load dump.jsonl --format json

A scan is unordered and is not a consistent snapshot. It may miss keys that are created or
deleted concurrently, and concurrent deletes may cause a key to be listed twice. Plain output
has lines of key, tab, value; use -o json if the data contains tabs or newlines.";

const CAS_HELP: &str = "\
Examples:
  synod cas lock mine --if-absent
  synod cas greeting hello --if-value \"good morning\"
  synod cas greeting hello --if-version 7

Exits with 4 (not applied) if the comparison fails.";
