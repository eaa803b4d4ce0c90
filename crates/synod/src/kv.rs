//! The commands that read and write keys, on the command line and in the shell.

use std::io::Read;

use bytes::Bytes;
use kvpaxos::{Entry, Expect, Show, Version};
use serde_json::{Value, json};

use crate::{
    cli::{Format, KvCommand, Scan, Servers, StoreKind, Write},
    failure::{Exit, Failure},
    print,
    store::{Client, Site},
};

/// Runs a command from the command line, where the value `-` means standard input.
pub(crate) async fn run(
    command: KvCommand,
    servers: &Servers,
    (store, format): (StoreKind, Format),
) -> Result<(), Failure> {
    let mut client = Site::of(store, servers)?.client(servers.budget());
    let mut input = None;
    if let KvCommand::Put(write) | KvCommand::Append(write) | KvCommand::Cas { write, .. } =
        &command
        && write.value == "-"
    {
        // One byte above the limit is enough for the value to be refused.
        let limit = kvpaxos::MAX_VALUE as u64 + 1;
        std::io::stdin().take(limit).read_to_end(input.insert(Vec::new()))?;
    }
    let result = execute(command, input, &mut client, format).await;
    client.farewell().await;
    result
}

/// Executes a command and prints its result. `input` replaces the command's value.
pub(crate) async fn execute(
    command: KvCommand,
    input: Option<Vec<u8>>,
    client: &mut Client,
    format: Format,
) -> Result<(), Failure> {
    let bytes = |value: String| Bytes::from(input.unwrap_or(value.into_bytes()));
    match command {
        KvCommand::Put(Write { key, value }) => {
            written(&key, client.put(key.clone().into(), bytes(value)).await?, format)
        }
        KvCommand::Append(Write { key, value }) => {
            written(&key, client.append(key.clone().into(), bytes(value)).await?, format)
        }
        KvCommand::Get { key } => match client.get(key.clone().into()).await? {
            Some((value, version)) if format == Format::Json => {
                print::json(&object(key.as_bytes(), Some(&value), version))
            }
            Some((value, _)) => print::line(value),
            None => Err(not_found(&[key])),
        },
        KvCommand::Delete { key } => match client.delete(key.clone().into()).await? {
            true => print::result(format, &json!({"deleted": true}), "", "ok, deleted"),
            false => Err(not_found(&[key])),
        },
        KvCommand::Cas { write: Write { key, value }, expected } => {
            let expect = match (expected.expect, expected.version) {
                (Some(value), _) => Expect::Value(value.into()),
                (None, Some(version)) => Expect::Version(Version(version)),
                (None, None) => Expect::Absent,
            };
            let found = match client.cas(key.clone().into(), expect, bytes(value)).await? {
                Ok(version) => return written(&key, Some(version), format),
                Err(Some(version)) => format!("has version {}", version.0),
                Err(None) => "does not exist".to_owned(),
            };
            let why = format!("not applied: the comparison failed; key {key:?} {found}");
            Err(Failure::new(Exit::Refused, why))
        }
        KvCommand::Mget { keys } => mget(client, keys, format).await,
        KvCommand::Mset { pairs } => {
            let (pairs, []) = pairs.as_chunks::<2>() else {
                return Err(Failure::usage("the last key has no value: write KEY VALUE KEY VALUE"));
            };
            let puts = pairs.iter().cloned().map(|[key, value]| (key.into(), value.into()));
            let versions = client.put_many(puts.collect()).await?;
            pairs.iter().zip(versions).try_for_each(|([key, _], new)| written(key, new, format))
        }
        KvCommand::ScanAll(flags) => scan(client, flags, format).await,
    }
}

fn not_found(keys: &[String]) -> Failure {
    let keys = print::list(keys.iter().map(|key| format!("{key:?}")));
    Failure::new(Exit::NotFound, format!("there is no key {keys}"))
}

fn written(key: &str, version: Option<Version>, format: Format) -> Result<(), Failure> {
    let plain = version.map(|version| version.0.to_string()).unwrap_or_default();
    let table = if version.is_some() { &format!("ok, version {plain}") } else { "ok" };
    print::result(format, &object(key.as_bytes(), None, version), &plain, table)
}

async fn mget(client: &mut Client, keys: Vec<String>, format: Format) -> Result<(), Failure> {
    let found = client.get_many(keys.iter().cloned().map(Bytes::from).collect()).await?;
    let mut missing = Vec::new();
    for (key, found) in keys.into_iter().zip(found) {
        if let Some((value, version)) = found {
            print::line(line(&Entry { key: key.into(), version, value: Some(value) }, format))?;
        } else {
            print::result(format, &json!({"key": key, "value": null}), "", "")?;
            missing.push(key);
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(not_found(&missing)) }
}

async fn scan(client: &mut Client, flags: Scan, format: Format) -> Result<(), Failure> {
    let show = if flags.keys_only { Show::Keys } else { Show::Values };
    let (mut remaining, mut ambiguous) = (flags.limit.unwrap_or(usize::MAX), 0);
    let mut on_page = |mut page: Vec<Entry>| {
        page.truncate(remaining);
        remaining -= page.len();
        let lines = Vec::from_iter(page.iter().map(|entry| line(entry, format)));
        for (entry, line) in page.iter().zip(&lines) {
            ambiguous += u64::from(entry.key.contains(&b'\t') || line.contains(&b'\n'));
        }
        if !lines.is_empty() {
            print::line(lines.join(&b'\n'))?;
        }
        Ok(remaining > 0)
    };
    client.scan(flags.prefix.into(), show, &mut on_page).await?;
    if ambiguous > 0 && format == Format::Plain {
        eprintln!("{ambiguous} entries contain tabs or line ends: use -o json to read them back");
    }
    Ok(())
}

fn line(Entry { key, version, value }: &Entry, format: Format) -> Vec<u8> {
    match (format, value.as_ref()) {
        (Format::Json, value) => object(key, value, Some(*version)).to_string().into_bytes(),
        (Format::Plain, Some(value)) => [key, &b"\t"[..], value].concat(),
        (Format::Plain, None) => key.to_vec(),
        (Format::Table, value) => {
            let value = value.map_or(String::new(), |value| format!(" = {}", print::cell(value)));
            format!("{}{value}  (version {})", print::cell(key), version.0).into_bytes()
        }
    }
}

fn object(key: &[u8], value: Option<&Bytes>, version: Option<Version>) -> Value {
    let mut object = json!({"key": histcheck::spell(key)});
    if let Some(value) = value {
        object["value"] = histcheck::spell(value);
    }
    if let Some(version) = version {
        object["version"] = version.0.to_string().into();
    }
    object
}
