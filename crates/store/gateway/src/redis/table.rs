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
    pub(super) keys: KeyPositions,
}

/// Which arguments of a command are keys, in the form in which `COMMAND INFO` reports it. The
/// command's name is at position 0.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyPositions {
    pub(super) first: i64,
    /// -1 stands for the last argument.
    pub(super) last: i64,
    /// The distance from one key to the next.
    pub(super) step: i64,
}

const NONE: KeyPositions = KeyPositions { first: 0, last: 0, step: 0 };
const ONE: KeyPositions = KeyPositions { first: 1, last: 1, step: 1 };
const TWO: KeyPositions = KeyPositions { first: 1, last: 2, step: 1 };
const ALL: KeyPositions = KeyPositions { first: 1, last: -1, step: 1 };
const PAIRS: KeyPositions = KeyPositions { first: 1, last: -1, step: 2 };

const fn read(name: &'static str, arity: i64, keys: KeyPositions) -> Spec {
    Spec { name, arity, kind: Kind::Data, role: Role::Read, keys }
}

const fn write(name: &'static str, arity: i64, keys: KeyPositions) -> Spec {
    Spec { role: Role::Write, ..read(name, arity, keys) }
}

const fn other(name: &'static str, arity: i64, kind: Kind) -> Spec {
    // A library must be able to log in, to set itself up and to ask for `INFO`.
    let role = if matches!(kind, Kind::Connection) { Role::Monitor } else { Role::Read };
    Spec { name, arity, kind, role, keys: NONE }
}

const fn admin(name: &'static str, arity: i64, kind: Kind) -> Spec {
    Spec { role: Role::Admin, ..other(name, arity, kind) }
}

/// All commands, each with its name and its [arity](Spec::arity). They are searched in this order.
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
    Spec { role: Role::Monitor, ..read("ping", -1, NONE) },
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
    let spec = find_called(args)?;

    let count = args.len() as i64;
    let has_arity = if spec.arity < 0 { count >= -spec.arity } else { count == spec.arity };
    if !has_arity {
        return Err(wrong_arity(spec.name));
    }

    spec.authorize(args, user)?;
    Ok(spec)
}

/// Returns the command that the first argument names, or the subcommand that the first two name.
fn find_called(args: &[Bytes]) -> Result<&'static Spec, Reply> {
    // `COMMAND` is the only command that can be called both alone and with a subcommand.
    if let Some(spec) = find(&args[0])
        && !spec.is_subcommand()
        && (spec.name != "command" || args.len() == 1)
    {
        return Ok(spec);
    }

    let name = option(&args[0]);
    if !COMMANDS.iter().any(|spec| spec.parent() == Some(&name)) {
        return Err(unknown_command(&name, args));
    }
    let sub = text(args.get(1).ok_or_else(|| wrong_arity(&name))?);
    find(format!("{name}|{sub}").as_bytes()).ok_or_else(|| {
        err(format_args!("unknown subcommand '{sub}'. Try {} HELP.", name.to_uppercase()))
    })
}

/// Returns the entry of the table with this name, in upper or lower case.
pub(super) fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS.iter().find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()))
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
            let quoted: String =
                args[1..].iter().take(MAX_QUOTED).map(|arg| format!("'{}' ", text(arg))).collect();
            err(format_args!("{start}, with args beginning with: {quoted}"))
        }
    }
}

impl Spec {
    pub(super) fn is_subcommand(&self) -> bool {
        self.name.contains('|')
    }

    /// Returns the command to which a subcommand belongs: `client` for `client|list`.
    fn parent(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(parent, _)| parent)
    }

    /// Returns whether the argument after the name is the command's only key.
    pub(super) fn takes_one_key(&self) -> bool {
        self.keys == ONE
    }

    /// Returns those of `args` that are keys.
    pub(super) fn keys_of<'a>(&self, args: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> {
        let KeyPositions { first, last, step } = self.keys;
        let positions = if self.keys == NONE {
            0..0
        } else if last < 0 {
            first as usize..args.len()
        } else {
            first as usize..last as usize + 1
        };
        // `NONE` has the step 0, on which `step_by` would panic.
        args[positions].iter().step_by(step.max(1) as usize)
    }

    /// Returns whether the command may write keys in a transaction.
    pub(super) fn may_write(&self) -> bool {
        match self.kind {
            Kind::Data => self.role > Role::Read,
            Kind::Script => !self.name.ends_with("_ro"),
            Kind::Listing | Kind::Connection | Kind::Control => false,
        }
    }

    /// Checks that a user may call the command with `args`.
    pub(super) fn authorize(&self, args: &[Bytes], user: &Permissions) -> Result<(), Reply> {
        // These two need no login at all.
        if user.role < self.role && !matches!(self.name, "quit" | "reset") {
            let action = format!("run '{}', which needs the role {}", self.name, self.role);
            return Err(no_permission(&action));
        }
        let runs_lua = self.kind == Kind::Script || self.name == "script|load";
        if runs_lua && !user.scripts {
            let action = "run scripts, which needs `scripts = true` in the users file";
            return Err(no_permission(action));
        }
        authorize_keys(self.keys_of(args), user)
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

fn no_permission(action: &str) -> Reply {
    Reply::Error(format!("NOPERM this user has no permissions to {action}"))
}
