//! A semaphore of which no user can take all.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::UserName;
use crate::mutex::lock;

/// How long a request waits behind others.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(5);
/// The share of the permits that one user may hold or queue for, in percent.
const USER_PERCENT: usize = 75;
/// The fixed size of the underlying semaphore. A permit takes an equal share of these units, so their
/// number can change while some are held.
const UNITS: usize = 100 << 20;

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
    _units: [OwnedSemaphorePermit; 2],
    count: usize,
}

impl FairSemaphore {
    /// Creates a semaphore. Its error names the `holders` of its permits.
    pub(crate) fn new(permits: usize, holders: &'static str) -> Self {
        let shared = Semaphore::new(UNITS).into();
        let permits = permits.into();
        Self { shared, by_user: <_>::default(), permits, error: Busy(holders) }
    }

    /// Sets the number of permits, for the requests that arrive from now on.
    pub(crate) fn resize(&self, permits: usize) {
        self.permits.store(permits, Relaxed);
    }

    /// Takes `count` permits, or all that one user may. Waits up to [`MAX_WAIT`] for them.
    pub(crate) async fn acquire(&self, user: UserName, count: usize) -> Result<Permit, Busy> {
        let user_units = UNITS / 100 * USER_PERCENT;
        let own = {
            let mut all = lock(&self.by_user);
            all.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            Arc::clone(all.entry(user).or_insert_with(|| Semaphore::new(user_units).into()))
        };
        let units =
            count.saturating_mul(UNITS / self.permits.load(Relaxed).max(1)).min(user_units) as u32;
        let acquire = async {
            let own = own.acquire_many_owned(units).await;
            let shared = Arc::clone(&self.shared).acquire_many_owned(units).await;
            Permit { _units: [own, shared].map(|units| units.expect("it is never closed")), count }
        };
        timeout(MAX_WAIT, acquire).await.map_err(|_| self.error)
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
        let result = tokio::spawn(async move { (write.await, self).0 }).await;
        result.expect("the runtime outlives its connections")
    }
}
