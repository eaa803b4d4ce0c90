//! The protocol core of a server: dispatch and view changes.
//!
//! The module `primary` orders requests and queues them in a `stream`, `backup` applies that
//! stream, and `persistence` logs it on both sides. `timing` affects only liveness.
//!
//! A server learns of views from the replies to its pings, and takes its role in each newer view:
//!
//! - A primary serves only if it has a complete state. Otherwise it stays idle, because it would answer
//!   clients without the acknowledged writes.
//! - A backup gives up its state, which may differ from the primary's, and receives the whole state
//!   anew.
//! - A server that loses its role gives up its state too, because that state misses all further writes.

#![deny(clippy::disallowed_methods)]

mod backup;
mod persistence;
mod primary;
pub(crate) mod stream;
mod timing;

use std::cmp::Ordering;

use protocol::{CallId, Core, DiskHealth, Effects, Fork, ForkToken, Input, Responder, Time};
use viewservice::{Member, Pinger, PingerEvent, View, ViewNum, ViewRole};
use wal::space::WriteBudget;

use crate::{
    config::Config,
    message::{
        Digest, EarlyRejection, Ignored, NodeStatus, OpNum, Output, Record, Reply, Request,
        ServerRole, Status,
    },
    state::{State, TransferProgress},
};
use persistence::Persister;
use primary::{Phase, Primary};

/// The only view whose primary may start without state.
const FIRST_VIEW: ViewNum = ViewNum(1);

/// The state specific to a server's role in its current view.
#[derive(Debug, PartialEq, Eq, Hash)]
enum RoleState {
    Idle,
    Primary(Primary),
    /// Holds the last op number received.
    Backup(OpNum),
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
    /// Whether the view service seems to have lost records, so that it might appoint a second primary.
    ///
    /// Set when the view service answers `NeverIssued` or sends a different view with the same number.
    /// A primary then rejects client requests until the view service confirms `view` or sends a newer
    /// view.
    is_view_in_doubt: bool,
    /// While the disk is stalled, client requests are rejected as busy.
    disk: DiskHealth,
    budget: WriteBudget,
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
            RoleState::Primary(_) if self.is_view_in_doubt => ServerRole::Deposed,
            RoleState::Primary(primary) => primary.role(),
        }
    }

    /// Returns whether this server is a serving primary whose backup, if any, has the full state.
    /// Reporting this in a ping *acknowledges* the view, which allows the backup's promotion.
    #[must_use]
    pub fn is_backup_initialized(&self) -> bool {
        match &self.role {
            RoleState::Primary(primary) => primary.is_backup_initialized(),
            RoleState::Idle | RoleState::Backup(_) => false,
        }
    }

    /// Returns the last op number that this server has assigned as primary, or has received
    /// as backup.
    #[must_use]
    pub fn last_op_num(&self) -> OpNum {
        match &self.role {
            RoleState::Idle => OpNum(0),
            RoleState::Backup(up_to) => *up_to,
            RoleState::Primary(primary) => primary.stream.last(),
        }
    }

    /// Returns the last op number that this server knows to be at the backup.
    #[must_use]
    pub fn confirmed_op_num(&self) -> OpNum {
        match &self.role {
            RoleState::Idle => OpNum(0),
            RoleState::Backup(up_to) => *up_to,
            RoleState::Primary(primary) => primary.stream.confirmed(),
        }
    }

    /// Returns the approximate size of keys, values, queued items and pending replies.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let pending = match &self.role {
            RoleState::Primary(primary) => primary.memory_bytes(),
            RoleState::Idle | RoleState::Backup(_) => 0,
        };
        self.state.bytes() + pending + self.persister.discarded.as_ref().map_or(0, State::bytes)
    }

    /// Returns a status report.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            member: self.member(),
            view: self.view.clone(),
            role: self.role(),
            is_complete: self.state.is_complete(),
            keys: self.state.len() as u64,
            bytes: self.state.bytes() as u64,
            sessions: self.state.sessions().len() as u64,
            last: self.last_op_num(),
            confirmed: self.confirmed_op_num(),
            disk: self.disk,
            is_full: self.budget.is_full(),
        }
    }

    /// Returns a hash of the state, with the view and op number that it reflects.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest {
            view: self.view.number,
            last: self.last_op_num(),
            is_complete: self.state.is_complete(),
            state: self.state.digest(),
        }
    }

    fn on_request(
        &mut self,
        now: Time,
        responder: Responder,
        request: Request,
        fx: &mut Effects<Self>,
    ) {
        match request {
            Request::Forward(forward) => self.on_forward(responder, forward, fx),
            Request::Status => self.reply_status(responder, fx),
            Request::Space(available_bytes) => {
                self.on_space(available_bytes, fx);
                self.reply_status(responder, fx);
            }
            Request::Digest => fx.reply(responder, Reply::Digest(self.digest())),
            Request::OpenSession(_) | Request::Submit(_) | Request::Get(_) => {
                if let Some(rejection) = self.early_rejection() {
                    fx.reply_immediately(responder, rejection);
                } else {
                    self.on_client_request(now, responder, request, fx);
                }
            }
            // Servers send requests to the view service but never serve them.
            Request::View(_) => ignore(Ignored::WrongService, fx),
        }
    }

    /// Returns the reason why this server cannot serve clients now, if there is one.
    fn early_rejection(&self) -> Option<EarlyRejection> {
        let RoleState::Primary(primary) = &self.role else {
            return Some(EarlyRejection::NotPrimary(self.view.number));
        };

        if self.is_view_in_doubt {
            Some(EarlyRejection::NotPrimary(self.view.number))
        } else if let Some(known) = primary.deposed_by() {
            Some(EarlyRejection::NotPrimary(known))
        } else if self.disk.is_stalled() {
            Some(EarlyRejection::Busy)
        } else {
            None
        }
    }

    fn reply_status(&self, responder: Responder, fx: &mut Effects<Self>) {
        let status = NodeStatus { server: self.status(), log: None, connections: 0 };
        fx.reply_immediately(responder, status);
    }

    fn on_reply(&mut self, now: Time, call: CallId, reply: Reply, fx: &mut Effects<Self>) {
        match reply {
            Reply::View(reply) => match self.pinger.on_reply(now, call, reply) {
                PingerEvent::Ignored => {}
                PingerEvent::Joined(incarnation) => self.persister.on_joined(incarnation, fx),
                PingerEvent::View(view) => self.on_view(now, view, fx),
                PingerEvent::Error(error) => self.on_rejected(error, fx),
            },
            Reply::Forward(result) => self.on_forward_reply(now, call, result, fx),
            Reply::Client(_) | Reply::Status(_) | Reply::Digest(_) => {
                ignore(Ignored::StaleReply, fx);
            }
        }
    }

    /// Handles the view service's rejection of a join or a ping.
    fn on_rejected(&mut self, error: viewservice::RequestError, fx: &mut Effects<Self>) {
        match error {
            viewservice::RequestError::Superseded { by } => {
                let successor = Member { node: self.config.me, incarnation: by };
                fx.output_immediately(Output::Superseded(successor));
            }
            viewservice::RequestError::NeverIssued => {
                // The view service has lost records, for example because an old disk image was
                // restored. It may appoint a second primary.
                self.is_view_in_doubt = true;
                if let RoleState::Primary(primary) = &mut self.role {
                    primary.fail_pending(fx);
                }
                fx.output_immediately(Output::Rejected(error));
            }
            _ => fx.output_immediately(Output::Rejected(error)),
        }
    }

    /// Adopts `view` if it is newer than the current one.
    fn on_view(&mut self, now: Time, view: View, fx: &mut Effects<Self>) {
        match view.number.cmp(&self.view.number) {
            Ordering::Less => ignore(Ignored::OldView, fx),
            // Two views share a number only if the view service has run from an old directory.
            Ordering::Equal => self.is_view_in_doubt = view != self.view,
            Ordering::Greater => self.adopt_view(now, view, fx),
        }
    }

    /// Moves to a newer view, and switches to this server's role in that view.
    fn adopt_view(&mut self, now: Time, view: View, fx: &mut Effects<Self>) {
        let role = self.member().map_or(ViewRole::Idle, |member| view.role(member));
        fx.output_immediately(Output::ViewAdopted(view.clone()));
        self.view = view;
        self.is_view_in_doubt = false;

        let old_role = std::mem::replace(&mut self.role, RoleState::Idle);
        match role {
            ViewRole::Primary => self.become_primary(now, old_role, fx),
            ViewRole::Backup => {
                step_down(old_role, fx);
                // The local state is from an older view. The primary will send its own.
                self.persister.retire(&mut self.state);
                self.persister.log_wipe(fx);
                self.role = RoleState::Backup(OpNum(0));
            }
            ViewRole::Idle => {
                if old_role != RoleState::Idle {
                    // The state becomes stale from now on and must never be served again.
                    self.persister.retire(&mut self.state);
                }
                step_down(old_role, fx);
            }
        }

        if role != ViewRole::Idle {
            self.persister.log_view(self.view.number, fx);
        }
        self.pinger.ping_soon();
    }

    /// Starts to serve as the primary of the current view. A server that lacks the state for that
    /// view stays idle instead.
    fn become_primary(&mut self, now: Time, old_role: RoleState, fx: &mut Effects<Self>) {
        if self.view.number == FIRST_VIEW && !self.state.is_complete() {
            self.state = State::empty();
            self.persister.log_empty_start(fx);
        }

        // A store is empty in view 1, so existing data means that the view service has forgotten
        // its views. Other servers may have newer data, so an operator has to decide.
        let has_foreign_state = self.view.number == FIRST_VIEW && !self.state.is_unused();
        if !self.state.is_complete() || has_foreign_state {
            step_down(old_role, fx);
            fx.output_immediately(Output::MissingState(self.view.number));
            return;
        }

        // Every view begins with a transfer of the whole state to its backup.
        let mut primary = Primary::new(now, Phase::Alone);
        if self.view.backup.is_some() {
            primary.phase = Phase::Transferring(TransferProgress::start());
            primary.stream.push(now, self.state.begin_transfer());
        }

        // The pending replies are safe to send: no other server has been primary since the old
        // view, and none can be until this server acknowledges the new view.
        if let RoleState::Primary(old_primary) = old_role {
            old_primary.release_all(fx);
        }
        self.role = RoleState::Primary(primary);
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
            // Reject client requests while the disk is stalled, because their replies would only pile
            // up. Pings wait for the disk too, so a long stall leads to a view change.
            Input::DiskHealth(health) => self.disk = health,
            Input::Wake => self.on_timer(now, fx),
        }
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.next_deadline())
    }
}

impl Fork for Replica {
    fn fork(&self, token: &ForkToken) -> Self {
        let role = match &self.role {
            RoleState::Idle => RoleState::Idle,
            RoleState::Primary(primary) => RoleState::Primary(primary.fork(token)),
            RoleState::Backup(up_to) => RoleState::Backup(*up_to),
        };
        Self {
            config: self.config.clone(),
            pinger: self.pinger.clone(),
            view: self.view.clone(),
            role,
            state: self.state.clone(),
            persister: self.persister.clone(),
            is_view_in_doubt: self.is_view_in_doubt,
            disk: self.disk,
            budget: self.budget.clone(),
        }
    }
}

/// Reports that a message was ignored, entirely or in part.
fn ignore(reason: Ignored, fx: &mut Effects<Replica>) {
    fx.output_immediately(Output::Ignored(reason));
}

/// Fails the pending requests if the server was primary.
fn step_down(old_role: RoleState, fx: &mut Effects<Replica>) {
    if let RoleState::Primary(mut primary) = old_role {
        primary.fail_pending(fx);
    }
}
