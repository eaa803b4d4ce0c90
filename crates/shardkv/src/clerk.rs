//! The client's retry logic, without I/O.
//!
//! The [`Clerk`] gives a write one id, and sends the write under that id until it has a response,
//! whatever replica or group it must turn to. The clerk takes another id only if no attempt can have
//! been applied. Suppose that an append times out, and its retry gets `ClientExpired`. Under a new id
//! the append could be applied twice, so the clerk reports that the outcome is unknown.
//!
//! `routing.rs` chooses where each attempt goes. Safety does not depend on that choice. `request.rs`
//! says what the clerk needs to know of a request, and `open_requests.rs` tracks the ids of the
//! unfinished requests.

pub(crate) mod open_requests;
pub(crate) mod request;
mod routing;

use std::time::Duration;

use bytes::Bytes;
use paxosrsm::{ClientId, Codec, RequestError, clerk::AttemptResult};
use protocol::NodeId;
use shardmaster::{ConfigNum, Gid};

use crate::{
    command::{CloseRequest, Command},
    session::RequestId,
};
use open_requests::{OpenRequest, OpenRequests};
use request::{ReplyKind, Request};
use routing::{Next, Router, Search};

/// How long a request waits for a newer map before it tries the cached one again. The cached map
/// may be right, so a slow shardmaster must not hold the request up. The fetch goes on meanwhile.
pub const MAX_MAP_WAIT: Duration = Duration::from_millis(100);

/// The next thing that the caller must do for a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Step<Reply> {
    /// Send this attempt and pass its result to [`Clerk::on_result`].
    Send(Attempt),
    /// Fetch a newer map from the shardmaster, then call [`Clerk::step`]. If a map is cached, wait for
    /// the new one no longer than [`MAX_MAP_WAIT`].
    FetchMap {
        /// The configuration of the cached map, or 0 if there is none.
        newer_than: ConfigNum,
        /// The time to wait before the fetch.
        delay: Duration,
    },
    /// Get a new client id from the shardmaster, then call [`Clerk::step`]. Carries the old id, if
    /// there is one.
    Register(Option<ClientId>),
    /// The request completed with this reply.
    Done(Reply),
    /// The shards that the request lists are in several groups. An earlier attempt may have been
    /// applied, so repeat the request in parts, under the same id.
    Split,
    /// The request may have been applied, and its outcome can no longer be learned.
    OutcomeUnknown,
    /// The request was not applied and will not be retried.
    Refused(RefusalReason),
}

/// One attempt to send a request to one replica.
#[derive(Clone, Debug, PartialEq)]
pub struct Attempt {
    /// The target group.
    pub gid: Gid,
    /// The target replica.
    pub to: NodeId,
    /// How long to wait before sending.
    pub delay: Duration,
    /// The encoded command or query.
    pub bytes: Bytes,
    /// Whether `bytes` is a command rather than a query.
    pub is_command: bool,
    /// The number of the group's membership in the cached map.
    pub membership: u64,
}

/// The reason why a request was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalReason {
    /// A key, a value or the whole request exceeds a limit.
    TooLarge,
    /// The given node of the group is out of space.
    NoSpace(NodeId),
    /// The request was invalid, or the reply could not be decoded.
    Malformed,
}

/// The retry state of one request.
#[derive(Debug)]
pub struct PendingRequest<R> {
    pub(crate) request: R,
    /// The request's id, if the clerk has assigned it.
    open: Option<OpenRequest>,
    may_have_applied: bool,
    /// The request's id while the client's session in the shard is full. The next attempt is then a
    /// [`Command::Close`], which lets the shard discard the responses to finished requests.
    needs_room: Option<RequestId>,
    search: Search,
}

impl<R> PendingRequest<R> {
    /// Returns whether an earlier attempt may have been applied.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }
}

/// The routing and session state shared by all concurrent requests of one client.
#[derive(Debug)]
pub struct Clerk {
    open: OpenRequests,
    router: Router,
}

impl Clerk {
    /// Creates a clerk without a map or client id. `seed` drives the choice of replicas and the
    /// backoff jitter.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { open: OpenRequests::default(), router: Router::new(seed) }
    }

    /// Starts a request, and returns its first step.
    pub fn submit<R: Request>(&mut self, request: R) -> (PendingRequest<R>, Step<R::Reply>) {
        let search = Search::new(request.route());
        let mut pending = PendingRequest {
            request,
            open: None,
            may_have_applied: false,
            needs_room: None,
            search,
        };
        let step = self.step(&mut pending);
        (pending, step)
    }

    /// Returns the next step for a request, using the current map and client id.
    pub fn step<R: Request>(&mut self, pending: &mut PendingRequest<R>) -> Step<R::Reply> {
        let next = self.router.attempt(&mut pending.search, Duration::ZERO);
        self.follow(pending, next)
    }

    /// Handles the result of the last attempt and returns the next step.
    pub fn on_result<R: Request>(
        &mut self,
        pending: &mut PendingRequest<R>,
        result: AttemptResult,
    ) -> Step<R::Reply> {
        use AttemptResult::{Done, Error, Members, NoReply, Unreachable};

        let is_unapplied_command = pending.request.is_command() && !pending.may_have_applied;
        // Without an answer, the group may have applied the command. That does not hold while the
        // session is full, because the attempt was then a `Close` and not the request itself.
        if matches!(result, NoReply | Error(RequestError::OutcomeUnknown))
            && pending.request.is_command()
            && pending.needs_room.is_none()
        {
            pending.may_have_applied = true;
            pending.request.on_unknown_outcome();
        }

        let router = &mut self.router;
        let search = &mut pending.search;
        let next = match result {
            Done { bytes, leader_hint: leader } => {
                router.on_reply(search, leader);
                return self.on_reply(pending, &bytes);
            }
            NoReply | Unreachable => router.on_unreachable(search),
            Members(members) => router.on_members(search, &members),
            // After a command's first unknown outcome, stay with this replica. It has usually seen the
            // leader change, and the next replica may be the old leader that has failed.
            Error(RequestError::OutcomeUnknown) if is_unapplied_command => router.retry(search),
            Error(RequestError::OutcomeUnknown) => router.try_other_replica(search, None),
            Error(RequestError::NotLeader(leader)) => router.try_other_replica(search, leader),
            Error(RequestError::Busy) => {
                pending.request.on_busy();
                router.retry(search)
            }
            Error(RequestError::TooLarge) => return self.refuse(pending, RefusalReason::TooLarge),
            Error(RequestError::NoSpace(node)) => {
                self.open.note_refusal();
                return self.refuse(pending, RefusalReason::NoSpace(node));
            }
            Error(RequestError::Malformed | RequestError::Refused(_)) => {
                return self.refuse(pending, RefusalReason::Malformed);
            }
        };
        self.follow(pending, next)
    }

    /// Handles a group's reply to the last attempt.
    fn on_reply<R: Request>(
        &mut self,
        pending: &mut PendingRequest<R>,
        bytes: &Bytes,
    ) -> Step<R::Reply> {
        // This reply answers a `Close` that was to make room, so the request itself comes next.
        if pending.needs_room.take().is_some() {
            return self.step(pending);
        }
        let Some((kind, reply)) = pending.request.on_reply(bytes) else {
            return self.refuse(pending, RefusalReason::Malformed);
        };

        let next = match (kind, pending.request.assigned_id()) {
            (ReplyKind::WrongGroup(hints), _) => {
                self.router.on_wrong_group(&mut pending.search, hints)
            }
            // No attempt was applied, so the request can restart under a new client id. In all
            // other cases it keeps its id, even if the client has a new one.
            (ReplyKind::ClientExpired, Some(id)) if !pending.may_have_applied => {
                let expired = std::mem::replace(id, RequestId::NONE).client;
                return self.finish(pending, Step::Register(Some(expired)));
            }
            (ReplyKind::SessionFull(id), _) if self.open.contains(id) => {
                pending.needs_room = Some(id);
                self.router.retry(&mut pending.search)
            }
            (ReplyKind::Retry, _) => self.router.retry(&mut pending.search),
            (ReplyKind::ClientExpired, _) if pending.may_have_applied => {
                return self.finish(pending, Step::OutcomeUnknown);
            }
            (ReplyKind::Closed, Some(_)) => return self.finish(pending, Step::OutcomeUnknown),
            (ReplyKind::Refused, _) => return self.refuse(pending, RefusalReason::Malformed),
            // Besides `Done`, these are refusals of an id that the clerk has not assigned. The caller
            // that chose the id gets the reply, and handles the refusal.
            (
                ReplyKind::Done
                | ReplyKind::ClientExpired
                | ReplyKind::SessionFull(_)
                | ReplyKind::Closed,
                _,
            ) => return self.finish(pending, Step::Done(reply)),
        };
        self.follow(pending, next)
    }

    /// Turns the router's choice into a step. A request gets its id before its first attempt.
    fn follow<R: Request>(
        &mut self,
        pending: &mut PendingRequest<R>,
        next: Next,
    ) -> Step<R::Reply> {
        let (delay, membership) = match next {
            Next::Send { delay, membership } => (delay, membership),
            Next::FetchMap { newer_than, delay } => return Step::FetchMap { newer_than, delay },
            Next::Split if pending.request.can_split() => return Step::Split,
            Next::Split => return self.finish(pending, Step::OutcomeUnknown),
        };

        if let Some(id) = pending.request.assigned_id()
            && *id == RequestId::NONE
        {
            let Some(opened) = self.open_request() else { return Step::Register(None) };
            *id = opened.id();
            pending.open = Some(opened);
        }

        let Some(bytes) = self.next_attempt(pending) else {
            return self.refuse(pending, RefusalReason::TooLarge);
        };
        Step::Send(Attempt {
            gid: pending.search.gid,
            to: pending.search.to,
            delay,
            bytes,
            is_command: pending.request.is_command(),
            membership,
        })
    }

    /// Encodes the request, or else the command that makes room for it in a full session.
    fn next_attempt(&self, pending: &mut PendingRequest<impl Request>) -> Option<Bytes> {
        if pending.needs_room.is_some_and(|id| !self.open.contains(id)) {
            pending.needs_room = None;
        }
        let Some(RequestId { client, .. }) = pending.needs_room else {
            return pending.request.next_attempt(&self.open);
        };

        let closed = self.open.closed(client);
        let shards = self.router.shards_of(&pending.search);
        Some(Command::Close(CloseRequest { client, closed, shards }).to_bytes())
    }

    /// Ends a request whose last attempt was refused. An earlier attempt may still have been
    /// applied.
    fn refuse<T>(
        &mut self,
        pending: &mut PendingRequest<impl Request>,
        reason: RefusalReason,
    ) -> Step<T> {
        self.abandon(pending);
        if pending.may_have_applied { Step::OutcomeUnknown } else { Step::Refused(reason) }
    }

    fn finish<T>(&mut self, pending: &mut PendingRequest<impl Request>, step: Step<T>) -> Step<T> {
        self.abandon(pending);
        step
    }

    /// Stops retrying a request, and closes its id if the clerk assigned it.
    pub fn abandon(&mut self, pending: &mut PendingRequest<impl Request>) {
        if let Some(mut open) = pending.open.take() {
            open.set_shards(self.router.shards_of(&pending.search));
            self.close_request(open);
        }
    }
}

/// The ids of the client and of its requests.
impl Clerk {
    /// Returns the current client id.
    pub(crate) fn client_id(&self) -> Option<ClientId> {
        self.open.client_id()
    }

    /// Sets the client id for new requests. Open requests keep their ids, and sequence numbers
    /// continue.
    pub fn set_client_id(&mut self, client: ClientId) {
        self.open.set_client_id(client);
    }

    /// Allocates a request id, or returns `None` if there is no client id yet. Shards keep the
    /// request's stored responses until [`close_request`](Self::close_request) is called.
    pub fn open_request(&mut self) -> Option<OpenRequest> {
        self.open.open()
    }

    /// Allows the shards to forget a request.
    pub fn close_request(&mut self, request: OpenRequest) {
        self.open.close(request);
    }

    pub(crate) fn open_requests(&mut self) -> &mut OpenRequests {
        &mut self.open
    }

    /// Returns whether this clerk has opened `id`, and has not closed it.
    #[must_use]
    pub fn is_open(&self, id: RequestId) -> bool {
        self.open.contains(id)
    }
}
