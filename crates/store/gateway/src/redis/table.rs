//! The table of commands: their names, numbers of arguments, and where their keys are.

use bytes::Bytes;

use super::{
    reply::{Reply, err},
    request::{option, text},
};
use crate::users::{Permissions, Role};

/// How a command is executed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// In a transaction, by `keyspace.rs`.
    Data,
    /// In a transaction, by `script.rs`.
    Script,
    /// Page by page, by `listing.rs`.
    Listing,
    /// Without the store, by `client.rs`.
    Connection,
    /// By `session.rs`, at once even after `MULTI`.
    Control,
}

/// The description of a command.
pub(super) struct Spec {
    /// In lower case. A subcommand has the form `client|list`.
    pub(super) name: &'static str,
    /// The number of arguments including the name or, if negative, the least number.
    pub(super) arity: i64,
    pub(super) kind: Kind,
    pub(super) role: Role,
    /// The positions of the first and the last key, and the step between keys. -1 is the end.
    pub(super) keys: (i64, i64, i64),
}

const NONE: (i64, i64, i64) = (0, 0, 0);
const ONE: (i64, i64, i64) = (1, 1, 1);
const TWO: (i64, i64, i64) = (1, 2, 1);
const ALL: (i64, i64, i64) = (1, -1, 1);
const PAIRS: (i64, i64, i64) = (1, -1, 2);

const fn read(name: &'static str, arity: i64, keys: (i64, i64, i64)) -> Spec {
    Spec { name, arity, kind: Kind::Data, role: Role::Read, keys }
}

const fn write(name: &'static str, arity: i64, keys: (i64, i64, i64)) -> Spec {
    Spec { role: Role::Write, ..read(name, arity, keys) }
}

const fn other(name: &'static str, arity: i64, kind: Kind) -> Spec {
    Spec { kind, ..read(name, arity, NONE) }
}

const fn admin(name: &'static str, arity: i64, kind: Kind) -> Spec {
    Spec { role: Role::Admin, ..other(name, arity, kind) }
}

/// All commands. They are searched in this order.
pub(super) static COMMANDS: &[Spec] = &[
    read("get", 2, ONE),
    write("set", -3, ONE),
    read("mget", -2, ALL),
    read("strlen", 2, ONE),
    read("getrange", 4, ONE),
    read("substr", 4, ONE),
    read("getbit", 3, ONE),
    read("bitcount", -2, ONE),
    read("exists", -2, ALL),
    read("touch", -2, ALL),
    read("type", 2, ONE),
    read("ttl", 2, ONE),
    read("pttl", 2, ONE),
    read("expiretime", 2, ONE),
    read("pexpiretime", 2, ONE),
    read("ping", -1, NONE),
    read("echo", 2, NONE),
    read("time", 1, NONE),
    write("setnx", 3, ONE),
    write("setex", 4, ONE),
    write("psetex", 4, ONE),
    write("getset", 3, ONE),
    write("mset", -3, PAIRS),
    write("msetnx", -3, PAIRS),
    write("getdel", 2, ONE),
    write("getex", -2, ONE),
    write("append", 3, ONE),
    write("setrange", 4, ONE),
    write("setbit", 4, ONE),
    write("incr", 2, ONE),
    write("incrby", 3, ONE),
    write("decr", 2, ONE),
    write("decrby", 3, ONE),
    write("incrbyfloat", 3, ONE),
    write("del", -2, ALL),
    write("unlink", -2, ALL),
    write("expire", -3, ONE),
    write("pexpire", -3, ONE),
    write("expireat", -3, ONE),
    write("pexpireat", -3, ONE),
    write("persist", 2, ONE),
    write("rename", 3, TWO),
    write("renamenx", 3, TWO),
    write("copy", -3, TWO),
    other("eval", -3, Kind::Script),
    other("evalsha", -3, Kind::Script),
    other("eval_ro", -3, Kind::Script),
    other("evalsha_ro", -3, Kind::Script),
    other("multi", 1, Kind::Control),
    other("exec", 1, Kind::Control),
    other("discard", 1, Kind::Control),
    Spec { keys: ALL, ..other("watch", -2, Kind::Control) },
    other("quit", -1, Kind::Control),
    other("reset", 1, Kind::Control),
    other("scan", -2, Kind::Listing),
    other("keys", 2, Kind::Listing),
    other("randomkey", 1, Kind::Listing),
    other("dbsize", 1, Kind::Listing),
    admin("flushdb", -1, Kind::Listing),
    admin("flushall", -1, Kind::Listing),
    other("unwatch", 1, Kind::Connection),
    other("select", 2, Kind::Connection),
    other("hello", -1, Kind::Connection),
    other("auth", -2, Kind::Connection),
    other("wait", 3, Kind::Connection),
    other("info", -1, Kind::Connection),
    other("client|id", 2, Kind::Connection),
    other("client|getname", 2, Kind::Connection),
    other("client|setname", 3, Kind::Connection),
    other("client|setinfo", 4, Kind::Connection),
    other("client|info", 2, Kind::Connection),
    admin("client|list", -2, Kind::Connection),
    other("client|reply", 3, Kind::Connection),
    other("client|no-evict", 3, Kind::Connection),
    other("client|no-touch", 3, Kind::Connection),
    other("command", -1, Kind::Connection),
    other("command|count", 2, Kind::Connection),
    other("command|info", -2, Kind::Connection),
    other("command|list", -2, Kind::Connection),
    other("command|docs", -2, Kind::Connection),
    other("config|get", -3, Kind::Connection),
    admin("config|set", -4, Kind::Connection),
    other("script|load", 3, Kind::Connection),
    other("script|exists", -3, Kind::Connection),
    admin("script|flush", -2, Kind::Connection),
    admin("function|flush", -2, Kind::Connection),
];

/// Features of Redis that Synod lacks, each with the commands by which a program would notice.
const NOT_OFFERED: &[(&str, &str)] = &[
    ("hashes", "hset hsetnx hget hmset hmget hgetall hdel hexists hincrby hkeys hvals hlen hscan"),
    ("lists", "lpush rpush lpop rpop blpop brpop lrange llen lindex lrem lset ltrim lmove blmove"),
    ("sets", "sadd srem smembers sismember scard spop sinter sunion sdiff srandmember sscan"),
    ("sorted sets", "zadd zrem zrange zrangebyscore zremrangebyscore zscore zcard zincrby zscan"),
    ("streams", "xadd xread xreadgroup xrange xgroup xack xlen xtrim"),
    ("publish/subscribe", "publish subscribe psubscribe ssubscribe unsubscribe pubsub"),
    ("Redis Cluster; connect as to a single server", "cluster readonly readwrite asking"),
];

/// Returns the command that `args` calls, after checking their number and that `user` may.
pub(super) fn lookup(args: &[Bytes], user: &Permissions) -> Result<&'static Spec, Reply> {
    let find =
        |name: &[u8]| COMMANDS.iter().find(|it| name.eq_ignore_ascii_case(it.name.as_bytes()));
    let spec = match find(&args[0]).filter(|spec| !spec.name.contains('|')) {
        Some(spec) if spec.name != "command" || args.len() == 1 => spec,
        _ => {
            let name = option(&args[0]);
            let parent = |spec: &Spec| spec.name.split_once('|').map(|(parent, _)| parent);
            if !COMMANDS.iter().any(|spec| parent(spec) == Some(&name)) {
                return Err(unknown_command(&name, args));
            }
            let sub = text(args.get(1).ok_or_else(|| wrong_arity(&name))?);
            find(format!("{name}|{sub}").as_bytes()).ok_or_else(|| {
                err(format_args!("unknown subcommand '{sub}'. Try {} HELP.", name.to_uppercase()))
            })?
        }
    };
    let count = args.len() as i64;
    if count == spec.arity || (spec.arity < 0 && count >= -spec.arity) {
        spec.authorize(args, user).map(|()| spec)
    } else {
        Err(wrong_arity(spec.name))
    }
}

pub(super) fn wrong_arity(name: &str) -> Reply {
    err(format_args!("wrong number of arguments for '{name}' command"))
}

fn unknown_command(name: &str, args: &[Bytes]) -> Reply {
    /// The number of arguments that the error repeats.
    const MAX_QUOTED: usize = 8;
    let start = format!("unknown command '{}'", text(&args[0]));
    match NOT_OFFERED.iter().find(|(_, names)| names.split(' ').any(|other| other == name)) {
        Some((feature, _)) => err(format_args!("{start}: Synod does not offer {feature}")),
        None => {
            let quoted = args[1..].iter().take(MAX_QUOTED).map(|arg| format!("'{}' ", text(arg)));
            err(format_args!("{start}, with args beginning with: {}", String::from_iter(quoted)))
        }
    }
}

impl Spec {
    /// Returns those of `args` that are keys.
    pub(super) fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let (first, last, step) = self.keys;
        let end = if last < 0 { args.len() } else { last as usize + usize::from(first > 0) };
        args[first as usize..end].iter().step_by(step.max(1) as usize)
    }

    /// Checks that a user may call the command with `args`.
    pub(super) fn authorize(&self, args: &[Bytes], user: &Permissions) -> Result<(), Reply> {
        let runs_lua = self.kind == Kind::Script || self.name == "script|load";
        let lack = if user.role < self.role {
            format!("run '{}', which needs the role {}", self.name, self.role)
        } else if runs_lua && !user.scripts {
            "run scripts, which needs `scripts = true` in the users file".into()
        } else {
            return authorize_keys(self.keys_of(args), user);
        };
        Err(no_permission(&lack))
    }
}

/// Checks that a user may touch `keys`.
pub(super) fn authorize_keys(
    mut keys: impl Iterator<Item: AsRef<[u8]>>,
    user: &Permissions,
) -> Result<(), Reply> {
    let Some(key) = keys.find(|key| !user.covers(key.as_ref())) else { return Ok(()) };
    Err(no_permission(&format!("access '{}', which is outside its prefixes", text(key.as_ref()))))
}

fn no_permission(lack: &str) -> Reply {
    Reply::Error(format!("NOPERM this user has no permissions to {lack}"))
}
