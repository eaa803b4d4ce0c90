//! The faults that last for a while. A power cut takes no time, and is a method of a machine.

use std::{mem::discriminant, time::Duration};

use net::{Addr, NameServer};

use crate::Condition;

/// A fault of one machine, or of one direction between two machines. Machines are given by their names.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Fault {
    /// Nothing gets from one machine to the other, and neither can connect. Open connections still work in the
    /// other direction. What was sent arrives when the fault ends, unless its connection is gone by then.
    Cut { from: String, to: String },
    /// All links of a machine are cut, also those to machines that are added later. An address at which no
    /// machine listens may stand for `machine`; it is then silent instead of refusing connections.
    Isolation { machine: String },
    /// A link has this `latency` in place of its usual one.
    Latency { from: String, to: String, latency: Duration },
    /// A link drops the packets that exceed `max_bytes`, as one with a wrong MTU does.
    PacketLimit { from: String, to: String, max_bytes: usize },
    /// The name server of a machine is slow, or fails.
    NameServer { machine: String, server: NameServer },
    /// A `name` stands for `addrs`, or is unknown if there are none. With `seen_by`, only that machine gets
    /// this answer.
    Name { name: Addr, addrs: Vec<Addr>, seen_by: Option<String> },
    /// The disk of a machine is in this `condition`.
    Disk { machine: String, condition: Condition },
    /// Each sync of a machine takes longer by `time`.
    SlowDisk { machine: String, time: Duration },
    /// The wall clock of a machine is ahead, or behind if `seconds` is negative.
    WrongClock { machine: String, seconds: i64 },
}

impl Fault {
    /// Returns the cuts from each of the `senders` to each of the `receivers`.
    pub fn cuts(senders: &[impl AsRef<str>], receivers: &[impl AsRef<str>]) -> Vec<Self> {
        let mut cuts = Vec::new();
        for from in senders {
            for to in receivers {
                cuts.push(Self::Cut { from: from.as_ref().into(), to: to.as_ref().into() });
            }
        }
        cuts
    }

    /// Returns the cuts between `one` side and the `other`, in both directions.
    pub fn partition(one: &[impl AsRef<str>], other: &[impl AsRef<str>]) -> Vec<Self> {
        [Self::cuts(one, other), Self::cuts(other, one)].concat()
    }

    /// Returns whether both faults set the same property of the same machine, link or name.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        discriminant(self) == discriminant(other) && self.place() == other.place()
    }

    /// Returns the names of what the fault affects.
    pub(crate) fn place(&self) -> [Option<&str>; 2] {
        match self {
            Self::Cut { from, to }
            | Self::Latency { from, to, .. }
            | Self::PacketLimit { from, to, .. } => [Some(from), Some(to)],
            Self::Isolation { machine }
            | Self::NameServer { machine, .. }
            | Self::Disk { machine, .. }
            | Self::SlowDisk { machine, .. }
            | Self::WrongClock { machine, .. } => [Some(machine), None],
            Self::Name { name, seen_by, .. } => [Some(name.as_str()), seen_by.as_deref()],
        }
    }
}
