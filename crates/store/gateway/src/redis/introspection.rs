//! What the server says about itself: `INFO`, `CONFIG GET` and `COMMAND`.

use std::time::Duration;

use bytes::Bytes;

use super::{
    glob::Glob,
    reply::{Reply, err, syntax_error},
    request::{option, text},
    table::{self, COMMANDS, Kind, Spec},
};
use crate::users::Role;

/// The version of Redis whose commands and replies the gateway has.
pub(super) const REDIS_VERSION: &str = "7.0.15";
/// The maximum number of names or patterns in one of these commands.
const MAX_NAMES: usize = 256;

/// The settings of Redis that libraries ask for, with the values that describe Synod.
const SETTINGS: &[(&str, &str)] = &[
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", ""),
    ("save", ""),
    ("timeout", "0"),
];

/// Executes `INFO`. `wanted` are the names of sections, and none means all.
pub(super) fn info(wanted: &[Bytes], port: u16, clients: usize, uptime: Duration) -> Reply {
    let server = format!(
        "redis_version:{REDIS_VERSION} server_name:synod synod_version:{} redis_mode:standalone \
         process_id:{} tcp_port:{port} uptime_in_seconds:{}",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        uptime.as_secs(),
    );
    // Each section has a title and its fields. A space stands for the line break between two
    // fields.
    let sections = [
        ("Server", server),
        ("Clients", format!("connected_clients:{clients}")),
        ("Memory", "maxmemory:0 maxmemory_policy:noeviction".into()),
        ("Persistence", "loading:0".into()),
        ("Replication", "role:master connected_slaves:0".into()),
        ("Cluster", "cluster_enabled:0".into()),
    ];

    let mut texts = Vec::new();
    for (title, fields) in sections {
        if is_section_wanted(title, wanted) {
            texts.push(format!("# {title}\r\n{}\r\n", fields.replace(' ', "\r\n")));
        }
    }
    Reply::Text(texts.join("\r\n"))
}

fn is_section_wanted(title: &str, wanted: &[Bytes]) -> bool {
    let names = [title, "all", "default", "everything"].map(str::as_bytes);
    let is_named = |arg: &Bytes| names.iter().any(|name| arg.eq_ignore_ascii_case(name));
    wanted.is_empty() || wanted.iter().any(is_named)
}

/// Executes `CONFIG` or `COMMAND`. `args` are those after the subcommand.
pub(super) fn execute(name: &str, args: &[Bytes]) -> Result<Reply, Reply> {
    if args.len() > MAX_NAMES {
        return Err(syntax_error());
    }

    let top_level = || COMMANDS.iter().filter(|spec| !spec.is_subcommand());
    Ok(match (name, args) {
        ("config|get", patterns) => config_get(patterns)?,
        ("config|set", [name, ..]) => err(format_args!(
            "Unknown option or number of arguments for CONFIG SET - '{}'",
            text(name)
        )),
        ("command" | "command|info", []) => Reply::Array(top_level().map(describe).collect()),
        ("command|info", names) => {
            let specs = names.iter().map(|name| table::find(name));
            Reply::Array(specs.map(|spec| spec.map_or(Reply::Nil, describe)).collect())
        }
        ("command|count", _) => Reply::count(top_level().count()),
        ("command|docs", _) => Reply::Map(Vec::new()),
        ("command|list", []) => list(&Glob::default()),
        ("command|list", [keyword, filter, arg]) if option(keyword) == "filterby" => {
            match option(filter).as_str() {
                "pattern" => list(&Glob::new(&option(arg).into())?),
                // Synod has no modules, and no categories of commands.
                "module" | "aclcat" => Reply::Array(Vec::new()),
                _ => syntax_error(),
            }
        }
        _ => syntax_error(),
    })
}

/// Returns the settings whose names match one of `patterns`.
fn config_get(patterns: &[Bytes]) -> Result<Reply, Reply> {
    let mut globs = Vec::new();
    for pattern in patterns {
        globs.push(Glob::new(&option(pattern).into())?);
    }

    let mut settings = Vec::new();
    for &(name, value) in SETTINGS {
        if globs.iter().any(|glob| glob.matches(name.as_bytes())) {
            settings.push((name, Reply::bulk(value)));
        }
    }
    Ok(Reply::Map(settings))
}

/// Returns the names of the commands that match `pattern`.
fn list(pattern: &Glob) -> Reply {
    let matching = COMMANDS.iter().filter(|spec| pattern.matches(spec.name.as_bytes()));
    Reply::Array(matching.map(|spec| Reply::bulk(spec.name)).collect())
}

/// Returns a command's entry in the reply of `COMMAND INFO`.
fn describe(spec: &Spec) -> Reply {
    let flags = match (spec.kind, spec.role) {
        (Kind::Script, _) => vec![Reply::status("movablekeys")],
        (Kind::Data | Kind::Listing, Role::Monitor | Role::Read) => vec![Reply::status("readonly")],
        (Kind::Data | Kind::Listing, _) => vec![Reply::status("write")],
        (Kind::Connection | Kind::Control, _) => Vec::new(),
    };
    Reply::Array(vec![
        Reply::bulk(spec.name),
        Reply::Integer(spec.arity),
        Reply::Set(flags),
        Reply::Integer(spec.keys.first),
        Reply::Integer(spec.keys.last),
        Reply::Integer(spec.keys.step),
        // Redis lists the ACL categories, tips, key specifications and subcommands here.
        Reply::Set(Vec::new()),
        Reply::Set(Vec::new()),
        Reply::Set(Vec::new()),
        Reply::Set(Vec::new()),
    ])
}
