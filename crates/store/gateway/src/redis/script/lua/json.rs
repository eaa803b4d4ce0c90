//! `cjson`, with the settings that it has in Redis.
//!
//! `serde_json` only reads the strings: its values must be UTF-8, and Lua would not count their memory.

use bytes::Bytes;
use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::{budget::ScriptBudget, values::MAX_DEPTH};

/// The maximum length of a JSON text, in bytes.
const MAX_TEXT_BYTES: usize = 4 << 20;
/// The length up to which an array may have more holes than elements.
const MAX_SPARSE_LENGTH: i64 = 10;

pub(super) fn encode(lua: &Lua, budget: &ScriptBudget, value: Value) -> Result<LuaString> {
    let mut encoder = Encoder { lua, budget, text: Vec::new() };
    encoder.value(value, 0)?;
    lua.create_string(encoder.text)
}

pub(super) fn decode(lua: &Lua, budget: &ScriptBudget, text: LuaString) -> Result<Value> {
    let text = &text.as_bytes();
    check_length(text.len())?;
    budget.charge(text.len())?;

    let mut decoder = Decoder { lua, budget, rest: text, length: text.len() };
    let value = decoder.value(0)?;
    if !decoder.rest.trim_ascii().is_empty() {
        return Err(decoder.expected("the end"));
    }
    Ok(value)
}

fn check_length(bytes: usize) -> Result<()> {
    if bytes > MAX_TEXT_BYTES {
        return Err(Error::runtime("the JSON text is too long"));
    }
    Ok(())
}

fn cannot_encode(kind: &str, reason: &str) -> Error {
    Error::runtime(format_args!("Cannot serialise {kind}: {reason}"))
}

struct Encoder<'a> {
    lua: &'a Lua,
    budget: &'a ScriptBudget,
    text: Vec<u8>,
}

impl Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        check_length(self.text.len() + bytes.len())?;
        self.text.extend_from_slice(bytes);
        Ok(())
    }

    fn value(&mut self, value: Value, depth: usize) -> Result<()> {
        self.budget.charge_value(0)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.write(b"null"),
            Value::Boolean(flag) => self.write(if flag { b"true" } else { b"false" }),
            Value::Number(number) if !number.is_finite() => {
                Err(cannot_encode("number", "must not be NaN or Inf"))
            }
            // Lua and cjson both print 14 digits.
            Value::Integer(_) | Value::Number(_) => {
                self.write(&self.lua.unpack::<LuaString>(value)?.as_bytes())
            }
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth == MAX_DEPTH => Err(cannot_encode("table", "too deep")),
            Value::Table(table) => match self.array_length(&table)? {
                0 => self.object(&table, depth),
                length => self.array(&table, length, depth),
            },
            _ => Err(cannot_encode(value.type_name(), "type not supported")),
        }
    }

    /// Returns the largest key if all are positive integers, and otherwise 0.
    fn array_length(&self, table: &Table) -> Result<i64> {
        let mut length = 0;
        let mut count = 0;
        for pair in table.pairs::<Value, Value>() {
            self.budget.charge_value(0)?;
            let (Value::Integer(position @ 1..), _) = pair? else { return Ok(0) };
            length = length.max(position);
            count += 1;
        }

        if length > MAX_SPARSE_LENGTH.max(2 * count) {
            return Err(cannot_encode("table", "excessively sparse array"));
        }
        Ok(length)
    }

    fn array(&mut self, table: &Table, length: i64, depth: usize) -> Result<()> {
        self.write(b"[")?;
        for position in 1..=length {
            if position > 1 {
                self.write(b",")?;
            }
            self.value(table.raw_get(position)?, depth + 1)?;
        }
        self.write(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.write(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            let kind = key.type_name();
            let Some(name) = self.lua.coerce_string(key)? else {
                return Err(cannot_encode(kind, "table key must be a number or string"));
            };

            if index > 0 {
                self.write(b",")?;
            }
            self.string(&name.as_bytes())?;
            self.write(b":")?;
            self.value(value, depth + 1)?;
        }
        self.write(b"}")
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.budget.charge(text.len())?;
        self.write(b"\"")?;
        for &byte in text {
            match byte {
                b'"' | b'\\' | b'/' => self.write(&[b'\\', byte])?,
                0x08 => self.write(b"\\b")?,
                0x0c => self.write(b"\\f")?,
                b'\t' => self.write(b"\\t")?,
                b'\n' => self.write(b"\\n")?,
                b'\r' => self.write(b"\\r")?,
                _ if byte.is_ascii_control() => self.write(format!("\\u{byte:04x}").as_bytes())?,
                _ => self.write(&[byte])?,
            }
        }
        self.write(b"\"")
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a ScriptBudget,
    rest: &'a [u8],
    /// The length of the whole text.
    length: usize,
}

impl Decoder<'_> {
    fn expected(&self, what: &str) -> Error {
        let position = self.length - self.rest.len() + 1;
        Error::runtime(format_args!(
            "Expected {what} but found invalid token at character {position}"
        ))
    }

    /// Skips white space, and `token` if it is next. Returns whether it was.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        let Some(rest) = self.rest.strip_prefix(token.as_bytes()) else { return false };
        self.rest = rest;
        true
    }

    fn require(&mut self, token: &str) -> Result<()> {
        if !self.take(token) {
            return Err(self.expected(&format!("'{token}'")));
        }
        Ok(())
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.budget.charge_value(0)?;
        if self.take("[") {
            self.table("]", depth)
        } else if self.take("{") {
            self.table("}", depth)
        } else if self.rest.starts_with(b"\"") {
            self.string()
        } else {
            self.word()
        }
    }

    /// Reads `null`, a boolean or a number.
    fn word(&mut self) -> Result<Value> {
        let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let (word, rest) = self.rest.split_at(self.rest.iter().take_while(is_in_word).count());
        let value = match &*String::from_utf8_lossy(word) {
            "null" => Value::NULL,
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            number => Value::Number(number.parse().map_err(|_| self.expected("value"))?),
        };
        self.rest = rest;
        Ok(value)
    }

    /// Reads the members of an array or an object, up to its `end`.
    fn table(&mut self, end: &str, depth: usize) -> Result<Value> {
        if depth == MAX_DEPTH {
            return Err(Error::runtime("the JSON text is too deep"));
        }

        let table = self.lua.create_table()?;
        let mut count = 0;
        while !self.take(end) {
            if count > 0 {
                self.require(",")?;
            }
            count += 1;

            let is_object = end == "}";
            let key = if is_object {
                let name = self.string()?;
                self.require(":")?;
                name
            } else {
                Value::Integer(count)
            };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn string(&mut self) -> Result<Value> {
        // `serde_json` would also read an array of numbers as bytes.
        if !self.rest.trim_ascii_start().starts_with(b"\"") {
            return Err(self.expected("string"));
        }

        let mut strings = serde_json::Deserializer::from_slice(self.rest).into_iter::<Bytes>();
        let Some(Ok(text)) = strings.next() else { return Err(self.expected("string")) };
        self.rest = &self.rest[strings.byte_offset()..];
        self.lua.create_string(text).map(Value::String)
    }
}
