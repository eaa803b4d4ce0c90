//! When two worlds count as one: clocks, and the names of calls, only grow; what a core can tell
//! of them is who is later than whom, and which call it still waits for.

use std::{
    fmt::{Debug, Write as _},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use pbservice::config::BACKUP_TIMEOUT;
use protocol::{CallId, Time};

/// Bytes that are enough for most cores to print themselves.
const DEBUG_CAPACITY: usize = 4 << 10;

/// The same for the same, in every run.
pub(crate) fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A core, with everything that only grows named by what it means now.
#[derive(Clone)]
pub(crate) struct CanonicalState {
    /// Equal for equal states.
    pub(crate) digest: u64,
    /// The call to the view service that it still waits for.
    pub(crate) ping: Option<CallId>,
    /// The forward that it still waits for.
    pub(crate) forward: Option<CallId>,
}

impl CanonicalState {
    /// Of a core that prints everything about itself, at `now` on its clock.
    pub(crate) fn new(core: &impl Debug, now: Time) -> Self {
        let mut text = String::with_capacity(DEBUG_CAPACITY);
        write!(text, "{core:?}").expect("there is room in memory");
        let mut hasher = DefaultHasher::new();
        let (mut ping, mut forward) = (None, None);
        // How many records the log of the view service has is its own affair.
        let mut remaining = text.split(", records: ").next().unwrap_or_default();
        while let Some(index) = remaining.find(['T', 'C']) {
            let (before, candidate) = remaining.split_at(index);
            let token = ["Time(", "CallId("].into_iter().find(|token| candidate.starts_with(token));
            let Some(token) = token else {
                remaining[..=index].hash(&mut hasher);
                remaining = &remaining[index + 1..];
                continue;
            };
            let (number, after) = candidate[token.len()..].split_once(')').expect("it ends");
            let number: u64 = number.parse().expect("a number");
            before.hash(&mut hasher);
            if token == "Time(" {
                let tokens = before.trim_end_matches(": ").rsplit([' ', ':']);
                let field = tokens.into_iter().find(|token| TIME_FIELDS.contains(token));
                let field =
                    field.unwrap_or_else(|| panic!("the time in `{before}` has no meaning"));
                normalize_time(field, Time(number), now).hash(&mut hasher);
            } else {
                let is_ping = before.ends_with("UnderWay { call: Some(");
                *(if is_ping { &mut ping } else { &mut forward }) = Some(CallId(number));
            }
            remaining = after;
        }
        remaining.hash(&mut hasher);
        Self { digest: hasher.finish(), ping, forward }
    }
}

/// The fields that instants stand in.
const TIME_FIELDS: [&str; 8] =
    ["next", "until", "pause", "since", "left", "heard", "listening", "cooling"];

/// What an instant means to who remembers it.
fn normalize_time(field: &str, time: Time, now: Time) -> u64 {
    match field {
        // Deadlines: they have come, or they will.
        "next" | "until" | "pause" => u64::from(time > now),
        // How long a backup has made no progress: too long, or not. Of the view service's own
        // it is the age of its view, which only people look at.
        "since" => u64::from(now.since(time) > BACKUP_TIMEOUT),
        // It decides how much the next forward may carry; in a small world that is enough.
        "left" => 0,
        "heard" | "listening" if time <= now => millis(now.since(time)),
        "listening" => u64::MAX - millis(time.since(now)),
        "cooling" => millis(time.since(now)),
        other => unreachable!("`{other}` is among the known"),
    }
}

fn millis(value: Duration) -> u64 {
    u64::try_from(value.as_millis()).unwrap_or(u64::MAX)
}
