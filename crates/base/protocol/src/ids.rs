//! Identifiers, numbers of slots and records, and time, as distinct types shared by all crates.

use std::{fmt, num::ParseIntError, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

/// The id of a node. Kept small because every ballot contains one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct NodeId(pub u16);

crate::display_newtype!(NodeId, "n{}");

/// Parses a number, such as `1`.
impl FromStr for NodeId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        text.parse().map(Self)
    }
}

/// The id of a replica group. A node may host several groups, which share its connections.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Gid(pub u32);

impl Gid {
    /// No group, as for an unassigned shard. Also the id of the only group of an unsharded service.
    pub const NONE: Self = Self(0);

    /// Returns whether this is not [`NONE`](Self::NONE).
    #[must_use]
    pub fn is_some(self) -> bool {
        self != Self::NONE
    }
}

crate::display_newtype!(Gid, "group {}");

/// The random id of a log or a data directory, drawn when it is created.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct DiskId(pub u64);

crate::display_newtype!(DiskId, "{:016x}");

/// The id that all nodes of a cluster share.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClusterId(pub u64);

crate::display_newtype!(ClusterId, "{:016x}");

/// Reads the hexadecimal digits with which an id is displayed.
impl FromStr for ClusterId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// The newest formats that the nodes of a cluster may write and send. It only rises, and only when the
/// operator says that no node will run an older release again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u16);

impl ClusterVersion {
    /// The formats of release 0.1.
    pub const V1: Self = Self(1);
    /// The formats of release 0.2.
    pub const V2: Self = Self(2);
    /// The newest version that this release knows.
    pub const NEWEST: Self = Self::V2;
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V1
    }
}

crate::display_newtype!(ClusterVersion, "cluster version {}");

/// Monotonic time in nanoseconds. The driver chooses the origin, usually its own start.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// The earliest time. As a deadline, it fires right after the current batch of requests.
    pub const ZERO: Self = Self(0);

    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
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

/// A log sequence number: the number of a record in one core's log, counted from 1.
///
/// LSNs of different cores are not comparable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lsn(pub u64);

/// The id of an outgoing call, returned in its [`PeerReply`](crate::PeerReply) or
/// [`Input::CallFailed`](crate::Input::CallFailed).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// The sequence number of a request within its session, starting at 1. A retry keeps the number.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct SeqNum(pub u64);

/// Implements `Display` for a tuple struct by formatting its first field.
#[macro_export]
macro_rules! display_newtype {
    ($name:ty, $format:literal) => {
        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                write!(f, $format, self.0)
            }
        }
    };
}

/// Implements `Debug` with the output of `Display`, which keeps traces short.
#[macro_export]
macro_rules! debug_as_display {
    ($name:ty) => {
        impl ::std::fmt::Debug for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                ::std::fmt::Display::fmt(self, f)
            }
        }
    };
}
