//! Explains a failure on one screen: the rule, the evidence, and the few events that matter.
//!
//! The events are picked in the order of how much they tell, until the screen is full. They are then
//! shown in the order of time.

use std::{collections::BTreeSet, ops::Range};

use paxosrsm::consensus::Status;

use crate::{
    contract::{Contract, Member},
    journal::{EffectKind, Event, Journal, Kind},
    observer::Observer,
    rules::Failure,
};

/// The size of a screen, in lines and columns.
const MAX_LINES: usize = 45;
const MAX_COLUMNS: usize = 120;
/// The most lines for the details of a failure.
const MAX_DETAIL_LINES: usize = 8;
/// The most lines for the input of one event, and for its effects.
const MAX_PART_LINES: usize = 2;
/// The indentation of all lines of an event but the first.
const INDENT: &str = "             ";

/// Returns at most [`MAX_LINES`] lines. `run` describes the test and the seed.
pub(crate) fn screen(failure: &Failure, run: &str, observer: &Observer) -> String {
    let mut lines = wrap(&format!("Broken rule: {}.", failure.rule), "", MAX_PART_LINES);
    let details = failure.details.lines().flat_map(|line| wrap(line, "", MAX_DETAIL_LINES));
    lines.extend(details.take(MAX_DETAIL_LINES));
    lines.extend(wrap(run, "", MAX_PART_LINES));
    let Some(journal) = &observer.journal else { return lines.join("\n") };

    let members = describe_members(&observer.contract);
    lines.push(String::new());
    lines.push(
        "Selected events (* is evidence, -- is the test, c7 a command, r8 a read):".to_owned(),
    );

    let room = MAX_LINES - lines.len() - members.len();
    let mut selection = Selection::new(journal, failure, room);
    selection.pick(failure);
    for &position in &selection.picked {
        lines.extend(selection.render(position));
    }

    lines.extend(members);
    lines.join("\n")
}

fn describe_members(contract: &Contract) -> Vec<String> {
    let describe = |(node, member): (_, &Member)| {
        let Status { role, term, .. } = member.status;
        format!("{node} {role}, term {term}, {} entries", member.next)
    };
    let members: Vec<_> = contract.members.iter().map(describe).collect();
    let members = if members.is_empty() { "none".to_owned() } else { members.join("; ") };
    wrap(&format!("Up at the end: {members}."), "  ", MAX_PART_LINES)
}

/// The events to show, by their positions in the journal.
struct Selection<'a> {
    journal: &'a Journal,
    /// The calls that the failure names.
    evidence: BTreeSet<usize>,
    picked: BTreeSet<usize>,
    /// The number of lines that are still free.
    room: usize,
}

impl<'a> Selection<'a> {
    fn new(journal: &'a Journal, failure: &Failure, room: usize) -> Self {
        let evidence = failure.calls.iter().filter_map(|call| journal.position(*call)).collect();
        Self { journal, evidence, picked: BTreeSet::new(), room }
    }

    fn pick(&mut self, failure: &Failure) {
        let events = &self.journal.events;
        let evidence: Vec<usize> = self.evidence.iter().copied().rev().collect();
        let end = events.len();
        let start = evidence.last().copied().unwrap_or(0);

        for &position in &evidence {
            self.add(position);
        }

        // Late messages cause most bugs: those that have changed a log, and those that a member has got
        // before a piece of evidence.
        self.add_latest(start..end, 2, |event| event.is_late() && event.has(EffectKind::Save));
        for &position in &evidence {
            let node = events[position].node;
            let is_new_role =
                |event: &Event| event.has(EffectKind::Role) || event.has(EffectKind::Wins);
            let since = events.range(..position).rposition(|e| e.node == node && is_new_role(e));
            self.add_latest(since.unwrap_or(0)..position, 1, |event| {
                event.node == node && event.is_late()
            });
        }

        // The faults: those just before the first evidence, and the latest.
        self.add_latest(0..start, 2, |event| event.kind == Kind::Note);
        self.add_latest(start..end, 7, |event| event.kind == Kind::Note);

        // What the peers did when they sent the replies among the evidence.
        for &position in &evidence {
            if events[position].kind == Kind::Reply
                && let Some(cause) =
                    events[position].cause.and_then(|call| self.journal.position(call))
            {
                self.add(cause);
            }
        }

        self.add_latest(start..end, 3, |event| event.has(EffectKind::Wins));
        self.add_latest(start..end, 3, |event| event.kind == Kind::Start);
        self.add_latest(start..end, 3, |event| saves_any(event, &failure.commands));

        // The rest of the screen is for what happened last. Without progress, the same few messages
        // repeat, so each is shown once.
        if !failure.is_about_progress() {
            self.add_latest(start..end, MAX_LINES, changes_state);
            self.add_latest(0..start, 4, changes_state);
            return;
        }
        let mut seen = BTreeSet::new();
        self.add_latest(0..end, MAX_LINES, |event| {
            event.node.is_some() && seen.insert((event.node, &event.text))
        });
    }

    /// Adds the latest `count` events in the `range` that match, as far as there is room.
    fn add_latest(
        &mut self,
        range: Range<usize>,
        count: usize,
        mut matches: impl FnMut(&'a Event) -> bool,
    ) {
        let journal = self.journal;
        for position in range.rev().filter(|at| matches(&journal.events[*at])).take(count) {
            self.add(position);
        }
    }

    fn add(&mut self, position: usize) {
        let lines = self.render(position).len();
        if lines <= self.room && self.picked.insert(position) {
            self.room -= lines;
        }
    }

    fn render(&self, position: usize) -> Vec<String> {
        let event = &self.journal.events[position];
        let mark = if self.evidence.contains(&position) { '*' } else { ' ' };
        let heading = format!("{mark}{}", event.heading());

        // The receiver shows a message too. So a call that changes something shows only the answer to its
        // own request.
        let mut effects: Vec<_> = event.effects.iter().collect();
        effects.sort_by_key(|effect| effect.kind);
        if changes_state(event) {
            let last =
                if event.kind == Kind::Request { EffectKind::Reply } else { EffectKind::Save };
            effects.retain(|effect| effect.kind <= last);
        }
        let mut effects: Vec<&str> = effects.iter().map(|effect| &*effect.text).collect();
        effects.dedup();
        if effects.is_empty() {
            return wrap(&heading, INDENT, MAX_PART_LINES);
        }

        let effects = effects.join("; ");
        let one_line = format!("{heading} => {effects}");
        if one_line.chars().count() <= MAX_COLUMNS {
            return vec![one_line];
        }
        let mut lines = wrap(&heading, INDENT, MAX_PART_LINES);
        lines.extend(wrap(&format!("{INDENT}=> {effects}"), INDENT, MAX_PART_LINES));
        lines
    }
}

fn changes_state(event: &Event) -> bool {
    event.effects.iter().any(|effect| effect.kind <= EffectKind::Save)
}

/// Returns whether a record of `event` shows the name of one of the `commands`.
fn saves_any(event: &Event, commands: &[String]) -> bool {
    let records = event.effects.iter().filter(|effect| effect.kind == EffectKind::Save);
    let mut words = records.flat_map(|record| record.text.split(|c: char| !c.is_alphanumeric()));
    words.any(|word| commands.iter().any(|command| command == word))
}

/// Breaks `text` at spaces into at most `max_lines` lines, of which all but the first get the `indent`.
fn wrap(text: &str, indent: &str, max_lines: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut rest: Vec<char> = text.chars().collect();
    while rest.len() > MAX_COLUMNS {
        if lines.len() + 1 == max_lines {
            rest.truncate(MAX_COLUMNS - "...".len());
            rest.extend("...".chars());
            break;
        }

        let space = rest[..=MAX_COLUMNS].iter().rposition(|character| *character == ' ');
        let end = space.filter(|space| *space > MAX_COLUMNS / 2).unwrap_or(MAX_COLUMNS);
        lines.push(rest[..end].iter().collect());
        let tail = rest[end..].iter().copied().skip_while(|character| *character == ' ');
        rest = indent.chars().chain(tail).collect();
    }
    lines.push(rest.into_iter().collect());
    lines
}
