//! The libraries `cjson` and `bit`, which Redis adds to Lua, and a check for its patterns.

use datastore::MAX_VALUE;
use mlua::{Error, Lua, LuaString, Table, Value, Variadic};
use serde_json::Value as Json;

use super::values::Budget;

/// The maximum length of a pattern, in bytes. Lua's matcher recurses once for each item.
const MAX_PATTERN_BYTES: usize = 512;
/// The most steps that a match may need in its worst case.
const MAX_MATCH_STEPS: f64 = 2e9;

/// Refuses a match if the ways to divide the text among the pattern's repetitions are too many. The
/// matcher would try them all.
pub(super) fn check_match(
    _: &Lua,
    (text, pattern, is_plain, replacement_bytes): (LuaString, LuaString, bool, usize),
) -> mlua::Result<()> {
    let (length, pattern) = (text.as_bytes().len() as f64, pattern.as_bytes());
    // The search for the start counts as the first repetition.
    let (mut rest, mut repetitions, mut steps) = (&pattern[..], 1.0, length + 1.0);
    while !rest.is_empty() && !is_plain {
        let is_repetition =
            matches!(rest, [b'*' | b'+' | b'-', ..] | [b'%', b'b' | b'0'..=b'9', ..]);
        if is_repetition {
            repetitions += 1.0;
            steps *= (length + repetitions) / repetitions;
        } else if rest[0] == b'?' {
            steps *= 2.0;
        }
        rest = skip_item(rest);
    }
    let steps = steps * pattern.len() as f64 + (length + 1.0) * replacement_bytes as f64;
    match pattern.len() <= MAX_PATTERN_BYTES && steps <= MAX_MATCH_STEPS {
        true => Ok(()),
        false => Err(Error::runtime("this pattern could take too long on a text of this length")),
    }
}

/// Returns `pattern` without its first character, escape or class.
fn skip_item(pattern: &[u8]) -> &[u8] {
    let mut class = match pattern {
        [b'[', b'^', class @ ..] | [b'[', class @ ..] => class,
        [b'%', b'b', _, _, rest @ ..] | [b'%', _, rest @ ..] | [_, rest @ ..] | rest @ [] => {
            return rest;
        }
    };
    // The first member may be `]`.
    while let [b'%', _, rest @ ..] | [_, rest @ ..] = class {
        if let [b']', after @ ..] = rest {
            return after;
        }
        class = rest;
    }
    class
}

pub(super) fn cjson(lua: &Lua) -> mlua::Result<Table> {
    let encode = |_: &Lua, value: Value| Ok(to_json(&value, 0, &mut Budget::new())?.to_string());
    let decode = |lua: &Lua, text: LuaString| match text.as_bytes() {
        text if text.len() > MAX_VALUE => {
            Err(Error::runtime("the JSON text is longer than a value"))
        }
        text => from_json(lua, serde_json::from_slice(&text).map_err(Error::runtime)?),
    };
    let table = lua.create_table_from([("null", Value::NULL)])?;
    table.set("encode", lua.create_function(encode)?)?;
    table.set("decode", lua.create_function(decode)?)?;
    Ok(table)
}

fn to_json(value: &Value, depth: usize, budget: &mut Budget) -> mlua::Result<Json> {
    budget.spend(value, depth)?;
    Ok(match value {
        Value::Nil | Value::LightUserData(_) => Json::Null,
        Value::Boolean(flag) => (*flag).into(),
        Value::Integer(number) => (*number).into(),
        Value::Number(number) if number.is_finite() => (*number).into(),
        Value::String(text) => (*text.to_str()?).into(),
        Value::Table(table) => {
            let length = table.raw_len();
            if length > 0 && table.pairs::<Value, Value>().count() == length {
                let items = (1..=length).map(|at| to_json(&table.raw_get(at)?, depth + 1, budget));
                return items.collect();
            }
            let member = |pair: mlua::Result<(LuaString, Value)>| {
                let (name, value) = pair?;
                budget.spend(&Value::String(name.clone()), depth)?;
                Ok((name.to_str()?.to_owned(), to_json(&value, depth + 1, budget)?))
            };
            Json::Object(table.pairs().map(member).collect::<mlua::Result<_>>()?)
        }
        _ => return Err(Error::runtime(format_args!("JSON has no such {}", value.type_name()))),
    })
}

fn from_json(lua: &Lua, json: Json) -> mlua::Result<Value> {
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(flag) => Value::Boolean(flag),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(items) => {
            let table = lua.create_table()?;
            items.into_iter().try_for_each(|item| table.raw_push(from_json(lua, item)?))?;
            Value::Table(table)
        }
        Json::Object(members) => {
            let table = lua.create_table()?;
            members
                .into_iter()
                .try_for_each(|(name, it)| table.raw_set(name, from_json(lua, it)?))?;
            Value::Table(table)
        }
    })
}

/// Returns the operations on 32-bit integers.
pub(super) fn bit(lua: &Lua) -> mlua::Result<Table> {
    type Unary = fn(i32) -> i32;
    type Binary = fn(i32, i32) -> i32;
    let int = |number: f64| number.round_ties_even() as i64 as i32;
    let table = lua.create_table()?;
    let unary: [(_, Unary); 3] = [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
    for (name, operation) in unary {
        table.set(name, lua.create_function(move |_, a| Ok(operation(int(a))))?)?;
    }
    let folding: [(_, Binary); 8] = [
        ("band", |a, b| a & b),
        ("bor", |a, b| a | b),
        ("bxor", |a, b| a ^ b),
        ("lshift", |a, b| a.wrapping_shl(b as u32)),
        ("rshift", |a, b| (a as u32).wrapping_shr(b as u32) as i32),
        ("arshift", |a, b| a.wrapping_shr(b as u32)),
        ("rol", |a, b| a.rotate_left(b as u32)),
        ("ror", |a, b| a.rotate_right(b as u32)),
    ];
    for (name, operation) in folding {
        let fold = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.into_iter().map(int).fold(int(first), operation))
        };
        table.set(name, lua.create_function(fold)?)?;
    }
    let to_hex = move |_: &Lua, (number, digits): (f64, Option<i32>)| {
        let digits = digits.unwrap_or(8).clamp(-8, 8);
        let text = format!("{:08x}", int(number)).split_off(8 - digits.unsigned_abs() as usize);
        Ok(if digits < 0 { text.to_uppercase() } else { text })
    };
    table.set("tohex", lua.create_function(to_hex)?)?;
    Ok(table)
}
