//! The commands on keys, and how their arguments are parsed. `keyspace.rs` gives them their meaning.
//!
//! Libraries match on the text of errors, so texts and the order of checks are those of Redis 7.0.

use std::{
    slice,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use datastore::{Expiry, MAX_VALUE, Timestamp};

use super::{
    database::Database,
    reply::{Reply, err, syntax_error},
    request::{integer, integer_arg, option, text},
    table::{Spec, wrong_arity},
};

/// A parsed command. Its keys are those of the store.
pub(super) enum Command {
    /// A command whose reply depends on no key: `PING`, or one with a wrong argument.
    Constant(Reply),
    /// `TIME`, from which clients and scripts compute deadlines.
    Time,
    Read(Bytes, Read),
    MGet(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Set(Bytes, Bytes, Set),
    MSet {
        pairs: Vec<(Bytes, Bytes)>,
        if_absent: bool,
    },
    GetDel(Bytes),
    GetEx(Bytes, Expiry),
    Append(Bytes, Bytes),
    SetRange(Bytes, usize, Bytes),
    SetBit(Bytes, usize, bool),
    IncrBy(Bytes, i64),
    IncrByFloat(Bytes, Bytes),
    Del(Vec<Bytes>),
    Expire(Bytes, Expiry, ExpireIf),
    Persist(Bytes),
    Rename {
        from: Bytes,
        to: Bytes,
        if_absent: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        if_absent: bool,
    },
}

/// What a command reports about one key.
pub(super) enum Read {
    Value,
    Length,
    Type,
    /// The bytes between two positions, which count from the end if they are negative.
    Range(i64, i64),
    Bit(usize),
    /// The number of ones between two positions, in units of this many bits.
    BitCount(i64, i64, usize),
    Deadline(TimeFormat),
    /// A wrong argument that Redis notices only if the key exists.
    Invalid {
        error: Reply,
        if_missing: Reply,
    },
}

/// How an argument or a reply gives a point in time.
#[derive(Clone, Copy)]
pub(super) struct TimeFormat {
    /// The unit, in milliseconds.
    pub(super) unit: i64,
    /// Whether it counts from 1970, and not from now.
    pub(super) is_absolute: bool,
}

/// The options of `SET`.
pub(super) struct Set {
    /// Whether the key must exist (`XX`) or be absent (`NX`).
    pub(super) must_exist: Option<bool>,
    /// `None` keeps the deadline.
    pub(super) expiry: Option<Expiry>,
    pub(super) reply: SetReply,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetReply {
    OkOrNil,
    OneOrZero,
    OldValue,
}

/// The conditions of `EXPIRE`: no deadline yet, one already, a later one, an earlier one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ExpireIf {
    pub(super) nx: bool,
    pub(super) xx: bool,
    pub(super) gt: bool,
    pub(super) lt: bool,
}

const PLAIN_SET: Set =
    Set { must_exist: None, expiry: Some(Expiry::Never), reply: SetReply::OkOrNil };

impl Command {
    /// Parses a call of `spec`, which [`lookup`](super::table::lookup) has returned for `args`.
    pub(super) fn parse(spec: &Spec, args: &[Bytes], db: Database) -> Self {
        let keys: Result<Vec<_>, _> = spec.keys_of(args).map(|key| db.stored_key(key)).collect();
        let command = keys.and_then(|keys| match (spec.keys, &keys[..]) {
            ((1, 1, _), [key]) => parse_one_key(spec.name, key.clone(), &args[2..]),
            _ => parse_other(spec.name, keys, &args[1..]),
        });
        command.unwrap_or_else(Self::Constant)
    }

    /// Returns the keys on which the reply or the writes depend.
    pub(super) fn reads(&self) -> Vec<Bytes> {
        match self {
            Self::MSet { if_absent: false, .. }
            | Self::Set(
                _,
                _,
                Set { must_exist: None, expiry: Some(_), reply: SetReply::OkOrNil },
            ) => Vec::new(),
            _ => self.keys(),
        }
    }

    /// Returns the keys that the command reads or writes.
    pub(super) fn keys(&self) -> Vec<Bytes> {
        match self {
            Self::Constant(_) | Self::Time => Vec::new(),
            Self::MGet(keys) | Self::Exists(keys) | Self::Del(keys) => keys.clone(),
            Self::MSet { pairs, .. } => pairs.iter().map(|(key, _)| key.clone()).collect(),
            Self::Rename { from, to, .. } | Self::Copy { from, to, .. } => {
                vec![from.clone(), to.clone()]
            }
            Self::Read(key, _)
            | Self::Set(key, ..)
            | Self::GetDel(key)
            | Self::GetEx(key, _)
            | Self::Append(key, _)
            | Self::SetRange(key, ..)
            | Self::SetBit(key, ..)
            | Self::IncrBy(key, _)
            | Self::IncrByFloat(key, _)
            | Self::Expire(key, ..)
            | Self::Persist(key) => slice::from_ref(key).to_vec(),
        }
    }
}

/// Parses a command with one key. `args` are those after the key.
fn parse_one_key(name: &str, key: Bytes, args: &[Bytes]) -> Result<Command, Reply> {
    let set = |value: &Bytes, set| Command::Set(key.clone(), value.clone(), set);
    Ok(match (name, args) {
        ("set", [value, options @ ..]) => set(value, parse_set(options)?),
        ("setnx", [value]) => {
            set(value, Set { must_exist: Some(false), reply: SetReply::OneOrZero, ..PLAIN_SET })
        }
        ("setex" | "psetex", [time, value]) => {
            set(value, Set { expiry: Some(positive_expiry(name, name, time)?), ..PLAIN_SET })
        }
        ("getset", [value]) => set(value, Set { reply: SetReply::OldValue, ..PLAIN_SET }),
        ("getdel", _) => Command::GetDel(key),
        ("getex", options) => parse_getex(key, options)?,
        ("append", [tail]) => Command::Append(key, tail.clone()),
        ("setrange", [offset, value]) => {
            let offset = usize::try_from(integer_arg(offset)?);
            Command::SetRange(
                key,
                offset.map_err(|_| err("offset is out of range"))?,
                value.clone(),
            )
        }
        ("setbit", [offset, bit]) => {
            let offset = bit_offset(offset)?;
            let bit = integer(bit).filter(|bit| matches!(bit, 0 | 1));
            let bit = bit.ok_or_else(|| err("bit is not an integer or out of range"))?;
            Command::SetBit(key, offset, bit == 1)
        }
        ("incr", _) => Command::IncrBy(key, 1),
        ("decr", _) => Command::IncrBy(key, -1),
        ("incrby", [delta]) => Command::IncrBy(key, integer_arg(delta)?),
        ("decrby", [delta]) => {
            let delta = integer_arg(delta)?.checked_neg();
            Command::IncrBy(key, delta.ok_or_else(|| err("decrement would overflow"))?)
        }
        ("incrbyfloat", [delta]) => Command::IncrByFloat(key, delta.clone()),
        ("expire" | "pexpire" | "expireat" | "pexpireat", [time, options @ ..]) => {
            let condition = parse_expire_if(options)?;
            let expiry = TimeFormat::of(name).expiry(integer_arg(time)?);
            Command::Expire(key, expiry.ok_or_else(|| invalid_time(name))?, condition)
        }
        ("persist", _) => Command::Persist(key),
        _ => Command::Read(key, parse_read(name, args)?),
    })
}

fn parse_read(name: &str, args: &[Bytes]) -> Result<Read, Reply> {
    Ok(match (name, args) {
        ("get", _) => Read::Value,
        ("strlen", _) => Read::Length,
        ("type", _) => Read::Type,
        ("getrange" | "substr", [start, end]) => {
            Read::Range(integer_arg(start)?, integer_arg(end)?)
        }
        ("getbit", [offset]) => Read::Bit(bit_offset(offset)?),
        ("bitcount", args) => parse_bitcount(args)
            .unwrap_or_else(|error| Read::Invalid { error, if_missing: Reply::Integer(0) }),
        ("ttl" | "pttl" | "expiretime" | "pexpiretime", _) => Read::Deadline(TimeFormat::of(name)),
        _ => unreachable!("the table has no other command with one key"),
    })
}

/// Parses a command with any other number of keys. `args` are those after the name.
fn parse_other(name: &str, keys: Vec<Bytes>, args: &[Bytes]) -> Result<Command, Reply> {
    Ok(match (name, args) {
        ("mget", _) => Command::MGet(keys),
        ("exists" | "touch", _) => Command::Exists(keys),
        ("del" | "unlink", _) => Command::Del(keys),
        ("mset" | "msetnx", _) if args.len().is_multiple_of(2) => {
            let pairs = keys.into_iter().zip(args[1..].iter().step_by(2).cloned()).collect();
            Command::MSet { pairs, if_absent: name == "msetnx" }
        }
        ("rename" | "renamenx", _) => {
            let from = keys[0].clone();
            let to = keys[1].clone();
            Command::Rename { from, to, if_absent: name == "renamenx" }
        }
        ("copy", [_, to, options @ ..]) => parse_copy(&keys, to, options)?,
        ("ping", []) => Command::Constant(Reply::status("PONG")),
        ("ping" | "echo", [text]) => Command::Constant(Reply::Bulk(text.clone())),
        ("time", _) => Command::Time,
        _ => return Err(wrong_arity(name)),
    })
}

fn parse_set(options: &[Bytes]) -> Result<Set, Reply> {
    let mut set = PLAIN_SET;
    let mut timing = Timing::default();
    let mut options = options.iter();
    while let Some(name) = options.next() {
        match option(name).as_str() {
            "nx" if set.must_exist != Some(true) => set.must_exist = Some(false),
            "xx" if set.must_exist != Some(false) => set.must_exist = Some(true),
            "get" => set.reply = SetReply::OldValue,
            name => timing.add(name, "keepttl", &mut options)?,
        }
    }
    if let Timing(Some((option, time))) = timing {
        set.expiry = time.map(|time| positive_expiry("set", &option, time)).transpose()?;
    }
    Ok(set)
}

fn parse_getex(key: Bytes, options: &[Bytes]) -> Result<Command, Reply> {
    let mut timing = Timing::default();
    let mut options = options.iter();
    while let Some(name) = options.next() {
        timing.add(&option(name), "persist", &mut options)?;
    }
    let Timing(Some((option, time))) = timing else { return Ok(Command::Read(key, Read::Value)) };
    Ok(match time.map_or(Ok(Expiry::Never), |time| positive_expiry("getex", &option, time)) {
        Ok(expiry) => Command::GetEx(key, expiry),
        Err(error) => Command::Read(key, Read::Invalid { error, if_missing: Reply::Nil }),
    })
}

/// The one option of `SET` or `GETEX` that concerns the deadline, and its argument.
#[derive(Default)]
struct Timing<'a>(Option<(String, Option<&'a Bytes>)>);

impl<'a> Timing<'a> {
    /// Takes the option `name`. `bare` is the command's option without an argument.
    fn add(
        &mut self,
        name: &str,
        bare: &str,
        rest: &mut slice::Iter<'a, Bytes>,
    ) -> Result<(), Reply> {
        let time = match name {
            _ if self.0.as_ref().is_some_and(|(other, _)| other != name) => {
                return Err(syntax_error());
            }
            "ex" | "px" | "exat" | "pxat" => Some(rest.next().ok_or_else(syntax_error)?),
            _ if name == bare => None,
            _ => return Err(syntax_error()),
        };
        self.0 = Some((name.into(), time));
        Ok(())
    }
}

fn parse_expire_if(options: &[Bytes]) -> Result<ExpireIf, Reply> {
    let mut condition = ExpireIf::default();
    for name in options {
        match option(name).as_str() {
            "nx" => condition.nx = true,
            "xx" => condition.xx = true,
            "gt" => condition.gt = true,
            "lt" => condition.lt = true,
            _ => return Err(err(format_args!("Unsupported option {}", text(name)))),
        }
    }
    match condition {
        ExpireIf { nx: true, xx, gt, lt } if xx || gt || lt => {
            Err(err("NX and XX, GT or LT options at the same time are not compatible"))
        }
        ExpireIf { gt: true, lt: true, .. } => {
            Err(err("GT and LT options at the same time are not compatible"))
        }
        _ => Ok(condition),
    }
}

fn parse_bitcount(args: &[Bytes]) -> Result<Read, Reply> {
    let (start, end, unit) = match args {
        [] => return Ok(Read::BitCount(0, -1, 8)),
        [start, end] => (start, end, "byte".into()),
        [start, end, unit] => (start, end, option(unit)),
        _ => return Err(syntax_error()),
    };
    let start = integer_arg(start)?;
    let end = integer_arg(end)?;
    match unit.as_str() {
        "bit" => Ok(Read::BitCount(start, end, 1)),
        _ if unit == "byte" || (end < start && start < 0) => Ok(Read::BitCount(start, end, 8)),
        _ => Err(syntax_error()),
    }
}

fn parse_copy(keys: &[Bytes], target: &Bytes, options: &[Bytes]) -> Result<Command, Reply> {
    let from = keys[0].clone();
    let mut to = keys[1].clone();
    let mut if_absent = true;
    let mut options = options.iter();
    while let Some(name) = options.next() {
        match option(name).as_str() {
            "replace" => if_absent = false,
            "db" => {
                to = Database::parse(options.next().ok_or_else(syntax_error)?)?
                    .stored_key(target)?;
            }
            _ => return Err(syntax_error()),
        }
    }
    if from == to {
        Err(err("source and destination objects are the same"))
    } else {
        Ok(Command::Copy { from, to, if_absent })
    }
}

fn bit_offset(arg: &[u8]) -> Result<usize, Reply> {
    let offset = integer(arg).and_then(|offset| u32::try_from(offset).ok());
    Ok(offset.ok_or_else(|| err("bit offset is not an integer or out of range"))? as usize)
}

/// Parses `time` in the format that the option or command `format` has.
fn positive_expiry(command: &str, format: &str, time: &[u8]) -> Result<Expiry, Reply> {
    let time = Some(integer_arg(time)?).filter(|time| *time > 0);
    time.and_then(|time| TimeFormat::of(format).expiry(time)).ok_or_else(|| invalid_time(command))
}

fn invalid_time(command: &str) -> Reply {
    err(format_args!("invalid expire time in '{command}' command"))
}

pub(super) fn value_too_large() -> Reply {
    err(format_args!("string exceeds maximum allowed size ({MAX_VALUE} bytes)"))
}

impl TimeFormat {
    /// Returns the format that the name of a command or an option implies.
    fn of(name: &str) -> Self {
        let unit = if name.starts_with('p') { 1 } else { 1000 };
        Self { unit, is_absolute: name.ends_with("at") || name.ends_with("time") }
    }

    /// Returns the expiry at `time`, or `None` if its milliseconds since 1970 overflow.
    fn expiry(self, time: i64) -> Option<Expiry> {
        let millis = time.checked_mul(self.unit)?;
        let duration = Duration::from_millis(millis.max(0) as u64);
        if self.is_absolute || millis <= 0 {
            return Some(Expiry::At(Timestamp(0).plus(duration)));
        }
        // The store counts from its leader's clock. This clock only finds the overflow.
        let Timestamp(now) = SystemTime::now().into();
        millis.checked_add((now / 1000) as i64).map(|_| Expiry::In(duration))
    }
}
