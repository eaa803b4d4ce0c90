//! What the suite knows of the run on this thread.
//!
//! The state is thread-local because messages, records and `tracing` lines reach the suite through
//! plain functions, which have no other way to find it.

use std::{
    cell::RefCell,
    fmt::{self, Write},
    sync::Arc,
};

use parking_lot::Mutex;
use protocol::{NodeId, Time};
use tracing::{Metadata, field::Field, span};

use crate::{
    contract::Contract,
    journal::{EffectKind, Event, Journal, Kind, shortened},
};

thread_local!(static OBSERVER: RefCell<Observer> = RefCell::default());

#[derive(Default)]
pub(crate) struct Observer {
    pub(crate) contract: Contract,
    pub(crate) journal: Option<Journal>,
    pub(crate) running: RunningCall,
    /// The virtual time after the latest event.
    pub(crate) now: Time,
    /// Whether the present call goes to a twin: a copy of a core, with which the simulator looks for
    /// nondeterminism. Its effects are not events of the run.
    pub(crate) is_twin: bool,
    /// The place in the source of the latest panic, if the program notes it.
    pub(crate) panic_location: Option<String>,
}

/// Calls `use_it` with the observer. `use_it` must not call the core under test.
pub(crate) fn observe<T>(use_it: impl FnOnce(&mut Observer) -> T) -> T {
    OBSERVER.with_borrow_mut(use_it)
}

/// Notes the place of a panic, unless it happens while the observer formats a message of the core.
pub(crate) fn note_panic(location: Option<String>) {
    OBSERVER.with(|observer| {
        if let Ok(mut observer) = observer.try_borrow_mut() {
            observer.panic_location = location;
        }
    });
}

impl Observer {
    pub(crate) fn set_time(&mut self, now: Time) {
        self.now = now;
        if let Some(journal) = &mut self.journal {
            journal.date(now);
        }
    }

    /// Notes something that the test does.
    pub(crate) fn note(&mut self, text: fmt::Arguments<'_>) {
        if let Some(journal) = &mut self.journal {
            let call = self.contract.call;
            journal.add(Event {
                call,
                kind: Kind::Note,
                text: shortened(text),
                ..Event::default()
            });
            journal.date(self.now);
        }
    }

    /// Notes an effect of the present call.
    pub(crate) fn effect(&mut self, kind: EffectKind, text: fmt::Arguments<'_>) {
        if let Some(journal) = &mut self.journal
            && !self.is_twin
        {
            journal.add_effect(kind, text);
        }
    }
}

/// A call of the code under test.
#[derive(Clone, Copy)]
pub(crate) struct Call {
    pub(crate) node: NodeId,
    /// The method, in words.
    pub(crate) method: &'static str,
    /// The virtual time of the event before the call.
    pub(crate) after: Time,
}

/// The call that has not returned yet. Another thread can ask for it.
#[derive(Clone, Default)]
pub(crate) struct RunningCall(Arc<Mutex<Option<Call>>>);

impl RunningCall {
    pub(crate) fn set(&self, call: Option<Call>) {
        *self.0.lock() = call;
    }

    pub(crate) fn get(&self) -> Option<Call> {
        *self.0.lock()
    }
}

/// Adds the `tracing` lines of a core to the journal. It ignores spans.
pub(crate) struct TracingLines;

impl tracing::Subscriber for TracingLines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        observe(|observer| observer.effect(EffectKind::Log, format_args!("logs:{line}")));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
