//! What the records of a log say: those of a replica, of a view service, or of a server of a
//! primary/backup store.
//!
//! A directory does not say which of them wrote it, so every record is read as each of them would,
//! and the one who understands the most wrote it.

use bytes::Bytes;
use paxos::{Value, batch};
use paxosrsm::{Coded, sessions};
use pbservice::Item;
use protocol::NodeId;
use serde_json::{Value as Json, json};
use viewservice::SERVICE_NODE;

/// Commands or items of one record that are shown; the rest is counted.
const SHOWN: usize = 8;
/// Characters of one of them that are shown.
const SHOWN_CHARS: usize = 80;

/// Who wrote a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// One of several that agree by Paxos.
    Replica,
    /// A server of a primary/backup store.
    Server,
    /// A view service.
    Views,
}

/// What a record says.
#[derive(Clone, Debug)]
pub(crate) struct Said {
    /// In a word.
    pub(crate) kind: &'static str,
    /// In a line.
    pub(crate) text: String,
    /// As an object.
    pub(crate) content: Json,
}

impl Said {
    fn new(kind: &'static str, text: String, mut content: Json) -> Self {
        content["kind"] = kind.into();
        Self { kind, text, content }
    }
}

/// Reads records as everybody would, and counts who understands how many.
#[derive(Default)]
pub(crate) struct Guess([u64; 3]);

impl Guess {
    const WRITERS: [Writer; 3] = [Writer::Replica, Writer::Server, Writer::Views];

    pub(crate) fn look(&mut self, payload: &[u8]) {
        for (count, writer) in self.0.iter_mut().zip(Self::WRITERS) {
            *count += u64::from(writer.understands(payload));
        }
    }

    /// Who most likely wrote what was looked at, in the directory of this node.
    pub(crate) fn writer(&self, node: NodeId) -> Writer {
        let [replica, server, views] = self.0;
        if replica >= server.max(views) {
            Writer::Replica
        } else if views > server || (views == server && node == SERVICE_NODE) {
            Writer::Views
        } else {
            Writer::Server
        }
    }
}

impl Writer {
    fn understands(self, payload: &[u8]) -> bool {
        let makes_sense = |value: &Value| match value {
            Value::Noop => true,
            Value::Data(bytes) => batch::unpack(bytes).is_some(),
        };
        match self {
            Self::Replica => match protocol::record::decode(payload) {
                Ok(
                    paxos::Record::Accepted { value, .. } | paxos::Record::Learned { value, .. },
                ) => makes_sense(&value),
                other => other.is_ok(),
            },
            Self::Server => protocol::record::decode::<pbservice::Record>(payload).is_ok(),
            Self::Views => protocol::record::decode::<viewservice::Record>(payload).is_ok(),
        }
    }

    /// What a record of this writer says.
    pub(crate) fn read(self, payload: &[u8]) -> Said {
        let said = match self {
            Self::Replica => protocol::record::decode(payload).map(|it| of_replica(&it)).ok(),
            Self::Server => {
                protocol::record::decode::<pbservice::Record>(payload).map(|it| of_server(&it)).ok()
            }
            Self::Views => protocol::record::decode::<viewservice::Record>(payload)
                .map(|it| of_views(&it))
                .ok(),
        };
        said.unwrap_or_else(|| {
            let text = format!("{} bytes that are not understood", payload.len());
            Said { kind: "other", text, content: Json::Null }
        })
    }
}

fn of_replica(record: &paxos::Record) -> Said {
    use paxos::Record as R;
    match record {
        R::Promised { ballot } => {
            let ballot = ballot.to_string();
            Said::new("promised", format!("promised {ballot}"), json!({"ballot": ballot}))
        }
        R::Accepted { ballot, slot, value, settled } => {
            let (text, commands) = commands(value);
            Said::new(
                "accepted",
                format!("accepted {ballot} in slot {slot}, chosen below {settled}: {text}"),
                json!({"ballot": ballot.to_string(), "slot": slot.0, "chosen_below": settled.0,
                    "value": commands}),
            )
        }
        R::Learned { slot, value } => {
            let (text, commands) = commands(value);
            let content = json!({"slot": slot.0, "value": commands});
            Said::new("learned", format!("learned slot {slot}: {text}"), content)
        }
        R::Checkpoint { promised, floor, settled, snapshot } => {
            let covers =
                snapshot.map_or("no snapshot".to_owned(), |s| format!("snapshot below {s}"));
            Said::new(
                "checkpoint",
                format!(
                    "checkpoint: promised {promised}, slots from {floor}, chosen below {settled}, {covers}"
                ),
                json!({"promised": promised.to_string(), "floor": floor.0,
                    "chosen_below": settled.0, "snapshot": snapshot.map(|s| s.0)}),
            )
        }
    }
}

fn of_views(record: &viewservice::Record) -> Said {
    use viewservice::Record as R;
    match record {
        R::Issued(incarnation) => Said::new(
            "issued",
            format!("issued incarnation {incarnation}"),
            json!({"incarnation": incarnation.to_string()}),
        ),
        R::Viewed(view) => Said::new(
            "viewed",
            format!("{view} is in force"),
            json!({"view": view.number.to_string(), "members": view.to_string()}),
        ),
        R::Acked { view, acknowledged } => {
            let word = if *acknowledged { "acknowledged" } else { "adopted" };
            Said::new(
                "acked",
                format!("view {view} was {word} by its primary"),
                json!({"view": view.to_string(), "acknowledged": acknowledged}),
            )
        }
        R::Checkpoint(safety) => Said::new(
            "checkpoint",
            format!("checkpoint: {} was in force", safety.view),
            json!({"view": safety.view.number.to_string(), "members": safety.view.to_string()}),
        ),
    }
}

fn of_server(record: &pbservice::Record) -> Said {
    use pbservice::Record as R;
    let life = |kind, incarnation: &viewservice::Incarnation, text: &str| {
        let content = json!({"incarnation": incarnation.to_string()});
        Said::new(kind, format!("incarnation {incarnation} {text}"), content)
    };
    match record {
        R::Born(incarnation) => life("born", incarnation, "carries on with what is here"),
        R::Fresh(incarnation) => life("fresh", incarnation, "begins with an empty state"),
        R::Wiped(incarnation) => {
            life("wiped", incarnation, "is backup: what is written before is void")
        }
        R::Checkpoint(lives) => {
            let lives: Vec<String> = lives.iter().map(ToString::to_string).collect();
            Said::new(
                "checkpoint",
                format!(
                    "checkpoint: the state that incarnations {} had is written down again",
                    lives.join(", ")
                ),
                json!({"incarnations": lives}),
            )
        }
        R::Items(items) => {
            let mut shown: Vec<String> = items.iter().take(SHOWN).map(item).collect();
            shown.extend(rest(items.len()));
            Said::new("items", shown.join("; "), json!({"items": shown}))
        }
    }
}

fn item(item: &Item) -> String {
    let text = match item {
        Item::Probe => "a probe".to_owned(),
        Item::Open { evict: None } => "a session opens".to_owned(),
        Item::Open { evict: Some(gone) } => format!("a session opens in place of {}", gone.0),
        Item::Do { session, number, change } => {
            format!("session {} request {} {change:?}", session.0, number.0)
        }
        Item::Begin { .. } => "the state begins".to_owned(),
        Item::Keys { pairs, .. } => format!("a piece of {} keys", pairs.len()),
        Item::Sessions { rows, .. } => format!("a piece of {} sessions", rows.len()),
    };
    shortened(text)
}

fn commands(value: &Value) -> (String, Json) {
    let batch = match value {
        Value::Noop => return ("no-op".to_owned(), json!([])),
        Value::Data(batch) => batch,
    };
    let Some(commands) = batch::unpack(batch) else {
        return (format!("{} bytes that are no batch", batch.len()), Json::Null);
    };
    let mut shown: Vec<String> = commands.iter().take(SHOWN).map(command).collect();
    shown.extend(rest(commands.len()));
    (shown.join("; "), json!(shown))
}

/// How many of them are not shown, if any.
fn rest(count: usize) -> Option<String> {
    count.checked_sub(SHOWN).filter(|more| *more > 0).map(|more| format!("and {more} more"))
}

fn command(bytes: &Bytes) -> String {
    match sessions::Command::<kvpaxos::Command>::decode(bytes) {
        Some(sessions::Command::Register) => "a client registers".to_owned(),
        Some(sessions::Command::Do { client, request, command }) => {
            shortened(format!("client {} request {} {command:?}", client.0, request.0))
        }
        Some(sessions::Command::Bare(command)) => shortened(format!("{command:?}")),
        None => format!("{} bytes that are no command", bytes.len()),
    }
}

fn shortened(text: String) -> String {
    match text.char_indices().nth(SHOWN_CHARS) {
        Some((end, _)) => format!("{}... ({} characters)", &text[..end], text.chars().count()),
        None => text,
    }
}
