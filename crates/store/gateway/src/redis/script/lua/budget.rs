//! The limits of one run of a script.

use std::{
    cell::{Cell, RefCell},
    time::Instant,
};

use crate::redis::script::MAX_DURATION;

/// The steps that a script may take. A step is about the work of one simple instruction.
const MAX_STEPS: usize = 100_000_000;
/// The steps that a call or the conversion of a value counts as, and the instructions between two
/// checks of the limits.
pub(super) const CALL_STEPS: usize = 16;
/// The bytes that are copied or scanned in one step.
const BYTES_PER_STEP: usize = 8;
/// The memory that Lua may allocate for a script, in bytes.
pub(super) const MAX_MEMORY_BYTES: usize = 16 << 20;

/// The reason why a script is ended. It cannot catch this.
pub(super) enum Stop {
    Limit(String),
    Store(txn2pc::Error),
}

impl Stop {
    pub(super) fn out_of_time() -> Self {
        Self::Limit(format!("{MAX_DURATION:?}"))
    }

    pub(super) fn out_of_memory() -> Self {
        Self::Limit(format!("{} MiB of memory", MAX_MEMORY_BYTES >> 20))
    }
}

/// The work that a script has done.
pub(super) struct ScriptBudget {
    steps: Cell<usize>,
    pub(super) deadline: Cell<Instant>,
    pub(super) stopped: RefCell<Option<Stop>>,
}

impl ScriptBudget {
    pub(super) fn new() -> Self {
        Self {
            steps: Cell::new(0),
            deadline: Cell::new(Instant::now()),
            stopped: RefCell::new(None),
        }
    }

    /// Begins the run of a script.
    pub(super) fn start(&self, deadline: Instant) {
        self.steps.set(0);
        self.deadline.set(deadline);
    }

    /// Counts `steps`. Fails at a limit, and always once the script is stopped.
    pub(super) fn charge(&self, steps: usize) -> mlua::Result<()> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() > MAX_STEPS {
            return Err(self.stop(Stop::Limit(format!("{MAX_STEPS} steps"))));
        }
        if Instant::now() > self.deadline.get() {
            return Err(self.stop(Stop::out_of_time()));
        }
        Ok(())
    }

    /// Counts one pass over a value of `bytes`.
    pub(super) fn charge_value(&self, bytes: usize) -> mlua::Result<()> {
        self.charge(CALL_STEPS + bytes / BYTES_PER_STEP)
    }

    /// Records the first reason to stop, and returns an error that unwinds the script.
    pub(super) fn stop(&self, reason: Stop) -> mlua::Error {
        // Every later charge fails too.
        self.steps.set(usize::MAX);
        self.stopped.borrow_mut().get_or_insert(reason);
        mlua::Error::runtime("stopped")
    }
}
