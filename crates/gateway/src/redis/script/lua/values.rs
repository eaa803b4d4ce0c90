//! Converts between replies and Lua values, by the rules of Redis for RESP2.

use bytes::Bytes;
use mlua::{Lua, Value};

use crate::redis::reply::{ITEM_OVERHEAD, MAX_REPLY_BYTES, Reply};

/// The deepest nesting of tables that is converted.
const MAX_DEPTH: usize = 32;

/// The bytes that a conversion may still produce. A small table can contain itself, or another one
/// many times.
pub(super) struct Budget(usize);

impl Budget {
    pub(super) fn new() -> Self {
        Self(MAX_REPLY_BYTES)
    }

    /// Counts `value`, but not its elements.
    pub(super) fn spend(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        let bytes = ITEM_OVERHEAD + value.as_string().map_or(0, |text| text.as_bytes().len());
        let rest = self.0.checked_sub(bytes).filter(|_| depth <= MAX_DEPTH);
        self.0 = rest.ok_or_else(|| mlua::Error::runtime("a table is too large or too deep"))?;
        Ok(())
    }
}

pub(super) fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let field = |name, text: &[u8]| lua.create_table_from([(name, lua.create_string(text)?)]);
    Ok(match reply {
        Reply::Status(text) => Value::Table(field("ok", &text)?),
        Reply::Error(text) => Value::Table(field("err", text.as_bytes())?),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Nil => Value::Boolean(false),
        Reply::Array(items) => {
            let table = lua.create_table()?;
            for item in items {
                table.raw_push(to_lua(lua, item)?)?;
            }
            Value::Table(table)
        }
        Reply::NilArray | Reply::Set(_) | Reply::Map(_) | Reply::Text(_) => {
            unreachable!("no command that a script may call has such a reply")
        }
    })
}

pub(super) fn to_reply(value: &Value) -> mlua::Result<Reply> {
    convert(value, 0, &mut Budget::new())
}

fn convert(value: &Value, depth: usize, budget: &mut Budget) -> mlua::Result<Reply> {
    budget.spend(value, depth)?;
    Ok(match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Table(table) => {
            let mut field = |name| {
                let value: Value = table.raw_get(name)?;
                budget
                    .spend(&value, depth)
                    .map(|()| value.as_string().map(|it| it.to_string_lossy()))
            };
            if let Some(error) = field("err")? {
                Reply::Error(error)
            } else if let Some(status) = field("ok")? {
                Reply::Status(status.into())
            } else {
                let items = table.sequence_values().map(|item| convert(&item?, depth + 1, budget));
                Reply::Array(items.collect::<mlua::Result<_>>()?)
            }
        }
        _ => Reply::Nil,
    })
}
