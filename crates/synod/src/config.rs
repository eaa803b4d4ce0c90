//! Parses settings. Flags override environment variables, which override the TOML
//! file, which overrides the settings noted in a node's data directory.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::Context;
use clap::{Arg, ArgMatches, Command, error::ErrorKind, parser::ValueSource};
use toml::{Table, Value};

use crate::{data_dir, error::CliError, help, settings};

/// Parses a command line, or exits with a usage error.
///
/// The keys of the `--config` file are the names of flags. A key is added to the command line if
/// the command has that flag and neither the flag nor its variable is set. So clap checks all
/// three sources alike, and one file can serve a node and its clients.
///
/// Also returns the settings that a data directory has supplied.
pub(crate) fn parse(
    mut root: Command,
    mut args: Vec<OsString>,
) -> Result<(ArgMatches, NotedSettings), CliError> {
    // A first pass finds `--config`. It ignores errors, because the file may supply required flags.
    let mut lenient = root.clone().ignore_errors(true);
    let mut parse_leniently =
        |args: &[OsString]| lenient.try_get_matches_from_mut(args).unwrap_or_default();
    let mut matches = parse_leniently(&args);
    if let Ok(Some(path)) = matches.try_get_one::<PathBuf>("config") {
        let name = path.display();
        let text = std::fs::read_to_string(path).context(format!("cannot read {name}"))?;
        let file: Table =
            text.parse().map_err(|error| CliError::usage(format!("{name}: {error}")))?;
        insert_settings(&mut root, &mut parse_leniently, &mut args, &file, path)?;
        matches = parse_leniently(&args);
    }
    let mut noted = NotedSettings::default();
    if let Some((service, dir)) = node_directory(&matches) {
        let (_, flags) = leaf_subcommand(&root, &matches);
        let given = flags.ids().filter_map(|id| flags.try_get_raw(id.as_str()).ok()?).flatten();
        noted.given = given.map(ToOwned::to_owned).collect();
        noted.file = dir.join(data_dir::SETTINGS_FILE);
        let file = settings::noted_flags(dir, service)?;
        noted.used =
            insert_settings(&mut root, &mut parse_leniently, &mut args, &file, &noted.file)?;
    }
    let error = match root.try_get_matches_from_mut(args) {
        Ok(matches) => return Ok((matches, noted)),
        Err(error) => error,
    };
    if let Some(pointer) = help::pointer(leaf_subcommand(&root, &matches).0, &error) {
        return Err(CliError::usage(pointer));
    }
    // The flags may be missing because the directory that should supply them cannot be read.
    if error.kind() == ErrorKind::MissingRequiredArgument
        && let Some((_, dir)) = node_directory(&matches)
        && !matches!(
            leaf_subcommand(&root, &matches).1.try_get_one::<bool>("bootstrap"),
            Ok(Some(&true))
        )
    {
        data_dir::check_usable(dir)?;
    }
    let text = error.to_string();
    match noted.origin_of(text.lines().next().unwrap_or_default()) {
        Some(origin) if error.use_stderr() => {
            Err(CliError::usage(format!("{origin}\n{}", text.trim_end())))
        }
        _ => error.exit(),
    }
}

/// The settings that came from a data directory, and that the user therefore does not see.
#[derive(Default)]
pub(crate) struct NotedSettings {
    file: PathBuf,
    /// The names of the flags, and their values.
    used: Vec<(String, String)>,
    /// The values that came from elsewhere.
    given: Vec<OsString>,
}

impl NotedSettings {
    /// Adds to an error where the settings that it mentions come from.
    pub(crate) fn explain(&self, mut error: CliError) -> CliError {
        if let Some(origin) = self.origin_of(&error.message) {
            error.message += &format!("; {origin}");
        }
        error
    }

    /// Describes the origin of the settings that `message` mentions by flag or by address.
    fn origin_of(&self, message: &str) -> Option<String> {
        let is_mentioned = |part: &str| {
            part.contains(':') && message.contains(part) && !self.given.contains(&part.into())
        };
        let mentioned = self.used.iter().filter(|(flag, value)| {
            message.contains(&format!("--{flag}")) || value.split([',', '=']).any(is_mentioned)
        });
        let flags = Vec::from_iter(mentioned.map(|(flag, value)| format!("--{flag} {value}")));
        let (flags, file) = (flags.join(" "), self.file.display());
        (!flags.is_empty()).then(|| format!("`{flags}` comes from {file}, which flags override"))
    }
}

/// Returns the layer and its `--data`, if the command runs a node.
fn node_directory(matches: &ArgMatches) -> Option<(&str, &PathBuf)> {
    let ("serve", serve) = matches.subcommand()? else { return None };
    let (service, flags) = serve.subcommand()?;
    Some((service, flags.try_get_one("data").ok()??))
}

/// Adds each setting in `file` to `args`, unless `args` or the environment already sets it. `path`
/// names the file in errors. Returns the flags that were added with a value.
fn insert_settings(
    root: &mut Command,
    parse_leniently: &mut dyn FnMut(&[OsString]) -> ArgMatches,
    args: &mut Vec<OsString>,
    file: &Table,
    path: &Path,
) -> Result<Vec<(String, String)>, CliError> {
    let name = path.display();
    root.build();
    let root = &*root;
    let matches = parse_leniently(args);
    let (command, matches) = leaf_subcommand(root, &matches);
    // Insert settings right after the command name, where they cannot become another flag's
    // value. The name ends the shortest prefix of `args` that selects the command.
    let insert_at = (1..args.len())
        .find(|end| std::ptr::eq(leaf_subcommand(root, &parse_leniently(&args[..*end])).0, command))
        .unwrap_or(args.len());
    let mut inserted = Vec::new();
    for (key, value) in file {
        let Some(value) = flag_value(value).filter(|_| is_setting(root, key)) else {
            return Err(CliError::usage(format!("{name}: `{key}` is not a valid setting")));
        };
        let Some(flag) = find_setting(command, key) else { continue };
        // Skip a flag that the command line or the environment has set.
        if matches.value_source(flag.get_id().as_str()) > Some(ValueSource::DefaultValue) {
            continue;
        }
        match (flag.get_action().takes_values(), &value[..]) {
            (false, "false") => {}
            (false, "true") => args.insert(insert_at, format!("--{key}").into()),
            _ => {
                args.insert(insert_at, format!("--{key}={value}").into());
                inserted.push((key.clone(), value));
            }
        }
    }
    Ok(inserted)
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
