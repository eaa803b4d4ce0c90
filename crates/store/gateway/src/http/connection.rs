//! One HTTP/1 connection, with its limits of size and time.
//!
//! hyper serves one request at a time, and begins the next only when the reply is sent. A client
//! that reads nothing therefore costs one reply, until [`IDLE_TIMEOUT`].

use std::{
    io,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderValue, header},
    response::Response,
};
use futures_util::FutureExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use net::Connection;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, ReadBuf},
    sync::Notify,
    time::{Instant, sleep_until},
};
use tokio_util::{
    io::{InspectReader, InspectWriter},
    sync::CancellationToken,
};

use crate::{
    budget::Account,
    shared::{discard, linger},
};

/// The maximum size of a request's first line and headers.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// The size of hyper's read buffer, and the unsent bytes at which a watch waits.
const MAX_BUFFER_BYTES: usize = MAX_HEADER_BYTES;
/// The time from a request's first byte, or from connecting, to the end of the headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may neither send a request nor read. It exceeds the 60 s for which load
/// balancers keep a connection, so that they do not send into one that is being closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Marks a reply that goes on until its client leaves. It is the last one of its connection.
#[derive(Clone, Copy)]
pub(super) struct Endless;

/// Answers each request on `stream` with `respond`. After `shutdown`, finishes the running one.
pub(super) async fn serve<F: Future<Output = Response>>(
    mut stream: Connection,
    account: &Account,
    shutdown: &CancellationToken,
    respond: impl Fn(Request) -> F,
) {
    let timer = &Timer::new();
    let endless_reply = &Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        timer.restart(Phase::Responding);
        respond(request.map(Body::new)).map(|mut response| {
            timer.restart(Phase::Idle);
            if response.extensions().get::<Endless>().is_some() {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
                endless_reply.notify_one();
            }
            Ok::<_, !>(response)
        })
    });

    // The connection borrows the stream, so it ends with this block, before the stream lingers.
    {
        let (reader, writer) = tokio::io::split(&mut stream);
        let reader = Mutex::new(reader);
        let timed = tokio::io::join(
            InspectReader::new(SharedReader(&reader), |_: &[u8]| timer.on_read()),
            InspectWriter::new(writer, |_: &[u8]| timer.on_write()),
        );
        let connection = http1::Builder::new()
            .max_header_size(MAX_HEADER_BYTES)
            // A client may close its sending side, and still wait for the reply.
            .half_close(true)
            .max_buf_size(MAX_BUFFER_BYTES)
            // Otherwise a reply may be copied into a buffer that never shrinks.
            .writev(true)
            .serve_connection(TokioIo::new(timed), service);

        // hyper reads nothing during a reply, so it would notice that a watcher has left only when a
        // later write fails. Until then the watch would keep its place.
        let watcher_has_left = async {
            endless_reply.notified().await;
            discard(SharedReader(&reader), account).await;
        };

        let mut connection = pin!(connection);
        tokio::select! {
            _ = &mut connection => {}
            () = watcher_has_left => return,
            () = timer.expired() => return,
            () = shutdown.cancelled() => {
                connection.as_mut().graceful_shutdown();
                let _ = connection.await;
            }
        }
    }
    linger(stream, account, shutdown).await;
}

/// A reader that two futures of one task share.
struct SharedReader<'a, R>(&'a Mutex<R>);

impl<R: AsyncRead + Unpin> AsyncRead for SharedReader<'_, R> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_read(cx, buf)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The headers of a request are arriving.
    Headers,
    /// A route reads the body and runs the request, within deadlines of its own.
    Responding,
    /// The reply is being sent, or has been.
    Idle,
}

/// A connection's phase, and the time of its latest progress. hyper's own timer has one duration
/// for headers and idleness, and none for a client that does not read.
struct Timer(Mutex<Progress>);

#[derive(Clone, Copy)]
struct Progress {
    phase: Phase,
    since: Instant,
}

impl Timer {
    fn new() -> Self {
        Self(Mutex::new(Progress { phase: Phase::Headers, since: Instant::now() }))
    }

    fn restart(&self, phase: Phase) {
        *self.0.lock() = Progress { phase, since: Instant::now() };
    }

    /// Notes that bytes have arrived. Only the first bytes of a request restart the timer, so a
    /// client cannot keep the connection by sending its headers slowly.
    fn on_read(&self) {
        let phase = self.0.lock().phase;
        if phase == Phase::Idle {
            self.restart(Phase::Headers);
        }
    }

    /// Notes that the client has taken a part of a reply.
    fn on_write(&self) {
        let phase = self.0.lock().phase;
        if phase != Phase::Responding {
            self.restart(Phase::Idle);
        }
    }

    /// Returns once the connection has made no progress for as long as its phase allows.
    async fn expired(&self) {
        loop {
            let Progress { phase, since } = *self.0.lock();
            let now = Instant::now();
            let limit = if phase == Phase::Headers { HEADER_TIMEOUT } else { IDLE_TIMEOUT };
            if since + limit <= now {
                return;
            }
            // No deadline that is set meanwhile can be earlier than this.
            sleep_until((since + limit).min(now + HEADER_TIMEOUT)).await;
        }
    }
}
