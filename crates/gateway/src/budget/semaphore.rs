//! A semaphore of which no user can take all.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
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

/// The error of a request that has not got its turn.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not applied: this node is busy with other {0}; try again, or use another node")]
pub(crate) struct Busy(pub(crate) &'static str);

/// A semaphore with a smaller one for each user in front of it. The requests of a user with thousands
/// of connections wait there, and not ahead of other users.
pub(crate) struct FairSemaphore {
    shared: Arc<Semaphore>,
    by_user: Mutex<BTreeMap<UserName, Arc<Semaphore>>>,
    user_permits: usize,
    error: Busy,
}

/// Permits of a [`FairSemaphore`]. Dropping this returns them.
pub(crate) struct Permit([OwnedSemaphorePermit; 2]);

impl FairSemaphore {
    /// Creates a semaphore. Its error names the `holders` of its permits.
    pub(crate) fn new(permits: usize, holders: &'static str) -> Self {
        let (shared, user_permits) = (Semaphore::new(permits).into(), permits * USER_PERCENT / 100);
        Self { shared, by_user: <_>::default(), user_permits, error: Busy(holders) }
    }

    /// Takes `count` permits, or all that one user may. Waits up to [`MAX_WAIT`] for them.
    pub(crate) async fn acquire(&self, user: UserName, count: usize) -> Result<Permit, Busy> {
        let own = {
            let mut all = lock(&self.by_user);
            all.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            Arc::clone(all.entry(user).or_insert_with(|| Semaphore::new(self.user_permits).into()))
        };
        let count = count.min(self.user_permits) as u32;
        let acquire = async {
            let own = own.acquire_many_owned(count).await;
            let shared = Arc::clone(&self.shared).acquire_many_owned(count).await;
            Permit([own, shared].map(|permit| permit.expect("it is never closed")))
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
        if self.0[0].num_permits() == 1 {
            return write.await;
        }
        let result = tokio::spawn(async move { (write.await, self).0 }).await;
        result.expect("the runtime outlives its connections")
    }
}
