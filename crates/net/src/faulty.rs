//! Any network, in any [`FaultInjector`].
//!
//! Both directions of a connection are handled at the end that connected, so each connection
//! between two nodes meets the weather exactly once, wherever it was accepted.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};

use crate::{
    Addr, Connection, FaultInjector, Listener, Network,
    fault_injection::{Link, StreamWakers},
};

/// The number of delayed bytes in one direction at which backpressure starts.
const MAX_BYTES_IN_TRANSIT: usize = 1024 * 1024;

/// The size of one read from a delayed stream, in bytes.
const READ_SIZE: usize = 16 * 1024;

/// One node's view of a network with injected faults. Created by [`FaultInjector::wrap`].
#[derive(Clone)]
pub struct FaultyNetwork {
    network: Arc<dyn Network>,
    label: String,
    faults: FaultInjector,
}

impl FaultyNetwork {
    pub(crate) fn new(network: Arc<dyn Network>, label: &str, faults: FaultInjector) -> Self {
        Self { network, label: label.to_owned(), faults }
    }
}

impl Network for FaultyNetwork {
    fn listen<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = self.network.listen(addr).await?;
            self.faults.register_addr(&self.label, listener.addr());
            Ok(listener)
        })
    }

    fn connect<'a>(&'a self, addr: &'a Addr) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(async move {
            let mut changes = self.faults.subscribe();
            let (outbound, inbound) = self.faults.links(&self.label, addr);
            // Connecting takes a round trip, so a cut in either direction blocks it.
            while outbound.is_cut() || inbound.is_cut() {
                if changes.changed().await.is_err() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
            let round_trip = outbound.delay() + inbound.delay();
            if !round_trip.is_zero() {
                tokio::time::sleep(round_trip).await;
            }
            let inner = self.network.connect(addr).await?;
            let wakers = Arc::new(StreamWakers::default());
            outbound.register_wakers(&wakers);
            inbound.register_wakers(&wakers);
            let resets = outbound.resets();
            let (send_queue, recv_queue) = (DelayQueue::default(), DelayQueue::default());
            let faults = self.faults.clone();
            let inner = Some(inner);
            Ok(Box::new(FaultyStream {
                inner,
                outbound,
                inbound,
                resets,
                wakers,
                send_queue,
                recv_queue,
                faults,
            }) as Connection)
        })
    }
}

/// The connecting end of a connection. Applies the faults of both directions.
struct FaultyStream {
    /// `None` only during `drop`.
    inner: Option<Connection>,
    outbound: Arc<Link>,
    inbound: Arc<Link>,
    /// The link's reset count when this connection was opened. A later reset breaks the connection.
    resets: u64,
    wakers: Arc<StreamWakers>,
    send_queue: DelayQueue,
    recv_queue: DelayQueue,
    faults: FaultInjector,
}

/// Bytes in transit in one direction, with their arrival times.
#[derive(Default)]
struct DelayQueue {
    queue: VecDeque<(Instant, Bytes)>,
    queued_bytes: usize,
    is_eof: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl DelayQueue {
    fn push(&mut self, due: Instant, bytes: Bytes) {
        self.queued_bytes += bytes.len();
        self.queue.push_back((due, bytes));
    }

    /// Returns the first chunk once it is due. Registers no waker if the queue is empty.
    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<&mut Bytes> {
        let Some((due, bytes)) = self.queue.front_mut() else { return Poll::Pending };
        if *due > Instant::now() {
            let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(*due)));
            if timer.deadline() != *due {
                timer.as_mut().reset(*due);
            }
            ready!(timer.as_mut().poll(cx));
        }
        Poll::Ready(bytes)
    }

    /// Removes `count` bytes from the first chunk.
    fn consume(&mut self, count: usize) {
        self.queued_bytes -= count;
        if let Some((_, bytes)) = self.queue.front_mut() {
            bytes.advance(count);
            if bytes.is_empty() {
                self.queue.pop_front();
            }
        }
    }
}

impl FaultyStream {
    fn inner(&mut self) -> io::Result<Pin<&mut Connection>> {
        if self.outbound.resets() != self.resets {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        self.inner.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Writes the delayed bytes that are due. Becomes ready when the send queue is empty.
    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner()?;
        while !self.send_queue.queue.is_empty() {
            if self.outbound.is_cut() {
                return Poll::Pending;
            }
            let Some(inner) = self.inner.as_mut() else { break };
            let bytes = ready!(self.send_queue.poll_arrival(cx));
            let count = ready!(Pin::new(inner).poll_write(cx, bytes))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.send_queue.consume(count);
        }
        Poll::Ready(Ok(()))
    }

    /// Moves the available bytes from the inner stream into the receive queue.
    fn fill_recv_queue(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.recv_queue.queued_bytes < MAX_BYTES_IN_TRANSIT && !self.recv_queue.is_eof {
            let mut storage = vec![0; READ_SIZE];
            let mut read_buf = ReadBuf::new(&mut storage);
            match self.inner()?.poll_read(cx, &mut read_buf) {
                Poll::Ready(result) => result?,
                Poll::Pending => break,
            }
            let bytes = Bytes::copy_from_slice(read_buf.filled());
            if bytes.is_empty() {
                self.recv_queue.is_eof = true;
            } else {
                self.recv_queue.push(Instant::now() + self.inbound.delay(), bytes);
            }
        }
        Ok(())
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.wakers.reader.register(cx.waker());
        if let Poll::Ready(Err(error)) = self.poll_deliver(cx) {
            return Poll::Ready(Err(error));
        }
        if self.inbound.is_cut() {
            return Poll::Pending;
        }
        if self.recv_queue.queue.is_empty()
            && self.inbound.delay().is_zero()
            && !self.recv_queue.is_eof
        {
            return self.inner()?.poll_read(cx, into);
        }
        self.fill_recv_queue(cx)?;
        if self.recv_queue.queue.is_empty() && self.recv_queue.is_eof {
            return Poll::Ready(Ok(()));
        }
        let arrived = ready!(self.recv_queue.poll_arrival(cx));
        let count = arrived.len().min(into.remaining());
        into.put_slice(&arrived[..count]);
        self.recv_queue.consume(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for FaultyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.wakers.writer.register(cx.waker());
        self.inner()?;
        if self.outbound.is_cut() {
            return Poll::Pending;
        }
        let delay = self.outbound.delay();
        if self.send_queue.queue.is_empty() && delay.is_zero() {
            return self.inner()?.poll_write(cx, bytes);
        }
        if self.send_queue.queued_bytes >= MAX_BYTES_IN_TRANSIT {
            ready!(self.poll_deliver(cx))?;
        }
        self.send_queue.push(Instant::now() + delay, Bytes::copy_from_slice(bytes));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wakers.writer.register(cx.waker());
        ready!(self.poll_deliver(cx))?;
        self.inner()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.wakers.writer.register(cx.waker());
        ready!(self.poll_deliver(cx))?;
        if self.outbound.is_cut() {
            return Poll::Pending;
        }
        self.inner()?.poll_shutdown(cx)
    }
}

impl Drop for FaultyStream {
    fn drop(&mut self) {
        if let Some(inner) = self.inner.take().filter(|_| self.outbound.is_cut()) {
            self.faults.defer_close(Arc::clone(&self.outbound), inner);
        }
    }
}
