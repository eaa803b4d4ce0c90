//! A TCP proxy in front of each node, which delays traffic and creates partitions.
//!
//! The proxy identifies both ends by the handshake, because a node of `synod start` gets its id only
//! while it runs. A caller that sends no node id counts as a client; this includes a node that
//! queries the shardmaster.

use std::{
    io,
    time::{Duration, Instant},
};

use net::{Addr, Network, TcpNetwork, handshake};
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
}

/// The proxies of a cluster. They run on their own thread until this is dropped.
pub(crate) struct Proxy {
    /// The address of each node's proxy.
    pub(crate) addresses: NodeAddrs,
    pub(crate) partition: watch::Sender<Partition>,
}

impl Proxy {
    /// Starts a proxy for each node, which adds `delay` in each direction.
    pub(crate) fn start(nodes: &NodeAddrs, delay: Duration) -> io::Result<Self> {
        let (partition, mut changes) = watch::channel(Partition::None);
        let mut addresses = nodes.clone();
        let mut tasks = Vec::new();
        for (node, addr) in &mut addresses.0 {
            let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            let target = std::mem::replace(addr, listener.local_addr()?.to_string().into());
            let link =
                Link { caller: None, node: *node, target, delay, partition: changes.clone() };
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
        Ok(Self { addresses, partition })
    }
}

/// The path from a caller to a node.
#[derive(Clone)]
struct Link {
    caller: Option<NodeId>,
    node: NodeId,
    target: Addr,
    delay: Duration,
    partition: watch::Receiver<Partition>,
}

impl Link {
    async fn accept(self, listener: std::net::TcpListener) -> io::Result<()> {
        let listener = TcpListener::from_std(listener)?;
        loop {
            tokio::spawn(self.clone().relay(listener.accept().await?.0));
        }
    }

    /// Relays one connection until either side closes it.
    async fn relay(mut self, mut caller: TcpStream) -> Result<(), handshake::HandshakeError> {
        caller.set_nodelay(true)?;
        let hello = handshake::read_hello(&mut caller).await?;
        let mut node = TcpNetwork.connect(&self.target).await?;
        let info = handshake::client_handshake(&mut node, &hello).await?;
        (self.caller, self.node) = (hello.node, info.node);
        self.wait_while_partitioned().await;
        handshake::write_reply(&mut caller, Ok(info)).await?;
        let (mut from_caller, mut to_caller) = caller.split();
        let (mut from_node, mut to_node) = tokio::io::split(node);
        tokio::select! {
            result = self.copy(&mut from_caller, &mut to_node) => Ok(result?),
            result = self.copy(&mut from_node, &mut to_caller) => Ok(result?),
        }
    }

    /// Forwards one direction of a connection, delaying each chunk and holding it during a
    /// partition.
    async fn copy(
        &self,
        from: &mut (dyn AsyncRead + Send + Unpin),
        to: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> io::Result<()> {
        let (sender, mut in_transit) = mpsc::channel(MAX_CHUNKS);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                let chunk = (Instant::now() + self.delay, buffer[..length].to_vec());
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
        tokio::try_join!(read, write).map(drop)
    }

    async fn wait_while_partitioned(&self) {
        let involves = |node| self.node == node || self.caller == Some(node);
        let is_cut = |partition| match partition {
            Partition::None => false,
            Partition::Isolate(node) => involves(node),
            Partition::Between(first, second) => involves(first) && involves(second),
            Partition::FromClients(node) => involves(node) && self.caller.is_none(),
        };
        // An error means that the proxy is shutting down.
        let _ = self.partition.clone().wait_for(|partition| !is_cut(*partition)).await;
    }
}
