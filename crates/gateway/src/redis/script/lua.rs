//! Runs one script in a new Lua 5.1 state, within limits. `sandbox.lua` decides what it can reach.
//!
//! As in Redis, a script that fails keeps its earlier writes. One that exceeds a limit keeps none.

mod library;
mod values;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Value, Variadic, VmState,
    chunk::ChunkMode,
};
use tokio::runtime::Handle;

use super::{Call, sha1};
use crate::redis::{
    command::Command,
    listing,
    reply::{Reply, err},
    request::MAX_REQUEST_BYTES,
    table::{self, Kind},
    transaction::Transaction,
};

/// The instructions that a script may execute.
const MAX_INSTRUCTIONS: u32 = 1_000_000;
/// The memory that a script may use, in bytes.
const MAX_MEMORY_BYTES: usize = 16 << 20;
/// The time that a script may take. One instruction can copy megabytes.
const MAX_DURATION: Duration = Duration::from_secs(5);
/// The instructions between two checks of the limits.
const CHECK_INTERVAL: u32 = 20;
/// The error that Lua raises when an allocation is refused.
const OUT_OF_MEMORY: &str = "not enough memory";

/// The reason why a script is ended. It cannot catch this.
enum Stop {
    Limit(String),
    Store(txn2pc::Error),
}

type Stopped = Rc<RefCell<Option<Stop>>>;

/// Checks the syntax of a script.
pub(super) fn compile(source: &[u8]) -> Result<(), Reply> {
    let compile = || load(&Lua::new_with(StdLib::NONE, LuaOptions::new())?, source).map(drop);
    compile().map_err(|error| err(format_args!("Error compiling script (new function): {error}")))
}

fn load(lua: &Lua, source: &[u8]) -> mlua::Result<Function> {
    // Lua does not verify binary chunks.
    lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text).into_function()
}

/// Runs a script. Blocks the thread, also while it reads keys.
pub(super) fn run(call: &Call, transaction: &mut Transaction) -> Result<Reply, txn2pc::Error> {
    let (before, stopped) = (transaction.keyspace.clone(), Stopped::default());
    let result = evaluate(call, transaction, &stopped);
    let limit = match (stopped.take(), result) {
        (None, Ok(reply)) => return Ok(reply),
        (Some(Stop::Store(error)), _) => return Err(error),
        (Some(Stop::Limit(limit)), _) => limit,
        (None, Err(mlua::Error::MemoryError(_))) => memory_limit(),
        (None, Err(error)) => format!("a limit ({error})"),
    };
    transaction.keyspace = before;
    Ok(err(format_args!("not applied: the script exceeds {limit}")))
}

fn evaluate(call: &Call, transaction: &mut Transaction, stopped: &Stopped) -> mlua::Result<Reply> {
    let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
    let script = load(&lua, &call.source)?;
    let sandbox = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").into_function()?;
    lua.set_memory_limit(MAX_MEMORY_BYTES)?;
    limit_instructions(&lua, Rc::clone(stopped))?;
    let strings = |all: &[Bytes]| {
        let all: mlua::Result<Vec<_>> = all.iter().map(|bytes| lua.create_string(bytes)).collect();
        lua.create_sequence_from(all?)
    };
    let host = lua.create_table()?;
    host.set("KEYS", strings(&call.keys)?)?;
    host.set("ARGV", strings(&call.args)?)?;
    host.set("digest", call.digest.as_str())?;
    host.set("sha1hex", lua.create_function(|_, text: LuaString| Ok(sha1(&text.as_bytes())))?)?;
    host.set("check_match", lua.create_function(library::check_match)?)?;
    host.set("cjson", library::cjson(&lua)?)?;
    host.set("bit", library::bit(&lua)?)?;
    let result = lua.scope(|scope| {
        let call = scope.create_function_mut(|lua, args: Variadic<LuaString>| {
            let reply = execute(call, transaction, &args);
            values::to_lua(lua, reply.map_err(|error| stop(stopped, Stop::Store(error)))?)
        })?;
        host.set("call", call)?;
        let must_stop = scope.create_function(|_, message: LuaString| {
            if message.to_string_lossy().contains(OUT_OF_MEMORY) {
                stop(stopped, Stop::Limit(memory_limit()));
            }
            Ok(stopped.borrow().is_some())
        })?;
        host.set("must_stop", must_stop)?;
        sandbox.call::<Value>((script, &host))
    })?;
    values::to_reply(&result)
}

fn limit_instructions(lua: &Lua, stopped: Stopped) -> mlua::Result<()> {
    let (count, started_at) = (Cell::new(0), Instant::now());
    lua.set_hook(HookTriggers::new().every_nth_instruction(CHECK_INTERVAL), move |_, _| {
        count.set(count.get() + CHECK_INTERVAL);
        let limit = if count.get() > MAX_INSTRUCTIONS {
            format!("{MAX_INSTRUCTIONS} instructions")
        } else if started_at.elapsed() > MAX_DURATION {
            format!("{MAX_DURATION:?}")
        } else {
            return Ok(VmState::Continue);
        };
        Err(stop(&stopped, Stop::Limit(limit)))
    })
}

fn memory_limit() -> String {
    format!("{} MiB of memory", MAX_MEMORY_BYTES >> 20)
}

/// Records the first reason to stop, and returns an error that unwinds the script.
fn stop(stopped: &Stopped, reason: Stop) -> mlua::Error {
    stopped.borrow_mut().get_or_insert(reason);
    mlua::Error::runtime("stopped")
}

/// Executes a command of the script.
fn execute(
    call: &Call,
    transaction: &mut Transaction,
    args: &[LuaString],
) -> Result<Reply, txn2pc::Error> {
    if args.iter().map(|arg| arg.as_bytes().len()).sum::<usize>() > MAX_REQUEST_BYTES {
        return Err(txn2pc::Error::TooLarge);
    }
    let args = Vec::from_iter(args.iter().map(|arg| Bytes::copy_from_slice(&arg.as_bytes())));
    if args.is_empty() {
        return Ok(err("Please specify at least one argument for this redis lib call"));
    }
    let (Call { listing, cursors, .. }, runtime) = (call, Handle::current());
    let spec = match table::lookup(&args, &listing.user) {
        Ok(spec) => spec,
        Err(error) => return Ok(error),
    };
    match (spec.kind, spec.name) {
        (Kind::Data, _) => {
            let command = Command::parse(spec, &args, listing.db.unwrap_or_default());
            runtime.block_on(transaction.call(&command))
        }
        (_, "keys" | "scan") if transaction.keyspace.changes().next().is_some() => Ok(err(
            "a listing would miss the script's own writes: list keys before the first write",
        )),
        (_, "keys" | "scan") => match runtime.block_on(listing.read(spec.name, &args, cursors)) {
            Ok(reply) | Err(listing::Error::Refused(reply)) => Ok(reply),
            Err(listing::Error::Store(error)) => Err(error.into()),
        },
        _ => Ok(err("This Redis command is not allowed from script")),
    }
}
