//! The Redis server: moves the bytes of each connection to and from its [`Session`].
//!
//! ```text
//! request ─▶ session ─▶ table ─▶ command ─▶ executor ─┬▶ direct ──────────────────┬▶ reply
//!                                                     └▶ transaction ─▶ keyspace ─┘
//! ```

mod client;
mod command;
mod database;
mod direct;
mod executor;
mod glob;
mod introspection;
mod keyspace;
mod listing;
mod reply;
mod request;
mod script;
mod session;
mod table;
mod transaction;

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use net::Connection;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep_until, timeout},
};

use crate::shared::{Endpoints, Shared};
use client::{Client, Context};
use reply::{Reply, Resp};
use request::{Decoder, Request};
use session::Session;

/// The most pipelined commands that run as one transaction.
const MAX_BATCH: usize = 64;
/// No command of a connection is read or run while so many bytes of its replies are unsent.
const MAX_UNSENT_BYTES: usize = 1 << 20;
/// The room that a read has at least, in bytes.
const READ_BYTES: usize = 8 << 10;
/// A buffer that has grown beyond this many bytes is freed once it is empty.
const MAX_KEPT_BYTES: usize = 64 << 10;
/// The time that a client has to log in, and a closing one to take its replies.
const PATIENCE: Duration = Duration::from_secs(10);

/// The Redis server of a gateway.
pub(crate) struct Server {
    context: Arc<Context>,
    next_id: AtomicU64,
}

impl Server {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let (clients, scripts, cursors) = Default::default();
        let context =
            Context { shared, clients, scripts, cursors, started_at: Instant::now().into() };
        Self { context: Arc::new(context), next_id: AtomicU64::new(1) }
    }

    /// Serves one connection until it ends.
    pub(crate) async fn serve(self: Arc<Self>, stream: Connection, endpoints: Endpoints) {
        let client = Client::new(self.next_id.fetch_add(1, Ordering::Relaxed), endpoints);
        let session = Session::new(Arc::clone(&self.context), client);
        // An error means that the client is gone.
        let _ = converse(session, stream, &self.context.shared).await;
    }
}

async fn converse(mut session: Session, stream: Connection, shared: &Shared) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (mut input, mut output) = (Input::default(), BytesMut::new());
    let (mut is_flushed, mut login_deadline) = (true, None);
    let mut shutdown = std::pin::pin!(shared.shutdown.cancelled());
    while !session.is_closing && !shared.shutdown.is_cancelled() {
        let (is_logged_in, has_room) = (session.user().is_some(), output.len() < MAX_UNSENT_BYTES);
        input.decode(is_logged_in);
        if has_room && !input.pending.is_empty() {
            Box::pin(session.step(&mut input.pending, &mut output)).await;
            is_flushed = false;
            tokio::task::coop::consume_budget().await;
            continue;
        }
        if let Some(error) = input.error.take_if(|_| input.pending.is_empty()) {
            error.encode(Resp::V2, &mut output);
            break;
        }
        login_deadline =
            (!is_logged_in).then(|| login_deadline.unwrap_or(Instant::now() + PATIENCE));
        shrink(&mut input.bytes);
        shrink(&mut output);
        input.bytes.reserve(READ_BYTES);
        let write = async {
            writer.write_all_buf(&mut output).await?;
            writer.flush().await
        };
        tokio::select! {
            biased;
            result = write, if !is_flushed => is_flushed = result.map(|()| true)?,
            // Many clients send a whole pipeline before they read, so reading must go on meanwhile.
            count = reader.read_buf(&mut input.bytes), if has_room => session.is_closing = count? == 0,
            () = &mut shutdown => break,
            () = async { sleep_until(login_deadline.unwrap_or_else(Instant::now)).await }, if !is_logged_in => break,
        }
    }
    let close = async {
        writer.write_all_buf(&mut output).await?;
        writer.shutdown().await
    };
    timeout(PATIENCE, close).await?
}

/// What a client has sent, and the session has not executed.
#[derive(Default)]
struct Input {
    bytes: BytesMut,
    decoder: Decoder,
    pending: VecDeque<Request>,
    /// A violation of the protocol after the pending requests.
    error: Option<Reply>,
}

impl Input {
    fn decode(&mut self, is_logged_in: bool) {
        // A login changes the limits for the requests after it.
        let max_pending = if is_logged_in { MAX_BATCH } else { 1 };
        while self.pending.len() < max_pending && self.error.is_none() {
            match self.decoder.decode(&mut self.bytes, is_logged_in) {
                Ok(Some(request)) => self.pending.push_back(request),
                Ok(None) => break,
                Err(error) => self.error = Some(error),
            }
        }
    }
}

/// Frees an empty buffer that was once large. `capacity` would not count what has been consumed.
fn shrink(buffer: &mut BytesMut) {
    if buffer.is_empty() && buffer.try_reclaim(MAX_KEPT_BYTES) {
        *buffer = BytesMut::new();
    }
}
