//! Canonical hashing of a core's state.
//!
//! Timestamps and call ids only grow, so no state would ever repeat. This module hashes a core's
//! `Debug` output with timestamps made relative and call ids left out. It therefore depends on the
//! names of private fields in `Replica` and `ViewService`.

use std::{
    fmt::{Debug, Write as _},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use pbservice::internals::BACKUP_TIMEOUT;
use protocol::{CallId, Time};

/// Enough bytes for the `Debug` output of most cores.
const DEBUG_CAPACITY: usize = 4 << 10;

/// Returns a hash that is stable across runs.
pub(crate) fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A core's state, independent of absolute times and call ids.
#[derive(Clone)]
pub(crate) struct CanonicalState {
    /// Equal for equivalent states.
    pub(crate) digest: u64,
    /// The pending call to the view service.
    pub(crate) ping: Option<CallId>,
    /// The pending forward.
    pub(crate) forward: Option<CallId>,
}

impl CanonicalState {
    /// Canonicalizes `core` at its local time `now`. Its `Debug` output must include all fields.
    pub(crate) fn new(core: &impl Debug, now: Time) -> Self {
        let mut text = String::with_capacity(DEBUG_CAPACITY);
        write!(text, "{core:?}").expect("write to a string");
        let mut hasher = DefaultHasher::new();
        let mut ping = None;
        let mut forward = None;
        // Cut off the view service's last fields, which do not affect the protocol.
        let mut remaining = text.split(", records_since_checkpoint: ").next().unwrap_or_default();

        // Find each `Time(n)` and `CallId(n)`, and hash the text between them as it is.
        while let Some(index) = remaining.find(['T', 'C']) {
            let (before, candidate) = remaining.split_at(index);
            let token = ["Time(", "CallId("].into_iter().find(|token| candidate.starts_with(token));
            let Some(token) = token else {
                remaining[..=index].hash(&mut hasher);
                remaining = &remaining[index + 1..];
                continue;
            };

            let (number, after) =
                candidate[token.len()..].split_once(')').expect("a closing parenthesis");
            let number: u64 = number.parse().expect("a number");
            before.hash(&mut hasher);
            if token == "Time(" {
                // The timestamp belongs to the nearest preceding field name.
                let mut words = before.trim_end_matches(": ").rsplit([' ', ':']);
                let field = words.find(|word| TIME_FIELDS.contains(word));
                let field = field.unwrap_or_else(|| panic!("unknown time field in `{before}`"));
                normalize_time(field, Time(number), now).hash(&mut hasher);
            } else {
                // A server has two call ids: its pinger's and its replication stream's.
                let is_ping = before.ends_with("InFlight { call: Some(");
                let call = if is_ping { &mut ping } else { &mut forward };
                *call = Some(CallId(number));
            }
            remaining = after;
        }

        remaining.hash(&mut hasher);
        Self { digest: hasher.finish(), ping, forward }
    }
}

/// The names of all fields that hold a `Time`.
const TIME_FIELDS: [&str; 9] = [
    "next_due",
    "expires_at",
    "retry_at",
    "last_progress",
    "view_started_at",
    "last_ping",
    "timeouts_start",
    "reconnects_end",
    "ends_at",
];

/// Reduces a timestamp to the part that can affect the core's behavior.
fn normalize_time(field: &str, time: Time, now: Time) -> u64 {
    match field {
        // For a deadline, only whether it has passed.
        "next_due" | "expires_at" | "retry_at" => u64::from(time > now),
        // For `last_progress`, only whether the backup has timed out. `view_started_at` affects
        // only status reports, so any bounded value will do.
        "last_progress" | "view_started_at" => u64::from(now.since(time) > BACKUP_TIMEOUT),
        "last_ping" | "timeouts_start" if time <= now => millis(now.since(time)),
        // In the future: count down from the maximum, so that it differs from any past time.
        "timeouts_start" => u64::MAX - millis(time.since(now)),
        "ends_at" | "reconnects_end" => millis(time.since(now)),
        other => unreachable!("`{other}` is in TIME_FIELDS but not handled"),
    }
}

fn millis(value: Duration) -> u64 {
    u64::try_from(value.as_millis()).unwrap_or(u64::MAX)
}
