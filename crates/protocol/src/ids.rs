//! The five numbers everybody shares, each its own type so that none can stand in for another.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};

/// One member of a group of machines. Small on purpose: it is part of every ballot.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u16);

crate::display_newtype!(NodeId, "n{}");

/// A group of machines. One process may be a member of several, which share its log and its
/// connections and are told apart by this.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Gid(pub u32);

impl Gid {
    /// No group in particular: the only one there is, or, where it is said who does something,
    /// nobody.
    pub const NONE: Self = Self(0);

    /// Whether it is a group that has a number.
    #[must_use]
    pub fn is_some(self) -> bool {
        self != Self::NONE
    }
}

crate::display_newtype!(Gid, "group {}");

/// Nanoseconds since the driver was born. Monotonic, and never a wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// The instant before every other: a deadline of `ZERO` means *as soon as the inbox is empty*.
    pub const ZERO: Self = Self(0);

    /// This instant and `duration` later; saturates at the end of time.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// How long ago `earlier` was; zero if it is not earlier.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}ms", self.0 as f64 / 1e6)
    }
}

/// How many records one core has saved, up to and including one of them. One stream, one count:
/// never comparable between two cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

/// A call this core made. It comes back in the [`PeerReply`](crate::PeerReply) reply or in
/// [`Input::CallFailed`](crate::Input::CallFailed).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);
