//! A server's side of the conversation: ask for a name, then ping for ever.
//!
//! Liveness only: whatever this loses, repeats or sends late, the service decides the same.

use std::time::Duration;

use protocol::{CallId, NodeId, Time};

use crate::{
    message::{Join, Ping, Reply, Request, RequestError},
    view::{Incarnation, Member, Role, Server, View, ViewNum},
};

/// A server pings once each so often.
pub const PING_INTERVAL: Duration = Duration::from_millis(100);

/// The part of a server's core that talks to the view service. Pure: whoever embeds it sends what
/// [`poll`](Self::poll) gives out, and reports what became of it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pinger {
    node: NodeId,
    addr: String,
    inherited: Vec<Incarnation>,
    incarnation: Option<Incarnation>,
    /// When the next call is due, if none is under way.
    next_due: Time,
    in_flight: Option<InFlight>,
}

/// The call that an answer is hoped for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct InFlight {
    /// Its name, once it has one.
    call: Option<CallId>,
    /// When hope is given up.
    expires_at: Time,
}

/// What an answer brought.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PingerEvent {
    /// Nothing.
    Ignored,
    /// This life has a name now: the first ping under it is due. Whoever keeps its state on disk
    /// writes the name down durably before that ping.
    Joined(Incarnation),
    /// A view that was in force when the service answered. Answers overtake each other: whoever
    /// knows a newer one takes no notice.
    View(View),
    /// The service does not listen to this server, and why. After
    /// [`Superseded`](RequestError::Superseded) this life is over; the others may pass.
    Error(RequestError),
}

impl Pinger {
    /// A new life of `node`, reached at `addr`, without a name yet. `inherited` names its own earlier
    /// lives whose state this one has, as a [`Ping`] says them; it is empty for one that begins
    /// empty.
    #[must_use]
    pub fn new(node: NodeId, addr: String, inherited: Vec<Incarnation>) -> Self {
        Self { node, addr, inherited, incarnation: None, next_due: Time::ZERO, in_flight: None }
    }

    /// When to ask [`poll`](Self::poll) again: at once at birth, then when the next ping is due or
    /// the call under way is given up.
    #[must_use]
    pub fn deadline(&self) -> Time {
        self.in_flight.map_or(self.next_due, |call| call.expires_at)
    }

    /// There is news: ping at the next chance, which is now, or when the call under way has ended.
    pub fn ping_soon(&mut self) {
        self.next_due = Time::ZERO;
    }

    /// The call that is due, if none is under way: a join until this life has a name, then a ping
    /// each [`PING_INTERVAL`]. The three facts are those of [`Ping`]. A call that was not answered
    /// for so long is given up, and the next one goes out; if its answer comes after all, it is
    /// news still.
    pub fn poll(
        &mut self,
        now: Time,
        adopted_view: ViewNum,
        is_backup_synced: bool,
        is_backup_lost: bool,
    ) -> Option<Request> {
        if self.deadline() > now {
            return None;
        }
        self.next_due = now.plus(PING_INTERVAL);
        self.in_flight = Some(InFlight { call: None, expires_at: self.next_due });
        Some(match self.member() {
            None => Request::Join(Join { node: self.node }),
            Some(member) => Request::Ping(Ping {
                server: Server { member, addr: self.addr.clone() },
                view: adopted_view,
                is_backup_synced,
                inherited: self.inherited.clone(),
                is_backup_lost,
            }),
        })
    }

    /// What `poll` gave out was sent under this name.
    pub fn on_sent(&mut self, call: CallId) {
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.call = Some(call);
        }
    }

    /// The service answered `call`.
    pub fn on_reply(&mut self, _now: Time, call: CallId, reply: Reply) -> PingerEvent {
        self.finish_call(call);
        match reply {
            // A join that was given up and answered after all, or a second one: its number is
            // burned, and that is all.
            Reply::Join(_) if self.incarnation.is_some() => PingerEvent::Ignored,
            Reply::Join(Ok(joined)) => {
                self.incarnation = Some(joined.incarnation);
                self.in_flight = None;
                self.next_due = Time::ZERO;
                PingerEvent::Joined(joined.incarnation)
            }
            Reply::Ping(Ok(reply)) => {
                // Once this life is a member itself it inherits nothing any more, and a backup is
                // about to give up what it had.
                if self.member().is_some_and(|member| reply.view.role(member) != Role::Idle) {
                    self.inherited.clear();
                }
                PingerEvent::View(reply.view)
            }
            Reply::Join(Err(error)) | Reply::Ping(Err(error)) => PingerEvent::Error(error),
            Reply::View(view) => PingerEvent::View(view),
            Reply::Status(_) => PingerEvent::Ignored,
        }
    }

    /// `call` came to nothing; it is made again when the next one is due.
    pub fn on_failed(&mut self, _now: Time, call: CallId) {
        self.finish_call(call);
    }

    /// Who this is, once it has a name.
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
