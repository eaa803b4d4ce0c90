//! A server's side of the protocol: join once to get an [`Incarnation`] (the id of this run), then
//! ping periodically.
//!
//! Only liveness depends on this module's timing. The service tolerates lost, duplicated and late
//! pings.

use std::time::Duration;

use protocol::{CallId, NodeId, Time};

use crate::{
    message::{Join, Ping, Reply, Request, RequestError},
    view::{Incarnation, Member, MemberAddr, View, ViewNum, ViewRole},
};

/// The interval between a server's pings.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);

/// Schedules a server's joins and pings, without I/O.
///
/// The embedding core sends the requests that [`poll`](Self::poll) returns and reports their
/// results.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pinger {
    node: NodeId,
    addr: String,
    inherited: Vec<Incarnation>,
    incarnation: Option<Incarnation>,
    /// The time of the next request, unless one is in flight.
    next_ping_at: Time,
    in_flight: Option<InFlight>,
}

/// A call that awaits its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    /// `None` until [`Pinger::on_sent`] is called.
    call: Option<CallId>,
    /// The time at which the call is abandoned.
    expires_at: Time,
}

/// What a primary says about its backup in a ping. Other servers send the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupReport {
    /// See [`Ping::is_backup_initialized`].
    pub is_initialized: bool,
    /// See [`Ping::is_backup_lost`].
    pub is_lost: bool,
}

/// The effect of a reply from the view service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PingerEvent {
    /// The reply needs no action.
    Ignored,
    /// The server has received its incarnation. A server with a disk must make it durable before
    /// the first ping.
    Joined(Incarnation),
    /// The service sent this view. Replies can be reordered, so ignore it if a newer one is known.
    View(View),
    /// The service rejected the request. [`Superseded`](RequestError::Superseded) is final; other
    /// errors may be temporary.
    Error(RequestError),
}

impl Pinger {
    /// Creates the pinger of a starting server that is reachable at `addr`. For `inherited`, see
    /// [`Ping::inherited`].
    #[must_use]
    pub fn new(node: NodeId, addr: String, inherited: Vec<Incarnation>) -> Self {
        Self { node, addr, inherited, incarnation: None, next_ping_at: Time::ZERO, in_flight: None }
    }

    /// Returns the time at which [`poll`](Self::poll) must be called next.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.in_flight.map_or(self.next_ping_at, |call| call.expires_at)
    }

    /// Makes the next ping due as soon as no call is in flight.
    pub fn ping_soon(&mut self) {
        self.next_ping_at = Time::ZERO;
    }

    /// Returns the request to send now, if any: a [`Join`] until the server has an incarnation,
    /// then a [`Ping`].
    ///
    /// The next request is due after [`PING_INTERVAL`] even if this one is unanswered. A late reply
    /// is still processed.
    pub fn poll(
        &mut self,
        now: Time,
        adopted_view: ViewNum,
        backup: BackupReport,
    ) -> Option<Request> {
        if self.deadline() > now {
            return None;
        }

        self.next_ping_at = now.plus(PING_INTERVAL);
        self.in_flight = Some(InFlight { call: None, expires_at: self.next_ping_at });

        let Some(member) = self.member() else {
            return Some(Request::Join(Join { node: self.node }));
        };
        Some(Request::Ping(Ping {
            server: MemberAddr { member, addr: self.addr.clone() },
            view: adopted_view,
            is_backup_initialized: backup.is_initialized,
            inherited: self.inherited.clone(),
            is_backup_lost: backup.is_lost,
        }))
    }

    /// Records the call id of the request that [`poll`](Self::poll) just returned.
    pub fn on_sent(&mut self, call: CallId) {
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.call = Some(call);
        }
    }

    /// Handles the reply to `call`.
    pub fn on_reply(&mut self, _now: Time, call: CallId, reply: Reply) -> PingerEvent {
        self.finish_call(call);

        match reply {
            // A late reply to another join attempt. Its incarnation stays unused.
            Reply::Join(_) if self.incarnation.is_some() => PingerEvent::Ignored,
            // Only a service with an outdated log issues a number twice. With its current log, it
            // would mistake this process for the earlier one, which may be an initialized backup.
            Reply::Join(Ok(joined)) if self.inherited.contains(&joined.incarnation) => {
                self.ping_soon();
                PingerEvent::Ignored
            }
            Reply::Join(Ok(joined)) => {
                self.incarnation = Some(joined.incarnation);
                self.in_flight = None;
                self.ping_soon();
                PingerEvent::Joined(joined.incarnation)
            }
            Reply::Ping(Ok(reply)) => {
                // Once this server has a role, stop reporting the state of earlier incarnations.
                // If the role is backup, the server is about to discard that state.
                if self.member().is_some_and(|member| reply.view.role(member) != ViewRole::Idle) {
                    self.inherited.clear();
                }
                PingerEvent::View(reply.view)
            }
            Reply::Join(Err(error)) | Reply::Ping(Err(error)) => PingerEvent::Error(error),
            Reply::View(view) => PingerEvent::View(view),
            Reply::Status(_) => PingerEvent::Ignored,
        }
    }

    /// Handles the failure of `call`. The next attempt follows at the regular time.
    pub fn on_failed(&mut self, _now: Time, call: CallId) {
        self.finish_call(call);
    }

    /// Returns this server's identity, once it has joined.
    #[must_use]
    pub fn member(&self) -> Option<Member> {
        self.incarnation.map(|incarnation| Member { node: self.node, incarnation })
    }

    fn finish_call(&mut self, call: CallId) {
        if self.in_flight.is_some_and(|in_flight| in_flight.call == Some(call)) {
            self.in_flight = None;
        }
    }
}
