//! Adds, removes and replaces members, one change at a time.
//!
//! Each step follows from the leader's status alone, so an interrupted call can be repeated. The leader
//! checks each change again, and refuses one that would cost the majority.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use net::{Addr, CallError, deadline_after};
use paxos::replace::{self, Replacement, Step};
use protocol::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    Client, Service,
    client::Connections,
    consensus::{
        ChangeError, Member, Membership, MembershipChange, PeerHealth, RequestError, Role, Status,
    },
};

/// The pause between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a change of the members has not finished. Some of its steps may be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The change does not fit the group's members.
    #[error(transparent)]
    Refused(#[from] ChangeError),
    /// The client's certificate lacks the role of an administrator.
    #[error("cannot change the members: {0}")]
    Denied(net::Denied),
    /// A step has failed for [`Client::timeout`], for this reason.
    #[error("the change is not complete, and can be repeated: {0}")]
    Stalled(String),
}

/// What a call is to achieve for one node.
#[derive(Clone, Copy)]
enum Goal {
    Learner,
    Voter,
    VoterInsteadOf(NodeId),
    Removed,
}

impl<S: Service> Client<S> {
    /// Makes the node `new` a voter, after it has caught up as a learner. It may be a learner already.
    ///
    /// First start `new` at `addr`, with an id that the group has never used, an empty directory and
    /// [`join`](crate::Builder::join). A majority must be up, and keeps serving. While `new` answers the
    /// leader, the call waits for it to receive and apply the log, without a time limit. For a node that
    /// is a voter already, the call changes nothing.
    ///
    /// # Errors
    ///
    /// If the group refuses, or a step fails for [`timeout`](Self::timeout). The same call continues
    /// a change that has failed or was interrupted.
    pub async fn add_voter(
        &self,
        new: NodeId,
        addr: impl Into<Addr>,
    ) -> Result<(), MembershipError> {
        self.change(new, Some(addr.into()), Goal::Voter).await
    }

    /// Like [`add_voter`](Self::add_voter), but `new` stays a learner: it applies all commands and
    /// [answers reads](crate::Local), but neither votes nor leads. A voter stays a voter.
    ///
    /// # Errors
    ///
    /// As `add_voter`.
    pub async fn add_learner(
        &self,
        new: NodeId,
        addr: impl Into<Addr>,
    ) -> Result<(), MembershipError> {
        self.change(new, Some(addr.into()), Goal::Learner).await
    }

    /// Removes the voter or learner `old` for good. It may be down, or the leader. If it is up, it stops,
    /// and its [`Server::wait`](crate::Server::wait) returns `Ok`.
    ///
    /// # Errors
    ///
    /// As [`add_voter`](Self::add_voter). A majority of the present voters must be up, and also a majority
    /// of those that remain.
    pub async fn remove(&self, old: NodeId) -> Result<(), MembershipError> {
        self.change(old, None, Goal::Removed).await
    }

    /// [Adds](Self::add_voter) the voter `new` and [removes](Self::remove) the member `old`, in the order
    /// that is safer for the majority. If `old` is down, `new` may take its address.
    ///
    /// # Errors
    ///
    /// As `add_voter`.
    pub async fn replace(
        &self,
        old: NodeId,
        new: NodeId,
        addr: impl Into<Addr>,
    ) -> Result<(), MembershipError> {
        self.change(new, Some(addr.into()), Goal::VoterInsteadOf(old)).await
    }

    /// Takes steps until `node` has reached `goal`. Each step that succeeds starts the timeout anew.
    async fn change(
        &self,
        node: NodeId,
        addr: Option<Addr>,
        goal: Goal,
    ) -> Result<(), MembershipError> {
        // A wrong id or address must not misdirect the calls to the members.
        let group = self.connections().reopen();
        let to_node = self.connections().reopen();
        if let Some(addr) = addr {
            to_node.set_addr(node, addr);
        }

        let mut deadline = deadline_after(self.timeout);
        loop {
            match take_step(self.connections(), &group, &to_node, node, goal).await {
                Ok(Step::Done) => return Ok(()),
                Ok(_) => deadline = deadline_after(self.timeout),
                Err(MembershipError::Stalled(_)) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
            sleep(STEP_INTERVAL).await;
        }
    }
}

/// Plans the next step, and carries it out. `own` are the connections of the calling client.
async fn take_step(
    own: &Connections<()>,
    group: &Connections<()>,
    to_node: &Connections<()>,
    node: NodeId,
    goal: Goal,
) -> Result<Step, MembershipError> {
    let Some((leader, Status { membership: Some(membership), peers, .. })) = leader(group).await
    else {
        let causes: String =
            group.connect_errors().iter().map(|cause| format!("; {cause}")).collect();
        let reason = format!("no leader answers, so start a majority{causes}");
        return Err(MembershipError::Stalled(reason));
    };

    // A later step may remove the last member that these connections know.
    if let Ok(members) = group.members(leader).await {
        own.learn(&members);
        group.learn(&members);
    }

    let step = match goal {
        Goal::Removed if membership.is_retired(node) => Step::Done,
        Goal::Removed => Step::Change(MembershipChange::Remove(node)),
        _ if membership.is_retired(node) => return Err(ChangeError::IdUsed(node).into()),
        Goal::VoterInsteadOf(old) => {
            let member = ask_for_member(to_node, node).await?;
            Replacement { old, new: node, member }.next_step(&membership, &peers)?
        }
        Goal::Learner | Goal::Voter => {
            let member = ask_for_member(to_node, node).await?;
            plan_addition(node, member, goal, &membership, &peers)?
        }
    };

    match &step {
        Step::Wait { lag: None } => {
            Err(MembershipError::Stalled(format!("{node} does not answer the leader")))
        }
        Step::Wait { .. } | Step::Done => Ok(step),
        Step::Change(change) => {
            request_change(group, leader, &membership, change.clone()).await?;
            // A removal takes only one change.
            if matches!(goal, Goal::Removed) { Ok(Step::Done) } else { Ok(step) }
        }
    }
}

/// Asks a new node for its disk and address, which the group needs to add it.
async fn ask_for_member(
    to_node: &Connections<()>,
    node: NodeId,
) -> Result<Member, MembershipError> {
    let status = to_node.status(node).await.map_err(|error| {
        let reason = format!("start {node} with `join`, or correct its address ({error})");
        MembershipError::Stalled(reason)
    })?;
    let member = status.replica.consensus.member;
    member.ok_or_else(|| MembershipError::Stalled(format!("{node} waits for its disk")))
}

/// Asks the leader for one change of `membership`. A failure that a retry may cure is `Stalled`.
async fn request_change(
    group: &Connections<()>,
    leader: NodeId,
    membership: &Membership,
    change: MembershipChange,
) -> Result<(), MembershipError> {
    // Waiting does not help a change that contradicts the membership.
    membership.apply(&change)?;

    let is_removing_leader = change == MembershipChange::Remove(leader);
    let reply = match group.change_membership(leader, membership.number, change).await {
        Ok(reply) => reply,
        Err(CallError::Denied(denied)) => return Err(MembershipError::Denied(denied)),
        Err(error) => {
            let reason = format!("the leader {leader} has failed ({error})");
            return Err(MembershipError::Stalled(reason));
        }
    };

    match reply {
        Ok(_) => Ok(()),
        Err(RequestError::Refused(error @ ChangeError::Unsupported)) => Err(error.into()),
        Err(RequestError::NotLeader(_) | RequestError::Refused(ChangeError::Pending))
            if is_removing_leader =>
        {
            let hint = "another voter must have caught up, and have `can_lead` on";
            Err(MembershipError::Stalled(format!("the leader {leader} finds no successor; {hint}")))
        }
        Err(error) => Err(MembershipError::Stalled(error.to_string())),
    }
}

/// Returns the next step that makes `new` a learner that has caught up and then, if asked for, a voter.
fn plan_addition(
    new: NodeId,
    member: Member,
    goal: Goal,
    membership: &Membership,
    peers: &[PeerHealth],
) -> Result<Step, ChangeError> {
    Ok(match membership.member(new) {
        None => Step::Change(MembershipChange::AddLearner(new, member)),
        Some(known) if known.disk != member.disk => return Err(ChangeError::IdUsed(new)),
        Some(_) if membership.is_voter(new) => Step::Done,
        Some(_) => replace::wait_for_learner(new, peers).unwrap_or(match goal {
            Goal::Learner => Step::Done,
            _ => Step::Change(MembershipChange::Promote(new)),
        }),
    })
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
    let mut answers: FuturesUnordered<_> = group.known_members().into_iter().map(ask).collect();
    loop {
        if let Some(leader) = answers.next().await? {
            return Some(leader);
        }
    }
}
