//! The parser for transaction scripts, which have one step per line.

use bytes::Bytes;
use lockmgr::Token;
use txn2pc::{Compare, Op};

use crate::{error::CliError, line_editor::split_commands};

/// A parsed transaction script.
#[derive(Default)]
pub(super) struct Script {
    pub(super) compares: Vec<(Bytes, Compare)>,
    /// The operations to run if all conditions hold.
    pub(super) then_ops: Vec<(Bytes, Op)>,
    /// The operations to run if a condition fails. With `None`, the transaction aborts instead.
    pub(super) else_ops: Option<Vec<(Bytes, Op)>>,
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn parse_number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is not an integer in the allowed range"))
}

impl Script {
    /// Parses a script with one step per line. Fails at the first invalid line.
    pub(super) fn parse(text: &str) -> Result<Self, CliError> {
        let mut script = Self::default();
        for line in split_commands(text).ok_or_else(|| CliError::usage("a quote is not closed"))? {
            let words: Vec<&str> = line.iter().map(String::as_str).collect();
            script
                .add_line(&words)
                .map_err(|error| CliError::usage(format!("`{}`: {error}", line.join(" "))))?;
        }
        if script.compares.is_empty() && script.then_ops.is_empty() {
            return Err(CliError::usage("a transaction needs a step: see synod help txn run"));
        }
        Ok(script)
    }

    fn add_line(&mut self, words: &[&str]) -> Result<(), String> {
        match words {
            ["if", condition @ ..] if self.then_ops.is_empty() && self.else_ops.is_none() => {
                self.compares.push(parse_compare(condition)?);
            }
            ["conditions must come before all other steps", ..] => {
                return Err("conditions come before everything else".into());
            }
            ["then"] if self.then_ops.is_empty() && self.else_ops.is_none() => {}
            ["else"] if self.else_ops.is_none() && !self.compares.is_empty() => {
                self.else_ops = Some(Vec::new());
            }
            ["out of order: expected if, then, else" | "else"] => {
                return Err("it does not belong here".into());
            }
            step => {
                let step = parse_op(step)?;
                self.else_ops.as_mut().unwrap_or(&mut self.then_ops).push(step);
            }
        }
        Ok(())
    }
}

fn parse_compare(words: &[&str]) -> Result<(Bytes, Compare), String> {
    let (key, compare) = match words {
        [key, "is", value] => (key, Compare::Value(bytes(value))),
        [key, "exists"] => (key, Compare::Exists),
        [key, "absent"] => (key, Compare::Absent),
        [key, "version", version] => {
            (key, Compare::Version(kvpaxos::Version(parse_number(version)?)))
        }
        _ => return Err("not a condition: see synod help txn run".into()),
    };
    Ok((bytes(key), compare))
}

fn parse_op(words: &[&str]) -> Result<(Bytes, Op), String> {
    let add = |delta: &str, min: i64, max: i64| -> Result<Op, String> {
        Ok(Op::Add { delta: parse_number(delta)?, min, max })
    };
    let (key, op) = match words {
        ["get", key] => (key, Op::Get),
        ["put", key, value] => (key, Op::Put(bytes(value))),
        ["append", key, suffix] => (key, Op::Append(bytes(suffix))),
        ["delete", key] => (key, Op::Delete),
        ["add", key, delta] => (key, add(delta, i64::MIN, i64::MAX)?),
        ["add", key, delta, min] => (key, add(delta, parse_number(min)?, i64::MAX)?),
        ["add", key, delta, min, max] => (key, add(delta, parse_number(min)?, parse_number(max)?)?),
        ["token", key, token] => (key, Op::Token(Token(parse_number(token)?))),
        _ => return Err("not a step: see synod help txn run".into()),
    };
    Ok((bytes(key), op))
}
