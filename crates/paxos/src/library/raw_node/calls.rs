//! The core's calls, over a transport that only carries single messages.
//!
//! A *call* is a request to a peer. The core gets exactly one result for each call: the first reply, or
//! a failure after the call's timeout or a report that the peer is unreachable. The core numbers its
//! calls from 1 after each start. So messages also name the caller's incarnation, or a late reply to
//! call 5 from before a restart would be taken for the reply to the new call 5.
//!
//! The timeout of an `Accept` is too long to repair a loss: if the majority depends on that vote,
//! the leader is replaced first. An undecided `Accept` is therefore resent within its call. Unlike
//! a shorter timeout, this lets a slow reply to the first copy still count.

use std::collections::{BTreeMap, BTreeSet};

use protocol::{CallId, NodeId, Time};

use super::RawNode;
use crate::{
    Fate,
    core::{Accept, PeerRequest, Reply, Request, Stamp},
    library::message::{Body, UniqueId},
};

/// The maximum number of peers' calls that wait for a reply. The core never answers an invalid
/// call, so the oldest call is forgotten at this limit.
const MAX_INCOMING_CALLS: usize = 16_384;

/// The unanswered calls in both directions.
#[derive(Default)]
pub(super) struct Calls {
    outgoing: BTreeMap<CallId, Outgoing>,
    /// An index of `outgoing`.
    deadlines: BTreeSet<(Time, CallId)>,
    /// The peers' calls, by the request id that the core knows.
    incoming: BTreeMap<u64, Incoming>,
    /// The peers that were reported as unreachable since the last `poll`.
    pub(super) unreachable: BTreeSet<NodeId>,
}

/// One of this node's calls.
struct Outgoing {
    to: NodeId,
    /// The time of the next resend, or else `fails_at`.
    deadline: Time,
    fails_at: Time,
    /// The request, if it may have to be resent.
    accept: Option<(Stamp, Accept)>,
}

/// A peer's call that waits for this node's reply.
struct Incoming {
    from: NodeId,
    /// The caller's id for the call.
    id: UniqueId,
}

impl Calls {
    fn insert(&mut self, call: CallId, outgoing: Outgoing) {
        self.deadlines.insert((outgoing.deadline, call));
        self.outgoing.insert(call, outgoing);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }
}

impl<C> RawNode<C> {
    pub(super) fn call(&mut self, now: Time, to: NodeId, call: CallId, request: Request) {
        self.send_call(now, to, call, now.plus(request.timeout()), request);
    }

    /// Sends the request of a call, for the first time or again, and sets the call's timer.
    fn send_call(&mut self, now: Time, to: NodeId, call: CallId, fails_at: Time, request: Request) {
        let mut outgoing = Outgoing { to, deadline: fails_at, fails_at, accept: None };
        if let Request::Peer(stamp, PeerRequest::Accept(accept)) = &request {
            outgoing.deadline = fails_at.min(now.plus(accept.resend_interval(self.config())));
            outgoing.accept = Some((stamp.clone(), accept.clone()));
        }
        self.calls.insert(call, outgoing);

        let id = UniqueId { incarnation: self.log.incarnation(), seq: call.0 };
        self.send(to, Body::Request(id, request));
    }

    pub(super) fn on_peer_reply(&mut self, now: Time, from: NodeId, id: UniqueId, reply: Reply) {
        let call = CallId(id.seq);
        if id.incarnation == self.log.incarnation()
            && let Some(&Outgoing { to, deadline, .. }) = self.calls.outgoing.get(&call)
            && to == from
        {
            self.calls.outgoing.remove(&call);
            self.calls.deadlines.remove(&(deadline, call));
            self.paxos.on_reply(now, from, call, reply);
        }
    }

    /// Fails the calls to unreachable peers, and handles the calls whose timers have expired.
    pub(super) fn tick_calls(&mut self, now: Time, turn_start: Time) {
        while let Some(peer) = self.calls.unreachable.pop_first() {
            for (call, failed) in self.calls.outgoing.extract_if(.., |_, call| call.to == peer) {
                self.calls.deadlines.remove(&(failed.deadline, call));
                self.paxos.on_call_failed(now, peer, call);
            }
        }

        while self.calls.deadline().is_some_and(|deadline| deadline <= turn_start)
            && let Some((_, call)) = self.calls.deadlines.pop_first()
            && let Some(Outgoing { to, fails_at, accept, .. }) = self.calls.outgoing.remove(&call)
        {
            if fails_at <= turn_start {
                self.paxos.on_call_failed(now, to, call);
            } else if let Some((stamp, accept)) = accept
                && self.core().role().ballot() == Some(accept.ballot)
                && self.core().fate(accept.slot) == Fate::Pending
            {
                self.send_call(now, to, call, fails_at, Request::Peer(stamp, accept.into()));
            } else {
                // The `Accept` needs no resend any more, but the core still expects a result.
                let waiting = Outgoing { to, deadline: fails_at, fails_at, accept: None };
                self.calls.insert(call, waiting);
            }
        }
    }

    pub(super) fn on_peer_request(
        &mut self,
        now: Time,
        from: NodeId,
        id: UniqueId,
        request: Request,
    ) {
        if self.calls.incoming.len() >= MAX_INCOMING_CALLS {
            self.calls.incoming.pop_first();
        }

        let request_id = self.next_id().seq;
        self.calls.incoming.insert(request_id, Incoming { from, id });
        self.paxos.on_request(now, request_id, Some(from), request);
    }

    pub(super) fn reply(&mut self, request_id: u64, reply: Reply) {
        if let Some(Incoming { from, id }) = self.calls.incoming.remove(&request_id) {
            self.send(from, Body::Reply(id, reply));
        }
    }
}
