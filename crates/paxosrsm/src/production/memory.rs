//! The share of a node's memory that its data may take.
//!
//! Two figures limit writes. The state machines' estimate of their *data* falls with each delete, and
//! leaves room for the log, a snapshot and the requests in flight. The *resident* memory of the process
//! includes all that the estimate misses, but falls only when the allocator returns whole pages.
//!
//! A command that adds no data must pass in a full store too, or nobody could delete. Yet even a delete
//! leaves a record for its retries. Such records are [`Overhead`], and may take the state beyond its limit,
//! by a *reserve* of an eighth of that limit. The lowest [`Priority`] gets a quarter of the reserve and each
//! further one a quarter more, so that readers never use up what deletes need.

use std::{
    iter::Sum,
    ops::{Add, Sub},
    sync::Arc,
};

use net::budget::MessageBudget;
use serde::{Deserialize, Serialize};

/// The memory for the program and its buffers, in bytes.
const BASE_BYTES: u64 = 128 << 20;
/// Each pool of the budget for clients has [`MemoryLimit::bytes_for_budgets`] divided by this.
const POOL_DIVISOR: u64 = 32;

/// The reserve is the limit of the data divided by this.
const RESERVE_DIVISOR: u64 = 8;

/// The space from which a command takes what it makes a state machine keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// The command adds data. It is refused when a disk or the memory is full.
    Headroom,
    /// The command adds only [`Overhead`]. It is refused when that has used up this priority's share of the
    /// reserve of memory.
    Reserve(Priority),
    /// The command adds nothing, frees more than it adds, or has had its space
    /// [admitted](crate::message::Request::AskForSpace) before. It is never refused.
    None,
}

/// The order in which commands lose their access to the reserve, the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// The command changes no data.
    Read,
    /// The command replaces data by no more than there was. It still makes the log grow, and takes memory
    /// while a snapshot keeps the old data. So a full group admits only small ones, and at a low rate.
    Overwrite,
    /// The command removes data.
    Delete,
    /// Other work cannot end without the command.
    Finish,
}

impl Priority {
    /// All priorities, the lowest first.
    pub const ALL: [Self; 4] = [Self::Read, Self::Overwrite, Self::Delete, Self::Finish];
}

/// The parts of a state's memory that are not its data, and that clients cannot delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overhead {
    /// The sessions of clients, with the outcomes of their requests. They go when they are closed or expire.
    pub session_bytes: u64,
    /// The work that has begun, such as a transaction that waits for its decision. It goes when it ends.
    pub pending_bytes: u64,
    /// What the state machine [discards](crate::Metered::shrink_command) when space runs short.
    pub cache_bytes: u64,
}

impl Overhead {
    /// Returns the bytes of all parts.
    #[must_use]
    pub fn total_bytes(self) -> u64 {
        self.session_bytes + self.pending_bytes + self.cache_bytes
    }
}

impl Add for Overhead {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            session_bytes: self.session_bytes + other.session_bytes,
            pending_bytes: self.pending_bytes + other.pending_bytes,
            cache_bytes: self.cache_bytes + other.cache_bytes,
        }
    }
}

impl Sub for Overhead {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            session_bytes: self.session_bytes - other.session_bytes,
            pending_bytes: self.pending_bytes - other.pending_bytes,
            cache_bytes: self.cache_bytes - other.cache_bytes,
        }
    }
}

/// The account of a state's memory. The account of a whole is the sum of those of its parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// An estimate of the memory of the data, which clients can delete.
    pub data_bytes: u64,
    /// The memory that is set aside for data which has yet to arrive, and cannot be refused then.
    pub reserved_bytes: u64,
    /// An estimate of all other memory. It alone uses up the reserve, so it must include all that commands
    /// take from there.
    pub overhead: Overhead,
    /// The bytes that commands have freed since the state was created or read from a snapshot. They bring the
    /// next snapshot forward, so that a large deletion releases its disk space even if no further commands arrive.
    pub freed_bytes: u64,
    /// Whether an old version of the state is kept for a while, so that overwrites take memory. Writes then
    /// stop earlier before the [limit](crate::Builder::memory).
    pub keeps_old_version: bool,
}

impl Usage {
    /// Returns all memory that counts toward the limit.
    #[must_use]
    pub fn memory_bytes(self) -> u64 {
        self.data_bytes + self.reserved_bytes + self.overhead.total_bytes()
    }
}

impl From<Overhead> for Usage {
    fn from(overhead: Overhead) -> Self {
        Self { overhead, ..Self::default() }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            data_bytes: self.data_bytes + other.data_bytes,
            reserved_bytes: self.reserved_bytes + other.reserved_bytes,
            overhead: self.overhead + other.overhead,
            freed_bytes: self.freed_bytes + other.freed_bytes,
            keeps_old_version: self.keeps_old_version || other.keeps_old_version,
        }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

/// The memory that a process may use. Both functions are called for every request, and must be fast.
#[derive(Clone)]
pub struct MemoryLimit {
    /// Returns the limit in bytes, which may change and should be at least [`MIN_BYTES`](Self::MIN_BYTES).
    pub bytes: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Returns the resident memory of the process in bytes.
    pub resident_bytes: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl MemoryLimit {
    /// The smallest limit that a node can keep.
    pub const MIN_BYTES: u64 = 2 * BASE_BYTES;

    /// Returns the size of the data at which writes are refused.
    #[must_use]
    pub fn data_limit_bytes(&self) -> u64 {
        self.measure(0, Overhead::default()).data_limit_bytes
    }

    /// Returns the memory of which budgets for clients take their shares. The result is four times the free
    /// memory, but between a quarter of the limit and the whole limit. With a limit of 256 MiB, it is 256 MiB
    /// until 192 MiB are resident, and 128 MiB when 224 MiB are.
    ///
    /// Writes may fill 7/8 of the limit. The rest is too little for whole budgets, because a request takes
    /// several times its size: it is copied, and the allocator keeps freed memory for a while.
    #[must_use]
    pub fn bytes_for_budgets(&self) -> u64 {
        let limit = (self.bytes)();
        limit.saturating_sub((self.resident_bytes)()).saturating_mul(4).clamp(limit / 4, limit)
    }

    /// Returns a new budget for the requests of clients and their replies. Each of its pools has 1/32 of
    /// [`bytes_for_budgets`](Self::bytes_for_budgets).
    #[must_use]
    pub fn budget(&self) -> MessageBudget {
        let limit = self.clone();
        MessageBudget::new(move || {
            usize::try_from(limit.bytes_for_budgets() / POOL_DIVISOR).unwrap_or(usize::MAX)
        })
    }

    /// Measures a process whose state machines have `data_bytes`, including `overhead`.
    pub(crate) fn measure(&self, data_bytes: u64, overhead: Overhead) -> MemoryUse {
        let limit_bytes = (self.bytes)();
        MemoryUse {
            resident_bytes: (self.resident_bytes)(),
            limit_bytes,
            data_bytes,
            overhead,
            data_limit_bytes: limit_bytes.saturating_sub(BASE_BYTES) / 3 * 2,
        }
    }
}

/// A measurement of a node's memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// The resident memory of the process. Writes are refused at 7/8 of `limit_bytes`.
    pub resident_bytes: u64,
    /// The [limit](MemoryLimit) of the process.
    pub limit_bytes: u64,
    /// The [estimates](Usage::memory_bytes) of the server's state machines together.
    pub data_bytes: u64,
    /// The parts of `data_bytes` that clients cannot delete.
    pub overhead: Overhead,
    /// The size of the data at which writes are refused: two thirds of the limit beyond 128 MiB.
    pub data_limit_bytes: u64,
}

impl MemoryUse {
    /// Returns the resident memory at which writes are refused.
    #[must_use]
    pub fn resident_limit_bytes(self) -> u64 {
        self.limit_bytes / 8 * 7
    }

    /// Returns the bytes that writes may still take.
    pub(crate) fn headroom(self) -> u64 {
        let for_data = match self.data_limit_bytes.saturating_sub(self.data_bytes) {
            0 => 0,
            // A small headroom slows writes down. Passing this limit slightly does less harm.
            bytes => bytes.max(self.data_limit_bytes / 16),
        };
        for_data.min(self.resident_limit_bytes().saturating_sub(self.resident_bytes))
    }

    /// Returns the size of the reserve, by which overhead may take the state beyond its limit.
    #[must_use]
    pub fn reserve_bytes(self) -> u64 {
        self.data_limit_bytes / RESERVE_DIVISOR
    }

    /// Returns the bytes that commands of this priority may still take.
    pub(crate) fn reserve_headroom(self, priority: Priority) -> u64 {
        let share = self.reserve_bytes() / Priority::ALL.len() as u64 * (priority as u64 + 1);

        // The data alone is beyond the limit after that was lowered. Deletes must then still pass.
        let excess = self.data_bytes.saturating_sub(self.data_limit_bytes);
        let used = excess.min(self.overhead.total_bytes());
        let below_limit = self.data_limit_bytes.saturating_sub(self.data_bytes);
        let headroom = below_limit.saturating_add(share.saturating_sub(used));

        match priority {
            Priority::Read | Priority::Overwrite => {
                headroom.min((self.limit_bytes / 16 * 15).saturating_sub(self.resident_bytes))
            }
            // Only these two can bring the resident memory down again.
            Priority::Delete | Priority::Finish => headroom,
        }
    }

    /// Returns whether the resident memory is near the point at which writes are refused.
    pub(crate) fn is_short(self) -> bool {
        self.resident_bytes > self.limit_bytes / 4 * 3
    }
}
