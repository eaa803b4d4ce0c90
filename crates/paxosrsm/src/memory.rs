//! The share of a node's memory that its data may take.
//!
//! Two figures limit writes. The state machines' estimate of their *data* falls with each delete, and
//! leaves room for the log, a snapshot and the requests in flight. The *resident* memory of the process
//! includes all that the estimate misses, but falls only when the allocator returns whole pages.

use std::sync::Arc;

use net::budget::Budget;
use serde::{Deserialize, Serialize};

/// The memory for the program and its buffers, in bytes.
const BASE_BYTES: u64 = 128 << 20;
/// Each pool of the budget for clients has [`MemoryLimit::bytes_for_budgets`] divided by this.
const POOL_DIVISOR: u64 = 32;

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
        self.measure(0).data_limit_bytes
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
    pub fn budget(&self) -> Budget {
        let limit = self.clone();
        Budget::new(move || {
            usize::try_from(limit.bytes_for_budgets() / POOL_DIVISOR).unwrap_or(usize::MAX)
        })
    }

    /// Measures a process whose state machines have `data_bytes`.
    pub(crate) fn measure(&self, data_bytes: u64) -> MemoryUse {
        let limit_bytes = (self.bytes)();
        MemoryUse {
            resident_bytes: (self.resident_bytes)(),
            limit_bytes,
            data_bytes,
            data_limit_bytes: limit_bytes.saturating_sub(BASE_BYTES) / 3 * 2,
        }
    }
}

/// A measurement of a node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// The resident memory of the process. Writes are refused at 7/8 of `limit_bytes`.
    pub resident_bytes: u64,
    /// The [limit](MemoryLimit) of the process.
    pub limit_bytes: u64,
    /// The [estimates](crate::StateMachine::memory_bytes) of the server's state machines together.
    pub data_bytes: u64,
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

    /// Returns whether the resident memory is near the point at which writes are refused.
    pub(crate) fn is_short(self) -> bool {
        self.resident_bytes > self.limit_bytes / 4 * 3
    }
}
