//! Deadlock policies: wound-wait, wait-die and detection.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Locker, StartTimestamp};

/// The time that a request waits before the table searches for a cycle. Most waits end sooner.
pub const DEADLOCK_SEARCH_DELAY: Duration = Duration::from_millis(20);

/// A locker's priority in a conflict. The smaller value is the older locker, which wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Priority {
    /// The locker's start timestamp.
    pub start_ts: StartTimestamp,
    /// The locker, which breaks ties.
    pub locker: Locker,
}

/// The deadlock policy. The two that prevent deadlocks are from Rosenkrantz, Stearns and Lewis,
/// *System Level Concurrency Control* (1978).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Policy {
    /// An older locker aborts a younger one; a younger one waits. Queues are ordered by age.
    WoundWait,
    /// An older locker waits; a younger one is refused. Queues are ordered by age.
    WaitDie,
    /// Every request waits, and cycles are found and broken. Queues are ordered by arrival.
    #[default]
    Detect,
}

/// All policies.
pub const POLICIES: [Policy; 3] = [Policy::WoundWait, Policy::WaitDie, Policy::Detect];

impl Policy {
    /// Returns whether `waiter` may wait for `blocker`, so that neither is aborted or refused.
    pub(crate) fn allows_wait(self, waiter: Priority, blocker: Priority) -> bool {
        match self {
            Self::WoundWait => waiter > blocker,
            Self::WaitDie => waiter < blocker,
            Self::Detect => true,
        }
    }
}

impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::WoundWait => "wound-wait",
            Self::WaitDie => "wait-die",
            Self::Detect => "detect",
        })
    }
}

impl std::str::FromStr for Policy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        POLICIES
            .into_iter()
            .find(|policy| policy.to_string() == text)
            .ok_or_else(|| format!("`{text}` is not a policy: use detect, wound-wait or wait-die"))
    }
}
