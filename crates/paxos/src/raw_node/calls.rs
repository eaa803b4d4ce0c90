//! The core's calls, over a transport that only carries single messages.
//!
//! The core gets exactly one result for each call: the first reply, or a failure after the call's
//! timeout. It numbers its calls from 1 after each start, so messages also name the incarnation.

use std::collections::{BTreeMap, BTreeSet};

use protocol::{CallId, NodeId, Time, mutants};

use super::RawNode;
use crate::{
    core::{Reply, Request},
    message::{Body, UniqueId},
};

/// The maximum number of peers' calls that wait for a reply. The core never answers an invalid
/// call, so the oldest call is forgotten at this limit.
const MAX_INCOMING_CALLS: usize = 16_384;

/// The unanswered calls in both directions.
#[derive(Default)]
pub(super) struct Calls {
    /// The recipient and the deadline of each of this node's calls.
    outgoing: BTreeMap<CallId, (NodeId, Time)>,
    /// An index of `outgoing`.
    deadlines: BTreeSet<(Time, CallId)>,
    /// The caller and its id for the call, by the request id that the core knows.
    incoming: BTreeMap<u64, (NodeId, UniqueId)>,
}

impl Calls {
    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }
}

impl<C> RawNode<C> {
    pub(super) fn call(&mut self, now: Time, to: NodeId, call: CallId, request: Request) {
        let deadline = now.plus(request.timeout());
        self.calls.outgoing.insert(call, (to, deadline));
        self.calls.deadlines.insert((deadline, call));
        let id = UniqueId { incarnation: self.log.incarnation, seq: call.0 };
        self.send(to, Body::Request(id, request));
    }

    pub(super) fn on_peer_reply(&mut self, now: Time, from: NodeId, id: UniqueId, reply: Reply) {
        let call = CallId(id.seq);
        if (id.incarnation == self.log.incarnation || mutants::is_enabled("reply-outlives-restart"))
            && let Some(&(to, deadline)) = self.calls.outgoing.get(&call)
            && to == from
        {
            self.calls.outgoing.remove(&call);
            self.calls.deadlines.remove(&(deadline, call));
            self.paxos.on_reply(now, from, call, reply);
        }
    }

    pub(super) fn expire_calls(&mut self, now: Time, turn_start: Time) {
        while self.calls.deadline().is_some_and(|deadline| deadline <= turn_start)
            && let Some((_, call)) = self.calls.deadlines.pop_first()
            && let Some((to, _)) = self.calls.outgoing.remove(&call)
        {
            self.paxos.on_call_failed(now, to, call);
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
        self.calls.incoming.insert(request_id, (from, id));
        self.paxos.on_request(now, request_id, Some(from), request);
    }

    pub(super) fn reply(&mut self, request_id: u64, reply: Reply) {
        if let Some((to, id)) = self.calls.incoming.remove(&request_id) {
            self.send(to, Body::Reply(id, reply));
        }
    }
}
