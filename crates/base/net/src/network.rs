//! The [`Network`] trait, which provides byte streams, and its TCP and in-memory implementations.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_util::io::InspectWriter;

use crate::{
    Addr, Freshness, Role,
    names::{NameCache, start_system_lookup},
};

/// An ordered, bidirectional byte stream.
///
/// A read or write may move only some of its bytes, and written bytes may wait until they are flushed.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns the role of the other side, which is known once a byte has been read.
    ///
    /// A stream that wraps another must pass its role on. There is no default, so none can forget to.
    fn role(&self) -> Role;
}

impl ByteStream for TcpStream {
    fn role(&self) -> Role {
        Role::Node
    }
}

#[cfg(unix)]
impl ByteStream for tokio::net::UnixStream {
    fn role(&self) -> Role {
        Role::Node
    }
}

impl ByteStream for DuplexStream {
    fn role(&self) -> Role {
        Role::Node
    }
}

/// A byte stream of any network. Dynamic dispatch is negligible next to the underlying system call
/// or copy.
pub type Connection = Box<dyn ByteStream>;

/// Returns `stream` as it was before `head` was read from it.
#[must_use]
pub fn unread(head: Vec<u8>, stream: Connection) -> Connection {
    Box::new(Replay { head: head.into(), stream })
}

struct Replay {
    head: Bytes,
    stream: Connection,
}

impl ByteStream for Replay {
    fn role(&self) -> Role {
        self.stream.role()
    }
}

impl AsyncRead for Replay {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.head.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let length = self.head.len().min(buf.remaining());
        buf.put_slice(&self.head.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Replay {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A source of incoming connections. Once it is dropped, connection attempts are refused.
pub trait Listener: Send {
    /// Returns the bound address, with the actual port.
    fn addr(&self) -> Addr;

    /// Waits for the next connection. Cancel safe: dropping the future loses no connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>>;
}

/// A provider of connections, over TCP or in memory.
pub trait Network: Send + Sync + 'static {
    /// Starts listening on `addr`.
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>>;

    /// Connects to `addr`. Fails with `ConnectionRefused` if there is no listener, and with
    /// `NotFound` if the host is unknown.
    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>>;

    /// Returns the addresses that `name` stands for, in the order in which to try them. Fails with
    /// `NotFound` if the host is unknown, and with another kind if the name server gives no answer.
    ///
    /// By default a name is its own only address. A network that wraps another must pass this call on.
    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        _freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        Box::pin(async { Ok(vec![name.clone()]) })
    }
}

/// Listens on `addr`, and waits for up to half a second while that address is in use.
///
/// A server that was dropped closes its listener only when its runtime gets to the cancelled task. So a
/// program that starts the server again at once can find the address still taken.
pub async fn listen_when_free(network: &dyn Network, addr: &Addr) -> io::Result<Box<dyn Listener>> {
    const MAX_WAIT: Duration = Duration::from_millis(500);
    const RETRY_INTERVAL: Duration = Duration::from_millis(5);

    let retries = crate::Retries::new(MAX_WAIT);
    loop {
        let result = network.listen(addr).await;
        let is_in_use =
            result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
        if !is_in_use || !retries.back_off(RETRY_INTERVAL).await {
            return result;
        }
    }
}

/// TCP sockets. Nagle's algorithm is disabled: messages are already batched, and a delayed segment
/// would cost a round trip.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpNetwork;

impl Network for TcpNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(addr.as_str()).await?;
            let addr = Addr::from(listener.local_addr()?.to_string());
            Ok(Box::new(TcpAcceptor { listener, addr }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            // Only a failed name lookup has no error number.
            let describe = |error: io::Error| match error.raw_os_error() {
                Some(_) => error,
                None => io::Error::new(io::ErrorKind::NotFound, format!("unknown host ({error})")),
            };
            let stream = TcpStream::connect(addr.as_str()).await.map_err(describe)?;
            configure_socket(stream)
        })
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        // The name server is that of the whole process, and so is what it has answered.
        static NAMES: NameCache = NameCache::new();
        Box::pin(
            async move { Ok(NAMES.resolve(name, freshness, || start_system_lookup(name)).await?) },
        )
    }
}

struct TcpAcceptor {
    listener: TcpListener,
    addr: Addr,
}

impl Listener for TcpAcceptor {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, _) = self.listener.accept().await?;
            configure_accepted(stream)
        })
    }
}

/// The idle time before TCP keepalive probes start. Without them, a peer that lost power would
/// occupy a connection slot forever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// The unsent bytes that the kernel takes for a caller. By default it takes megabytes, which count toward
/// a container's memory, but toward no budget.
#[cfg(target_os = "linux")]
const MAX_KERNEL_UNSENT_BYTES: u32 = 32 << 10;

/// Sets the options of a socket that a server has accepted.
///
/// # Errors
///
/// If the connection has failed already.
pub fn configure_accepted(stream: TcpStream) -> io::Result<Connection> {
    // Not every kernel has the option.
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_KERNEL_UNSENT_BYTES);
    configure_socket(stream)
}

fn configure_socket(stream: TcpStream) -> io::Result<Connection> {
    stream.set_nodelay(true)?;
    SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    Ok(Box::new(stream))
}

/// The buffer size of an in-memory connection in each direction, in bytes.
const PIPE_CAPACITY: usize = 256 * 1024;

/// The number of unaccepted in-memory connections at which `connect` blocks.
const BACKLOG: usize = 128;

/// One end of an in-memory connection, which logs what it sends.
type MemoryStream = InspectWriter<DuplexStream, fn(&[u8])>;

impl ByteStream for MemoryStream {
    fn role(&self) -> Role {
        Role::Node
    }
}

fn memory_connection(stream: DuplexStream) -> Connection {
    Box::new(MemoryStream::new(stream, |bytes| tracing::trace!(bytes, "sent")))
}

/// An in-process network. Clones share their listeners; separately created networks are isolated.
///
/// No packet capture sees its traffic, so it logs each write at the level `TRACE`.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    table: Arc<Mutex<ListenerTable>>,
}

#[derive(Default)]
struct ListenerTable {
    listeners: BTreeMap<Addr, mpsc::Sender<DuplexStream>>,
    last_port: u64,
}

impl MemoryNetwork {
    /// Creates a network without listeners.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn table(&self) -> MutexGuard<'_, ListenerTable> {
        self.table.lock()
    }

    fn bind(&self, requested: &Addr) -> io::Result<MemoryListener> {
        let mut table = self.table();
        let addr = match requested.as_str().strip_suffix(":0") {
            Some(host) => {
                table.last_port += 1;
                Addr::from(format!("{host}:{}", table.last_port))
            }
            None => requested.clone(),
        };
        if table.listeners.contains_key(&addr) {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, format!("{addr} is in use")));
        }

        let (sender, incoming) = mpsc::channel(BACKLOG);
        table.listeners.insert(addr.clone(), sender);
        Ok(MemoryListener { network: self.clone(), addr, incoming })
    }
}

impl Network for MemoryNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.bind(addr)?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let refused = || {
                let reason = format!("no listener at {addr}");
                io::Error::new(io::ErrorKind::ConnectionRefused, reason)
            };
            let sender = self.table().listeners.get(addr).cloned().ok_or_else(refused)?;
            let (client, server) = tokio::io::duplex(PIPE_CAPACITY);
            sender.send(server).await.map_err(|_| refused())?;
            Ok(memory_connection(client))
        })
    }
}

struct MemoryListener {
    network: MemoryNetwork,
    addr: Addr,
    incoming: mpsc::Receiver<DuplexStream>,
}

impl Listener for MemoryListener {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            match self.incoming.recv().await {
                Some(stream) => Ok(memory_connection(stream)),
                // Cannot happen: the table holds a sender while this listener exists.
                None => Err(io::ErrorKind::NotConnected.into()),
            }
        })
    }
}

impl Drop for MemoryListener {
    fn drop(&mut self) {
        self.network.table().listeners.remove(&self.addr);
    }
}
