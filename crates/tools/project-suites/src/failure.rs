//! A broken rule, and its explanation on one screen.
//!
//! The explanation has the rule, the evidence, and the few events that can have led to it: the faults, the
//! calls that carry a suspect value, the calls of the affected machine, earlier calls that may have undone a
//! write, and the design's own log.

use std::{
    collections::{BTreeMap, BTreeSet},
    process,
    time::Duration,
};

use project::machine::name;
use protocol::NodeId;

use crate::trace::{self, Event, Kind};

/// The size of the screen. Some of its lines are left for the events that take two.
const MAX_LINES: usize = 45;
const CONTINUATION_LINES: usize = 6;
const MAX_COLUMNS: usize = 120;
/// The most lines that the evidence may take.
const MAX_EVIDENCE_LINES: usize = 14;

/// The most lines for each kind of event.
const MAX_FAULTS: usize = 7;
const MAX_SUSPECT_CALLS: usize = 10;
const MAX_MACHINE_EVENTS: usize = 5;
const MAX_EARLIER_CALLS: usize = 4;
const MAX_LOG_LINES: usize = 8;
const MAX_SERVER_CALLS: usize = 2;

/// The time before the evidence whose events are shown too.
const LOOK_BACK: Duration = Duration::from_secs(2);

/// A rule that a design has broken.
pub(crate) struct Failure {
    /// The rule, as a sentence without capital and period.
    pub(crate) rule: String,
    /// The operations that contradict each other, or what else shows the failure. Long lines are wrapped.
    pub(crate) evidence: Vec<String>,
    /// The time at which the evidence begins.
    pub(crate) from: Duration,
    /// The end of the tick in which the failure became visible.
    pub(crate) until: Duration,
    /// The [tokens](crate::token), and perhaps a key, whose way through the design is of interest.
    pub(crate) suspects: Vec<String>,
    /// The machine at which the failure became visible.
    pub(crate) machine: Option<NodeId>,
    /// The time from which on the events of that machine are of interest.
    pub(crate) machine_since: Duration,
}

impl Failure {
    /// Returns a failure that is visible now, and that the latest events explain.
    pub(crate) fn now(rule: impl Into<String>, evidence: impl IntoIterator<Item = String>) -> Self {
        Self {
            rule: rule.into(),
            evidence: evidence.into_iter().collect(),
            from: trace::now(),
            until: Duration::MAX,
            suspects: Vec::new(),
            machine: None,
            machine_since: trace::now().saturating_sub(LOOK_BACK),
        }
    }

    /// Sets the machine at which the failure became visible.
    pub(crate) fn about(self, machine: Option<NodeId>) -> Self {
        Self { machine, ..self }
    }

    /// Prints the explanation, and ends the process.
    pub(crate) fn exit(self) -> ! {
        let mut lines = vec![format!("Broken rule: {}.", self.rule), String::new()];
        let wrapped = self.evidence.iter().flat_map(|text| textwrap::wrap(text, MAX_COLUMNS));
        lines.extend(wrapped.take(MAX_EVIDENCE_LINES).map(String::from));

        let events = self.choose_events(MAX_LINES - CONTINUATION_LINES - lines.len() - 2);
        if !events.is_empty() {
            lines.push(String::new());
            lines.push(
                "Selected events, by seconds of virtual time (== marks the test's acts):"
                    .to_owned(),
            );
            lines.extend(events);
        }

        let lines: Vec<String> = lines.iter().map(|line| fit_to_screen(line)).collect();
        println!("{}", lines.join("\n"));
        process::exit(1)
    }

    /// Returns at most `room` events as lines, in the order of time.
    fn choose_events(&self, room: usize) -> Vec<String> {
        let mut events = trace::events();
        events.retain(|event| event.time < self.until);
        let mut choice = Choice { events: &events, room, repeats: BTreeMap::new() };
        let is_recent = |event: &Event| event.time + LOOK_BACK >= self.from;

        // Each kind gets its share of the screen, the most telling kind first.
        choice.add(MAX_SUSPECT_CALLS, Keep::BothEnds, |event| self.carries_suspect(event));
        choice.add_faults(self.from);
        choice.add(MAX_MACHINE_EVENTS, Keep::Latest, |event| {
            event.time >= self.machine_since && self.involves_machine(event)
        });
        choice.add_counted(MAX_EARLIER_CALLS, self.earlier_calls(&events));
        // The latest lines of the log tell the roles, however old they are.
        choice.add(MAX_LOG_LINES, Keep::Latest, |event| event.kind == Kind::Log);
        // What the servers have asked each other last may be why one of them has answered wrongly.
        choice.add(MAX_SERVER_CALLS, Keep::Latest, |event| {
            event.time >= self.machine_since && is_between_servers(event)
        });
        if self.suspects.is_empty() {
            choice.add(room, Keep::Latest, |event| is_recent(event) && event.kind == Kind::Call);
        } else {
            choice.add(room, Keep::BothEnds, |event| self.carries_suspect(event));
        }

        let mut lines = Vec::new();
        let mut continuations = CONTINUATION_LINES;
        for (&index, &repeats) in &choice.repeats {
            let event = &events[index];
            let count =
                if repeats > 1 { format!(" ({repeats} times so far)") } else { String::new() };
            let line = format!("{event}{count}");

            // A sentence of the log is useless without its middle, unlike the fields of a request.
            if event.kind == Kind::Log && line.len() > MAX_COLUMNS && continuations > 0 {
                continuations -= 1;
                let end = line.floor_char_boundary(MAX_COLUMNS);
                let (first, rest) = line.split_at(line[..end].rfind(' ').unwrap_or(end));
                lines.extend([first.to_owned(), format!("{:11}{rest}", "")]);
            } else {
                lines.push(line);
            }
        }
        lines
    }

    /// Returns the indices of the calls that may have undone a write, oldest first.
    ///
    /// For example, a backup gets an append, and then a late copy of an older state. The backup is promoted, and
    /// answers a get without the append. The copy carries no suspect value, so it is found by time and place: it
    /// has arrived between the append and the get, at a server that the get has asked. Thousands of calls may fit
    /// that description, so only the last one of each kind is returned.
    fn earlier_calls(&self, events: &[Event]) -> Vec<usize> {
        let asked_servers: BTreeSet<NodeId> = events
            .iter()
            .filter(|event| event.time >= self.machine_since && self.involves_machine(event))
            .filter(|event| is_arrival(event))
            .filter_map(|event| event.machine)
            .collect();

        let mut last_of_kind = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            if let Some(server) = event.machine
                && asked_servers.contains(&server)
                && is_arrival(event)
                && (self.from..self.machine_since).contains(&event.time)
            {
                last_of_kind.insert((server, kind_of_request(event)), index);
            }
        }

        let mut indices: Vec<usize> = last_of_kind.into_values().collect();
        indices.sort_unstable();
        indices
    }

    fn carries_suspect(&self, event: &Event) -> bool {
        // The reply to each later get has the value too, so only the request of a call counts.
        let text = event.request.as_ref().unwrap_or(&event.text);
        event.kind != Kind::Operation && self.suspects.iter().any(|token| text.contains(token))
    }

    fn involves_machine(&self, event: &Event) -> bool {
        let Some(machine) = self.machine else { return false };
        let is_peer =
            event.kind == Kind::Call && event.text.contains(&format!(" {}: ", name(machine)));
        event.machine == Some(machine) || is_peer
    }
}

/// Returns whether the event is the arrival of one server's call at another, or the reply to it.
fn is_between_servers(event: &Event) -> bool {
    let beginnings = ["gets from n", "answers n"];
    event.kind == Kind::Call && beginnings.iter().any(|words| event.text.starts_with(words))
}

fn is_arrival(event: &Event) -> bool {
    event.kind == Kind::Call && event.text.starts_with("gets from ")
}

/// Returns the first two names of types and variants in a call's request, such as `Update` and `Transfer`.
fn kind_of_request(event: &Event) -> Vec<&str> {
    let request = event.request.as_deref().unwrap_or_default();
    let words = request.split(|character: char| !character.is_alphanumeric());
    let is_name = |word: &&str| word.starts_with(char::is_uppercase) && *word != "NodeId";
    words.filter(is_name).take(2).collect()
}

/// The events that stay if there are too many.
#[derive(Clone, Copy)]
enum Keep {
    Latest,
    BothEnds,
}

/// The events that are chosen so far.
struct Choice<'a> {
    events: &'a [Event],
    /// The number of lines that are left.
    room: usize,
    /// The index of each chosen event, and the number of equal events that its line stands for.
    repeats: BTreeMap<usize, usize>,
}

impl Choice<'_> {
    /// Adds up to `limit` events for which `is_wanted` holds.
    fn add(&mut self, limit: usize, keep: Keep, is_wanted: impl Fn(&Event) -> bool) {
        let limit = limit.min(self.room);
        let mut wanted: Vec<(usize, usize)> = (0..self.events.len())
            .filter(|index| is_wanted(&self.events[*index]))
            .map(|index| (index, 1))
            .collect();
        if wanted.len() > limit {
            wanted = self.merge_equal(&wanted);
        }
        wanted.retain(|(index, _)| !self.repeats.contains_key(index));

        let excess = wanted.len().saturating_sub(limit);
        let first_dropped = match keep {
            Keep::Latest => 0,
            Keep::BothEnds => (limit / 2).min(wanted.len()),
        };
        wanted.drain(first_dropped..first_dropped + excess);
        self.room -= wanted.len();
        self.repeats.extend(wanted);
    }

    /// Adds the first `limit` of the events with these `indices`, each with the number of equal events so far.
    fn add_counted(&mut self, limit: usize, mut indices: Vec<usize>) {
        indices.retain(|index| !self.repeats.contains_key(index));
        for index in indices.into_iter().take(limit.min(self.room)) {
            let event = &self.events[index];
            let is_equal =
                |other: &&Event| other.machine == event.machine && other.text == event.text;
            self.repeats.insert(index, self.events[..=index].iter().filter(is_equal).count());
            self.room -= 1;
        }
    }

    /// Adds the faults since `from`, and a few before it, which may still have been in force.
    fn add_faults(&mut self, from: Duration) {
        let is_fault = |index: &usize| self.events[*index].kind == Kind::Fault;
        let faults: Vec<usize> = (0..self.events.len()).filter(is_fault).collect();
        let earlier = faults.iter().filter(|index| self.events[**index].time < from).count();
        let mut shown = faults[earlier.saturating_sub(2)..].to_vec();

        let limit = MAX_FAULTS.min(self.room);
        if shown.len() > limit {
            shown.drain(limit / 2..shown.len() - limit.div_ceil(2));
        }
        shown.retain(|index| !self.repeats.contains_key(index));
        self.room -= shown.len();
        self.repeats.extend(shown.into_iter().map(|index| (index, 1)));
    }

    /// Keeps only the last of more than two equal events, with their number. A loop of retries then takes few
    /// lines, while a request that has arrived twice still shows both times.
    fn merge_equal(&self, wanted: &[(usize, usize)]) -> Vec<(usize, usize)> {
        let mut by_content = BTreeMap::<_, Vec<usize>>::new();
        for &(index, _) in wanted {
            let Event { machine, text, request, .. } = &self.events[index];
            by_content.entry((machine, text, request)).or_default().push(index);
        }

        let mut merged = Vec::new();
        for equal in by_content.into_values() {
            match equal[..] {
                [_, _, .., last] => merged.push((last, equal.len())),
                _ => merged.extend(equal.into_iter().map(|index| (index, 1))),
            }
        }
        merged.sort_unstable();
        merged
    }
}

/// Leaves out the middle of a line that is too long.
fn fit_to_screen(line: &str) -> String {
    const TAIL_COLUMNS: usize = 40;
    let characters: Vec<char> = line.chars().collect();
    if characters.len() <= MAX_COLUMNS {
        return line.to_owned();
    }

    let head: String = characters[..MAX_COLUMNS - TAIL_COLUMNS - 1].iter().collect();
    let tail: String = characters[characters.len() - TAIL_COLUMNS..].iter().collect();
    format!("{head}…{tail}")
}
