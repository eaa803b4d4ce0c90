//! Implements `net::Network` on turmoil's TCP, and records all traffic in the event log.

use std::{
    io,
    net::Ipv4Addr,
    pin::Pin,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use net::{Addr, Connection, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::{TcpListener, TcpStream};

use crate::event_log::{now, record};

/// The network as the named host sees it. An address is `host:port`.
#[derive(Clone)]
pub(crate) struct VirtualNetwork(pub(crate) String);

impl VirtualNetwork {
    fn traced(&self, stream: TcpStream, verb: &str, peer: &str) -> Connection {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        let name = format!("{} #{}", self.0, CONNECTIONS.fetch_add(1, Relaxed));
        record(now(), format_args!("{name} {verb} {peer}"), &[]);
        Box::new(TracedStream { stream, name })
    }
}

impl Network for VirtualNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let port = addr.as_str().rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            let port: u16 = port.ok_or(io::ErrorKind::InvalidInput)?;
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
            let virtual_listener =
                VirtualListener { network: self.clone(), listener, addr: addr.clone() };
            Ok(Box::new(virtual_listener) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let stream = TcpStream::connect(addr.as_str()).await?;
            Ok(self.traced(stream, "connects to", addr.as_str()))
        })
    }
}

struct VirtualListener {
    network: VirtualNetwork,
    listener: TcpListener,
    addr: Addr,
}

impl Listener for VirtualListener {
    fn addr(&self) -> Addr {
        self.addr.clone()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let (stream, from) = self.listener.accept().await?;
            let from = turmoil::reverse_lookup(from.ip()).unwrap_or_else(|| from.to_string());
            Ok(self.network.traced(stream, "accepts", &from))
        })
    }
}

/// A stream that records its reads and writes in the event log.
struct TracedStream {
    stream: TcpStream,
    name: String,
}

impl TracedStream {
    fn trace(&self, verb: &str, bytes: &[u8]) {
        record(now(), format_args!("{} {verb} {} bytes", self.name, bytes.len()), bytes);
    }
}

impl net::ByteStream for TracedStream {
    fn role(&self) -> net::Role {
        net::Role::Node
    }
}

impl AsyncRead for TracedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        match &result {
            Poll::Ready(Ok(())) => self.trace("reads", &buf.filled()[before..]),
            Poll::Ready(Err(error)) => self.trace(&format!("breaks ({:?})", error.kind()), &[]),
            Poll::Pending => {}
        }
        result
    }
}

impl AsyncWrite for TracedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        match &result {
            Poll::Ready(Ok(written)) => self.trace("writes", &bytes[..*written]),
            Poll::Ready(Err(error)) => self.trace(&format!("fails ({:?})", error.kind()), &[]),
            Poll::Pending => {}
        }
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
