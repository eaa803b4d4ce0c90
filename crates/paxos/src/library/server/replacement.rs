//! The calls behind [`Handle::replace`](super::Handle::replace).
//!
//! The caller asks the new node for its disk id. It then asks the leader to take the next step of
//! the [`Replacement`], until none is left. No node keeps anything between two calls, so the leader
//! may change at any time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, ConnectionLimits, Identity, Peers, PeersConfig, Retries, TcpNetwork};
use serde::{Deserialize, Serialize};

use super::CLUSTER;
use crate::{
    ChangeError, DiskId, Member, NodeId, RequestError, Time,
    agreement::GroupIdentity,
    core::LocalRequest,
    raw_node::RawNode,
    replace::{Replacement, Step},
};

/// The service name in the handshake.
pub(super) const SERVICE: &str = "paxos-replace";
/// The time allowed for one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time between two calls.
const CALL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a replacement is not complete.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplaceError {
    /// The handle's node has stopped, does not respond, or has not yet founded or joined its group.
    #[error("not applied: this node is not a running member; ask another one")]
    NotAMember,
    /// The leader has refused a step, and waiting would not help. Earlier steps stay in effect.
    #[error("the replacement was refused: {0}")]
    Refused(ChangeError),
    /// The time is over, and some steps may be done. Contains the latest failure at each node.
    #[error("the replacement may be partly done ({0}); repeat the call to continue it")]
    TimedOut(String),
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Request {
    group: GroupIdentity,
    /// The replacement to advance. `None` asks for the recipient's disk id.
    replacement: Option<Replacement>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Disk(DiskId),
    Done,
    NotDone(RequestError),
    OtherGroup,
    /// The new node is a member, but does not answer the leader.
    NewNodeIsSilent,
}

/// A group and the addresses of its members.
pub(super) struct Group {
    identity: GroupIdentity,
    addrs: BTreeMap<NodeId, Addr>,
}

impl Group {
    /// Returns the group of `node`, once it has one.
    pub(super) fn of<C>(node: &RawNode<C>) -> Option<Self> {
        let membership = node.core().membership()?;
        let mut addrs = BTreeMap::new();
        for (id, _) in membership.members() {
            if let Some(address) = node.address(id) {
                addrs.insert(id, address.to_owned().into());
            }
        }
        Some(Self { identity: membership.group, addrs })
    }

    /// Repeats the calls of a replacement until it is done or refused, or `timeout` has passed.
    pub(super) async fn replace(
        mut self,
        old: NodeId,
        new: NodeId,
        address: &str,
        timeout: Duration,
    ) -> Result<(), ReplaceError> {
        self.addrs.insert(new, address.to_owned().into());
        let mut nodes: Vec<_> = self.addrs.keys().copied().collect();
        let config = PeersConfig {
            identity: Identity::client_of(CLUSTER),
            service: SERVICE.to_owned(),
            addrs: self.addrs,
            limits: ConnectionLimits::CLIENT,
            call_timeout: |_| CALL_TIMEOUT,
            seed: new.0.into(),
        };
        let peers = Peers::<Request, Reply>::new(Arc::new(TcpNetwork), config);

        // The first node in `nodes` is the guess for the leader. A wrong guess moves to the end.
        let mut request = Request { group: self.identity, replacement: None };
        let mut retries = Retries::new(timeout);
        loop {
            let to = if request.replacement.is_some() { nodes[0] } else { new };
            match peers.attempt(to, request.clone(), 0, &mut retries).await {
                Ok(Reply::Done) => return Ok(()),
                Ok(Reply::Disk(disk)) => {
                    let member = Member::new(disk, address);
                    request.replacement = Some(Replacement { old, new, member });
                }
                Ok(Reply::NotDone(RequestError::Refused(error))) => match error {
                    ChangeError::Lagging { learner, slots: 0 } => {
                        retries.set_cause(to, format!("the program of {learner} is behind"));
                    }
                    ChangeError::Pending
                    | ChangeError::Lagging { .. }
                    | ChangeError::NoMajority { .. } => {
                        retries.set_cause(to, format!("{to}: {error}"));
                    }
                    _ => return Err(ReplaceError::Refused(error)),
                },
                Ok(Reply::NotDone(error)) => {
                    let state = if error == RequestError::Busy { "busy" } else { "not the leader" };
                    retries.set_cause(to, format!("{to} is {state}"));
                    nodes.rotate_left(1);
                }
                Ok(Reply::NewNodeIsSilent) => {
                    retries.set_cause(to, format!("{new} does not answer the leader; see its log"));
                }
                Ok(Reply::OtherGroup) => {
                    retries.set_cause(to, format!("{to} belongs to another group"));
                    nodes.rotate_left(1);
                }
                Err(_) => nodes.rotate_left(1),
            }

            if !retries.back_off(CALL_INTERVAL).await {
                return Err(ReplaceError::TimedOut(retries.causes()));
            }
        }
    }
}

/// Answers one call of a replacement: the new node tells its disk id, and the leader takes a step.
pub(super) fn on_request<C>(node: &mut RawNode<C>, now: Time, request: Request) -> Reply {
    let core = node.core();
    if core.membership().is_some_and(|own| own.group != request.group) {
        return Reply::OtherGroup;
    }

    match request.replacement {
        None => match core.status().member {
            Some(member) => Reply::Disk(member.disk),
            None => Reply::NotDone(RequestError::Busy),
        },
        Some(_) if !core.is_leader() => Reply::NotDone(RequestError::NotLeader(node.leader())),
        Some(replacement) => advance(node, now, &replacement)
            .unwrap_or_else(|error| Reply::NotDone(RequestError::Refused(error))),
    }
}

/// Starts the next step on the leader. Returns `Done` only if all steps are complete.
fn advance<C>(
    leader: &mut RawNode<C>,
    now: Time,
    replacement: &Replacement,
) -> Result<Reply, ChangeError> {
    let core = leader.core();
    if !core.can_start_change() {
        return Err(ChangeError::Pending);
    }
    let membership = core.membership().ok_or(ChangeError::Pending)?;

    match replacement.next_step(membership, &core.status().peers)? {
        Step::Done => Ok(Reply::Done),
        Step::Wait { lag: None } => Ok(Reply::NewNodeIsSilent),
        Step::Wait { lag: Some(slots) } => {
            Err(ChangeError::Lagging { learner: replacement.new, slots })
        }
        Step::Change(change) => {
            let expected = membership.number;
            // `submit` drops the reply, so a refusal would not reach the caller.
            core.check_change(now, expected, &change)?;
            leader.submit(LocalRequest::ChangeMembership { expected, change });
            Err(ChangeError::Pending)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_bytes() {
        let member = Member::new(DiskId(5), "a");
        let replacement = Some(Replacement { old: NodeId(3), new: NodeId(4), member });
        let request = Request { group: GroupIdentity(9), replacement };
        let refusal = Reply::NotDone(RequestError::Refused(ChangeError::Pending));
        let replies = [
            Reply::Disk(DiskId(5)),
            Reply::Done,
            refusal,
            Reply::OtherGroup,
            Reply::NewNodeIsSilent,
        ];
        let mut bytes = Vec::new();
        protocol::codec::encode_into(&(request, replies), u64::MAX, &mut bytes).unwrap();
        assert_eq!(
            bytes,
            [&[9, 1, 3, 4, 5, 1, b'a', 0][..], &[0, 5], &[1], &[2, 6, 1], &[3], &[4]].concat()
        );
    }
}
