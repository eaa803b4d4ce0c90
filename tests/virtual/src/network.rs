//! The network in memory, with latency and cuts. It adds all traffic to the hash of the run.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use net::{Addr, Connection, FaultyNetwork, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::event_log::hash;

/// The network as one host sees it.
pub struct HashedNetwork(pub Arc<FaultyNetwork>);

impl Network for HashedNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.0.listen(addr)
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async { Ok(Box::new(HashedStream(self.0.connect(addr).await?)) as Connection) })
    }
}

/// The connecting end of a connection, which sees the bytes of both directions.
struct HashedStream(Connection);

impl net::ByteStream for HashedStream {
    fn role(&self) -> net::Role {
        self.0.role()
    }
}

impl AsyncRead for HashedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        Pin::new(&mut self.0).poll_read(cx, buf).map_ok(|()| hash(&buf.filled()[before..]))
    }
}

impl AsyncWrite for HashedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, bytes);
        written.map(|result| result.inspect(|count| hash(&bytes[..*count])))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
