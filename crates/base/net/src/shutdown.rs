//! The lifecycle of every server: its tasks run together, fail together and stop together.

use std::{io, panic::AssertUnwindSafe, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::{Addr, Counters, Identity, limits::HANDOVER_TIMEOUT};

/// A running node. Dropping it aborts its tasks; [`shutdown`](Self::shutdown) also waits for them.
pub struct RunningNode<H = ()> {
    /// Local access to the node, usually the `Inbox` of its core.
    pub handle: H,
    /// The listening address.
    pub addr: Addr,
    /// The identity that the node presents.
    pub identity: Identity,
    /// The connection statistics.
    pub counters: Arc<Counters>,
    /// The accept loop, drivers and background tasks.
    pub tasks: Tasks,
}

impl RunningNode {
    pub(crate) fn new(addr: Addr, identity: Identity, counters: Arc<Counters>) -> Self {
        Self { handle: (), addr, identity, counters, tasks: Tasks::default() }
    }
}

impl<H> RunningNode<H> {
    /// Replaces [`handle`](Self::handle). Pass `()` to give different kinds of node the same type.
    pub fn with_handle<T>(self, handle: T) -> RunningNode<T> {
        let Self { addr, identity, counters, tasks, .. } = self;
        RunningNode { handle, addr, identity, counters, tasks }
    }

    /// Waits until a task fails, for example after a log error, or until all tasks have ended.
    ///
    /// Cancel safe: dropping the future does not lose the error.
    pub fn wait(&mut self) -> BoxFuture<'_, io::Result<()>> {
        self.tasks.join()
    }

    /// Lets the node [hand its work over](Tasks::set_handover), and then [stops](Self::stop) it.
    pub fn shutdown(self) -> BoxFuture<'static, io::Result<()>> {
        let mut tasks = self.tasks;
        Box::pin(async move {
            if let Some(handover) = tasks.handover.take() {
                let handover = tasks.token.run_until_cancelled(handover());
                if tokio::time::timeout(HANDOVER_TIMEOUT, handover).await.is_err() {
                    tracing::warn!("no other node has taken over in {HANDOVER_TIMEOUT:?}");
                }
            }
            tasks.shutdown().await
        })
    }

    /// Stops the node as in a crash, and waits until its tasks, sockets and files are released.
    /// Returns the error of a failed task, unless [`wait`](Self::wait) has returned it.
    pub fn stop(self) -> BoxFuture<'static, io::Result<()>> {
        self.tasks.shutdown()
    }
}

/// The tasks of one node. An error in one stops all; a panic in one aborts the process, because the
/// node's state is then unknown.
#[derive(Default)]
pub struct Tasks {
    pub(crate) token: CancellationToken,
    set: JoinSet<io::Result<()>>,
    handover: Option<Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send + Sync>>,
}

impl Tasks {
    /// Sets what [`RunningNode::shutdown`] does first, while all tasks still run. It gets at most
    /// [`HANDOVER_TIMEOUT`].
    pub fn set_handover(
        &mut self,
        handover: impl FnOnce() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.handover = Some(Box::new(handover));
    }

    /// Runs `task` until it ends or the node shuts down.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_fallible(Box::pin(task.map(Ok)));
    }

    /// Like [`spawn`](Self::spawn), for a task whose error stops the node.
    pub fn spawn_fallible(&mut self, task: BoxFuture<'static, io::Result<()>>) {
        let token = self.token.clone();
        self.spawn_uncancelled(Box::pin(async move {
            tokio::select! {
                biased;
                () = token.cancelled() => Ok(()),
                result = task => result,
            }
        }));
    }

    /// Like [`spawn_fallible`](Self::spawn_fallible), for a task whose end stops the node.
    pub fn spawn_main(&mut self, task: BoxFuture<'static, io::Result<()>>) {
        let token = self.token.clone();
        self.spawn_fallible(Box::pin(task.inspect(move |_| token.cancel())));
    }

    /// Runs a task that shutdown waits for but does not cancel. It must end once the other tasks
    /// have ended.
    pub fn spawn_uncancelled(&mut self, task: BoxFuture<'static, io::Result<()>>) {
        let token = self.token.clone();
        self.set.spawn(async move {
            let Ok(result) = AssertUnwindSafe(task).catch_unwind().await else {
                tracing::error!(
                    "a task panicked; aborting the process because the node's state is unknown"
                );
                std::process::abort();
            };
            result.inspect_err(|_| token.cancel())
        });
    }

    /// Waits for the next error, or for the end of all tasks.
    fn join(&mut self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async {
            while let Some(result) = self.set.join_next().await {
                result??;
            }
            Ok(())
        })
    }

    fn shutdown(mut self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            self.token.cancel();

            // Wait for every task even after an error, and keep the first error.
            let mut result = Ok(());
            while !self.set.is_empty() {
                let joined = self.join().await;
                result = result.and(joined);
            }
            result
        })
    }
}
