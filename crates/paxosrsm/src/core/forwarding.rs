//! Forwarding a client's request from a follower to the leader.
//!
//! The follower relays the leader's reply to the client. A leader that has failed never replies, so the
//! follower stops waiting shortly after it learns of a new leader. The follower then handles a query
//! anew. A command fails with `OutcomeUnknown`, because the old leader may have proposed it.

use std::time::Duration;

use protocol::{CallId, Effects, NodeId, Responder, Time};

use super::Replica;
use crate::{
    consensus::{Consensus, RequestError},
    message::{ClientReply, ClientRequest, Reply},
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
    /// Sends a client's request to the leader, unless too many requests wait for the leader already.
    pub(super) fn forward(
        &mut self,
        leader: NodeId,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        let bytes = request.bytes.len();
        let is_full = self.forwarded.len() >= MAX_FORWARDED
            || self.forwarded_bytes + bytes > MAX_FORWARDED_BYTES;
        if is_full {
            fx.reply_immediately(responder, RequestError::Busy);
            return;
        }

        let query = if request.is_command { None } else { Some(request.clone()) };
        self.forwarded_bytes += bytes;
        let call = fx.send_immediately(leader, request);
        self.forwarded.insert(call, Forwarded { responder, to: leader, query, bytes });
    }

    /// Passes the leader's reply to a forwarded request on to the client.
    pub(super) fn relay_reply(
        responder: Responder,
        leader: NodeId,
        reply: Reply<C::Reply>,
        fx: &mut Effects<Self>,
    ) {
        match reply {
            Reply::Done(ClientReply { bytes, .. }) => {
                fx.reply_immediately(responder, ClientReply { bytes, leader_hint: Some(leader) });
            }
            Reply::Membership(membership) => fx.reply(responder, membership.into()),
            Reply::Error(error) => fx.reply_immediately(responder, error),
            Reply::Unavailable(cause) => fx.reply_immediately(responder, cause),
            _ => fx.reply_immediately(responder, RequestError::OutcomeUnknown),
        }
    }

    /// Ends the wait for the replies of former leaders. Queries are handled anew. A command may have
    /// been applied, so only its client may repeat the command.
    pub(super) fn abandon_old_forwards(&mut self, now: Time, fx: &mut Effects<Self>) {
        let abandoned: Vec<_> = self
            .forwarded
            .extract_if(.., |_, forwarded| Some(forwarded.to) != self.latest_leader)
            .collect();

        for (_, Forwarded { responder, query, bytes, .. }) in abandoned {
            self.forwarded_bytes -= bytes;
            match query {
                Some(query) => self.on_client_request(now, responder, None, query, fx),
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
