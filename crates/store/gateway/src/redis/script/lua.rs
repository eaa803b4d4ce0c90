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

use self::budget::{CALL_STEPS, MAX_MEMORY_BYTES, ScriptBudget, Stop};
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
    budget: Rc<ScriptBudget>,
    random: library::Random,
    /// The last script, which the next call will probably run again.
    compiled: Option<Compiled>,
}

/// A script that Lua has compiled.
struct Compiled {
    digest: String,
    function: Function,
}

/// Checks the syntax of a script.
pub(super) fn compile(source: &[u8]) -> Result<(), Reply> {
    let result = Lua::new_with(StdLib::NONE, LuaOptions::new()).and_then(|lua| {
        load(&lua, source)?;
        Ok(())
    });
    result.map_err(|error| err(format_args!("Error compiling script (new function): {error}")))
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

    let mut interpreter = match IDLE.take() {
        Some(interpreter) => interpreter,
        None => Interpreter::new().expect("the sandbox loads"),
    };
    let before = transaction.keyspace.clone();
    interpreter.budget.start(deadline);
    let result = interpreter.evaluate(call, transaction);

    let stop = match (interpreter.budget.stopped.take(), result) {
        (None, Ok(reply)) => {
            if interpreter.lua.used_memory() <= MAX_IDLE_BYTES {
                IDLE.set(Some(interpreter));
            }
            return Ok(reply);
        }
        (Some(stop), _) => stop,
        // The sandbox turns each other error into a reply.
        (None, Err(_)) => Stop::out_of_memory(),
    };

    // A script that was stopped keeps none of its writes, and its interpreter is not used again.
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
        let budget = Rc::new(ScriptBudget::new());
        let random = library::Random::default();
        let host = library::functions(&lua, &budget, &random)?;
        let sandbox =
            lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call((host, Value::NULL))?;

        // Functions of C can call each other with no instruction between. And since each call fails
        // after a limit, a script cannot catch that error.
        let triggers = HookTriggers::new().on_calls().every_nth_instruction(CALL_STEPS as u32);
        let charged = Rc::clone(&budget);
        lua.set_global_hook(triggers, move |_, _| {
            charged.charge(CALL_STEPS)?;
            Ok(VmState::Continue)
        })?;
        Ok(Self { lua, sandbox, budget, random, compiled: None })
    }

    /// Runs the script of `call` in the sandbox, and converts its result.
    fn evaluate(&mut self, call: &Call, transaction: &mut Transaction) -> mlua::Result<Reply> {
        let Self { lua, sandbox, budget, random, compiled } = self;
        // A script must not get the random numbers that an earlier script has seeded.
        random.take();
        lua.set_memory_limit(lua.used_memory() + MAX_MEMORY_BYTES)?;

        let script = match compiled {
            Some(last) if last.digest == call.digest => &*last,
            _ => compiled.insert(Compiled {
                digest: call.digest.clone(),
                function: load(lua, &call.source)?,
            }),
        };
        let keys = values::to_lua(lua, budget, bulk_array(&call.keys));
        let args = values::to_lua(lua, budget, bulk_array(&call.args));

        // `execute` borrows the transaction, so Lua may call it only within this scope.
        let mut has_listed = false;
        let result = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args: Table| {
                let args = values::to_args(budget, &args)?;
                match execute(call, transaction, &args, budget.deadline.get(), &mut has_listed) {
                    Ok(reply) => values::to_lua(lua, budget, reply),
                    Err(error) => Err(budget.stop(Stop::Store(error))),
                }
            })?;
            sandbox.call((&script.function, script.digest.as_str(), keys?, args?, execute))
        })?;
        values::to_reply(budget, &result)
    }
}

fn bulk_array(items: &[Bytes]) -> Reply {
    Reply::Array(items.iter().cloned().map(Reply::Bulk).collect())
}

/// Executes a command of the script. `has_listed` is whether this script has listed keys.
fn execute(
    call: &Call,
    transaction: &mut Transaction,
    args: &[Bytes],
    deadline: Instant,
    has_listed: &mut bool,
) -> Result<Reply, txn2pc::Error> {
    if args.is_empty() {
        return Ok(err("Please specify at least one argument for this redis lib call"));
    }
    let spec = match table::lookup(args, &call.listing.user) {
        Ok(spec) => spec,
        Err(error) => return Ok(reword(error)),
    };
    if spec.kind == Kind::Listing {
        transaction.has_listed = true;
    }

    match (spec.kind, spec.name) {
        (Kind::Data, _) if call.is_read_only && spec.role > Role::Read => {
            Ok(err("Write commands are not allowed from read-only scripts."))
        }
        // The commit does not validate a listing. Two scripts could each count 4 keys, and add a fifth.
        (Kind::Data, name)
            if *has_listed && spec.may_write() && !matches!(name, "del" | "unlink" | "getdel") =>
        {
            Ok(err(
                "a listing is not atomic, so after it a script may only read and delete: keep a \
                 count in a key of its own",
            ))
        }
        (Kind::Data, _) => {
            let command = Command::parse(spec, args, call.listing.db.unwrap_or_default());
            Handle::current().block_on(transaction.call(&command))
        }
        (_, "keys" | "scan") => {
            *has_listed = true;
            list(call, transaction, spec.name, args, deadline)
        }
        _ => Ok(err("This Redis command is not allowed from script")),
    }
}

/// Executes `KEYS` or `SCAN` for a script. They read the store, and not the script's transaction.
fn list(
    call: &Call,
    transaction: &mut Transaction,
    name: &str,
    args: &[Bytes],
    deadline: Instant,
) -> Result<Reply, txn2pc::Error> {
    if transaction.keyspace.changes().any(|(_, entry)| entry.value.is_some()) {
        return Ok(err(
            "a listing would miss the script's own writes: before it, only delete keys",
        ));
    }

    let listing = Listing { deadline: Some(deadline), ..call.listing.clone() };
    match Handle::current().block_on(listing.read(name, args, &call.cursors)) {
        Ok(mut reply) => {
            transaction.on_listing(&mut reply, listing.db.unwrap_or_default());
            Ok(reply)
        }
        Err(listing::Error::Refused(reply)) => Ok(reply),
        Err(listing::Error::Store(error)) => Err(error.into()),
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
