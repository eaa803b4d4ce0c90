//! Forwarding a client's request from a follower to the leader.
//!
//! A leader that falls silent never replies. So a request waits only until there is a new one.

use std::time::Duration;

use protocol::{CallId, Effects, NodeId, Responder, Time};

use super::Replica;
use crate::{
    consensus::{Consensus, RequestError},
    message::ClientRequest,
};

/// The maximum number of forwarded requests that wait for the leader's reply.
pub(super) const MAX_FORWARDED: usize = 4096;
const MAX_FORWARDED_BYTES: usize = 64 << 20;
/// The time after a change of leader in which the old one can still reply, and the new one can finish
/// its election.
pub(super) const OLD_LEADER_GRACE: Duration = Duration::from_millis(50);

/// A client request that was forwarded to the leader.
#[derive(Debug)]
pub(super) struct Forwarded {
    pub(super) responder: Responder,
    pub(super) to: NodeId,
    /// The request if it is a query, which is safe to repeat.
    pub(super) query: Option<ClientRequest>,
    pub(super) bytes: usize,
}

impl<C: Consensus> Replica<C> {
    pub(super) fn forward(
        &mut self,
        leader: NodeId,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        let query = (!request.is_command).then(|| request.clone());
        let bytes = request.bytes.len();
        let is_full = self.forwarded.len() >= MAX_FORWARDED
            || self.forwarded_bytes + bytes > MAX_FORWARDED_BYTES;
        if is_full {
            return fx.reply_immediately(responder, RequestError::Busy);
        }
        self.forwarded_bytes += bytes;
        let call = fx.send_immediately(leader, request);
        self.forwarded.insert(call, Forwarded { responder, to: leader, query, bytes });
    }

    /// Ends the wait for former leaders. Only its client may repeat a command, which may have been applied.
    pub(super) fn abandon_old_forwards(&mut self, now: Time, fx: &mut Effects<Self>) {
        let old = self.forwarded.extract_if(.., |_, it| Some(it.to) != self.leaders_seen.0);
        for (_, Forwarded { responder, query, bytes, .. }) in Vec::from_iter(old) {
            self.forwarded_bytes -= bytes;
            match query {
                Some(query) => self.on_client_request(now, responder, (None, query), fx),
                None => fx.reply_immediately(responder, RequestError::OutcomeUnknown),
            }
        }
    }

    pub(super) fn take_forwarded(&mut self, call: CallId) -> Option<Forwarded> {
        let forwarded = self.forwarded.remove(&call)?;
        self.forwarded_bytes -= forwarded.bytes;
        Some(forwarded)
    }
}
