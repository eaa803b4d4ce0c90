//! Defective networks, each of which the conformance suite must reject.

use std::{
    io,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use net::{Addr, Connection, Listener, MemoryNetwork, Network, conformance};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    BindsAddressTwice,
    ReportsPortZero,
    HangsWithoutListener,
    ListensAfterDrop,
    SkipsFlushOnShutdown,
    NoHalfClose,
    NoBackpressure,
    SwapsBytes,
    AcceptNotCancelSafe,
}

/// An in-memory network with one defect.
struct BrokenNetwork {
    memory: MemoryNetwork,
    defect: Defect,
}

struct BrokenListener {
    inner: Box<dyn Listener>,
    defect: Defect,
}

impl Network for BrokenNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let inner = match self.memory.listen(addr).await {
                Err(_) if self.defect == Defect::BindsAddressTwice => {
                    self.memory.listen(&Addr::any()).await
                }
                listening => listening,
            }?;
            Ok(Box::new(BrokenListener { inner, defect: self.defect }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            match self.memory.connect(addr).await {
                Err(_) if self.defect == Defect::HangsWithoutListener => {
                    std::future::pending().await
                }
                connected => Ok(with_defect(connected?, self.defect)),
            }
        })
    }
}

impl Listener for BrokenListener {
    fn addr(&self) -> Addr {
        if self.defect == Defect::ReportsPortZero { Addr::any() } else { self.inner.addr() }
    }

    fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let stream = self.inner.accept().await?;
            if self.defect == Defect::AcceptNotCancelSafe {
                // Cancelling the future here drops the accepted connection.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(with_defect(stream, self.defect))
        })
    }
}

impl Drop for BrokenListener {
    fn drop(&mut self) {
        if self.defect == Defect::ListensAfterDrop {
            struct NullListener;
            impl Listener for NullListener {
                fn addr(&self) -> Addr {
                    Addr::any()
                }

                fn accept(&mut self) -> BoxFuture<'_, io::Result<Connection>> {
                    Box::pin(std::future::pending())
                }
            }
            std::mem::forget(std::mem::replace(&mut self.inner, Box::new(NullListener)));
        }
    }
}

/// More bytes than the suite ever sends.
const HUGE_BUFFER: usize = 64 << 20;

fn with_defect(mut stream: Connection, defect: Defect) -> Connection {
    if defect == Defect::NoBackpressure {
        let (outer, mut inner) = tokio::io::duplex(HUGE_BUFFER);
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inner, &mut stream).await });
        return Box::new(outer);
    }
    Box::new(BrokenStream { stream, defect, unflushed: Vec::new() })
}

struct BrokenStream {
    stream: Connection,
    defect: Defect,
    unflushed: Vec<u8>,
}

impl net::ByteStream for BrokenStream {
    fn role(&self) -> net::Role {
        self.stream.role()
    }
}

impl AsyncRead for BrokenStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for BrokenStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.defect {
            Defect::SkipsFlushOnShutdown => {
                self.unflushed.extend_from_slice(data);
                Poll::Ready(Ok(data.len()))
            }
            Defect::SwapsBytes => {
                let mut swapped = data.to_vec();
                if let [.., a, b] = &mut swapped[..] {
                    std::mem::swap(a, b);
                }
                Pin::new(&mut self.stream).poll_write(cx, &swapped)
            }
            _ => Pin::new(&mut self.stream).poll_write(cx, data),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unflushed.is_empty() {
            let Self { stream, unflushed, .. } = &mut *self;
            let written = std::task::ready!(Pin::new(stream).poll_write(cx, unflushed))?;
            unflushed.drain(..written);
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.defect == Defect::NoHalfClose {
            let (closed, _) = tokio::io::duplex(1);
            self.stream = Box::new(closed);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Runs in virtual time, so that the suite's timeouts take no real time.
#[virtual_time::test]
async fn conformance_suite_detects_each_defect() {
    // Each defect, with a part of the panic message of the check that must detect it.
    let defects = [
        (Defect::BindsAddressTwice, "must be in use"),
        (Defect::ReportsPortZero, "left != right"),
        (Defect::HangsWithoutListener, "timed out: refusal"),
        (Defect::ListensAfterDrop, "must be refused"),
        (Defect::SkipsFlushOnShutdown, "left == right"),
        (Defect::NoHalfClose, "after half-close"),
        (Defect::NoBackpressure, "unbounded buffer"),
        (Defect::SwapsBytes, "left == right"),
        (Defect::AcceptNotCancelSafe, "timed out: connect"),
    ];

    for (defect, expected) in defects {
        let network = Arc::new(BrokenNetwork { memory: MemoryNetwork::new(), defect });
        let Err(panic) = AssertUnwindSafe(conformance::network(network)).catch_unwind().await
        else {
            panic!("the suite did not detect {defect:?}")
        };
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        let message = text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default();
        assert!(message.contains(expected), "{defect:?}: {message}");
    }
}
