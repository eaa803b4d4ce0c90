//! The leader admits a command only while the space that it [needs](Space) has a budget left.
//!
//! Ten times a second, each budget is refilled with a small part of the bytes that its space has left.
//! So the commands that no measurement includes yet cannot take the group far beyond a limit. While a budget
//! is only used up for this interval, a command gets `Busy`. Once its space is full, it gets `NoSpace`.
//!
//! A budget admits one command of any size, so that none starves. But a small command can make the state grow
//! by more than the whole reserve. Such a command is refused unless its growth fits into the memory that is left.

use protocol::NodeId;
use wal::space::{HEADROOM_PER_BYTE, WriteBudget};

use crate::{
    consensus::RequestError,
    memory::{Priority, Space},
};

/// The bytes of [overwrites](Priority::Overwrite) that a full group admits in an interval, and the size of
/// the largest one. That suffices for thousands of renewed leases a second.
const MAX_OVERWRITE_BYTES: usize = 64 << 10;
/// A budget allows for four copies of each byte on the disk. A state's growth exists only once, so this
/// many bytes of it count as one.
const GROWTH_PER_BYTE: usize = 4;
/// The growth in bytes up to which only the budgets decide. They wait for space to be freed before they refuse.
const MAX_SMALL_GROWTH_BYTES: u64 = 128 << 10;

/// The bytes that a space has left in the group, and the replica that has the fewest.
///
/// The order compares the bytes first, so the minimum of several is the tightest limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Headroom {
    pub(super) bytes: u64,
    pub(super) node: NodeId,
}

/// The budget of one space.
#[derive(Debug, Default)]
struct SpaceBudget {
    bytes: WriteBudget,
    /// The bytes that the space had left at the latest measurement, if there was one.
    headroom: Option<u64>,
    /// The replica whose headroom has set the budget.
    limiting_node: NodeId,
}

impl SpaceBudget {
    /// Starts an interval. `unapplied_bytes` were admitted earlier, and are in no measurement yet.
    fn refill(&mut self, headroom: Headroom, unapplied_bytes: u64) {
        self.headroom = Some(headroom.bytes);
        self.limiting_node = headroom.node;
        self.bytes.refill(headroom.bytes);

        // These commands wait for a slow disk or network. Admitting more in each interval would take the
        // state far beyond its limit.
        if unapplied_bytes > headroom.bytes {
            self.bytes.spend_all();
        }
    }

    fn has_room_for(&self, growth: usize) -> bool {
        self.headroom.is_none_or(|left| growth as u64 <= left.max(MAX_SMALL_GROWTH_BYTES))
    }

    fn spend(&mut self, charge: usize, growth: usize) -> Result<(), RequestError> {
        if !self.has_room_for(growth) {
            return Err(RequestError::NoSpace(self.limiting_node));
        }
        if !self.bytes.try_spend(charge) {
            return Err(self.refusal());
        }
        Ok(())
    }

    fn refusal(&self) -> RequestError {
        if self.bytes.is_full() {
            RequestError::NoSpace(self.limiting_node)
        } else {
            RequestError::Busy
        }
    }
}

/// The sums over some admitted commands.
#[derive(Clone, Copy, Debug, Default)]
struct Admitted {
    command_bytes: u64,
    charged_bytes: u64,
}

/// The budgets of a leader.
#[derive(Debug, Default)]
pub(crate) struct Admission {
    headroom: SpaceBudget,
    /// One for each [`Priority`].
    reserves: [SpaceBudget; Priority::ALL.len()],
    in_this_interval: Admitted,
    /// The latest earlier interval in which any command was admitted.
    in_last_interval: Admitted,
}

impl Admission {
    /// Admits a command of `size` bytes that makes the state grow by `growth` more, or returns the refusal.
    ///
    /// `needed_space` may be slow, and is not called while the group has ample space.
    pub(in crate::core) fn admit(
        &mut self,
        size: usize,
        growth: usize,
        needed_space: impl FnOnce() -> Space,
    ) -> Result<(), RequestError> {
        let charge = size + growth / GROWTH_PER_BYTE;
        // Growth takes only memory. The headroom may be that of a disk, so it cannot tell what fits.
        let memory = &self.reserves[Priority::Read as usize];
        let fits = memory.has_room_for(growth);

        // The kind of a command matters only if the headroom does not pay for the command.
        let is_paid = fits && self.headroom.bytes.try_spend(charge);
        if !is_paid {
            match needed_space() {
                Space::None => {}
                Space::Reserve(priority)
                    if priority != Priority::Overwrite || charge <= MAX_OVERWRITE_BYTES =>
                {
                    self.reserves[priority as usize].spend(charge, growth)?;
                }
                // The command adds data, or is too large an overwrite.
                _ if fits => return Err(self.headroom.refusal()),
                _ => return Err(RequestError::NoSpace(memory.limiting_node)),
            }
        }

        self.in_this_interval.command_bytes += size as u64;
        self.in_this_interval.charged_bytes += charge as u64;
        Ok(())
    }

    /// Admits `bytes` of data whose commands are yet to come. They take both disk and memory.
    pub(super) fn admit_ahead(&mut self, bytes: usize) -> Result<(), RequestError> {
        let memory = &self.reserves[Priority::Read as usize];
        if !memory.has_room_for(bytes) {
            return Err(RequestError::NoSpace(memory.limiting_node));
        }
        self.headroom.spend(bytes, bytes)
    }

    /// Starts an interval. `unapplied_bytes` is the size of the commands that are proposed and not applied.
    pub(super) fn refill(
        &mut self,
        headroom: Headroom,
        mut reserves: [Headroom; Priority::ALL.len()],
        unapplied_bytes: usize,
    ) {
        if self.in_this_interval.command_bytes > 0 {
            self.in_last_interval = std::mem::take(&mut self.in_this_interval);
        }

        // Only the sizes of these commands are known. They probably cost as much as the latest ones.
        let Admitted { command_bytes, charged_bytes } = self.in_last_interval;
        let scaled =
            (unapplied_bytes as u64).saturating_mul(charged_bytes).checked_div(command_bytes);
        let unapplied_bytes = scaled.unwrap_or(unapplied_bytes as u64);

        let for_overwrites = &mut reserves[Priority::Overwrite as usize].bytes;
        *for_overwrites = (*for_overwrites).min(MAX_OVERWRITE_BYTES as u64 * HEADROOM_PER_BYTE);

        self.headroom.refill(headroom, unapplied_bytes);
        for (budget, headroom) in self.reserves.iter_mut().zip(reserves) {
            budget.refill(headroom, unapplied_bytes);
        }
    }
}
