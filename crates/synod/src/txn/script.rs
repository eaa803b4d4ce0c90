//! What a transaction is to do, a step a line.

use bytes::Bytes;
use lockmgr::Token;
use txn2pc::{Cond, Op};

use crate::{failure::Failure, line_editor::split};

/// Conditions, and what is done if they hold, or if one does not.
#[derive(Default)]
pub(super) struct Script {
    /// What must be true.
    pub(super) conds: Vec<(Bytes, Cond)>,
    /// What is done then.
    pub(super) then: Vec<(Bytes, Op)>,
    /// What is done otherwise; without it, nothing.
    pub(super) otherwise: Option<Vec<(Bytes, Op)>>,
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is not an integer in the allowed range"))
}

impl Script {
    /// The script that these lines are.
    ///
    /// # Errors
    ///
    /// The first line that makes no sense, and what it could be.
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let mut script = Self::default();
        for line in split(text).ok_or_else(|| Failure::usage("a quote is not closed"))? {
            let words: Vec<&str> = line.iter().map(String::as_str).collect();
            script
                .add(&words)
                .map_err(|why| Failure::usage(format!("`{}`: {why}", line.join(" "))))?;
        }
        if script.conds.is_empty() && script.then.is_empty() {
            return Err(Failure::usage("a transaction needs a step: see synod help txn run"));
        }
        Ok(script)
    }

    fn add(&mut self, words: &[&str]) -> Result<(), String> {
        match words {
            ["if", rest @ ..] if self.then.is_empty() && self.otherwise.is_none() => {
                self.conds.push(cond(rest)?);
            }
            ["if", ..] => return Err("conditions come before everything else".into()),
            ["then"] if self.then.is_empty() && self.otherwise.is_none() => {}
            ["else"] if self.otherwise.is_none() && !self.conds.is_empty() => {
                self.otherwise = Some(Vec::new());
            }
            ["then" | "else"] => return Err("it does not belong here".into()),
            step => {
                let step = op(step)?;
                self.otherwise.as_mut().unwrap_or(&mut self.then).push(step);
            }
        }
        Ok(())
    }
}

fn cond(words: &[&str]) -> Result<(Bytes, Cond), String> {
    let (key, cond) = match words {
        [key, "is", value] => (key, Cond::Value(bytes(value))),
        [key, "exists"] => (key, Cond::Exists),
        [key, "absent"] => (key, Cond::Absent),
        [key, "version", version] => (key, Cond::Version(kvpaxos::Version(number(version)?))),
        _ => return Err("not a condition: see synod help txn run".into()),
    };
    Ok((bytes(key), cond))
}

fn op(words: &[&str]) -> Result<(Bytes, Op), String> {
    let add = |delta: &str, min: i64, max: i64| -> Result<Op, String> {
        Ok(Op::Add { delta: number(delta)?, min, max })
    };
    let (key, op) = match words {
        ["get", key] => (key, Op::Get),
        ["put", key, value] => (key, Op::Put(bytes(value))),
        ["append", key, tail] => (key, Op::Append(bytes(tail))),
        ["delete", key] => (key, Op::Delete),
        ["add", key, delta] => (key, add(delta, i64::MIN, i64::MAX)?),
        ["add", key, delta, min] => (key, add(delta, number(min)?, i64::MAX)?),
        ["add", key, delta, min, max] => (key, add(delta, number(min)?, number(max)?)?),
        ["token", key, token] => (key, Op::Token(Token(number(token)?))),
        _ => return Err("not a step: see synod help txn run".into()),
    };
    Ok((bytes(key), op))
}
