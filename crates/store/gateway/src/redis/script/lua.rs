//! Runs one script in Lua 5.1, within limits. `sandbox.lua` decides what it can reach.
//!
//! As in Redis, a script that fails keeps its earlier writes. One that exceeds a limit keeps none.

mod budget;
mod json;
mod library;
mod pattern;
mod values;

use std::{cell::Cell, rc::Rc, time::Instant};

use bytes::Bytes;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState, chunk::ChunkMode,
};
use tokio::runtime::Handle;

use self::budget::{Budget, CALL_STEPS, MAX_MEMORY_BYTES, Stop};
use super::Call;
use crate::{
    redis::{
        command::Command,
        listing::{self, Listing},
        reply::{Reply, err},
        table::{self, Kind},
        transaction::Transaction,
    },
    users::Role,
};

/// The memory up to which an interpreter is kept for the next script, in bytes.
const MAX_IDLE_BYTES: usize = 512 << 10;

thread_local! {
    /// The interpreter of this thread. A new one takes much longer than a short script.
    static IDLE: Cell<Option<Interpreter>> = const { Cell::new(None) };
}

/// A Lua state, which runs one script at a time.
struct Interpreter {
    lua: Lua,
    /// The result of `sandbox.lua`.
    sandbox: Function,
    budget: Rc<Budget>,
    random: library::Random,
    /// The digest and the code of the last script.
    compiled: Option<(String, Function)>,
}

/// Checks the syntax of a script.
pub(super) fn compile(source: &[u8]) -> Result<(), Reply> {
    let compile = || load(&Lua::new_with(StdLib::NONE, LuaOptions::new())?, source).map(drop);
    compile().map_err(|error| err(format_args!("Error compiling script (new function): {error}")))
}

/// Compiles a script. Only the length of the source bounds the time that this takes.
fn load(lua: &Lua, source: &[u8]) -> mlua::Result<Function> {
    // Lua does not verify binary chunks.
    lua.load(source).set_name("@user_script").set_mode(ChunkMode::Text).into_function()
}

/// Runs a script. Blocks the thread, also while it reads keys.
pub(super) fn run(
    call: &Call,
    transaction: &mut Transaction,
    deadline: Instant,
) -> Result<Reply, txn2pc::Error> {
    // The rest of a block is not even compiled.
    if Instant::now() > deadline {
        return stopped(Stop::out_of_time());
    }
    let mut interpreter = IDLE.take().map_or_else(Interpreter::new, Ok).expect("the sandbox loads");
    let before = transaction.keyspace.clone();
    interpreter.budget.start(deadline);
    let result = interpreter.evaluate(call, transaction);
    let stop = match (interpreter.budget.stopped.take(), result) {
        (None, Ok(reply)) => {
            IDLE.set(Some(interpreter).filter(|it| it.lua.used_memory() <= MAX_IDLE_BYTES));
            return Ok(reply);
        }
        (Some(stop), _) => stop,
        // The sandbox turns each other error into a reply.
        (None, Err(_)) => Stop::out_of_memory(),
    };
    transaction.keyspace = before;
    stopped(stop)
}

fn stopped(stop: Stop) -> Result<Reply, txn2pc::Error> {
    match stop {
        Stop::Limit(limit) => Ok(err(format_args!("not applied: the script exceeds {limit}"))),
        Stop::Store(error) => Err(error),
    }
}

impl Interpreter {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let budget = Rc::new(Budget::new());
        let random = library::Random::default();
        let host = library::functions(&lua, &budget, &random)?;
        let sandbox =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call((host, Value::NULL))?;
        // Functions of C can call each other with no instruction between. And since each call fails
        // after a limit, a script cannot catch that error.
        let triggers = HookTriggers::new().on_calls().every_nth_instruction(CALL_STEPS as u32);
        let charged = Rc::clone(&budget);
        lua.set_global_hook(triggers, move |_, _| {
            charged.charge(CALL_STEPS).map(|()| VmState::Continue)
        })?;
        Ok(Self { lua, sandbox, budget, random, compiled: None })
    }

    fn evaluate(&mut self, call: &Call, transaction: &mut Transaction) -> mlua::Result<Reply> {
        let Self { lua, sandbox, budget, random, compiled } = self;
        random.take();
        lua.set_memory_limit(lua.used_memory() + MAX_MEMORY_BYTES)?;
        let (digest, script) = match compiled {
            Some(last) if last.0 == call.digest => &*last,
            _ => compiled.insert((call.digest.clone(), load(lua, &call.source)?)),
        };
        let [keys, args] = [&call.keys, &call.args].map(|all| {
            values::to_lua(
                lua,
                budget,
                Reply::Array(all.iter().cloned().map(Reply::Bulk).collect()),
            )
        });
        let result = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args: Table| {
                let args = values::to_args(budget, &args)?;
                let reply = execute(call, transaction, &args, budget.deadline.get());
                values::to_lua(lua, budget, reply.map_err(|error| budget.stop(Stop::Store(error)))?)
            })?;
            sandbox.call((script, digest.as_str(), keys?, args?, execute))
        })?;
        values::to_reply(budget, &result)
    }
}

/// Executes a command of the script.
fn execute(
    call: &Call,
    transaction: &mut Transaction,
    args: &[Bytes],
    deadline: Instant,
) -> Result<Reply, txn2pc::Error> {
    if args.is_empty() {
        return Ok(err("Please specify at least one argument for this redis lib call"));
    }
    let Call { listing, cursors, .. } = call;
    let runtime = Handle::current();
    let spec = match table::lookup(args, &listing.user) {
        Ok(spec) => spec,
        Err(error) => return Ok(reword(error)),
    };
    transaction.has_listed |= spec.kind == Kind::Listing;
    match (spec.kind, spec.name) {
        (Kind::Data, _) if call.is_read_only && spec.role > Role::Read => {
            Ok(err("Write commands are not allowed from read-only scripts."))
        }
        (Kind::Data, _) => {
            let command = Command::parse(spec, args, listing.db.unwrap_or_default());
            runtime.block_on(transaction.call(&command))
        }
        (_, "keys" | "scan")
            if transaction.keyspace.changes().any(|(_, it)| it.value.is_some()) =>
        {
            Ok(err("a listing would miss the script's own writes: before it, only delete keys"))
        }
        (_, "keys" | "scan") => {
            let listing = Listing { deadline: Some(deadline), ..listing.clone() };
            match runtime.block_on(listing.read(spec.name, args, cursors)) {
                Ok(mut reply) => {
                    transaction.on_listing(&mut reply, listing.db.unwrap_or_default());
                    Ok(reply)
                }
                Err(listing::Error::Refused(reply)) => Ok(reply),
                Err(listing::Error::Store(error)) => Err(error.into()),
            }
        }
        _ => Ok(err("This Redis command is not allowed from script")),
    }
}

/// Returns the error of a refused command in the words that Redis has for scripts.
fn reword(error: Reply) -> Reply {
    let Reply::Error(text) = &error else { return error };
    if let Some(details) = text.strip_prefix("ERR unknown command ") {
        err(format_args!("Unknown Redis command called from script: {details}"))
    } else if text.starts_with("ERR wrong number of arguments") {
        err("Wrong number of args calling Redis command from script")
    } else {
        error
    }
}
