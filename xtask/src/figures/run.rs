//! Reads the events of a page of the lab, as the rows of a diagram.
//!
//! A message gets its row when it arrives or is lost, so each reaction stands below its cause. The
//! exception is a message whose sender crashes first. Its row precedes the crash, because an arrow
//! from a crashed node would look as if that node still ran.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;

use super::Figure;

#[derive(Debug, PartialEq)]
pub(super) enum Row {
    Message(Message),
    /// What has changed at a node.
    Change {
        node: String,
        text: String,
    },
    /// A fault, its end, or a violated invariant.
    Fault(String),
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct Message {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) text: String,
    /// `request`, `yes` or `no`.
    pub(super) tone: String,
    #[serde(skip)]
    pub(super) is_lost: bool,
}

/// The data that `lab::export` writes. A frame refers to its nodes, clients and messages by their
/// indexes in `parts`.
#[derive(Deserialize)]
struct Page {
    parts: Vec<Value>,
    frames: Vec<Frame>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Frame {
    event: Event,
    nodes: Vec<usize>,
    clients: Vec<usize>,
    pending: Vec<usize>,
    guide: Value,
    violation: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    sentence: String,
    actor: String,
    changes: Vec<String>,
    delivered: Option<u64>,
    is_routine: bool,
}

/// Returns the rows for the events of the page `html` that `figure` selects.
pub(super) fn rows(html: &str, figure: &Figure) -> Result<Vec<Row>> {
    let data = &html[html.find("{\"run\": ").context("the source is no page of the lab")?..];
    let page = Page::deserialize(&mut serde_json::Deserializer::from_str(data))?;
    let first = figure.from.as_ref().map_or(Ok(0), |text| page.find(text, 0))?;
    let last = figure.to.as_ref().map_or(Ok(usize::MAX), |text| page.find(text, first + 1))?;

    let mut rows = Vec::new();
    let mut in_flight = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for (index, frame) in (0..=last).zip(&page.frames) {
        // The first frame has no event, and a frame with a remark repeats the event before it.
        if index > 0 && frame.guide.is_null() {
            rows.extend(page.rows_of(frame, &mut in_flight));
        }
        for (id, message) in page.pending(frame) {
            if seen.insert(id) {
                in_flight.insert(id, message);
            }
        }
        if index < first {
            rows.clear();
        }
    }
    Ok(rows)
}

impl Page {
    /// Returns the index of the first frame from `start` on whose words contain `text`.
    fn find(&self, text: &str, start: usize) -> Result<usize> {
        let has_text = |frame: &Frame| {
            frame.guide["text"].as_str().unwrap_or(&frame.event.sentence).contains(text)
        };
        let offset = self.frames[start..].iter().position(has_text);
        Ok(start + offset.with_context(|| format!("the run has no event with {text:?}"))?)
    }

    /// Returns the rows of one event, and removes the messages among them from `in_flight`.
    fn rows_of(&self, frame: &Frame, in_flight: &mut BTreeMap<u64, Message>) -> Vec<Row> {
        let Event { sentence, actor, changes, delivered, is_routine } = &frame.event;
        let is_dropped = |Message { text, from, to, .. }: &Message| {
            *sentence == format!("The network loses “{text}” from {from} to {to}.")
        };
        let has_ended = |id: &u64, message: &mut Message| {
            Some(*id) == *delivered || is_dropped(message) || self.is_down(frame, &message.from)
        };

        let mut rows = Vec::new();
        let mut is_fault = actor.is_empty() && !is_routine;
        for (_, message) in in_flight.extract_if(.., has_ended) {
            // The row of a dropped message shows that fault already.
            if is_dropped(&message) {
                is_fault = false;
            }
            let is_lost = is_dropped(&message) || self.is_down(frame, &message.to);
            rows.push(Row::Message(Message { is_lost, ..message }));
        }

        if is_fault {
            rows.push(Row::Fault(sentence.clone()));
        }
        if !changes.is_empty() {
            rows.push(Row::Change { node: actor.clone(), text: changes.join(", ") });
        }

        // Two kinds of messages are never in flight: those over a cut link, and a wrong reply at
        // which the run ends.
        let invariant = frame.violation["invariant"]["name"].as_str();
        let sent =
            sent(&frame.event).into_iter().filter(|message| message.is_lost || invariant.is_some());
        rows.extend(sent.map(Row::Message));
        if let Some(invariant) = invariant {
            rows.push(Row::Fault(format!("The check of “{invariant}” fails.")));
        }
        rows
    }

    fn parts(&self, indexes: &[usize]) -> impl Iterator<Item = &Value> {
        indexes.iter().filter_map(|index| self.parts.get(*index))
    }

    fn pending(&self, frame: &Frame) -> impl Iterator<Item = (u64, Message)> {
        self.parts(&frame.pending).filter_map(|part| {
            Some((part["id"].as_u64()?, Message::deserialize(&part["message"]).ok()?))
        })
    }

    fn is_down(&self, frame: &Frame, name: &str) -> bool {
        self.parts(&frame.nodes)
            .any(|node| format!("n{}", node["id"]) == name && node["is_up"] == false)
            || self
                .parts(&frame.clients)
                .any(|client| client["name"] == name && client["is_down"] == true)
    }
}

/// Returns the messages in a sentence such as `n1 sends “State” to n2 and n3 (cut off)`.
fn sent(event: &Event) -> Vec<Message> {
    let mut messages = Vec::new();
    let sends = event.sentence.split("sends “").skip(1).filter_map(|send| send.split_once("” to "));
    for (text, receivers) in sends {
        let receivers = receivers.split(" and ").flat_map(|part| part.split([',', '.']));
        for receiver in receivers.map(str::trim).filter(|receiver| !receiver.is_empty()) {
            let to = receiver.trim_end_matches(" (cut off)");
            let is_lost = to != receiver;
            let tone = if is_lost { "request" } else { "no" };
            messages.push(Message {
                from: event.actor.clone(),
                to: to.to_owned(),
                text: text.to_owned(),
                tone: tone.to_owned(),
                is_lost,
            });
        }
    }
    messages
}
