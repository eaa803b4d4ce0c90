//! Replaces a member, by carrying out the steps of a [`Replacement`] at the leader.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use net::{Addr, CallError, deadline_after};
use paxos::replace::{Replacement, Step};
use protocol::NodeId;
use tokio::time::{Instant, sleep};

use super::{Client, Service};
use crate::{
    client::Connections,
    consensus::{ChangeError, RequestError, Role, Status},
};

/// The pause between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why [`Client::replace`] has not finished. Some of its steps may be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The replacement does not fit the group's members.
    #[error(transparent)]
    Refused(#[from] ChangeError),
    /// The client's certificate lacks the role of an administrator.
    #[error("cannot replace the node: {0}")]
    Denied(net::Denied),
    /// A step has failed for [`Client::timeout`], for this reason.
    #[error("the replacement is not complete, and can be repeated: {0}")]
    Stalled(String),
}

impl<S: Service> Client<S> {
    /// Makes the node `new` a member, and removes the member `old`, which may be up or down.
    ///
    /// First start `new` at `addr`, with an id that the group has never used, an empty directory and
    /// [`join`](crate::Builder::join). If `old` is down, `new` may take its address. A majority must be
    /// up, and keeps serving. While `new` answers the leader, the call waits for it to catch up, without
    /// a time limit; the log of `new` shows its progress.
    ///
    /// # Errors
    ///
    /// If the group refuses, or a step fails for [`timeout`](Self::timeout). The same call continues
    /// a replacement that has failed or was interrupted.
    pub async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        addr: impl Into<Addr>,
    ) -> Result<(), MembershipError> {
        // A wrong id or address must not misdirect the calls to the members.
        let [group, to_new] = [(); 2].map(|()| self.connections().reopen());
        to_new.set_addr(new, addr.into());
        let mut deadline = deadline_after(self.timeout);
        loop {
            match take_step(&group, &to_new, (old, new)).await {
                Ok(Step::Done) => return Ok(()),
                Ok(_) => deadline = deadline_after(self.timeout),
                Err(MembershipError::Stalled(_)) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            sleep(STEP_INTERVAL).await;
        }
    }
}

/// Plans the next step, and carries it out.
async fn take_step(
    group: &Connections<()>,
    to_new: &Connections<()>,
    (old, new): (NodeId, NodeId),
) -> Result<Step, MembershipError> {
    use MembershipError::Stalled;
    let Some((leader, Status { membership: Some(membership), peers, .. })) = leader(group).await
    else {
        let causes = String::from_iter(group.connect_errors().iter().map(|it| format!("; {it}")));
        return Err(Stalled(format!("no leader answers, so start a majority{causes}")));
    };
    let not_joining = |error| Stalled(format!("start {new} with `join` ({error})"));
    let member = to_new.status(new).await.map_err(not_joining)?.replica.consensus.member;
    let member = member.ok_or_else(|| Stalled(format!("{new} waits for its disk")))?;
    let step = Replacement { old, new, member }.next_step(&membership, &peers)?;
    match step.clone() {
        Step::Wait { lag: None } => Err(Stalled(format!("{new} does not answer the leader"))),
        Step::Wait { .. } | Step::Done => Ok(step),
        Step::Change(change) => {
            match group.change_membership(leader, membership.number, change).await {
                Ok(Ok(_)) => Ok(step),
                Ok(Err(RequestError::Refused(error @ ChangeError::Unsupported))) => {
                    Err(error.into())
                }
                Err(CallError::Denied(denied)) => Err(MembershipError::Denied(denied)),
                Ok(Err(error)) => Err(Stalled(error.to_string())),
                Err(error) => Err(Stalled(format!("the leader {leader} has failed ({error})"))),
            }
        }
    }
}

/// Returns the leader and its status. Also tells `group` the members, which may be new to it.
async fn leader(group: &Connections<()>) -> Option<(NodeId, Status)> {
    let ask = async |node| {
        let status = group.status(node).await.ok()?.replica.consensus;
        for (node, member) in status.membership?.members() {
            if group.addr(node).is_none() {
                group.set_addr(node, member.address.as_str().into());
            }
        }
        let leader = status.leader?;
        let status = group.status(leader).await.ok()?.replica.consensus;
        (status.role == Role::Leader).then_some((leader, status))
    };
    // All are asked at once, so that a silent member costs no time.
    let mut answers = FuturesUnordered::from_iter(group.known_members().into_iter().map(ask));
    loop {
        if let Some(leader) = answers.next().await? {
            return Some(leader);
        }
    }
}
