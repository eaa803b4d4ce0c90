//! Puts the simulated stores into words, for the lab: their nodes, messages and events.
//!
//! Each sentence is made from what a core has received, saved and sent. It therefore stays true if
//! the core breaks a rule. The rules themselves are in [`rules`]. This module has the
//! shared parts; each store has its own in its `present.rs`.

#[cfg(feature = "paxosrsm")]
pub(crate) mod groups;
pub mod rules;

use history_checker::{Completion, Invocation, ReturnValue};
use protocol::Core;
use simulator::observation::{ClientView, Label, Tone};

#[cfg(feature = "paxosrsm")]
pub use groups::Groups;

use crate::{clients::Clients, workload::Workload};

/// The maximum number of bytes shown of a key or a value.
const MAX_SHOWN_BYTES: usize = 12;
/// The maximum number of keys shown of a store or a shard.
const MAX_SHOWN_KEYS: usize = 4;
/// The name of the sender of administrative requests.
pub(crate) const OPERATOR: &str = "operator";

/// Returns the name of a client: `A` for the first.
pub fn client_name(index: usize) -> String {
    match ('A'..='Z').nth(index) {
        Some(letter) => letter.into(),
        None => format!("C{index}"),
    }
}

/// Returns a key or value as text. Of a long one it keeps the end, where appends go.
pub(crate) fn text(bytes: &[u8]) -> String {
    let cut = bytes.len().saturating_sub(MAX_SHOWN_BYTES);
    format!("{}{}", if cut > 0 { "…" } else { "" }, bytes[cut..].escape_ascii())
}

/// Labels a routine message by the name of its variant.
pub(crate) fn other(debug_text: &str) -> Label {
    Label::new(Tone::Request, variant_name(debug_text)).routine()
}

/// Returns the name with which the `Debug` text of an enum begins.
pub(crate) fn variant_name(debug_text: &str) -> String {
    debug_text.chars().take_while(|c| c.is_alphanumeric()).collect()
}

pub(crate) fn value_text(value: Option<impl AsRef<[u8]>>) -> String {
    value.map_or("no value".into(), |value| format!("value {}", text(value.as_ref())))
}

/// Returns a line for each of the first keys.
pub(crate) fn entries<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    pairs: impl Iterator<Item = (K, V)>,
) -> Vec<String> {
    let line = |(key, value): (K, V)| format!("{} = {}", text(key.as_ref()), text(value.as_ref()));
    let mut lines: Vec<_> = pairs.map(line).collect();
    lines.sort();
    if lines.len() > MAX_SHOWN_KEYS {
        lines.truncate(MAX_SHOWN_KEYS);
        lines.push("…".into());
    }
    lines
}

pub(crate) fn cas_text(key: &[u8], old: &[u8], new: &[u8]) -> String {
    format!("cas {} from {} to {}", text(key), text(old), text(new))
}

pub(crate) fn operation_text(action: &Invocation) -> String {
    match action {
        Invocation::Get { key } => format!("get {}", text(key)),
        Invocation::Put { key, value } => format!("put {} {}", text(key), text(value)),
        Invocation::Append { key, value } => format!("append {} {}", text(key), text(value)),
        Invocation::Delete { key } => format!("delete {}", text(key)),
        Invocation::Cas { key, expect: Some(old), value } => cas_text(key, old, value),
        Invocation::Cas { key, value, .. } => format!("cas {} {}", text(key), text(value)),
        Invocation::Txn { .. } => "transaction".into(),
    }
}

/// Describes the pending or latest operation of each client of `workload`.
pub(crate) fn client_views(
    workload: &Workload,
    describe: fn(&Invocation) -> String,
) -> Vec<ClientView> {
    let views = workload.history.clients.iter().enumerate().map(|(index, client)| {
        let result = match (&client.pending, &client.last_outcome) {
            (Some(_), _) | (_, None) => String::new(),
            (_, Some(Completion::Ok(ReturnValue::Value(value)))) => {
                format!(": {}", value_text(value.as_ref()))
            }
            (_, Some(Completion::Ok(ReturnValue::Swapped(false)) | Completion::Fail)) => {
                ": refused".into()
            }
            (_, Some(Completion::Ok(_))) => ": ok".into(),
            (_, Some(Completion::Unknown)) => ": outcome unknown".into(),
        };
        let activity = client.last_action.as_ref().map(describe).unwrap_or_default() + &result;
        let is_busy = client.pending.is_some();
        ClientView { name: client_name(index), activity, is_busy, is_down: false }
    });
    views.collect()
}

/// Returns the name of the client that waits for the reply to `request_id`.
pub(crate) fn sender<C: Core>(clients: &Clients<C>, request_id: u64) -> Option<String> {
    let attempt_id = clients.pending.get(&request_id)?.attempt_id?;
    Some(client_name(attempt_id.client))
}
