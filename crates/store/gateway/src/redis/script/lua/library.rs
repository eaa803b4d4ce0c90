//! The functions that the host gives to `sandbox.lua`.

use std::{
    cell::RefCell,
    hash::{BuildHasher, RandomState},
    rc::Rc,
};

use memchr::{memchr, memmem};
use mlua::{Error, FromLuaMulti, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};
use protocol::Rng;

use super::{
    budget::{ScriptBudget, Stop},
    json,
    pattern::{Capture, Matcher},
};
use crate::redis::script::sha1;

/// The generator of `math.random`, once the running script has used it.
pub(super) type Random = Rc<RefCell<Option<Rng>>>;

struct Library<'a> {
    lua: &'a Lua,
    budget: &'a Rc<ScriptBudget>,
    functions: Table,
}

/// Returns the functions by name.
pub(super) fn functions(lua: &Lua, budget: &Rc<ScriptBudget>, random: &Random) -> Result<Table> {
    let library = Library { lua, budget, functions: lua.create_table()? };
    library
        .add("out_of_memory", |_, budget, ()| Err::<(), _>(budget.stop(Stop::out_of_memory())))?;
    library.add("charge", |_, budget, steps| budget.charge(steps))?;
    library.add("find", find)?;
    library.add("search", search)?;
    library.add("encode", json::encode)?;
    library.add("decode", json::decode)?;
    library.add("sha1hex", |_, budget, text: Option<LuaString>| {
        let text = text.ok_or_else(|| Error::runtime("wrong number of arguments"))?;
        budget.charge(text.as_bytes().len())?;
        Ok(sha1(&text.as_bytes()))
    })?;
    library.add_random(Rc::clone(random))?;
    library.add_bit()?;
    Ok(library.functions)
}

impl Library<'_> {
    /// Adds a function that returns as `pcall` does. If it raised its error, mlua would attach a
    /// traceback, whose memory Lua does not count.
    fn add<A: FromLuaMulti, R: IntoLuaMulti>(
        &self,
        name: &str,
        function: impl Fn(&Lua, &ScriptBudget, A) -> Result<R> + 'static,
    ) -> Result<()> {
        let budget = Rc::clone(self.budget);
        let protected = move |lua: &Lua, args: MultiValue| {
            let result = lua.unpack_multi(args).and_then(|args| function(lua, &budget, args));
            match result {
                Ok(results) => lua.pack_multi((true, results)),
                Err(Error::MemoryError(_)) => Err(budget.stop(Stop::out_of_memory())),
                Err(Error::RuntimeError(message)) => lua.pack_multi((false, message)),
                Err(error) => lua.pack_multi((false, error.to_string())),
            }
        };
        self.functions.set(name, self.lua.create_function(protected)?)
    }

    /// Adds `math.randomseed` and `math.random`. Without bounds, `random` returns a fraction below
    /// 1.
    fn add_random(&self, random: Random) -> Result<()> {
        let seeded = Rc::clone(&random);
        self.add("randomseed", move |_, _, seed: f64| {
            seeded.replace(Some(Rng::new(seed.to_bits())));
            Ok(())
        })?;

        self.add("random", move |_, _, bounds: (Option<f64>, Option<f64>)| {
            let unseeded = || Rng::new(RandomState::new().hash_one(0));
            let scale = 1 << f64::MANTISSA_DIGITS;
            let number = random.borrow_mut().get_or_insert_with(unseeded).below(scale);
            let fraction = number as f64 / scale as f64;

            let (low, high) = match bounds {
                (None, _) => return Ok(fraction),
                (Some(high), None) => (1.0, high.trunc()),
                (Some(low), Some(high)) => (low.trunc(), high.trunc()),
            };
            // A bound that is NaN makes the interval empty too.
            if low <= high {
                Ok(low + (fraction * (high - low + 1.0)).floor())
            } else {
                Err(Error::runtime("bad argument to 'random' (interval is empty)"))
            }
        })
    }

    /// Adds the operations on 32-bit integers.
    fn add_bit(&self) -> Result<()> {
        type Unary = fn(i32) -> i32;
        type Binary = fn(i32, i32) -> i32;
        // The cast through `i64` keeps the low 32 bits. A direct cast would saturate.
        let int = |number: f64| number.round_ties_even() as i64 as i32;

        let unary: [(_, Unary); 3] =
            [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
        for (name, operation) in unary {
            self.add(name, move |_, _, a| Ok(operation(int(a))))?;
        }

        let binary: [(_, Binary); 8] = [
            ("band", |a, b| a & b),
            ("bor", |a, b| a | b),
            ("bxor", |a, b| a ^ b),
            ("lshift", |a, b| a.wrapping_shl(b as u32)),
            ("rshift", |a, b| (a as u32).wrapping_shr(b as u32) as i32),
            ("arshift", |a, b| a.wrapping_shr(b as u32)),
            ("rol", |a, b| a.rotate_left(b as u32)),
            ("ror", |a, b| a.rotate_right(b as u32)),
        ];
        for (name, operation) in binary {
            self.add(name, move |_, _, (a, b)| Ok(operation(int(a), int(b))))?;
        }

        // A negative number of digits asks for upper case.
        self.add("tohex", move |_, _, (number, digits): (f64, Option<i32>)| {
            let digits = digits.unwrap_or(8).clamp(-8, 8);
            let text = format!("{:08x}", int(number)).split_off(8 - digits.unsigned_abs() as usize);
            Ok(if digits < 0 { text.to_uppercase() } else { text })
        })
    }
}

/// Implements `string.find`.
fn find(
    lua: &Lua,
    budget: &ScriptBudget,
    (text, pattern, start, is_plain): (LuaString, LuaString, Option<f64>, bool),
) -> Result<MultiValue> {
    let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
    if !is_plain && until_zero(&pattern.as_bytes()).iter().any(is_special) {
        return search(lua, budget, (text, pattern, start));
    }

    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let start = offset(start, text.len());
    let found = memmem::find(&text[start..], &pattern);
    budget.charge_value(found.unwrap_or(text.len() - start) + pattern.len())?;
    match found {
        Some(at) => lua.pack_multi((start + at + 1, start + at + pattern.len())),
        None => lua.pack_multi(Value::Nil),
    }
}

/// Returns the first and the last position of a match, and its captures.
fn search(
    lua: &Lua,
    budget: &ScriptBudget,
    (text, pattern, start): (LuaString, LuaString, Option<f64>),
) -> Result<MultiValue> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let mut matcher = Matcher::new(&text, budget);
    let found = matcher.search(until_zero(&pattern), offset(start, text.len()));
    budget.charge(matcher.uncharged + pattern.len())?;
    let Some(range) = found.map_err(Error::runtime)? else { return lua.pack_multi(Value::Nil) };

    let captures = matcher.captures.iter().map(|capture| match capture {
        Capture::Open(_) => Err(Error::runtime("unfinished capture")),
        Capture::Position(offset) => lua.pack(offset + 1),
        Capture::Text(text) => lua.create_string(text).map(Value::String),
    });
    [lua.pack(range.start + 1), lua.pack(range.end)].into_iter().chain(captures).collect()
}

/// Returns the part of a pattern that Lua 5.1 reads.
fn until_zero(pattern: &[u8]) -> &[u8] {
    &pattern[..memchr(0, pattern).unwrap_or(pattern.len())]
}

/// Converts a position, which counts from 1 or back from -1, to an offset of at most `length`.
fn offset(position: Option<f64>, length: usize) -> usize {
    let position = position.unwrap_or(1.0).trunc();
    let offset = if position < 0.0 { length as f64 + position } else { position - 1.0 };
    // The cast turns a negative offset into 0.
    length.min(offset as usize)
}
