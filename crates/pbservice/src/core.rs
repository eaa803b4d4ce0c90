//! The protocol core of a server: dispatch, view changes and timers.
//!
//! `primary` orders requests and queues them in a `stream`, `backup` applies that stream, and
//! `persistence` logs it on both sides. Timers affect only liveness.

#![deny(clippy::disallowed_methods)]

mod backup;

mod persistence;

mod primary;

pub(crate) mod stream;

mod timing;

mod views;

use protocol::{CallId, Core, Effects, Fork, ForkToken, Input, Responder, Time};
use viewservice::{Member, Pinger, PingerEvent, View};

use crate::{
    config::Config,
    item::Position,
    message::{
        Digest, EarlyRejection, Ignored, NodeStatus, Output, Record, Reply, Request, ServerRole,
        Status,
    },
    state::State,
};
use persistence::Persister;
use primary::Primary;

/// The state specific to a server's role in its current view.
#[derive(Debug, PartialEq, Eq, Hash)]
enum RoleState {
    Idle,
    Primary(Primary),
    /// Holds the last stream position received.
    Backup(Position),
}

/// The I/O-free core of a server, which is the primary, the backup or idle.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    config: Config,
    pinger: Pinger,
    view: View,
    role: RoleState,
    state: State,
    persister: Persister,
    /// While set, client requests are rejected as busy.
    is_disk_stalled: bool,
}

impl Replica {
    /// Returns this server's identity, once it has joined.
    #[must_use]
    pub fn member(&self) -> Option<Member> {
        self.pinger.member()
    }

    /// Returns the newest view that this server has adopted.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the replicated state, which may be incomplete.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns this server's role.
    #[must_use]
    pub fn role(&self) -> ServerRole {
        match &self.role {
            RoleState::Idle => ServerRole::Idle,
            RoleState::Backup(_) => ServerRole::Backup,
            RoleState::Primary(primary) => primary.role(),
        }
    }

    /// Returns whether this server may acknowledge its view: it is an unfenced primary whose
    /// backup, if any, has the full state.
    #[must_use]
    pub fn is_backup_synced(&self) -> bool {
        match &self.role {
            RoleState::Primary(primary) => primary.is_backup_synced(),
            RoleState::Idle | RoleState::Backup(_) => false,
        }
    }

    /// Returns the last stream position at this server, and the last one known to be at the backup.
    #[must_use]
    pub fn positions(&self) -> (Position, Position) {
        match &self.role {
            RoleState::Idle => (Position(0), Position(0)),
            RoleState::Backup(up_to) => (*up_to, *up_to),
            RoleState::Primary(primary) => primary.positions(),
        }
    }

    /// Returns the approximate size of keys, values, queued items and pending replies.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let pending = match &self.role {
            RoleState::Primary(primary) => primary.memory_bytes(),
            RoleState::Idle | RoleState::Backup(_) => 0,
        };
        self.state.bytes() + pending
    }

    /// Returns a status report.
    #[must_use]
    pub fn status(&self) -> Status {
        let (last, acked) = self.positions();
        Status {
            member: self.member(),
            view: self.view.clone(),
            role: self.role(),
            is_complete: self.state.is_complete(),
            keys: self.state.len() as u64,
            bytes: self.state.bytes() as u64,
            sessions: self.state.sessions().len() as u64,
            last,
            acked,
        }
    }

    /// Returns a hash of the state, with the view and position that it reflects.
    #[must_use]
    pub fn digest(&self) -> Digest {
        let (last, _) = self.positions();
        let (view, is_complete) = (self.view.number, self.state.is_complete());
        Digest { view, last, is_complete, state: self.state.digest() }
    }

    fn on_request(
        &mut self,
        now: Time,
        responder: Responder,
        on_request: Request,
        fx: &mut Effects<Self>,
    ) {
        match on_request {
            Request::Forward(forward) => self.on_forward(responder, forward, fx),
            Request::Status => {
                let status = NodeStatus { server: self.status(), log: None, connections: 0 };
                fx.reply(responder, Reply::Status(Box::new(status)));
            }
            Request::Digest => fx.reply(responder, Reply::Digest(self.digest())),
            Request::OpenSession(_) | Request::Submit(_) | Request::Get(_) => {
                let newest = self.view.number;
                let not_primary = match &self.role {
                    RoleState::Primary(primary) => primary.fenced_by(),
                    RoleState::Idle | RoleState::Backup(_) => Some(newest),
                };
                match not_primary {
                    Some(known) => {
                        fx.reply_immediately(responder, EarlyRejection::NotPrimary(known))
                    }
                    None if self.is_disk_stalled => {
                        fx.reply_immediately(responder, EarlyRejection::Busy)
                    }
                    None => self.on_client_request(now, responder, on_request, fx),
                }
            }
            // A server only sends such requests. Drop it without a reply.
            Request::View(_) => ignore(Ignored::WrongService, fx),
        }
    }

    fn on_reply(&mut self, now: Time, call: CallId, on_reply: Reply, fx: &mut Effects<Self>) {
        match on_reply {
            Reply::View(reply) => match self.pinger.on_reply(now, call, reply) {
                PingerEvent::Ignored => {}
                PingerEvent::Joined(incarnation) => self.persister.on_joined(incarnation, fx),
                PingerEvent::View(view) => self.on_view(now, view, fx),
                PingerEvent::Error(viewservice::RequestError::Superseded { by }) => {
                    let successor = Member { node: self.config.me, incarnation: by };
                    fx.output_immediately(Output::Superseded(successor));
                }
                PingerEvent::Error(reason) => {
                    if reason == viewservice::RequestError::NeverIssued {
                        // A different view service now runs at this address. It may appoint a
                        // primary without regard to this one.
                        self.fence(now, self.view.number, fx);
                    }
                    fx.output_immediately(Output::Rejected(reason));
                }
            },
            Reply::Forward(result) => self.on_forward_reply(now, call, result, fx),
            Reply::Client(_) | Reply::Status(_) | Reply::Digest(_) => {
                ignore(Ignored::StaleReply, fx)
            }
        }
    }
}

impl Core for Replica {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Request { responder, request } => self.on_request(now, responder, request, fx),
            Input::Reply(peer_reply) => {
                let (peer_reply, reply) = peer_reply.split();
                self.on_reply(now, peer_reply.call(), reply, fx);
            }
            Input::CallFailed { to, call } => self.on_call_failed(now, to, call),
            // Pings wait for the log, so a long stall leads to a view change. Until then, reject
            // requests whose replies would only pile up.
            Input::DiskHealthy(is_healthy) => self.is_disk_stalled = !is_healthy,
            Input::Wake => self.on_timer(now, fx),
        }
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.next_deadline())
    }
}

impl Fork for Replica {
    fn fork(&self, worlds: &ForkToken) -> Self {
        let role = match &self.role {
            RoleState::Idle => RoleState::Idle,
            RoleState::Primary(primary) => RoleState::Primary(primary.fork(worlds)),
            RoleState::Backup(up_to) => RoleState::Backup(*up_to),
        };
        Self {
            config: self.config.clone(),
            pinger: self.pinger.clone(),
            view: self.view.clone(),
            role,
            state: self.state.clone(),
            persister: self.persister.clone(),
            is_disk_stalled: self.is_disk_stalled,
        }
    }
}

fn ignore(reason: Ignored, fx: &mut Effects<Replica>) {
    fx.output_immediately(Output::Ignored(reason));
}
