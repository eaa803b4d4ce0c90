//! Records the end of a failing test, so that the lab can show it.
//!
//! A test that panics after it has created a [`World`] prints the command that repeats it with
//! [`RECORDING`] set. The last world of the test then keeps its latest events, and the panic writes
//! them to that file.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    env, fs,
    panic::{self, AssertUnwindSafe},
    sync::Once,
    thread,
    time::Duration,
};

use protocol::NodeId;
use serde::Serialize;

use super::{ScheduledEvent, SystemUnderTest, Violation, World};
use crate::{
    observation::{Explanation, Observation, Presenter},
    runner::{panic_text, replay_command},
};

/// The file to which a failing test writes its recording, as JSON.
const RECORDING: &str = "SYNOD_RECORDING";
/// The maximum number of events in a recording. Routine events do not count, and are left out.
const MAX_FRAMES: usize = 1000;

#[derive(Default, Serialize)]
struct Recording {
    frames: VecDeque<Frame>,
    /// The message of the test's first panic.
    failure: Option<String>,
}

#[derive(Serialize)]
struct Frame {
    event: Explanation,
    #[serde(flatten)]
    observation: Observation,
}

thread_local! {
    /// The recording of this thread's latest world. It has no frames unless [`RECORDING`] is set.
    static LATEST: RefCell<Option<Recording>> = const { RefCell::new(None) };
    /// The seed that [`try_seed`] is running.
    static RUNNING_SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Returns whether simulations record their events for the lab.
#[must_use]
pub fn is_recording() -> bool {
    env::var_os(RECORDING).is_some()
}

/// Calls `run` with `seed`. If a simulation fails in it, prints the command that opens that in the lab.
///
/// # Errors
///
/// The panic of `run`.
pub fn try_seed<T>(seed: u64, run: impl FnOnce(u64) -> T) -> thread::Result<T> {
    crate::begin_run();
    RUNNING_SEED.set(Some(seed));
    let result = panic::catch_unwind(AssertUnwindSafe(|| run(seed)));
    RUNNING_SEED.set(None);
    // A later panic is not about this run.
    LATEST.set(None);
    result
}

struct DebugText;

impl<S: SystemUnderTest> Presenter<S> for DebugText {}

impl<S: SystemUnderTest> World<S> {
    pub(super) fn start_recording(&mut self) {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let print = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                print(info);
                on_panic(panic_text(info.payload()));
            }));
        });

        LATEST.set(Some(Recording::default()));
        if self.is_recording {
            self.present(Box::new(DebugText), Duration::ZERO);
        }
    }

    /// Uses the words of `presenter` for the recording and its trace, if the run is recorded.
    pub fn record_with(&mut self, presenter: Box<dyn Presenter<S>>) {
        if self.is_recording {
            self.present(presenter, Duration::ZERO);
            self.is_tracing = false;
        }
    }

    pub(super) fn handle_and_record(
        &mut self,
        entry: ScheduledEvent<S::Core>,
    ) -> Result<Option<NodeId>, Violation> {
        self.begin_explanation();
        let result = panic::catch_unwind(AssertUnwindSafe(|| self.handle(entry)));

        // The failing event gets a frame even if it is routine or has no explanation.
        let has_failed = !matches!(result, Ok(Ok(_)));
        match self.explain() {
            Some(event) if has_failed || !event.is_routine => self.record(event),
            None if has_failed => self.record(Explanation::default()),
            _ => {}
        }

        result.unwrap_or_else(|panic| {
            // The hook has written the file before this event was in it.
            LATEST.with_borrow(|recording| {
                if let Some(recording) = recording {
                    recording.write();
                }
            });
            panic::resume_unwind(panic)
        })
    }

    pub(super) fn record(&self, event: Explanation) {
        if !self.is_tracing {
            crate::event!("{:>12}  {}", self.now.to_string(), event.sentence);
        }

        let frame = Frame { event, observation: self.observe() };
        LATEST.with_borrow_mut(|recording| {
            let Some(Recording { frames, .. }) = recording else { return };
            if frames.len() == MAX_FRAMES {
                frames.pop_front();
            }
            frames.push_back(frame);
        });
    }
}

fn on_panic(message: String) {
    LATEST.with_borrow_mut(|recording| {
        let Some(recording) = recording else { return };
        if recording.failure.is_some() {
            return;
        }
        recording.failure = Some(message);
        recording.write();

        if let Some(replay) = replay_command(RUNNING_SEED.get())
            && !is_recording()
        {
            eprintln!("watch it in the lab: {replay} --lab");
        }
    });
}

impl Recording {
    fn write(&self) {
        let Some(path) = env::var_os(RECORDING) else { return };
        let json = serde_json::to_vec(self).map_err(std::io::Error::from);
        if let Err(error) = json.and_then(|json| fs::write(&path, json)) {
            eprintln!("cannot write {}: {error}", path.display());
        }
    }
}
