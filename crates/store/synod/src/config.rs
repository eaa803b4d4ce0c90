//! Parses settings. Flags override environment variables, which override the TOML file.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::Context;
use clap::{Arg, ArgMatches, Command, parser::ValueSource};
use toml::{Table, Value};

use crate::{error::CliError, help};

/// Parses a command line, or exits with a usage error.
///
/// The keys of the `--config` file are the names of flags. A key is added to the command line if
/// the command has that flag and neither the flag nor its variable is set. So clap checks all
/// three sources alike, and one file can serve a node and its clients.
pub(crate) fn parse(mut root: Command, mut args: Vec<OsString>) -> Result<ArgMatches, CliError> {
    // A first pass finds `--config`. It ignores errors, because the file may supply required flags.
    let mut lenient = root.clone().ignore_errors(true);
    let mut parse_leniently =
        |args: &[OsString]| lenient.try_get_matches_from_mut(args).unwrap_or_default();
    let mut matches = parse_leniently(&args);

    // The demo has no settings, and must run whatever the environment holds.
    if let Ok(Some(path)) = matches.try_get_one::<PathBuf>("config")
        && matches.subcommand_name() != Some("demo")
    {
        let name = path.display();
        let text = std::fs::read_to_string(path).context(format!("cannot read {name}"))?;
        let file: Table =
            text.parse().map_err(|error| CliError::usage(format!("{name}: {error}")))?;
        insert_settings(&mut root, &mut parse_leniently, &mut args, &file, path)?;
        matches = parse_leniently(&args);
    }

    root.try_get_matches_from_mut(args).map_err(|error| {
        let (command, _) = leaf_subcommand(&root, &matches);
        match help::pointer(command, &error) {
            Some(pointer) => CliError::usage(pointer),
            None => error.exit(),
        }
    })
}

/// Adds each setting in `file` to `args`, unless `args` or the environment already sets it. `path`
/// names the file in errors.
fn insert_settings(
    root: &mut Command,
    parse_leniently: &mut dyn FnMut(&[OsString]) -> ArgMatches,
    args: &mut Vec<OsString>,
    file: &Table,
    path: &Path,
) -> Result<(), CliError> {
    let name = path.display();
    root.build();
    let root = &*root;
    let matches = parse_leniently(args);
    let (command, matches) = leaf_subcommand(root, &matches);

    // Insert settings right after the command name, where they cannot become another flag's
    // value. The name ends the shortest prefix of `args` that selects the command.
    let selects_command = |end: &usize| {
        let matches = parse_leniently(&args[..*end]);
        let (selected, _) = leaf_subcommand(root, &matches);
        std::ptr::eq(selected, command)
    };
    let insert_at = (1..args.len()).find(selects_command).unwrap_or(args.len());

    for (key, value) in file {
        let value = match flag_value(value) {
            Some(value) if is_setting(root, key) => value,
            _ => return Err(CliError::usage(format!("{name}: `{key}` is not a valid setting"))),
        };
        let Some(flag) = find_setting(command, key) else { continue };
        // Skip a flag that the command line or the environment has set.
        let source = matches.value_source(flag.get_id().as_str());
        if source.is_some_and(|source| source != ValueSource::DefaultValue) {
            continue;
        }

        let is_switch = !flag.get_action().takes_values();
        match value.as_str() {
            "false" if is_switch => {}
            "true" if is_switch => args.insert(insert_at, format!("--{key}").into()),
            _ => args.insert(insert_at, format!("--{key}={value}").into()),
        }
    }
    Ok(())
}

/// Returns the last subcommand of a command line, and its flags.
fn leaf_subcommand<'a>(
    command: &'a Command,
    matches: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches) {
    let Some((name, flags)) = matches.subcommand() else { return (command, matches) };
    leaf_subcommand(command.find_subcommand(name).unwrap_or(command), flags)
}

/// Finds the flag for a config key. Flags without an environment variable, such as `bench --addr`,
/// cannot be set from the file.
fn find_setting<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| flag.get_long() == Some(key) && flag.get_env().is_some())
}

/// Returns whether `command` or any of its subcommands accepts this config key.
fn is_setting(command: &Command, key: &str) -> bool {
    find_setting(command, key).is_some()
        || command.get_subcommands().any(|subcommand| is_setting(subcommand, key))
}

/// Formats a TOML value as a flag value: an array as `1,2`, a table as `1=a,2=b`.
fn flag_value(value: &Value) -> Option<String> {
    let parts: Option<Vec<String>> = match value {
        Value::String(text) => return Some(text.clone()),
        Value::Integer(number) => return Some(number.to_string()),
        Value::Boolean(is_set) => return Some(is_set.to_string()),
        Value::Float(_) | Value::Datetime(_) => None,
        Value::Array(items) => items.iter().map(flag_value).collect(),
        Value::Table(table) => {
            table.iter().map(|(key, value)| Some(format!("{key}={}", flag_value(value)?))).collect()
        }
    };
    Some(parts?.join(","))
}
