//! One connection: moves its bytes to and from its [`Session`].
//!
//! Many clients send a whole pipeline before they read. So while replies cannot be sent, reading goes
//! on, until the budget ends the connection. The gateway then holds requests or their replies,
//! whichever are smaller: a request runs once the unsent replies take less than the waiting requests.

use std::{collections::VecDeque, io, pin::pin, sync::Arc, time::Duration};

use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    reply::{Reply, Resp, err},
    request::{Decoder, Request},
    session::{MAX_BATCH, Place, Session},
};
use crate::{
    budget::Account,
    cut_off::CUT_OFF_AFTER,
    shared::{Shared, linger},
    users::MAX_ANONYMOUS_REQUESTS,
};

/// The size of the decoded requests at which decoding pauses, in bytes.
const MAX_PENDING_BYTES: usize = 512 << 10;
/// The unsent bytes below which a request runs in any case.
const MIN_UNSENT_BYTES: usize = 64 << 10;
/// The size of a [`Buffer`]'s chunks, in bytes.
const CHUNK_BYTES: usize = 16 << 10;
/// The bytes that are read at a time from a client that has not logged in.
const ANONYMOUS_READ_BYTES: usize = 512;
/// The most chunks that are read to find out whether a client has closed its connection.
const MAX_CHUNKS_AHEAD: usize = 64;
/// The time that a client has to log in, and to take its replies when the gateway closes.
const PATIENCE: Duration = Duration::from_secs(10);

/// Serves a connection until it ends.
pub(super) async fn serve(
    session: Session,
    mut stream: net::Connection,
    account: &Arc<Account>,
    shared: &Shared,
) {
    let mut connection = Connection {
        session,
        input: Input::default(),
        output: Buffer::default(),
        is_flushed: true,
        has_rest: false,
        anonymous: None,
        cut_off: shared.cut_off.token(),
    };
    if connection.cut_off.is_cancelled() {
        connection.close_with(&reaches_no_group());
    }

    // An error means that the client is gone.
    let _ = account.until_evicted(connection.run(&mut stream, account, &shared.shutdown)).await;

    // An evicted client is told why, but only if it has all its replies. Otherwise the client would
    // take the error for the reply to a command that has run.
    if let Some(cause) = account.eviction_cause()
        && connection.is_flushed
    {
        let _ = stream.write_all(format!("-ERR {cause}\r\n").as_bytes()).now_or_never();
    }
}

struct Connection {
    session: Session,
    input: Input,
    output: Buffer,
    /// Whether the reply to each command that has begun is sent.
    is_flushed: bool,
    /// Whether the next request had arrived before the previous one was answered.
    has_rest: bool,
    /// `None` while the client is logged in.
    anonymous: Option<Anonymous>,
    /// Tells the connection that the gateway reaches no group.
    cut_off: CancellationToken,
}

/// The limits of a client that has not logged in.
struct Anonymous {
    /// The time by which the client must log in.
    deadline: Instant,
    /// The commands that the client has run so far.
    commands: u32,
}

impl Connection {
    /// Decodes requests, runs them, and sends their replies, until either side ends the connection.
    async fn run(
        &mut self,
        stream: &mut net::Connection,
        account: &Arc<Account>,
        shutdown: &CancellationToken,
    ) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(&mut *stream);
        let mut stopped = pin!(shutdown.cancelled());
        let mut cut_off = pin!(self.cut_off.clone().cancelled_owned());
        let mut charge = account.charge(0);
        // The bytes that the previous round has read, or has made as replies.
        let mut handled_bytes = 0;
        while !(self.session.is_closing && self.is_flushed) {
            let login_deadline = self.check_login(account);
            let is_logged_in = login_deadline.is_none();

            // Each piece of work is counted, so that a busy connection takes turns with the others.
            charge.set(self.memory());
            account.pace(handled_bytes).await;
            if !self.session.is_closing {
                // Input from earlier reads may have waited until now.
                let backlog = self.input.decode(is_logged_in).saturating_sub(handled_bytes);
                charge.set(self.memory());
                account.pace(backlog).await;
            }
            handled_bytes = 0;

            if self.session.pipeline().renew() && !self.is_flushed {
                // If the socket takes nothing, the client has earlier replies to read.
                self.is_flushed =
                    self.output.write(&mut writer).now_or_never().unwrap_or(Ok(false))?;
                continue;
            }
            if let Some(reply_bytes) = self.step().await {
                if self.session.pipeline().may_be_repeated()
                    && self.input.has_closed(&mut reader)?
                {
                    self.session.pipeline().note_repeated();
                }
                handled_bytes = reply_bytes;
                continue;
            }

            // What has arrived during a long wait belongs to the same pipeline.
            let is_overdue = self.session.pipeline().is_overdue();
            if is_overdue
                && !self.is_flushed
                && self.input.pending.is_empty()
                && !self.session.is_closing
            {
                handled_bytes = self.input.read_arrived(&mut reader)?;
                if handled_bytes > 0 {
                    continue;
                }
            }
            if self.is_flushed && !self.input.has_undecoded() {
                self.session.pipeline().end();
            }

            // No request can run, so the connection writes or reads. A client that has not logged
            // in must take its replies before it sends more, so it cannot make the gateway hold
            // much.
            let may_read = !self.input.has_ended && (is_logged_in || self.is_flushed);
            // A shutdown waits for the rest of a pipeline, or its library would repeat all of it.
            let may_read = may_read && (self.input.has_more || !shutdown.is_cancelled());
            let max_bytes = if is_logged_in { CHUNK_BYTES } else { ANONYMOUS_READ_BYTES };
            let login_timeout = async {
                // This last branch is polled only if the connection has to wait for its client.
                if self.is_flushed && !self.input.has_more {
                    account.begin_turn();
                }
                match login_deadline {
                    Some(deadline) => sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                result = self.output.write(&mut writer), if !self.is_flushed => {
                    self.is_flushed = result?;
                }
                count = self.input.bytes.read(&mut reader, max_bytes), if may_read => {
                    let count = count?;
                    self.input.has_ended = count == 0;
                    self.input.has_more = count == max_bytes;
                    handled_bytes = count;
                }
                () = &mut stopped => break,
                // The next step closes the connection.
                () = &mut cut_off, if !self.cut_off.is_cancelled() => {}
                () = login_timeout => {
                    self.close_with(&no_login_in_time());
                    break;
                }
            }
        }

        let close = async {
            while !self.output.write(&mut writer).await? {}
            writer.shutdown().await
        };
        timeout(PATIENCE, close).await??;
        linger(reader, account, shutdown).await;
        Ok(())
    }

    fn memory(&self) -> usize {
        self.input.memory() + self.output.memory() + self.session.memory()
    }

    /// Tells the budget who is logged in. Returns the deadline for a login if nobody is.
    fn check_login(&mut self, account: &Account) -> Option<Instant> {
        let user = self.session.user_name();
        if user.is_some() {
            self.anonymous = None;
        } else if self.anonymous.is_none() {
            self.anonymous = Some(Anonymous { deadline: Instant::now() + PATIENCE, commands: 0 });
        }

        if !self.session.is_closing && account.set_user(user).is_err() {
            // During its handshake, redis-py ignores an error with any other text.
            self.close_with(&err("max number of clients reached"));
        }

        let Anonymous { deadline, commands } = *self.anonymous.as_ref()?;
        if commands >= MAX_ANONYMOUS_REQUESTS {
            self.close_with(&no_login_in_time());
        }
        Some(deadline)
    }

    /// Runs the next requests. Returns the size of their replies, or `None` if none can run now.
    async fn step(&mut self) -> Option<usize> {
        let max_unsent = self.input.bytes.memory().max(MIN_UNSENT_BYTES);
        if self.session.is_closing || self.output.memory() >= max_unsent {
            return None;
        }

        let mut replies = BytesMut::new();
        if self.must_send_client_away() {
            // No error follows the last reply. The client would take it for the next command's reply,
            // and so would not send that command to another node.
            self.session.is_closing = true;
        } else if !self.input.pending.is_empty() {
            let may_be_first = self.is_flushed && !self.has_rest;
            let place = Place { may_be_first, has_more: self.input.has_undecoded() };
            self.is_flushed = false;
            if let Some(anonymous) = &mut self.anonymous {
                anonymous.commands += 1;
            }
            Box::pin(self.session.step(&mut self.input.pending, place, &mut replies)).await;
            self.output.push(&replies);
            self.has_rest = !self.input.pending.is_empty();
        } else if let Some(error) = self.input.error.clone() {
            self.close_with(&error);
        } else if self.input.has_ended {
            self.session.is_closing = true;
        } else {
            return None;
        }
        Some(replies.len())
    }

    /// Returns whether the gateway is cut off, and the connection should begin no further command.
    ///
    /// A `MULTI` block goes on as far as it has arrived. A library that sent only the unanswered rest of
    /// the block again would run that rest outside a transaction.
    fn must_send_client_away(&self) -> bool {
        let is_inside_block = self.session.is_in_multi() && !self.input.pending.is_empty();
        self.cut_off.is_cancelled() && !is_inside_block
    }

    /// Makes `error` the last reply.
    fn close_with(&mut self, error: &Reply) {
        if self.session.is_closing {
            return;
        }
        self.session.is_closing = true;

        let mut bytes = BytesMut::new();
        error.encode(Resp::V2, &mut bytes);
        self.output.push(&bytes);
        self.is_flushed = false;
    }
}

fn no_login_in_time() -> Reply {
    Reply::Error(format!(
        "NOAUTH Authentication required within {PATIENCE:?} and {MAX_ANONYMOUS_REQUESTS} commands."
    ))
}

fn reaches_no_group() -> Reply {
    Reply::Error(format!(
        "TRYAGAIN not applied: this node has reached no group for {CUT_OFF_AFTER:?}: use another \
         node, or see `synod status`"
    ))
}

/// What a client has sent, and the session has not executed.
#[derive(Default)]
struct Input {
    bytes: Buffer,
    decoder: Decoder,
    pending: VecDeque<Request>,
    /// A violation of the protocol after the pending requests.
    error: Option<Reply>,
    /// Whether the client has closed its sending side.
    has_ended: bool,
    /// Whether the latest read has filled its buffer.
    has_more: bool,
}

impl Input {
    /// Decodes the next requests, and returns the number of bytes that it has consumed.
    fn decode(&mut self, is_logged_in: bool) -> usize {
        // A login changes the limits for the requests after it.
        let max_pending = if is_logged_in { MAX_BATCH } else { 1 };
        let mut size = self.pending.iter().map(Request::size).sum::<usize>();
        let mut consumed = 0;
        while self.pending.len() < max_pending && size < MAX_PENDING_BYTES && self.error.is_none() {
            let Some(chunk) = self.bytes.0.front_mut() else { break };
            let length_before = chunk.len();
            match self.decoder.decode(chunk, is_logged_in) {
                Ok(Some(request)) => {
                    size += request.size();
                    self.pending.push_back(request);
                }
                Ok(None) => {}
                Err(error) => self.error = Some(error),
            }
            consumed += length_before - chunk.len();
            self.bytes.0.pop_front_if(|chunk| chunk.is_empty());
        }
        consumed
    }

    /// Returns whether the client has begun to send further requests than the pending ones.
    fn has_undecoded(&self) -> bool {
        self.has_more
            || self.bytes.0.iter().any(|chunk| !chunk.is_empty())
            || self.decoder.is_inside_request()
    }

    /// Reads a chunk without waiting, and returns its size.
    fn read_arrived(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<usize> {
        let count = self.bytes.read(reader, CHUNK_BYTES).now_or_never().transpose()?;
        self.has_ended |= count == Some(0);
        self.has_more = count == Some(CHUNK_BYTES);
        Ok(count.unwrap_or(0))
    }

    /// Reads what has arrived, and returns whether the client has closed the connection after that.
    fn has_closed(&mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<bool> {
        for _ in 0..MAX_CHUNKS_AHEAD {
            if self.read_arrived(reader)? == 0 {
                break;
            }
        }
        Ok(self.has_ended)
    }

    fn memory(&self) -> usize {
        let pending: usize = self.pending.iter().map(Request::memory).sum();
        self.bytes.memory() + self.decoder.memory() + pending
    }
}

/// A queue of bytes in chunks. One allocation would be copied as it grows, and freed only when empty.
#[derive(Default)]
struct Buffer(VecDeque<BytesMut>);

impl Buffer {
    fn memory(&self) -> usize {
        self.0.len() * CHUNK_BYTES
    }

    /// Returns a last chunk with room. If it is the only one, it may have just `wanted` bytes.
    fn room(&mut self, wanted: usize) -> impl BufMut {
        if self.0.back().is_none_or(|chunk| chunk.len() == chunk.capacity()) {
            let size = if self.0.is_empty() { wanted.min(CHUNK_BYTES) } else { CHUNK_BYTES };
            self.0.push_back(BytesMut::with_capacity(size));
        }
        let chunk = self.0.back_mut().expect("there is a chunk");
        let room = chunk.capacity() - chunk.len();
        chunk.limit(room)
    }

    fn push(&mut self, mut bytes: &[u8]) {
        /// The size of the first chunk, in bytes, so that short replies share one write.
        const MIN_BYTES: usize = 2 << 10;
        while !bytes.is_empty() {
            let mut room = self.room(bytes.len().max(MIN_BYTES));
            let (part, rest) = bytes.split_at(bytes.len().min(room.remaining_mut()));
            room.put_slice(part);
            bytes = rest;
        }
    }

    async fn read(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        max_bytes: usize,
    ) -> io::Result<usize> {
        reader.read_buf(&mut self.room(max_bytes)).await
    }

    /// Sends the first chunk, and returns whether that was all. Dropping the future loses nothing.
    async fn write(&mut self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
        if let Some(chunk) = self.0.front_mut() {
            writer.write_all_buf(chunk).await?;
            self.0.pop_front();
        }
        if self.0.is_empty() {
            writer.flush().await?;
        }
        Ok(self.0.is_empty())
    }
}
