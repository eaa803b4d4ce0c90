//! A TCP proxy in front of each node, which delays traffic, limits it, and creates partitions.
//!
//! The proxy identifies both ends by the handshake, because a node of `synod start` gets its id only
//! while it runs. A caller that sends no node id counts as a client; this includes a node that
//! queries the shardmaster.

use std::{
    collections::BTreeMap,
    io,
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use net::{Addr, Network, TcpNetwork, handshake, limits::MIN_ACCEPT_BACKOFF};
use parking_lot::{Mutex, MutexGuard};
use protocol::NodeId;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{mpsc, watch},
};

use crate::NodeAddrs;

/// The size of the read buffer.
const CHUNK_BYTES: usize = 32 << 10;
/// The limit on chunks in transit in one direction of a connection.
const MAX_CHUNKS: usize = 256;

/// The links that carry no traffic, in either direction. Their connections stall but stay open.
#[derive(Clone, Copy)]
pub enum Partition {
    /// All links work.
    None,
    /// All links of this node are cut.
    Isolate(NodeId),
    /// The link between these nodes is cut.
    Between(NodeId, NodeId),
    /// Clients cannot reach this node.
    FromClients(NodeId),
    /// Only clients can reach this node.
    FromNodes(NodeId),
}

/// Limits what each node sends over all its connections together. Clients have no limit.
struct Throttle {
    /// In bytes per second.
    bandwidth: NonZeroU64,
    senders: Mutex<BTreeMap<NodeId, Transmissions>>,
}

/// What one node has sent or queued.
struct Transmissions {
    /// The end of the last queued transmission.
    busy_until: Instant,
    /// The duration of all transmissions, queued or done.
    total: Duration,
}

impl Throttle {
    fn senders(&self) -> MutexGuard<'_, BTreeMap<NodeId, Transmissions>> {
        self.senders.lock()
    }

    /// Queues `bytes` behind the earlier ones of `sender`, and returns when they will be sent.
    fn reserve(&self, sender: NodeId, bytes: usize) -> Instant {
        let time = Duration::from_secs_f64(bytes as f64 / self.bandwidth.get() as f64);
        let mut senders = self.senders();
        let now = Instant::now();
        let sent = senders
            .entry(sender)
            .or_insert(Transmissions { busy_until: now, total: Duration::ZERO });
        sent.busy_until = now.max(sent.busy_until) + time;
        sent.total += time;
        sent.busy_until
    }
}

/// The proxies of a cluster. They run on their own thread until this is dropped.
pub(crate) struct Proxy {
    /// The address of each node's proxy.
    pub(crate) addresses: NodeAddrs,
    pub(crate) partition: watch::Sender<Partition>,
    throttle: Option<Arc<Throttle>>,
}

impl Proxy {
    /// Starts a proxy for each node, which adds `delay` in each direction, and lets the node send
    /// `bandwidth` bytes in a second.
    pub(crate) fn start(
        nodes: &NodeAddrs,
        delay: Duration,
        bandwidth: Option<NonZeroU64>,
    ) -> io::Result<Self> {
        let throttle =
            bandwidth.map(|bandwidth| Arc::new(Throttle { bandwidth, senders: Mutex::default() }));
        let (partition, mut changes) = watch::channel(Partition::None);

        let mut addresses = nodes.clone();
        let mut tasks = Vec::new();
        for (node, addr) in &mut addresses.0 {
            let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            let target = std::mem::replace(addr, listener.local_addr()?.to_string().into());
            let link = Link {
                caller: None,
                node: *node,
                target,
                delay,
                throttle: throttle.clone(),
                partition: changes.clone(),
            };
            tasks.push(link.accept(listener));
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::spawn(move || {
            for task in tasks {
                runtime.spawn(task);
            }
            // Runs until the `Proxy`, which owns the sender, is dropped.
            runtime.block_on(async { while changes.changed().await.is_ok() {} });
        });
        Ok(Self { addresses, partition, throttle })
    }

    /// Returns how long each node has been sending, without what is still queued.
    pub(crate) fn sending_times(&self) -> BTreeMap<NodeId, Duration> {
        let Some(throttle) = &self.throttle else { return BTreeMap::new() };
        let senders = throttle.senders();
        let now = Instant::now();
        senders.iter().map(|(node, sent)| (*node, sent.total - (sent.busy_until - now))).collect()
    }
}

/// The path from a caller to a node.
#[derive(Clone)]
struct Link {
    caller: Option<NodeId>,
    node: NodeId,
    target: Addr,
    delay: Duration,
    throttle: Option<Arc<Throttle>>,
    partition: watch::Receiver<Partition>,
}

impl Link {
    async fn accept(self, listener: std::net::TcpListener) -> io::Result<()> {
        let listener = TcpListener::from_std(listener)?;
        loop {
            match listener.accept().await {
                Ok((caller, _)) => {
                    tokio::spawn(self.clone().relay(caller));
                }
                // The caller has given up already, or this process is out of files for now.
                Err(_) => tokio::time::sleep(MIN_ACCEPT_BACKOFF).await,
            }
        }
    }

    /// Relays one connection until either side closes it.
    async fn relay(mut self, mut caller: TcpStream) -> Result<(), handshake::HandshakeError> {
        caller.set_nodelay(true)?;

        // The handshake tells the proxy who both ends are.
        let hello = handshake::read_hello(&mut caller).await?;
        let mut node = TcpNetwork.connect(&self.target).await?;
        let info = match handshake::client_handshake(&mut node, &hello).await {
            Err(handshake::HandshakeError::Refused(refusal)) => {
                return handshake::write_reply(&mut caller, Err(refusal)).await;
            }
            result => result?,
        };
        self.caller = hello.node;
        self.node = info.node;
        self.wait_while_partitioned().await;
        handshake::write_reply(&mut caller, Ok(info)).await?;

        let (mut from_caller, mut to_caller) = caller.split();
        let (mut from_node, mut to_node) = tokio::io::split(node);
        tokio::select! {
            result = self.copy(self.caller, &mut from_caller, &mut to_node) => Ok(result?),
            result = self.copy(Some(self.node), &mut from_node, &mut to_caller) => Ok(result?),
        }
    }

    /// Forwards one direction of a connection, delaying each chunk and holding it during a
    /// partition. `source` is the sending node, or `None` for a client.
    async fn copy(
        &self,
        source: Option<NodeId>,
        from: &mut (dyn AsyncRead + Send + Unpin),
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> io::Result<()> {
        let (sender, mut in_transit) = mpsc::channel(MAX_CHUNKS);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                let sent_at = match (&self.throttle, source) {
                    (Some(throttle), Some(source)) => throttle.reserve(source, length),
                    _ => Instant::now(),
                };
                let chunk = (sent_at + self.delay, buffer[..length].to_vec());
                sender.send(chunk).await.map_err(io::Error::other)?;
            }
            io::Result::Ok(())
        };

        let write = async {
            while let Some((due, bytes)) = in_transit.recv().await {
                if due > Instant::now() {
                    // The timer of tokio rounds up to milliseconds, which doubles a delay of 1 ms.
                    let sleep = move || std::thread::sleep(due.duration_since(Instant::now()));
                    tokio::task::spawn_blocking(sleep).await?;
                }
                self.wait_while_partitioned().await;
                to.write_all(&bytes).await?;
            }
            // A partition also delays the close of the connection.
            self.wait_while_partitioned().await;
            Ok(())
        };
        tokio::try_join!(read, write)?;
        Ok(())
    }

    async fn wait_while_partitioned(&self) {
        let involves = |node| self.node == node || self.caller == Some(node);
        let is_cut = |partition| match partition {
            Partition::None => false,
            Partition::Isolate(node) => involves(node),
            Partition::Between(first, second) => involves(first) && involves(second),
            Partition::FromClients(node) => involves(node) && self.caller.is_none(),
            Partition::FromNodes(node) => involves(node) && self.caller.is_some(),
        };
        // An error means that the proxy is shutting down.
        let _ = self.partition.clone().wait_for(|partition| !is_cut(*partition)).await;
    }
}
