//! The network in memory, with latency and cuts. It adds all traffic to the hash of the run.
//!
//! It also does at random what [`Network`] allows and TCP on one host rarely does: it splits reads and
//! writes, holds bytes back until they are flushed, and fails to accept or to find a host.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll, ready},
};

use futures_util::future::BoxFuture;
use net::{Addr, Connection, FaultyNetwork, Freshness, Listener, Network, Role};
use protocol::Rng;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use virtual_time::event_log::hash;

/// The share of calls that take each unusual course, per mille.
const UNUSUAL_RATE: u64 = 30;

/// The network as one host sees it.
pub(crate) struct HashedNetwork {
    inner: FaultyNetwork,
    rng: Mutex<Rng>,
}

impl HashedNetwork {
    /// Wraps a host's view of the links, which has their latency and cuts.
    pub(crate) fn new(inner: FaultyNetwork, rng: Rng) -> Self {
        Self { inner, rng: rng.into() }
    }

    fn rng(&self) -> Rng {
        Rng::new(self.rng.lock().unwrap().next_u64())
    }
}

impl Network for HashedNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async {
            let inner = self.inner.listen(addr).await?;
            Ok(Box::new(HashedListener { inner, rng: self.rng() }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async {
            match self.inner.connect(addr).await {
                // The name of a host may be unknown while the host is down.
                Err(_) if self.rng().chance(UNUSUAL_RATE) => Err(ErrorKind::NotFound.into()),
                result => Ok(HashedStream::wrap(result?, self.rng())),
            }
        })
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        self.inner.resolve(name, freshness)
    }
}

struct HashedListener {
    inner: Box<dyn Listener>,
    rng: Rng,
}

impl Listener for HashedListener {
    fn addr(&self) -> Addr {
        self.inner.addr()
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            if self.rng.chance(UNUSUAL_RATE) {
                return Err(ErrorKind::ConnectionAborted.into());
            }
            Ok(HashedStream::wrap(self.inner.accept().await?, self.rng.fork(1)))
        })
    }
}

/// One end of a connection.
struct HashedStream {
    inner: BufWriter<Connection>,
    rng: Rng,
    has_read: bool,
}

impl HashedStream {
    fn wrap(stream: Connection, mut rng: Rng) -> Connection {
        let inner = BufWriter::with_capacity(1 << rng.below(14), stream);
        Box::new(Self { inner, rng, has_read: false })
    }

    /// Returns how many of `len` bytes a read or write may move, or makes the caller try again.
    fn poll_limit(&mut self, cx: &Context<'_>, len: usize) -> Poll<usize> {
        if self.rng.chance(UNUSUAL_RATE) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let is_short = self.rng.chance(UNUSUAL_RATE);
        Poll::Ready(if is_short { len.min(1 << self.rng.below(7)) } else { len })
    }
}

impl net::ByteStream for HashedStream {
    fn role(&self) -> Role {
        assert!(self.has_read, "the role is unknown until a byte has been read");
        self.inner.get_ref().role()
    }
}

impl AsyncRead for HashedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = ready!(self.poll_limit(cx, buf.remaining()));
        // Most reads find nothing, and zeroing the caller's buffer for each would take much of a run's time.
        let mut storage = Box::new_uninit_slice(limit);
        let mut part = ReadBuf::uninit(&mut storage);
        ready!(Pin::new(&mut self.inner).poll_read(cx, &mut part))?;

        hash(part.filled());
        self.has_read |= !part.filled().is_empty();
        buf.put_slice(part.filled());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HashedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let limit = ready!(self.poll_limit(cx, bytes.len()));
        Pin::new(&mut self.inner).poll_write(cx, &bytes[..limit])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
