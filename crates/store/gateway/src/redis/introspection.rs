//! What the server says about itself: `INFO`, `CONFIG GET` and `COMMAND`.

use std::time::Duration;

use bytes::Bytes;

use super::{
    glob::Glob,
    reply::{Reply, err, syntax_error},
    request::{option, text},
    table::{COMMANDS, Kind, Spec},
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

pub(super) fn info(wanted: &[Bytes], port: u16, clients: usize, uptime: Duration) -> Reply {
    let server = format!(
        "redis_version:{REDIS_VERSION} server_name:synod synod_version:{} redis_mode:standalone \
         process_id:{} tcp_port:{port} uptime_in_seconds:{}",
        env!("CARGO_PKG_VERSION"),
        std::process::id(),
        uptime.as_secs(),
    );
    let sections = [
        ("Server", server),
        ("Clients", format!("connected_clients:{clients}")),
        ("Memory", "maxmemory:0 maxmemory_policy:noeviction".into()),
        ("Persistence", "loading:0".into()),
        ("Replication", "role:master connected_slaves:0".into()),
        ("Cluster", "cluster_enabled:0".into()),
    ];
    let is_wanted = |title: &str| {
        let names = [title, "all", "default", "everything"].map(str::as_bytes);
        let is_named = |arg: &Bytes| names.iter().any(|name| arg.eq_ignore_ascii_case(name));
        wanted.is_empty() || wanted.iter().any(is_named)
    };
    let sections = sections.iter().filter(|(title, _)| is_wanted(title));
    let texts = sections.map(|(title, it)| format!("# {title}\r\n{}\r\n", it.replace(' ', "\r\n")));
    Reply::Text(Vec::from_iter(texts).join("\r\n"))
}

/// Executes `CONFIG` or `COMMAND`. `args` are those after the subcommand.
pub(super) fn execute(name: &str, args: &[Bytes]) -> Result<Reply, Reply> {
    let top_level = || COMMANDS.iter().filter(|spec| !spec.name.contains('|'));
    Ok(match (name, args) {
        _ if args.len() > MAX_NAMES => return Err(syntax_error()),
        ("config|get", patterns) => {
            let patterns = patterns.iter().map(|it| Glob::new(&option(it).into()));
            let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
            let is_wanted = |name: &str| patterns.iter().any(|it| it.matches(name.as_bytes()));
            let wanted = SETTINGS.iter().filter(|(name, _)| is_wanted(name));
            Reply::Map(wanted.map(|(name, value)| (*name, Reply::bulk(*value))).collect())
        }
        ("config|set", [name, ..]) => err(format_args!(
            "Unknown option or number of arguments for CONFIG SET - '{}'",
            text(name)
        )),
        ("command" | "command|info", []) => Reply::Array(top_level().map(describe).collect()),
        ("command|info", names) => {
            let find = |name: &Bytes| {
                COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
            };
            Reply::Array(names.iter().map(|name| find(name).map_or(Reply::Nil, describe)).collect())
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

fn list(pattern: &Glob) -> Reply {
    let names = COMMANDS.iter().map(|spec| spec.name).filter(|it| pattern.matches(it.as_bytes()));
    Reply::Array(names.map(Reply::bulk).collect())
}

/// Returns a command's name, arity, flags and key positions, and four lists that are empty here.
fn describe(Spec { name, arity, kind, role, keys: (first, last, step) }: &Spec) -> Reply {
    let flag = match (kind, role) {
        (Kind::Script, _) => Some("movablekeys"),
        (Kind::Data | Kind::Listing, Role::Read) => Some("readonly"),
        (Kind::Data | Kind::Listing, _) => Some("write"),
        (Kind::Connection | Kind::Control, _) => None,
    };
    let flags = Reply::Set(flag.map(Reply::status).into_iter().collect());
    let mut fields = vec![Reply::bulk(*name), Reply::Integer(*arity), flags];
    fields.extend([*first, *last, *step].map(Reply::Integer));
    fields.resize(fields.len() + 4, Reply::Set(Vec::new()));
    Reply::Array(fields)
}
