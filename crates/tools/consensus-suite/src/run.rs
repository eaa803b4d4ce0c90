//! One run of one test. A run that fails is repeated with a journal, to explain the failure.

use std::{
    any::Any,
    mem,
    panic::{self, AssertUnwindSafe},
};

use crate::{
    group::Setup,
    journal::Journal,
    observer::{Observer, RunningCall, TracingLines, observe},
    report,
    rules::{self, Failure},
    simulation::Start,
    stages::Test,
};

pub(crate) struct Run<'a> {
    pub(crate) test: &'a Test,
    /// The sizes of groups, of which the seed selects one.
    pub(crate) sizes: &'a [u16],
    pub(crate) seed: u64,
    pub(crate) start: Start<'a>,
    pub(crate) running: RunningCall,
}

impl Run<'_> {
    /// Makes the run, and returns its fingerprint.
    pub(crate) fn check(&self) -> Result<u64, Failure> {
        self.attempt(None)
    }

    /// Makes the run again, with a journal. Passes each line of that journal to `print`.
    pub(crate) fn trace(&self, print: Option<fn(&str)>) -> Result<u64, Failure> {
        tracing::subscriber::with_default(TracingLines, || self.attempt(Some(Journal::new(print))))
    }

    /// Returns the screen that explains the `failure` of this run.
    pub(crate) fn explain(&self, failure: &Failure, print: Option<fn(&str)>) -> String {
        let is_repeatable = self.trace(print).as_ref() == Err(failure);
        let observer = observe(mem::take);
        if is_repeatable {
            return report::screen(failure, &self.describe(), &observer);
        }

        let details = format!(
            "The run does not repeat with its seed. Look for a `HashMap`, a clock, or randomness that \
             is not from the seed of `recover`. The first run broke \"{}\". {}",
            failure.rule, failure.details
        );
        let failure = Failure::new(rules::DETERMINISM, details);
        report::screen(&failure, &self.describe(), &Observer::default())
    }

    pub(crate) fn describe(&self) -> String {
        let Test { stage, name, .. } = self.test;
        let size = self.test.size(self.sizes, self.seed);
        format!("Stage {stage}, test {name}, seed {}, in a group of {size}.", self.seed)
    }

    fn attempt(&self, journal: Option<Journal>) -> Result<u64, Failure> {
        self.running.set(None);
        let running = self.running.clone();
        observe(|observer| *observer = Observer { journal, running, ..Observer::default() });

        let size = self.test.size(self.sizes, self.seed);
        let setup = Setup::new(self.test.stage, size, self.seed, self.start);
        // The simulator's own trace would show the messages of the replicas, and not those of the cores.
        let run = || simulator::untraced(|| (self.test.run)(setup).finish());
        let result =
            panic::catch_unwind(AssertUnwindSafe(run)).map_err(|panic| self.failure(panic));

        observe(|observer| observer.set_time(observer.now));
        result
    }

    /// Converts what has ended a run: a broken rule, a panic of the core, or another check.
    fn failure(&self, panic: Box<dyn Any + Send>) -> Failure {
        let message = match panic.downcast::<Failure>() {
            Ok(failure) => return *failure,
            Err(panic) => simulator::panic_text(&*panic),
        };

        observe(|observer| {
            let failure = match self.running.get() {
                Some(call) => {
                    let location = observer.panic_location.as_ref();
                    let location = location.map(|at| format!(", at {at}")).unwrap_or_default();
                    let details =
                        format!("{} panics in {}{location}: {message}", call.node, call.method);
                    Failure::new(rules::NO_PANIC, details)
                }
                None => Failure::from_message(&message),
            };
            failure.with_calls([observer.contract.call])
        })
    }
}
