//! The memory that servers may use for the requests and replies of their clients.
//!
//! A [`MessageBudget`] has a pool of the same size for each stage of a call.
//!
//! | pool | what it counts | when it is full |
//! |---|---|---|
//! | frames | large frames that are still arriving | the connection is not read |
//! | [`Requests`](Pool::Requests) | requests that wait for their replies | the service refuses the request |
//! | [`Replies`](Pool::Replies) | replies that are not written yet | the service drops the reply |
//! | [`Reserve`](Pool::Reserve) | urgent messages that did not fit into those two | the same |
//!
//! A large frame, and whatever follows it on its connection, waits only for other frames to arrive. It never
//! waits for a request to finish, because that request may itself wait for one behind the frame.
//!
//! The server counts frames and its write buffers. The service counts the rest, because only the service
//! knows which requests are urgent, and how to tell a client to try again.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use serde::{Serialize, Serializer};
use tokio::sync::Semaphore;

use crate::{admission::WarningLimiter, limits::MAX_POOL_BYTES};

/// A part of a [`MessageBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// The requests that wait for their replies.
    Requests,
    /// The replies that are not written yet.
    Replies,
    /// The urgent requests and replies that found their own pool full.
    Reserve,
}

/// The pools of one or more servers. Clones share them.
#[derive(Clone)]
pub struct MessageBudget(Arc<Shared>);

struct Shared {
    pool_bytes: Box<dyn Fn() -> usize + Send + Sync>,
    used_bytes: [AtomicUsize; 3],
    /// The pool for frames, which always has [`MAX_POOL_BYTES`] permits.
    frames: Arc<Semaphore>,
    refusals: AtomicU64,
    warnings: WarningLimiter,
}

impl MessageBudget {
    /// Creates a budget. `pool_bytes` returns the size of each pool, which may change and is capped at
    /// [`MAX_POOL_BYTES`]. It is called for every request, and must be fast.
    pub fn new(pool_bytes: impl Fn() -> usize + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared {
            pool_bytes: Box::new(move || pool_bytes().min(MAX_POOL_BYTES)),
            used_bytes: Default::default(),
            frames: Arc::new(Semaphore::new(MAX_POOL_BYTES)),
            refusals: AtomicU64::new(0),
            warnings: WarningLimiter::default(),
        }))
    }

    /// Takes `bytes` from `pool`. If that is full, takes them from the reserve if `is_urgent` says so, and
    /// otherwise returns `None`. An empty pool admits even a message that is larger than the pool.
    pub fn try_charge(
        &self,
        pool: Pool,
        bytes: usize,
        is_urgent: impl FnOnce() -> bool,
    ) -> Option<Charge> {
        let size = (self.0.pool_bytes)();
        if let Some(charge) = self.charge_if_room(pool, bytes, size) {
            return Some(charge);
        }
        if is_urgent()
            && let Some(charge) = self.charge_if_room(Pool::Reserve, bytes, size)
        {
            return Some(charge);
        }

        self.0.refusals.fetch_add(1, Relaxed);
        if let Some(count) = self.0.warnings.on_event() {
            tracing::warn!(?pool, size, count, "too little memory for clients: they must retry");
        }
        None
    }

    /// Takes `bytes` from `pool` if that is empty, or would then use at most `size` bytes.
    fn charge_if_room(&self, pool: Pool, bytes: usize, size: usize) -> Option<Charge> {
        let add = |used: usize| (used == 0 || used + bytes <= size).then_some(used + bytes);
        self.0.used_bytes[pool as usize].try_update(Relaxed, Relaxed, add).ok()?;
        Some(Charge { budget: self.clone(), pool, bytes })
    }

    /// Returns how often [`try_charge`](Self::try_charge) has failed.
    #[must_use]
    pub fn refusals(&self) -> u64 {
        self.0.refusals.load(Relaxed)
    }

    /// Counts `bytes` that are in memory already, even if `pool` is full.
    pub(crate) fn charge(&self, pool: Pool, bytes: usize) -> Charge {
        self.0.used_bytes[pool as usize].fetch_add(bytes, Relaxed);
        Charge { budget: self.clone(), pool, bytes }
    }

    /// Returns the pool for frames.
    pub(crate) fn frames(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.frames)
    }

    /// Returns the permits for a frame of `bytes`. A smaller pool has as many permits, and takes more for
    /// each byte, so that its size can change while frames arrive.
    pub(crate) fn frame_permits(&self, bytes: usize) -> u32 {
        let share = bytes as f64 / (self.0.pool_bytes)() as f64;
        (share.min(1.0) * MAX_POOL_BYTES as f64) as u32
    }
}

/// Returns a budget with pools of [`MAX_POOL_BYTES`].
impl Default for MessageBudget {
    fn default() -> Self {
        Self::new(|| MAX_POOL_BYTES)
    }
}

/// Bytes of a [`Pool`] that are in use. Dropping this returns them.
pub struct Charge {
    budget: MessageBudget,
    pool: Pool,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.0.used_bytes[self.pool as usize].fetch_sub(self.bytes, Relaxed);
    }
}

/// A reply that keeps its charge until the server writes it. It has the encoding of the reply alone.
pub struct Charged<R> {
    /// The only part that is sent.
    pub reply: R,
    /// `None` if the reply does not count toward the budget.
    pub charge: Option<Charge>,
}

impl<R: Serialize> Serialize for Charged<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.reply.serialize(serializer)
    }
}
