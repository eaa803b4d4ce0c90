//! Converts between replies and Lua values, by the rules of Redis for RESP2.

use bytes::Bytes;
use mlua::{Lua, LuaString, Result, Table, Value};

use super::budget::{ScriptBudget, Stop};
use crate::redis::{
    reply::{ITEM_OVERHEAD, MAX_REPLY_BYTES, Reply, err},
    request::MAX_REQUEST_BYTES,
};

/// The deepest nesting of tables in a reply or in JSON.
pub(super) const MAX_DEPTH: usize = 128;
/// The length to which a status or an error is cut, in bytes.
const MAX_LINE_BYTES: usize = 64 << 10;

/// Converts the reply of a command. A status becomes `{ok = ...}`, and an error `{err = ...}`.
pub(super) fn to_lua(lua: &Lua, budget: &ScriptBudget, reply: Reply) -> Result<Value> {
    let string = |bytes: &[u8]| {
        budget.charge_value(bytes.len())?;
        lua.create_string(bytes)
    };
    let field = |name, text: &[u8]| lua.create_table_from([(name, string(text)?)]);

    Ok(match reply {
        Reply::Status(text) => Value::Table(field("ok", &text)?),
        Reply::Error(text) => Value::Table(field("err", text.as_bytes())?),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(bytes) => Value::String(string(&bytes)?),
        Reply::Nil => Value::Boolean(false),
        Reply::Array(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                table.raw_push(to_lua(lua, budget, item)?)?;
            }
            Value::Table(table)
        }
        Reply::NilArray | Reply::Set(_) | Reply::Map(_) | Reply::Text(_) => {
            unreachable!("no command that a script may call has such a reply")
        }
    })
}

/// Copies the arguments of a command.
pub(super) fn to_args(budget: &ScriptBudget, list: &Table) -> Result<Vec<Bytes>> {
    let mut args = Vec::new();
    let mut bytes = 0;
    for arg in list.sequence_values::<LuaString>() {
        let arg = arg?.as_bytes();
        bytes += ITEM_OVERHEAD + arg.len();
        if bytes > MAX_REQUEST_BYTES {
            return Err(budget.stop(Stop::Limit("the size of a command".into())));
        }
        args.push(Bytes::copy_from_slice(&arg));
    }
    budget.charge_value(bytes)?;
    Ok(args)
}

/// Converts the result of a script.
pub(super) fn to_reply(budget: &ScriptBudget, value: &Value) -> Result<Reply> {
    Converter { budget, bytes: 0 }.reply(value, 0)
}

/// Counts the size of a reply while it grows. A small table can contain another one many times.
struct Converter<'a> {
    budget: &'a ScriptBudget,
    bytes: usize,
}

impl Converter<'_> {
    fn count(&mut self, bytes: usize) -> Result<()> {
        self.bytes += ITEM_OVERHEAD + bytes;
        if self.bytes > MAX_REPLY_BYTES {
            return Err(self.budget.stop(Stop::Limit("the size of a reply".into())));
        }
        self.budget.charge_value(bytes)
    }

    fn reply(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.count(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        Ok(match value {
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(*number),
            Value::Number(number) => Reply::Integer(*number as i64),
            Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Table(table) => self.table(table, depth)?,
            _ => Reply::Nil,
        })
    }

    /// Converts a table: to an error or a status if it has such a field, and otherwise to an array.
    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        if let Some(error) = self.line(table, "err")? {
            return Ok(Reply::Error(error));
        }
        if let Some(status) = self.line(table, "ok")? {
            return Ok(Reply::Status(status.into()));
        }
        if depth == MAX_DEPTH {
            return Ok(err("reached lua stack limit"));
        }

        let mut items = Vec::new();
        for item in table.sequence_values() {
            items.push(self.reply(&item?, depth + 1)?);
        }
        // Spare capacity would be memory that is not counted.
        items.shrink_to_fit();
        Ok(Reply::Array(items))
    }

    /// Returns the start of the string in `field`, if the table has one there.
    fn line(&mut self, table: &Table, field: &str) -> Result<Option<String>> {
        let Value::String(text) = table.raw_get(field)? else { return Ok(None) };
        let text = text.as_bytes();
        let line = String::from_utf8_lossy(&text[..text.len().min(MAX_LINE_BYTES)]).into_owned();
        self.count(line.capacity())?;
        Ok(Some(line))
    }
}
