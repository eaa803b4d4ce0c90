//! Fault injection for any [`Network`]: partitions, delays, slow links, connection resets, and names.
//!
//! The connecting end applies the faults of both directions, so each fault affects a connection
//! exactly once.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use futures_util::{future::BoxFuture, task::AtomicWaker};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
    time::{Instant, Sleep},
};

use crate::{
    Addr, ByteStream, Connection, Freshness, Listener, LookupError, Network, Role,
    names::{Answer, NameCache},
};

/// The maximum number of connections that wait for a partition to heal before they close. Further
/// ones close immediately.
const MAX_DEFERRED_CLOSES: usize = 1024;

/// Controls the faults between nodes, which are identified by labels. Clones share their state.
#[derive(Clone)]
pub struct FaultInjector {
    state: Arc<Mutex<FaultState>>,
    changes: watch::Sender<u64>,
}

struct FaultState {
    links: BTreeMap<Direction, Arc<Link>>,
    labels: BTreeMap<Addr, String>,
    cuts: BTreeSet<Direction>,
    isolated: BTreeSet<String>,
    deferred_closes: Vec<DeferredClose>,
    /// The addresses of the names that do not stand for themselves.
    names: BTreeMap<Addr, Vec<Addr>>,
    /// The addresses that a name has for one node, in place of those in `names`.
    private_names: BTreeMap<(String, Addr), Vec<Addr>>,
    /// The name server of each node, if it does not simply work.
    name_servers: BTreeMap<String, NameServer>,
    /// What each node remembers of the answers of its name server.
    name_caches: BTreeMap<String, Arc<NameCache>>,
}

/// How the name server of a node behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NameServer {
    /// The time that each lookup takes.
    pub delay: Duration,
    /// Whether each lookup then ends without an answer.
    pub is_failing: bool,
}

/// The labels of a link's sender and receiver.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Direction {
    from: String,
    to: String,
}

impl Direction {
    fn new(from: &str, to: &str) -> Self {
        Self { from: from.to_owned(), to: to.to_owned() }
    }
}

/// A connection that one side closed during a partition. The other side must not notice until the
/// partition heals.
struct DeferredClose {
    link: Arc<Link>,
    /// Dropping the stream closes the connection.
    _stream: Connection,
}

/// One direction between two nodes.
#[derive(Default)]
struct Link {
    is_cut: AtomicBool,
    delay_nanos: AtomicU64,
    /// The bandwidth, or 0 if it is unlimited.
    bytes_per_second: AtomicU64,
    /// The size of the largest write that passes, or 0 if there is no limit.
    max_packet_bytes: AtomicUsize,
    /// The time at which a throttled link will finish sending the bytes queued so far.
    busy_until: Mutex<Option<Instant>>,
    resets: AtomicU64,
    wakers: Mutex<Vec<Weak<StreamWakers>>>,
}

/// The wakers of a stream's reader and writer, woken whenever the faults change.
#[derive(Default)]
struct StreamWakers {
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl Default for FaultInjector {
    fn default() -> Self {
        Self::new()
    }
}

impl FaultInjector {
    /// Creates an injector with no active faults.
    #[must_use]
    pub fn new() -> Self {
        let state = FaultState {
            links: BTreeMap::new(),
            labels: BTreeMap::new(),
            cuts: BTreeSet::new(),
            isolated: BTreeSet::new(),
            deferred_closes: Vec::new(),
            names: BTreeMap::new(),
            private_names: BTreeMap::new(),
            name_servers: BTreeMap::new(),
            name_caches: BTreeMap::new(),
        };
        Self { state: Arc::new(Mutex::new(state)), changes: watch::Sender::new(0) }
    }

    /// Returns the view of `network` for the node called `label`.
    #[must_use]
    pub fn wrap(&self, network: Arc<dyn Network>, label: &str) -> FaultyNetwork {
        FaultyNetwork::new(network, label, self.clone())
    }

    /// Blocks all bytes from `from` to `to`, and new connections between the two.
    ///
    /// Existing connections stay open and still deliver bytes in the other direction.
    pub fn cut(&self, from: &str, to: &str) {
        self.change(|state| state.cuts.insert(Direction::new(from, to)));
    }

    /// Undoes [`cut`](Self::cut). The blocked bytes are delivered.
    pub fn heal(&self, from: &str, to: &str) {
        self.change(|state| state.cuts.remove(&Direction::new(from, to)));
    }

    /// Cuts all links to and from `label`.
    pub fn isolate(&self, label: &str) {
        self.change(|state| state.isolated.insert(label.into()));
    }

    /// Undoes [`isolate`](Self::isolate).
    pub fn rejoin(&self, label: &str) {
        self.change(|state| state.isolated.remove(label));
    }

    /// Ends every cut, isolation and delay, and every limit on bandwidth and packets.
    pub fn clear(&self) {
        self.change(|state| {
            state.cuts.clear();
            state.isolated.clear();
            for link in state.links.values() {
                link.delay_nanos.store(0, Ordering::Release);
                link.bytes_per_second.store(0, Ordering::Release);
                link.max_packet_bytes.store(0, Ordering::Release);
            }
        });
    }

    /// Sets the added latency from `from` to `to`. Bytes stay in order.
    pub fn delay(&self, from: &str, to: &str, delay: Duration) {
        let nanos = u64::try_from(delay.as_nanos()).unwrap_or(u64::MAX);
        self.change(|state| state.link(from, to).delay_nanos.store(nanos, Ordering::Release));
    }

    /// Limits the bandwidth that all connections from `from` to `to` share.
    pub fn throttle(&self, from: &str, to: &str, bytes_per_second: u64) {
        self.change(|state| {
            state.link(from, to).bytes_per_second.store(bytes_per_second, Ordering::Release);
        });
    }

    /// Drops the packets from `from` to `to` that exceed `max_bytes`, as a link with a wrong MTU does.
    ///
    /// A connection works until its first larger write, and then stalls in that direction. A limit of 0
    /// ends the fault for the other connections.
    pub fn limit_packets(&self, from: &str, to: &str, max_bytes: usize) {
        self.change(|state| {
            state.link(from, to).max_packet_bytes.store(max_bytes, Ordering::Release);
        });
    }

    /// Resets all existing connections between `a` and `b`.
    pub fn reset(&self, a: &str, b: &str) {
        self.change(|state| {
            for link in [state.link(a, b), state.link(b, a)] {
                link.resets.fetch_add(1, Ordering::AcqRel);
            }
        });
    }

    /// Lets `name` stand for `addrs`, or be unknown if there are none. To make an address silent,
    /// [`isolate`](Self::isolate) it under its own text.
    pub fn set_addrs(&self, name: &Addr, addrs: &[Addr]) {
        self.state.lock().names.insert(name.clone(), addrs.to_vec());
    }

    /// Like [`set_addrs`](Self::set_addrs), but only for the node called `label`.
    pub fn set_addrs_for(&self, label: &str, name: &Addr, addrs: &[Addr]) {
        self.state.lock().private_names.insert((label.into(), name.clone()), addrs.to_vec());
    }

    /// Undoes [`set_addrs_for`](Self::set_addrs_for).
    pub fn forget_addrs_for(&self, label: &str, name: &Addr) {
        self.state.lock().private_names.remove(&(label.into(), name.clone()));
    }

    /// Sets how the name server of the node called `label` behaves.
    pub fn set_name_server(&self, label: &str, server: NameServer) {
        self.state.lock().name_servers.insert(label.into(), server);
    }

    /// Lets the node called `label` forget all answers of its name server, as a new process would.
    pub fn forget_names(&self, label: &str) {
        self.state.lock().name_caches.remove(label);
    }

    /// Changes the faults, and lets the streams and connection attempts see the change.
    fn change<T>(&self, mutate: impl FnOnce(&mut FaultState) -> T) {
        let mut state = self.state.lock();
        mutate(&mut state);
        let released = state.update_links();
        drop(state);

        // Dropping a stream may take the lock again.
        drop(released);
        self.changes.send_modify(|count| *count += 1);
    }

    fn register_addr(&self, label: &str, addr: Addr) {
        self.state.lock().labels.insert(addr, label.into());
    }

    /// Returns the outbound and inbound links between `label` and the node at `addr`.
    fn links(&self, label: &str, addr: &Addr) -> (Arc<Link>, Arc<Link>) {
        let mut state = self.state.lock();
        let remote = state.labels.get(addr).cloned().unwrap_or_else(|| addr.to_string());
        (state.link(label, &remote), state.link(&remote, label))
    }

    fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn defer_close(&self, link: Arc<Link>, stream: Connection) {
        let mut state = self.state.lock();
        if state.deferred_closes.len() < MAX_DEFERRED_CLOSES {
            state.deferred_closes.push(DeferredClose { link, _stream: stream });
        }
    }
}

impl FaultState {
    /// Returns the link from `from` to `to`, which is created on first use.
    fn link(&mut self, from: &str, to: &str) -> Arc<Link> {
        let direction = Direction::new(from, to);
        let is_cut = self.is_cut(&direction);
        let link = self.links.entry(direction).or_insert_with(|| {
            Arc::new(Link { is_cut: AtomicBool::new(is_cut), ..Link::default() })
        });
        Arc::clone(link)
    }

    fn is_cut(&self, direction: &Direction) -> bool {
        self.cuts.contains(direction)
            || self.isolated.contains(&direction.from)
            || self.isolated.contains(&direction.to)
    }

    /// Applies the current cuts to all links and wakes their streams. Returns the deferred
    /// connections that can now be closed.
    fn update_links(&mut self) -> Vec<DeferredClose> {
        for (direction, link) in &self.links {
            link.is_cut.store(self.is_cut(direction), Ordering::Release);
            link.wake_streams();
        }

        let (kept, released) = std::mem::take(&mut self.deferred_closes)
            .into_iter()
            .partition(|close| close.link.is_cut());
        self.deferred_closes = kept;
        released
    }
}

impl Link {
    fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Acquire)
    }

    fn delay(&self) -> Duration {
        Duration::from_nanos(self.delay_nanos.load(Ordering::Acquire))
    }

    fn is_instant(&self) -> bool {
        self.delay().is_zero()
            && self.bytes_per_second.load(Ordering::Acquire) == 0
            && self.max_packet_bytes.load(Ordering::Acquire) == 0
    }

    /// Returns whether a write of `bytes` is too large to pass.
    fn drops(&self, bytes: &[u8]) -> bool {
        let limit = self.max_packet_bytes.load(Ordering::Acquire);
        limit != 0 && bytes.len() > limit
    }

    /// Occupies the link with `bytes`, and returns the time at which they arrive.
    fn transmit(&self, bytes: usize) -> Instant {
        let now = Instant::now();
        let rate = self.bytes_per_second.load(Ordering::Acquire);
        if rate == 0 {
            return now + self.delay();
        }

        let mut busy_until = self.busy_until.lock();
        let start = busy_until.map_or(now, |until| until.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        *busy_until = Some(end);
        end + self.delay()
    }

    fn resets(&self) -> u64 {
        self.resets.load(Ordering::Acquire)
    }

    fn register_wakers(&self, wakers: &Arc<StreamWakers>) {
        self.wakers.lock().push(Arc::downgrade(wakers));
    }

    /// Wakes the streams that use this link, and forgets those that have been dropped.
    fn wake_streams(&self) {
        self.wakers.lock().retain(|wakers| {
            let Some(wakers) = wakers.upgrade() else { return false };
            wakers.reader.wake();
            wakers.writer.wake();
            true
        });
    }
}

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
    fn new(network: Arc<dyn Network>, label: &str, faults: FaultInjector) -> Self {
        Self { network, label: label.to_owned(), faults }
    }

    /// Starts to ask this node's name server for `name`.
    fn start_lookup(&self, name: &Addr) -> BoxFuture<'static, Answer> {
        let state = self.faults.state.lock();
        let server = state.name_servers.get(&self.label).copied().unwrap_or_default();
        let private = state.private_names.get(&(self.label.clone(), name.clone()));
        let addrs =
            private.or(state.names.get(name)).cloned().unwrap_or_else(|| vec![name.clone()]);

        Box::pin(async move {
            if !server.delay.is_zero() {
                tokio::time::sleep(server.delay).await;
            }
            if server.is_failing {
                Err(LookupError::NoAnswer("an injected fault".to_owned()))
            } else if addrs.is_empty() {
                Err(LookupError::UnknownHost)
            } else {
                Ok(addrs)
            }
        })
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
            let stream = FaultyStream {
                inner: Some(inner),
                resets: outbound.resets(),
                outbound,
                inbound,
                wakers,
                send_queue: DelayQueue::default(),
                recv_queue: DelayQueue::default(),
                faults: self.faults.clone(),
            };
            Ok(Box::new(stream) as Connection)
        })
    }

    fn resolve<'a>(
        &'a self,
        name: &'a Addr,
        freshness: Freshness,
    ) -> BoxFuture<'a, io::Result<Vec<Addr>>> {
        let mut state = self.faults.state.lock();
        let cache = state.name_caches.entry(self.label.clone());
        let cache = Arc::clone(cache.or_insert_with(|| Arc::new(NameCache::new())));
        Box::pin(
            async move { Ok(cache.resolve(name, freshness, || self.start_lookup(name)).await?) },
        )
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
    chunks: VecDeque<Chunk>,
    queued_bytes: usize,
    is_eof: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

struct Chunk {
    /// The time at which the bytes arrive.
    arrival: Instant,
    bytes: Bytes,
}

impl DelayQueue {
    fn push(&mut self, arrival: Instant, bytes: Bytes) {
        self.queued_bytes += bytes.len();
        self.chunks.push_back(Chunk { arrival, bytes });
    }

    /// Returns the first chunk once it is due. Registers no waker if the queue is empty.
    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<&mut Bytes> {
        let Some(Chunk { arrival, bytes }) = self.chunks.front_mut() else { return Poll::Pending };
        if *arrival > Instant::now() {
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(*arrival)));
            if timer.deadline() != *arrival {
                timer.as_mut().reset(*arrival);
            }
            ready!(timer.as_mut().poll(cx));
        }
        Poll::Ready(bytes)
    }

    /// Removes `count` bytes from the first chunk.
    fn consume(&mut self, count: usize) {
        self.queued_bytes -= count;
        if let Some(chunk) = self.chunks.front_mut() {
            chunk.bytes.advance(count);
            if chunk.bytes.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}

impl FaultyStream {
    /// Returns the wrapped stream, or an error if the connection has been reset.
    fn inner(&mut self) -> io::Result<Pin<&mut Connection>> {
        self.check_not_reset()?;
        self.inner.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn check_not_reset(&self) -> io::Result<()> {
        if self.outbound.resets() != self.resets {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }

    /// Writes the delayed bytes that are due. Becomes ready when the send queue is empty.
    fn poll_deliver(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_not_reset()?;
        while !self.send_queue.chunks.is_empty() {
            if self.outbound.is_cut() {
                return Poll::Pending;
            }
            let Some(inner) = self.inner.as_mut() else { break };
            let bytes = ready!(self.send_queue.poll_arrival(cx));
            if self.outbound.drops(bytes) {
                return Poll::Pending;
            }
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
            let mut storage = [MaybeUninit::uninit(); READ_SIZE];
            let mut read_buf = ReadBuf::uninit(&mut storage);
            match self.inner()?.poll_read(cx, &mut read_buf) {
                Poll::Ready(result) => result?,
                Poll::Pending => break,
            }
            let bytes = Bytes::copy_from_slice(read_buf.filled());
            if bytes.is_empty() {
                self.recv_queue.is_eof = true;
            } else {
                self.recv_queue.push(self.inbound.transmit(bytes.len()), bytes);
            }
        }
        Ok(())
    }
}

impl ByteStream for FaultyStream {
    fn role(&self) -> Role {
        self.inner.as_ref().map_or(Role::Client, |inner| inner.role())
    }
}

impl AsyncRead for FaultyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.wakers.reader.register(cx.waker());
        if let Poll::Ready(Err(error)) = self.poll_deliver(cx) {
            return Poll::Ready(Err(error));
        }

        if self.inbound.is_cut() {
            return Poll::Pending;
        }

        // Without a delay, bytes bypass the queue, unless they would overtake queued bytes.
        if self.recv_queue.chunks.is_empty() && self.inbound.is_instant() && !self.recv_queue.is_eof
        {
            return self.inner()?.poll_read(cx, buf);
        }

        self.fill_recv_queue(cx)?;
        if self.recv_queue.chunks.is_empty() && self.recv_queue.is_eof {
            return Poll::Ready(Ok(()));
        }

        let this = &mut *self;
        let arrived = ready!(this.recv_queue.poll_arrival(cx));
        if this.inbound.drops(arrived) {
            return Poll::Pending;
        }
        let count = arrived.len().min(buf.remaining());
        buf.put_slice(&arrived[..count]);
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
        self.check_not_reset()?;
        if self.outbound.is_cut() {
            return Poll::Pending;
        }

        if self.send_queue.chunks.is_empty() && self.outbound.is_instant() {
            return self.inner()?.poll_write(cx, bytes);
        }

        if self.send_queue.queued_bytes >= MAX_BYTES_IN_TRANSIT {
            ready!(self.poll_deliver(cx))?;
        }
        let arrival = self.outbound.transmit(bytes.len());
        self.send_queue.push(arrival, Bytes::copy_from_slice(bytes));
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
        if let Some(inner) = self.inner.take()
            && self.outbound.is_cut()
        {
            self.faults.defer_close(Arc::clone(&self.outbound), inner);
        }
    }
}
