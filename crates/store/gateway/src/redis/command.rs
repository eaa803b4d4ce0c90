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

/// A parsed command. Its keys are those of the store: they have the prefix of their database.
///
/// Commands of Redis that differ only in their syntax share a variant. `SETNX`, `SETEX` and
/// `GETSET` are all a `Set`, and `DECR` is an `IncrBy`.
pub(super) enum Command {
    /// A command whose reply depends on no key: `PING`, or one with a wrong argument.
    Constant(Reply),
    /// `TIME`, from which clients and scripts compute deadlines.
    Time,
    /// A command that reads one key and writes nothing.
    Read(Bytes, Read),
    MGet(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Set {
        key: Bytes,
        value: Bytes,
        options: SetOptions,
    },
    MSet {
        /// The keys, each with its new value.
        pairs: Vec<(Bytes, Bytes)>,
        /// Whether nothing is written if one of the keys exists (`MSETNX`).
        if_absent: bool,
    },
    GetDel(Bytes),
    GetEx {
        key: Bytes,
        expiry: Expiry,
    },
    Append {
        key: Bytes,
        tail: Bytes,
    },
    SetRange {
        key: Bytes,
        offset: usize,
        part: Bytes,
    },
    SetBit {
        key: Bytes,
        offset: usize,
        is_set: bool,
    },
    IncrBy {
        key: Bytes,
        delta: i64,
    },
    IncrByFloat {
        key: Bytes,
        delta: Bytes,
    },
    Del(Vec<Bytes>),
    Expire {
        key: Bytes,
        expiry: Expiry,
        condition: ExpireIf,
    },
    Persist(Bytes),
    Rename {
        from: Bytes,
        to: Bytes,
        /// Whether nothing is written if `to` exists (`RENAMENX`).
        if_absent: bool,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        /// Whether nothing is written if `to` exists. The option `REPLACE` turns this off.
        if_absent: bool,
    },
}

/// What a command reports about one key.
pub(super) enum Read {
    Value,
    Length,
    Type,
    /// The bytes from `start` through `end`. A negative position counts from the end of the value,
    /// so -1 is the last byte.
    Range {
        start: i64,
        end: i64,
    },
    /// The bit at this offset.
    Bit(usize),
    /// The number of ones from `start` through `end`. The positions count as those of `Range` do.
    BitCount {
        start: i64,
        end: i64,
        unit: PositionUnit,
    },
    /// The time at which the key expires, for `TTL` and its variants.
    Deadline(TimeFormat),
    /// A wrong argument that Redis notices only if the key exists.
    Invalid {
        error: Reply,
        if_missing: Reply,
    },
}

/// What the positions of `BITCOUNT` count.
#[derive(Clone, Copy)]
pub(super) enum PositionUnit {
    Bit,
    Byte,
}

/// How an argument or a reply gives a point in time.
#[derive(Clone, Copy)]
pub(super) struct TimeFormat {
    /// The milliseconds in one unit: 1 or 1,000.
    pub(super) unit_millis: i64,
    /// Whether it counts from 1970, and not from now.
    pub(super) is_absolute: bool,
}

/// The options of `SET`.
pub(super) struct SetOptions {
    pub(super) condition: SetIf,
    /// `None` keeps the deadline.
    pub(super) expiry: Option<Expiry>,
    pub(super) reply: SetReply,
}

/// When `SET` writes its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetIf {
    Always,
    /// The option `NX`.
    Absent,
    /// The option `XX`.
    Present,
}

/// The form of the reply to `SET` or one of its variants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetReply {
    /// `OK` if the key was written, and otherwise nil.
    OkOrNil,
    /// 1 if the key was written, and otherwise 0. This is the reply of `SETNX`.
    OneOrZero,
    /// The value that the key had. This is the reply of `GETSET`, and of `SET` with `GET`.
    OldValue,
}

/// The conditions of `EXPIRE`, under the names of their options. All that are set must hold.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ExpireIf {
    /// The key has no deadline yet.
    pub(super) nx: bool,
    /// The key has a deadline already.
    pub(super) xx: bool,
    /// The new deadline is later than the old one.
    pub(super) gt: bool,
    /// The new deadline is earlier than the old one.
    pub(super) lt: bool,
}

/// The options of `SET key value`.
const PLAIN_SET: SetOptions =
    SetOptions { condition: SetIf::Always, expiry: Some(Expiry::Never), reply: SetReply::OkOrNil };

impl Command {
    /// Parses a call of `spec`, which [`lookup`](super::table::lookup) has returned for `args`.
    ///
    /// A wrong argument makes a command that replies with the error. So in a `MULTI` block the
    /// error keeps its place among the replies, and the other commands still run.
    pub(super) fn parse(spec: &Spec, args: &[Bytes], db: Database) -> Self {
        Self::try_parse(spec, args, db).unwrap_or_else(Self::Constant)
    }

    fn try_parse(spec: &Spec, args: &[Bytes], db: Database) -> Result<Self, Reply> {
        let keys: Vec<Bytes> =
            spec.keys_of(args).map(|key| db.stored_key(key)).collect::<Result<_, _>>()?;
        if spec.takes_one_key() {
            parse_one_key(spec.name, keys[0].clone(), &args[2..])
        } else {
            parse_other(spec.name, keys, &args[1..])
        }
    }

    /// Returns the keys on which the reply or the writes depend.
    pub(super) fn reads(&self) -> Vec<Bytes> {
        match self {
            Self::MSet { if_absent: false, .. } => Vec::new(),
            Self::Set { options, .. } if !options.needs_old_state() => Vec::new(),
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
            | Self::Set { key, .. }
            | Self::GetDel(key)
            | Self::GetEx { key, .. }
            | Self::Append { key, .. }
            | Self::SetRange { key, .. }
            | Self::SetBit { key, .. }
            | Self::IncrBy { key, .. }
            | Self::IncrByFloat { key, .. }
            | Self::Expire { key, .. }
            | Self::Persist(key) => slice::from_ref(key).to_vec(),
        }
    }
}

impl SetOptions {
    /// Returns whether the write or the reply depends on the key's old value or deadline.
    fn needs_old_state(&self) -> bool {
        self.condition != SetIf::Always || self.expiry.is_none() || self.reply != SetReply::OkOrNil
    }
}

/// Parses a command with one key. `args` are those after the key, and their number has been
/// checked.
fn parse_one_key(name: &str, key: Bytes, args: &[Bytes]) -> Result<Command, Reply> {
    Ok(match (name, args) {
        ("set", [value, options @ ..]) => {
            Command::Set { key, value: value.clone(), options: parse_set_options(options)? }
        }
        ("setnx", [value]) => {
            let options =
                SetOptions { condition: SetIf::Absent, reply: SetReply::OneOrZero, ..PLAIN_SET };
            Command::Set { key, value: value.clone(), options }
        }
        ("setex" | "psetex", [time, value]) => {
            let expiry = positive_expiry(name, TimeFormat::of(name), time)?;
            let options = SetOptions { expiry: Some(expiry), ..PLAIN_SET };
            Command::Set { key, value: value.clone(), options }
        }
        ("getset", [value]) => {
            let options = SetOptions { reply: SetReply::OldValue, ..PLAIN_SET };
            Command::Set { key, value: value.clone(), options }
        }
        ("getdel", _) => Command::GetDel(key),
        ("getex", options) => parse_getex(key, options)?,
        ("append", [tail]) => Command::Append { key, tail: tail.clone() },
        ("setrange", [offset, part]) => {
            let Ok(offset) = usize::try_from(integer_arg(offset)?) else {
                return Err(err("offset is out of range"));
            };
            Command::SetRange { key, offset, part: part.clone() }
        }
        ("setbit", [offset, bit]) => {
            let offset = bit_offset(offset)?;
            let Some(bit @ (0 | 1)) = integer(bit) else {
                return Err(err("bit is not an integer or out of range"));
            };
            Command::SetBit { key, offset, is_set: bit == 1 }
        }
        ("incr", _) => Command::IncrBy { key, delta: 1 },
        ("decr", _) => Command::IncrBy { key, delta: -1 },
        ("incrby", [delta]) => Command::IncrBy { key, delta: integer_arg(delta)? },
        ("decrby", [decrement]) => {
            let Some(delta) = integer_arg(decrement)?.checked_neg() else {
                return Err(err("decrement would overflow"));
            };
            Command::IncrBy { key, delta }
        }
        ("incrbyfloat", [delta]) => Command::IncrByFloat { key, delta: delta.clone() },
        ("expire" | "pexpire" | "expireat" | "pexpireat", [time, options @ ..]) => {
            let condition = parse_expire_if(options)?;
            let time = integer_arg(time)?;
            let expiry = TimeFormat::of(name).expiry(time).ok_or_else(|| invalid_time(name))?;
            Command::Expire { key, expiry, condition }
        }
        ("persist", _) => Command::Persist(key),
        _ => Command::Read(key, parse_read(name, args)?),
    })
}

/// Parses a command that only reads its one key. `args` are those after the key.
fn parse_read(name: &str, args: &[Bytes]) -> Result<Read, Reply> {
    Ok(match (name, args) {
        ("get", _) => Read::Value,
        ("strlen", _) => Read::Length,
        ("type", _) => Read::Type,
        ("getrange" | "substr", [start, end]) => {
            Read::Range { start: integer_arg(start)?, end: integer_arg(end)? }
        }
        ("getbit", [offset]) => Read::Bit(bit_offset(offset)?),
        ("bitcount", args) => match parse_bitcount(args) {
            Ok(read) => read,
            // Redis 7.0 replies 0 for a missing key before it looks at the other arguments.
            Err(error) => Read::Invalid { error, if_missing: Reply::Integer(0) },
        },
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
            let values = args[1..].iter().step_by(2).cloned();
            let pairs = keys.into_iter().zip(values).collect();
            Command::MSet { pairs, if_absent: name == "msetnx" }
        }
        ("rename" | "renamenx", _) => Command::Rename {
            from: keys[0].clone(),
            to: keys[1].clone(),
            if_absent: name == "renamenx",
        },
        ("copy", [_, to, options @ ..]) => parse_copy(&keys, to, options)?,
        ("ping", []) => Command::Constant(Reply::status("PONG")),
        ("ping" | "echo", [text]) => Command::Constant(Reply::Bulk(text.clone())),
        ("time", _) => Command::Time,
        // The table cannot say that `MSET` takes pairs, or that `PING` takes at most one argument.
        _ => return Err(wrong_arity(name)),
    })
}

fn parse_set_options(args: &[Bytes]) -> Result<SetOptions, Reply> {
    let mut options = PLAIN_SET;
    let mut deadline = None;
    let mut args = args.iter();
    while let Some(name) = args.next() {
        match option(name).as_str() {
            "nx" if options.condition == SetIf::Present => return Err(syntax_error()),
            "xx" if options.condition == SetIf::Absent => return Err(syntax_error()),
            "nx" => options.condition = SetIf::Absent,
            "xx" => options.condition = SetIf::Present,
            "get" => options.reply = SetReply::OldValue,
            name => deadline = Some(DeadlineOption::parse(name, "keepttl", deadline, &mut args)?),
        }
    }

    // The time is parsed last, because Redis reports a syntax error before a wrong time.
    if let Some(DeadlineOption { name, time }) = deadline {
        options.expiry = match time {
            Some(time) => Some(positive_expiry("set", TimeFormat::of(&name), time)?),
            None => None, // `KEEPTTL`
        };
    }
    Ok(options)
}

fn parse_getex(key: Bytes, args: &[Bytes]) -> Result<Command, Reply> {
    let mut deadline = None;
    let mut args = args.iter();
    while let Some(name) = args.next() {
        deadline = Some(DeadlineOption::parse(&option(name), "persist", deadline, &mut args)?);
    }

    let Some(DeadlineOption { name, time }) = deadline else {
        return Ok(Command::Read(key, Read::Value));
    };
    let expiry = match time {
        Some(time) => positive_expiry("getex", TimeFormat::of(&name), time),
        None => Ok(Expiry::Never), // `PERSIST`
    };
    Ok(match expiry {
        Ok(expiry) => Command::GetEx { key, expiry },
        // Redis replies nil for a missing key before it looks at the time.
        Err(error) => Command::Read(key, Read::Invalid { error, if_missing: Reply::Nil }),
    })
}

/// The option of `SET` or `GETEX` that concerns the deadline, such as `EX 10`.
struct DeadlineOption<'a> {
    /// The option in lower case.
    name: String,
    /// Its argument. `KEEPTTL` and `PERSIST` have none.
    time: Option<&'a Bytes>,
}

impl<'a> DeadlineOption<'a> {
    /// Parses the option `name`, and takes its argument from `rest`. `name_without_time` is the one
    /// option of the command that has no argument.
    ///
    /// The option may repeat an `earlier` one, as in `EX 1 EX 2`, and then replaces it. Two
    /// different options, as in `EX 1 PX 2`, are an error.
    fn parse(
        name: &str,
        name_without_time: &str,
        earlier: Option<Self>,
        rest: &mut slice::Iter<'a, Bytes>,
    ) -> Result<Self, Reply> {
        if earlier.is_some_and(|earlier| earlier.name != name) {
            return Err(syntax_error());
        }

        let time = if matches!(name, "ex" | "px" | "exat" | "pxat") {
            Some(rest.next().ok_or_else(syntax_error)?)
        } else if name == name_without_time {
            None
        } else {
            return Err(syntax_error());
        };
        Ok(Self { name: name.into(), time })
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

    let ExpireIf { nx, xx, gt, lt } = condition;
    if nx && (xx || gt || lt) {
        return Err(err("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if gt && lt {
        return Err(err("GT and LT options at the same time are not compatible"));
    }
    Ok(condition)
}

/// Parses `[start end [BYTE | BIT]]`. Without positions, the whole value is counted.
fn parse_bitcount(args: &[Bytes]) -> Result<Read, Reply> {
    let (start, end, unit_name) = match args {
        [] => return Ok(Read::BitCount { start: 0, end: -1, unit: PositionUnit::Byte }),
        [start, end] => (start, end, None),
        [start, end, unit_name] => (start, end, Some(option(unit_name))),
        _ => return Err(syntax_error()),
    };
    let start = integer_arg(start)?;
    let end = integer_arg(end)?;

    let unit = match unit_name.as_deref() {
        Some("bit") => PositionUnit::Bit,
        Some("byte") | None => PositionUnit::Byte,
        // Redis 7.0 replies 0 to such a range before it looks at the unit, so `BITCOUNT key -1 -2 junk`
        // is no error. The range is empty in either unit.
        Some(_) if is_reversed_from_end(start, end) => PositionUnit::Byte,
        Some(_) => return Err(syntax_error()),
    };
    Ok(Read::BitCount { start, end, unit })
}

/// Returns whether both positions count from the end of a value, and `start` lies after `end`.
pub(super) fn is_reversed_from_end(start: i64, end: i64) -> bool {
    end < start && start < 0
}

/// Parses `COPY`. `keys` are its two keys in the connection's database, and `target` is the second
/// key as the client has sent it.
fn parse_copy(keys: &[Bytes], target: &Bytes, options: &[Bytes]) -> Result<Command, Reply> {
    let from = keys[0].clone();
    let mut to = keys[1].clone();
    let mut if_absent = true;
    let mut options = options.iter();
    while let Some(name) = options.next() {
        match option(name).as_str() {
            "replace" => if_absent = false,
            "db" => {
                let number = options.next().ok_or_else(syntax_error)?;
                let target_db = Database::parse(number)?;
                to = target_db.stored_key(target)?;
            }
            _ => return Err(syntax_error()),
        }
    }

    if from == to {
        return Err(err("source and destination objects are the same"));
    }
    Ok(Command::Copy { from, to, if_absent })
}

/// Parses the offset of a bit. Redis takes 32 bits, which cover its largest value of 512 MiB.
fn bit_offset(arg: &[u8]) -> Result<usize, Reply> {
    match integer(arg).map(u32::try_from) {
        Some(Ok(offset)) => Ok(offset as usize),
        _ => Err(err("bit offset is not an integer or out of range")),
    }
}

/// Parses a time of `command` that must be above 0, as those of `SET` and `GETEX` must.
fn positive_expiry(command: &str, format: TimeFormat, time: &[u8]) -> Result<Expiry, Reply> {
    let time = integer_arg(time)?;
    if time <= 0 {
        return Err(invalid_time(command));
    }
    format.expiry(time).ok_or_else(|| invalid_time(command))
}

fn invalid_time(command: &str) -> Reply {
    err(format_args!("invalid expire time in '{command}' command"))
}

pub(super) fn value_too_large() -> Reply {
    err(format_args!("string exceeds maximum allowed size ({MAX_VALUE} bytes)"))
}

impl PositionUnit {
    /// Returns the number of bits from one position to the next.
    pub(super) fn bits(self) -> usize {
        match self {
            Self::Bit => 1,
            Self::Byte => 8,
        }
    }
}

impl TimeFormat {
    /// Returns the format that the name of a command or an option implies. A leading `p` means
    /// milliseconds, as in `PTTL` and `PX`. `EXAT` and `EXPIRETIME` count from 1970.
    fn of(name: &str) -> Self {
        Self {
            unit_millis: if name.starts_with('p') { 1 } else { 1000 },
            is_absolute: name.ends_with("at") || name.ends_with("time"),
        }
    }

    /// Returns the expiry at `time`, or `None` if its milliseconds since 1970 overflow.
    fn expiry(self, time: i64) -> Option<Expiry> {
        let millis = time.checked_mul(self.unit_millis)?;
        let duration = Duration::from_millis(millis.max(0) as u64);
        // A time of 0 or less has passed in either format. It becomes the start of 1970.
        if self.is_absolute || millis <= 0 {
            return Some(Expiry::At(Timestamp(0).plus(duration)));
        }

        // The store counts from its leader's clock. This clock only finds the overflow.
        let Timestamp(now_micros) = SystemTime::now().into();
        millis.checked_add((now_micros / 1000) as i64)?;
        Some(Expiry::In(duration))
    }
}
