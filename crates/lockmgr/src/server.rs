//! The shell: where the service keeps its memory, whom it answers, who drives it. No decision is
//! made here.

use std::{path::Path, sync::Arc};

use net::{Addr, Alone, Bounds, Inbox, Life, Mount, Network, Running, drive, inbox, limits};
use protocol::{Log, Lsn, NodeId, record};
use wal::{ClusterId, Disk, Identity, MemoryLog, OpenError, RealDisk, StreamId, Wal};

use crate::{
    News, Rule,
    core::{Config, LockService},
    message::{Refused, Reply, Request},
};

/// Under this name the lock service is reached.
pub const SERVICE: &str = "lock";

/// The number of the node that a lock service is in its installation, and greets as.
pub const SERVICE_NODE: NodeId = NodeId(0);

/// What one connection may ask for. Many sessions may share one, and each may wait.
pub const BOUNDS: Bounds = Bounds { frame: limits::CLIENT_FRAME, in_flight: 1_024 };

/// The stream of its log.
const STREAM: StreamId = StreamId(0);

/// Where the service writes, and what was kept of its earlier lives.
pub struct Storage {
    /// Where records go.
    pub log: Box<dyn Log + Send>,
    /// The number of the first record kept, and all of them in order.
    pub kept: (Lsn, Vec<Vec<u8>>),
    /// The log itself, to keep it open and to look at.
    pub wal: Option<Arc<Wal>>,
}

impl Storage {
    /// Creates the directory of a lock service, once.
    ///
    /// # Errors
    ///
    /// If it holds a node already or cannot be made.
    pub fn init(path: &Path, cluster: u64, config: &wal::Config) -> Result<(), OpenError> {
        wal::init_dir(path, ClusterId(u128::from(cluster)), SERVICE_NODE, config).map(|_| ())
    }

    /// The directory that `init` has made.
    ///
    /// # Errors
    ///
    /// If it is not there, is somebody else's, is in use, or is damaged: one sentence with the
    /// next step.
    pub fn open(path: &Path, cluster: u64, config: wal::Config) -> Result<Self, OpenError> {
        Self::on(Arc::new(RealDisk::open(path)?), cluster, config)
    }

    /// The same on any disk that holds a lock service already.
    ///
    /// # Errors
    ///
    /// As [`open`](Self::open).
    pub fn on(disk: Arc<dyn Disk>, cluster: u64, config: wal::Config) -> Result<Self, OpenError> {
        let identity = Identity::open(&*disk, ClusterId(u128::from(cluster)), SERVICE_NODE)?;
        let (wal, recovered) = Wal::open(disk, &identity, config)?;
        let kept = recovered
            .into_iter()
            .find(|stream| stream.stream == STREAM)
            .map_or((Lsn(1), Vec::new()), |stream| (stream.first, stream.records));
        Ok(Self { log: Box::new(wal.stream(STREAM)), kept, wal: Some(Arc::new(wal)) })
    }

    /// Nothing outlives the process: for tests and measurements that say so. A successor would
    /// give the same tokens again.
    #[must_use]
    pub fn memory() -> Self {
        Self { log: Box::new(MemoryLog::new()), kept: (Lsn(1), Vec::new()), wal: None }
    }
}

/// Where a lock service lives.
pub struct Home {
    /// How it is reached.
    pub network: Arc<dyn Network>,
    /// The number that every node of this installation shares.
    pub cluster: u64,
    /// Where it listens.
    pub addr: Addr,
    /// Its memory.
    pub storage: Storage,
}

/// Who answers for a table of locks, wherever that is at home.
pub trait Desk: Clone + Send + Sync + 'static {
    /// What came of a request. It may be given up at any point, and asked again.
    fn ask(self, request: Request) -> impl Future<Output = Reply> + Send;
}

/// The core behind the door.
impl Desk for Inbox<Request, Reply> {
    async fn ask(self, request: Request) -> Reply {
        // The core is gone, and what it did before that nobody here knows.
        self.request(None, request).await.unwrap_or(Err(Refused::Interrupted))
    }
}

/// Serves clients of a table of locks.
pub fn mount<D: Desk>(server: net::Server, desk: D) -> net::Server {
    let mount = Mount::calls(BOUNDS, move |_, request| {
        let reply = desk.clone().ask(request);
        async { Ok(reply.await) }
    });
    server.mount(SERVICE, mount)
}

/// A running lock service, with its deadlock rule.
pub type Service = Running<Rule>;

/// Recovers the service from its log and starts it.
///
/// # Errors
///
/// If the log does not match `config`, or the address is not available.
pub async fn open(config: Config, home: Home) -> Result<Service, OpenError> {
    let Home { network, cluster, addr, storage: Storage { log, kept, .. } } = home;
    let (core, saved) = record::replay(kept, |past| LockService::recover(config, past))?;
    let core = core.map_err(|error| OpenError::Recovery(error.to_string()))?;
    let listener = network.listen(&addr).await.map_err(OpenError::listen(&addr))?;
    let (door, post) = inbox(limits::INBOX);
    let mut service =
        mount(net::Server::new(cluster, SERVICE_NODE), door).start(listener).with(core.rule());
    let life = Life { me: SERVICE_NODE, core, saved, log, calls: Alone, post, output: announce };
    service.tasks.spawn_fallible(Box::pin(drive(life)));
    Ok(service)
}

fn announce(news: News) {
    match news {
        News::Lost(owner, why) => tracing::info!(session = %owner, %why, "lost its locks"),
        News::Refused(ticket, why) => tracing::debug!(%ticket, %why, "waits no longer"),
        News::Granted(ticket, _) => tracing::trace!(%ticket, "granted"),
    }
}
