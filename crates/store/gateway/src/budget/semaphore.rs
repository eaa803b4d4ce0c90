//! A semaphore of which no user can take all.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::UserName;

/// How long a request waits behind others.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);
/// The share of the permits that one user may hold or queue for, in percent.
const USER_PERCENT: usize = 75;
/// The fixed size of the underlying semaphore. A permit takes an equal share of these units, so their
/// number can change while some are held.
const UNITS: usize = 100 << 20;
/// The size of each user's semaphore, in units.
const USER_UNITS: usize = UNITS / 100 * USER_PERCENT;

/// The error of a request that has not got its turn.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not applied: this node is busy with other {0}; try again, or use another node")]
pub(crate) struct Busy(pub(crate) &'static str);

/// A semaphore with a smaller one for each user in front of it. The requests of a user with thousands
/// of connections wait there, and not ahead of other users.
pub(crate) struct FairSemaphore {
    shared: Arc<Semaphore>,
    by_user: Mutex<BTreeMap<UserName, Arc<Semaphore>>>,
    permits: AtomicUsize,
    error: Busy,
}

/// Permits of a [`FairSemaphore`]. Dropping this returns them.
pub(crate) struct Permit {
    _of_user: OwnedSemaphorePermit,
    _shared: OwnedSemaphorePermit,
    count: usize,
}

impl FairSemaphore {
    /// Creates a semaphore. Its error names the `holders` of its permits.
    pub(crate) fn new(permits: usize, holders: &'static str) -> Self {
        Self {
            shared: Arc::new(Semaphore::new(UNITS)),
            by_user: Mutex::default(),
            permits: AtomicUsize::new(permits),
            error: Busy(holders),
        }
    }

    /// Sets the number of permits, for the requests that arrive from now on.
    pub(crate) fn resize(&self, permits: usize) {
        self.permits.store(permits, Relaxed);
    }

    /// Takes `count` permits, or all that one user may. Waits up to [`MAX_WAIT`] for them.
    pub(crate) async fn acquire(&self, user: UserName, count: usize) -> Result<Permit, Busy> {
        let of_user = self.semaphore_of(user);
        let units_per_permit = UNITS / self.permits.load(Relaxed).max(1);
        let units = count.saturating_mul(units_per_permit).min(USER_UNITS) as u32;

        let acquire = async {
            let of_user = of_user.acquire_many_owned(units).await;
            let shared = Arc::clone(&self.shared).acquire_many_owned(units).await;
            Permit {
                _of_user: of_user.expect("the semaphore is never closed"),
                _shared: shared.expect("the semaphore is never closed"),
                count,
            }
        };
        timeout(MAX_WAIT, acquire).await.map_err(|_| self.error)
    }

    /// Returns the semaphore of `user`, and forgets those that no request holds or waits for.
    fn semaphore_of(&self, user: UserName) -> Arc<Semaphore> {
        let mut by_user = self.by_user.lock();
        by_user.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        Arc::clone(by_user.entry(user).or_insert_with(|| Arc::new(Semaphore::new(USER_UNITS))))
    }
}

impl Permit {
    /// Runs a write to its end, even if the caller is evicted. It would go on in the store's client in
    /// any case, and so must keep its permits. The smallest writes are not worth a task.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        write: impl Future<Output = T> + Send + 'static,
    ) -> T {
        if self.count == 1 {
            return write.await;
        }

        let task = tokio::spawn(async move {
            let result = write.await;
            drop(self);
            result
        });
        task.await.expect("the runtime outlives its connections")
    }
}
