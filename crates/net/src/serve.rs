//! A server: takes connections, hears who they are, and hands each to the service it asked for.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use protocol::NodeId;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    Connection, Counters, Listener, Mount, Running,
    hello::{self, Hello, HelloError, Refusal},
    limits::{CONNECTIONS, FIRST_ACCEPT_PAUSE, HELLO_TIME, LAST_ACCEPT_PAUSE, REFUSING},
    mount::answer_requests,
};

/// Services by name, behind one or more listeners.
pub struct Server {
    cluster: u64,
    me: NodeId,
    limit: usize,
    mounts: BTreeMap<String, Mount>,
    counters: Arc<Counters>,
}

impl Server {
    /// A server of node `me` in `cluster` that serves nothing yet.
    #[must_use]
    pub fn new(cluster: u64, me: NodeId) -> Self {
        Self {
            cluster,
            me,
            limit: CONNECTIONS,
            mounts: BTreeMap::new(),
            counters: Arc::new(Counters::default()),
        }
    }

    /// Serves `mount` under `name`.
    #[must_use]
    pub fn mount(mut self, name: &str, mount: Mount) -> Self {
        self.mounts.insert(name.to_owned(), mount);
        self
    }

    /// Allows this many connections instead of [`CONNECTIONS`].
    #[must_use]
    pub fn connections(mut self, limit: usize) -> Self {
        self.limit = limit;
        self
    }

    /// What happened to its connections.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Serves whoever comes to `listener` until stopped. Everything it starts ends with it.
    #[must_use]
    pub fn start(self, mut listener: Box<dyn Listener>) -> Running {
        let mut running = Running::new(listener.addr(), self.counters());
        let stop = running.tasks.stop.clone();
        running.tasks.spawn_to_end(Box::pin(async move {
            let (server, mut tasks) = (Arc::new(self), JoinSet::new());
            stop.run_until_cancelled(accept_all(&server, &mut *listener, &mut tasks)).await;
            // New callers are refused from here on; those inside are told by the closing socket.
            drop(listener);
            tasks.shutdown().await;
            Ok(())
        }));
        running
    }
}

async fn accept_all(server: &Arc<Server>, listener: &mut dyn Listener, tasks: &mut JoinSet<()>) {
    let counters = &server.counters;
    let mut pause = FIRST_ACCEPT_PAUSE;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(ended) = tasks.join_next() => {
                if ended.is_err_and(|error| error.is_panic()) {
                    Counters::add(&counters.panics);
                }
                continue;
            }
        };
        match accepted {
            Ok(stream) => {
                pause = FIRST_ACCEPT_PAUSE;
                Counters::add(&counters.accepted);
                if tasks.len() < server.limit + REFUSING {
                    tasks.spawn(connection(Arc::clone(server), stream));
                } else {
                    Counters::add(&counters.dropped);
                }
            }
            Err(error) => {
                Counters::add(&counters.accept_errors);
                pause = after_failure(&error, pause).await;
            }
        }
    }
}

/// Waits while the process is out of something; other errors concern one connection only. Returns
/// the next pause.
async fn after_failure(error: &io::Error, pause: Duration) -> Duration {
    /// File descriptors of the process, of the system, and memory.
    const EXHAUSTED: [i32; 3] = [24, 23, 12];
    let exhausted = error.raw_os_error().is_some_and(|code| EXHAUSTED.contains(&code));
    if !exhausted {
        // Not even a listener that fails for ever may starve the other tasks.
        tokio::task::yield_now().await;
        return FIRST_ACCEPT_PAUSE;
    }
    tracing::warn!(%error, ?pause, "cannot accept connections");
    tokio::time::sleep(pause).await;
    (pause * 2).min(LAST_ACCEPT_PAUSE)
}

/// Counts a connection as open until it is dropped.
struct OpenGuard<'a>(&'a Counters);

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Relaxed);
    }
}

async fn connection(server: Arc<Server>, mut stream: Connection) {
    let counters = &server.counters;
    let granted = counters.open.fetch_add(1, Relaxed) < server.limit as u64;
    let _open = OpenGuard(counters);
    let greeting = greeting(&server, granted, &mut stream);
    let (hello, mount) = match timeout(HELLO_TIME, greeting).await {
        Ok(Ok(greeted)) => greeted,
        Ok(Err(error)) => return counters.greeting(&error),
        Err(_) => return Counters::add(&counters.slow_hello),
    };
    let outcome = answer_requests(mount, hello.node, stream).await;
    if let Err(error) = &outcome {
        tracing::debug!(node = ?hello.node, service = hello.service, %error, "connection closed");
    }
    counters.served(outcome.as_ref());
}

async fn greeting(
    server: &Server,
    granted: bool,
    stream: &mut Connection,
) -> Result<(Hello, Mount), HelloError> {
    let heard = hello::hear(stream).await;
    let verdict = match heard {
        // Even he who only wants to be told no must say who he is: that bounds what he costs.
        _ if !granted => Err(Refusal::TooMany),
        Ok(hello) => server.choose(&hello).map(|mount| (hello, mount)),
        Err(HelloError::Version { .. }) => Err(Refusal::WrongVersion { ours: hello::VERSION }),
        Err(error) => return Err(error),
    };
    match verdict {
        Ok(greeted) => {
            hello::answer(stream, Ok(server.me)).await?;
            Ok(greeted)
        }
        Err(refusal) => {
            hello::answer(stream, Err(refusal.clone())).await?;
            Err(HelloError::Refused(refusal))
        }
    }
}

impl Server {
    fn choose(&self, hello: &Hello) -> Result<Mount, Refusal> {
        if hello.cluster != self.cluster {
            return Err(Refusal::WrongCluster { ours: self.cluster });
        }
        let mount = self.mounts.get(&hello.service).ok_or(Refusal::UnknownService)?;
        mount.admits(hello)?;
        Ok(mount.clone())
    }
}
