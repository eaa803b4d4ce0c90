//! The commands that read and write keys, on the command line and in the shell.

use std::io::Read;

use bytes::Bytes;
use kvpaxos::{Entry, Expect, Projection, Version};
use serde_json::{Value, json};

use crate::{
    cli::{Format, KeyValue, KvCommand, ScanFlags, StoreFlags, StoreKind},
    error::{CliError, Exit},
    output,
    store::{Client, StoreAddr},
};

/// Runs a command from the command line, where the value `-` means standard input.
pub(crate) async fn run(
    command: KvCommand,
    store_flags: &StoreFlags,
    (store, format): (StoreKind, Format),
) -> Result<(), CliError> {
    let mut client = StoreAddr::from_flags(store, store_flags)?.client(store_flags.timeout());
    let mut input = None;
    if let KvCommand::Put(pair) | KvCommand::Append(pair) | KvCommand::Cas { pair, .. } = &command
        && pair.value == "-"
    {
        // One byte above the limit is enough for the value to be refused.
        let limit = kvpaxos::MAX_VALUE as u64 + 1;
        std::io::stdin().take(limit).read_to_end(input.insert(Vec::new()))?;
    }
    let result = execute(command, input, &mut client, format).await;
    client.drain().await;
    result
}

/// Executes a command and prints its result. `input` replaces the command's value.
pub(crate) async fn execute(
    command: KvCommand,
    input: Option<Vec<u8>>,
    client: &mut Client,
    format: Format,
) -> Result<(), CliError> {
    let value_bytes = |value: String| Bytes::from(input.unwrap_or(value.into_bytes()));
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
                .try_for_each(|([key, _], new)| print_written(key, new, format))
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
            output::print_result(format, &json!({"key": key, "value": null}), "", "")?;
            missing.push(key);
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(not_found(&missing)) }
}

async fn scan(client: &mut Client, flags: ScanFlags, format: Format) -> Result<(), CliError> {
    let projection = if flags.keys_only { Projection::Keys } else { Projection::Values };
    let (mut remaining, mut ambiguous) = (flags.limit.unwrap_or(usize::MAX), 0);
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
        object["version"] = version.0.to_string().into();
    }
    object
}
