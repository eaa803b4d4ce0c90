//! How a lock table deals with deadlocks.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Birth, Owner};

/// How long a request waits before the table searches for a cycle. Most waits end sooner.
pub const SEARCH_AFTER: Duration = Duration::from_millis(20);

/// An owner with its age. The older of two parties is the smaller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Party {
    /// The owner's start timestamp.
    pub birth: Birth,
    /// The owner, which breaks ties.
    pub owner: Owner,
}

/// The deadlock policy. The two that prevent deadlocks are from Rosenkrantz, Stearns and Lewis,
/// *System Level Concurrency Control* (1978).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    /// An older owner aborts a younger one; a younger one waits. Queues are ordered by age.
    WoundWait,
    /// An older owner waits; a younger one is refused. Queues are ordered by age.
    WaitDie,
    /// Every request waits, and cycles are found and broken. Queues are ordered by arrival.
    #[default]
    Detect,
}

/// All policies.
pub const RULES: [Rule; 3] = [Rule::WoundWait, Rule::WaitDie, Rule::Detect];

impl Rule {
    pub(crate) fn lets_wait(self, waiter: Party, blocker: Party) -> bool {
        match self {
            Self::WoundWait => waiter > blocker,
            Self::WaitDie => waiter < blocker,
            Self::Detect => true,
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WoundWait => "wound-wait",
            Self::WaitDie => "wait-die",
            Self::Detect => "detect",
        })
    }
}

impl std::str::FromStr for Rule {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let rule = RULES.into_iter().find(|rule| rule.to_string() == word);
        rule.ok_or_else(|| format!("`{word}` is not a policy: give detect, wound-wait or wait-die"))
    }
}
