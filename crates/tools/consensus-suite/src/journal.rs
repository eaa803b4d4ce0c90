//! The events of a run, as text. Only the repetition of a failed run keeps a journal.

use std::{
    collections::VecDeque,
    fmt::{self, Write},
    time::Duration,
};

use protocol::{NodeId, Time};

use crate::{contract::PADDING, rules::CallNumber};

/// The most events that a journal keeps. It drops the oldest.
const MAX_EVENTS: usize = 100_000;
/// The most bytes that are kept of one message, record or sentence.
const MAX_TEXT_BYTES: usize = 400;
/// A message that has taken longer than this is shown with the time at which it was sent.
const LATE: Duration = Duration::from_millis(50);

/// A call of a core with its effects, or something that the test has done.
#[derive(Default)]
pub(crate) struct Event {
    pub(crate) at: Time,
    /// `None` for something that the test has done.
    pub(crate) node: Option<NodeId>,
    /// The number of this call, or else of the latest call.
    pub(crate) call: CallNumber,
    pub(crate) kind: Kind,
    pub(crate) text: String,
    /// The call that has sent the message, and its time.
    pub(crate) cause: Option<CallNumber>,
    pub(crate) sent_at: Option<Time>,
    pub(crate) effects: Vec<Effect>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A fault, or another step of the test.
    #[default]
    Note,
    Start,
    Request,
    Reply,
    /// A wake-up, a failed call, or a report about the disk.
    Routine,
    /// A call of a method of `Consensus`.
    Method,
}

pub(crate) struct Effect {
    pub(crate) kind: EffectKind,
    pub(crate) text: String,
}

/// The kinds of effects, of which the most telling come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EffectKind {
    Wins,
    Role,
    Output,
    Log,
    Save,
    Reply,
    Send,
}

impl Event {
    pub(crate) fn has(&self, kind: EffectKind) -> bool {
        self.effects.iter().any(|effect| effect.kind == kind)
    }

    pub(crate) fn is_late(&self) -> bool {
        self.sent_at.is_some_and(|sent_at| self.at.since(sent_at) > LATE)
    }

    /// Returns the time, the node and the input.
    pub(crate) fn heading(&self) -> String {
        let time = seconds(self.at);
        let text = &self.text;
        let Some(node) = self.node else { return format!("{time:>9} -- {text}") };
        match self.sent_at {
            Some(sent_at) if self.is_late() => {
                format!("{time:>9} {node} (LATE, sent at {}) {text}", seconds(sent_at))
            }
            _ => format!("{time:>9} {node} {text}"),
        }
    }
}

/// Formats a virtual time: `1.2034s`.
pub(crate) fn seconds(time: Time) -> String {
    format!("{:.4}s", time.since(Time::ZERO).as_secs_f64())
}

#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) events: VecDeque<Event>,
    /// The number of the latest events that have no time yet.
    undated: usize,
    /// Prints each line, if all events are wanted.
    print: Option<fn(&str)>,
}

impl Journal {
    pub(crate) fn new(print: Option<fn(&str)>) -> Self {
        Self { print, ..Self::default() }
    }

    pub(crate) fn add(&mut self, event: Event) {
        if self.events.len() == MAX_EVENTS {
            self.events.pop_front();
        }
        self.events.push_back(event);
        self.undated = self.events.len().min(self.undated + 1);
    }

    /// Adds an effect to the latest event.
    pub(crate) fn add_effect(&mut self, kind: EffectKind, text: fmt::Arguments<'_>) {
        if let Some(event) = self.events.back_mut() {
            event.effects.push(Effect { kind, text: shortened(text) });
        }
    }

    /// Returns the position of the event of this call.
    pub(crate) fn position(&self, call: CallNumber) -> Option<usize> {
        let position = self.events.partition_point(|event| event.call < call);
        let event = self.events.get(position)?;
        (event.call == call && event.node.is_some()).then_some(position)
    }

    /// Gives the latest events their time. A core knows only its own clock, which may drift.
    pub(crate) fn date(&mut self, now: Time) {
        for position in self.events.len() - self.undated..self.events.len() {
            self.events[position].at = now;
            let cause = self.events[position].cause.and_then(|call| self.position(call));
            self.events[position].sent_at = cause.map(|cause| self.events[cause].at);

            if let Some(print) = self.print {
                let event = &self.events[position];
                print(&event.heading());
                for effect in &event.effects {
                    print(&format!("{:15}{}", "", effect.text));
                }
            }
        }
        self.undated = 0;
    }
}

/// Formats `text` on one line, without the padding of commands, and up to [`MAX_TEXT_BYTES`].
pub(crate) fn shortened(text: fmt::Arguments<'_>) -> String {
    struct Line(String);

    impl Write for Line {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for character in text.chars().filter(|character| *character != char::from(PADDING)) {
                if self.0.len() >= MAX_TEXT_BYTES {
                    return Err(fmt::Error);
                }
                self.0.push(if character.is_control() { ' ' } else { character });
            }
            Ok(())
        }
    }

    let mut line = Line(String::new());
    if line.write_fmt(text).is_err() {
        line.0.push_str("...");
    }
    line.0
}
