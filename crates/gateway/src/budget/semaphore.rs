//! A semaphore at which users take turns.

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

/// The error of a request that has not got its turn.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("not applied: this node is busy with other {0}; try again, or use another node")]
pub(crate) struct Busy(pub(crate) &'static str);

/// A semaphore whose queue has at most one request of each user. The others wait behind that one, so
/// a user with thousands of connections delays another by only one request.
pub(crate) struct FairSemaphore {
    permits: Arc<Semaphore>,
    queues: Mutex<BTreeMap<UserName, Arc<tokio::sync::Mutex<()>>>>,
    error: Busy,
}

impl FairSemaphore {
    /// Creates a semaphore. Its error names the `holders` of its permits.
    pub(crate) fn new(permits: usize, holders: &'static str) -> Self {
        Self {
            permits: Semaphore::new(permits).into(),
            queues: <_>::default(),
            error: Busy(holders),
        }
    }

    /// Takes `count` permits, and waits up to [`MAX_WAIT`] for them.
    pub(crate) async fn acquire(
        &self,
        user: UserName,
        count: usize,
    ) -> Result<OwnedSemaphorePermit, Busy> {
        let permits = || Arc::clone(&self.permits);
        let queue = {
            let mut queues = lock(&self.queues);
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            if !queues.contains_key(&user)
                && let Ok(permit) = permits().try_acquire_many_owned(count as u32)
            {
                return Ok(permit);
            }
            Arc::clone(queues.entry(user).or_default())
        };
        let acquire = async {
            let _first = queue.lock().await;
            permits().acquire_many_owned(count as u32).await.expect("it is never closed")
        };
        timeout(MAX_WAIT, acquire).await.map_err(|_| self.error)
    }
}
