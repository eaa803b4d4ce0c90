//! Forwarding a client's request from a follower to the leader.

use protocol::{CallId, Effects, NodeId, Responder};

use super::{Application, ReplicaCore};
use crate::{
    consensus::{Consensus, RequestError},
    message::ClientRequest,
};

/// The maximum number of forwarded requests that wait for the leader's reply.
pub(super) const MAX_FORWARDED: usize = 4096;
const MAX_FORWARDED_BYTES: usize = 64 << 20;

/// A client request that was forwarded to the leader.
#[derive(Debug)]
pub(super) struct Forwarded {
    pub(super) responder: Responder,
    pub(super) is_command: bool,
    pub(super) bytes: usize,
}

impl<C: Consensus, S: Application + ?Sized> ReplicaCore<C, S> {
    pub(super) fn forward(
        &mut self,
        leader: NodeId,
        responder: Responder,
        request: ClientRequest,
        fx: &mut Effects<Self>,
    ) {
        let (is_command, bytes) = (request.is_command, request.bytes.len());
        let is_full = self.forwarded.len() >= MAX_FORWARDED
            || self.forwarded_bytes + bytes > MAX_FORWARDED_BYTES;
        if is_full {
            return fx.reply_immediately(responder, RequestError::Busy);
        }
        self.forwarded_bytes += bytes;
        let call = fx.send_immediately(leader, request);
        self.forwarded.insert(call, Forwarded { responder, is_command, bytes });
    }

    pub(super) fn take_forwarded(&mut self, call: CallId) -> Option<Forwarded> {
        let forwarded = self.forwarded.remove(&call)?;
        self.forwarded_bytes -= forwarded.bytes;
        Some(forwarded)
    }
}
