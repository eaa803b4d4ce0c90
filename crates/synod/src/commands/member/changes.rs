//! Carries out changes of a group's members, one at a time.
//!
//! Each step is planned from the leader's present membership, and names that membership's number.
//! So a step never acts twice, and an interrupted command can be repeated.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{Addr, CallError};
use paxos::{
    ChangeError, Member, Membership, MembershipChange, PeerHealth, RequestError,
    replace::{Replacement, Step},
};
use protocol::{DiskId, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    addresses::Addresses,
    commands::status::{self, PROBE_TIMEOUT, RETRY_INTERVAL, health::GroupStatus},
    error::{CliError, Exit},
};

/// The time between two reports on a learner that is catching up.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The smallest number of voters that survives a failure.
const MIN_SAFE_VOTERS: usize = 3;

/// A group whose members can be changed.
pub(crate) struct Group {
    connections: paxosrsm::Connections<()>,
    /// The nodes to ask: the given ones, and later the members.
    nodes: Vec<NodeId>,
    /// The layer and flags with which `synod serve` runs a node of this group, for hints.
    command: String,
    /// The members of the store's other groups, with their addresses.
    pub(super) neighbors: BTreeMap<NodeId, String>,
    /// How long one step is retried.
    timeout: Duration,
    /// Prints a line of progress.
    pub(crate) report: Box<dyn Fn(&str)>,
}

/// What the leader knows of its group.
struct LeaderView {
    leader: NodeId,
    membership: Arc<Membership>,
    peers: Vec<PeerHealth>,
}

/// Why a step has not succeeded.
enum Obstacle {
    /// The leader has refused it.
    Refused(ChangeError),
    /// The operator's certificate does not allow it.
    Denied(net::Denied),
    /// The request has not reached a leader.
    NoLeader,
    /// The request may have been applied.
    NoReply,
    /// A learner lacks this many slots, or does not answer.
    CatchingUp(Option<u64>),
}

impl Group {
    pub(super) fn new<V>(
        connections: paxosrsm::Connections<V>,
        command: String,
        timeout: Duration,
    ) -> Self {
        let nodes = connections.servers().to_vec();
        let report = Box::new(|line: &str| eprintln!("{line}"));
        let connections = connections.untyped().pinned();
        Self { connections, nodes, command, neighbors: BTreeMap::new(), timeout, report }
    }

    pub(super) async fn add(
        &mut self,
        node: NodeId,
        addr: &Addr,
    ) -> Result<Arc<Membership>, CliError> {
        let plan = |member: &Member, membership: &Membership| match membership.member(node) {
            Some(present)
                if present == &Member { moved_in: present.moved_in, ..member.clone() } =>
            {
                Ok(Step::Done)
            }
            _ => valid(membership, MembershipChange::AddLearner(node, member.clone())),
        };
        let member = self.find_new_node(node, addr, &plan).await?;
        self.drive(Duration::ZERO, &|view| plan(&member, &view.membership).map_err(refusal)).await
    }

    pub(super) async fn promote(
        &mut self,
        node: NodeId,
        wait: Duration,
    ) -> Result<Arc<Membership>, CliError> {
        self.drive(wait, &|view| match view.membership.is_voter(node) {
            true => Ok(Step::Done),
            false => valid(&view.membership, MembershipChange::Promote(node)).map_err(refusal),
        })
        .await
    }

    pub(super) async fn remove(
        &mut self,
        node: NodeId,
        is_confirmed: bool,
    ) -> Result<Arc<Membership>, CliError> {
        self.drive(Duration::ZERO, &|LeaderView { membership, .. }| {
            if membership.is_retired(node) {
                return Ok(Step::Done);
            }
            let step = valid(membership, MembershipChange::Remove(node)).map_err(refusal)?;
            let left = membership.voters.len() - 1;
            if membership.is_voter(node) && left < MIN_SAFE_VOTERS && !is_confirmed {
                let message = format!(
                    "not applied: without node {}, one failure would stop the group: use `synod \
                     member replace`, or repeat with --yes",
                    node.0
                );
                return Err(CliError::new(Exit::Refused, message));
            }
            Ok(step)
        })
        .await
    }

    /// Replaces the member `old` by the node `new`, which may need up to `wait` to catch up.
    pub(crate) async fn replace(
        &mut self,
        old: NodeId,
        new: NodeId,
        addr: &Addr,
        wait: Duration,
    ) -> Result<Arc<Membership>, CliError> {
        let plan = |member: &Member, membership: &Membership| {
            Replacement { old, new, member: member.clone() }.next_step(membership, &[])
        };
        let member = self.find_new_node(new, addr, &plan).await?;
        let replacement = Replacement { old, new, member };
        let plan = |view: &LeaderView| {
            replacement.next_step(&view.membership, &view.peers).map_err(refusal)
        };
        self.drive(wait, &plan).await
    }

    pub(super) async fn move_members(
        &mut self,
        Addresses(nodes): &Addresses,
    ) -> Result<Arc<Membership>, CliError> {
        // A member that has moved may lead, because it can still reach the others.
        for (node, addr) in nodes {
            self.connections.set_addr(*node, addr.clone());
            self.nodes.retain(|other| other != node);
            self.nodes.push(*node);
        }
        // A wrong address would cut a member off, and could cost the majority.
        let membership = self.wait_for_leader().await?.membership;
        for (node, addr) in nodes {
            let member = membership.member(*node);
            let member = member.ok_or_else(|| refusal(ChangeError::NoSuchMember(*node)))?;
            if member.address == addr.as_str() {
                continue;
            }
            let hint = "start it there first, with its --data and the new address in --peers";
            let found = self.ask_for_disk(*node, addr, &membership, self.timeout, hint).await?;
            if found.disk != member.disk {
                return Err(refusal(ChangeError::IdUsed(*node)));
            }
        }
        self.drive(Duration::ZERO, &|LeaderView { membership, .. }| {
            let is_pending = |(node, addr): &(&NodeId, &Addr)| {
                membership.member(**node).is_none_or(|member| member.address != addr.as_str())
            };
            let mut steps = nodes.iter().filter(is_pending).map(|(node, addr)| {
                valid(membership, MembershipChange::Move(*node, addr.to_string()))
            });
            // One member may take the address that another one gives up.
            let step = steps.clone().find(Result::is_ok).or_else(|| steps.next());
            step.unwrap_or(Ok(Step::Done)).map_err(refusal)
        })
        .await
    }

    /// Asks all members for their status. Fails if none reports a membership in time.
    pub(super) async fn survey(&mut self) -> Result<GroupStatus, CliError> {
        self.survey_until(&|group| group.membership().is_some()).await
    }

    async fn survey_until(
        &mut self,
        is_enough: &dyn Fn(&GroupStatus) -> bool,
    ) -> Result<GroupStatus, CliError> {
        let deadline = net::deadline_after(self.timeout);
        loop {
            let group = status::survey(&self.connections, &self.nodes, PROBE_TIMEOUT).await;
            self.nodes = group.nodes.iter().map(|(node, _)| *node).collect();
            if is_enough(&group) {
                return Ok(group);
            }
            if Instant::now() >= deadline || self.connections.is_misconfigured() {
                return Err(no_leader(&group));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn wait_for_leader(&mut self) -> Result<LeaderView, CliError> {
        let view = |group: &GroupStatus| {
            let replica = group.leader_status()?;
            let membership = replica.consensus.membership.clone()?;
            let view = LeaderView {
                leader: replica.me,
                membership,
                peers: replica.consensus.peers.clone(),
            };
            // A deposed leader may not know yet of the changes that others have seen.
            (Some(&view.membership) == group.membership()).then_some(view)
        };
        Ok(view(&self.survey_until(&|group| view(group).is_some()).await?)
            .expect("it has a leader"))
    }

    /// Returns the disk and address of a node that is to be added. Fails early if `plan` does for
    /// every disk, so that nobody is told to start a node that would be refused.
    async fn find_new_node(
        &mut self,
        node: NodeId,
        addr: &Addr,
        plan: &dyn Fn(&Member, &Membership) -> Result<Step, ChangeError>,
    ) -> Result<Member, CliError> {
        let membership = self.wait_for_leader().await?.membership;
        let added = membership.member(node);
        // Clients have one address for each id, whatever its group.
        let known = added.map(|member| &member.address).or(self.neighbors.get(&node));
        if known.is_some_and(|known| known != addr.as_str()) {
            return Err(refusal(ChangeError::IdUsed(node)));
        }
        let any_disk = Member::new(DiskId(0), addr.to_string());
        plan(added.unwrap_or(&any_disk), &membership).map_err(refusal)?;
        let peers = membership.voters.iter().filter(|(_, member)| member.address != addr.as_str());
        let peers = peers.map(|(node, member)| format!(",{}={}", node.0, member.address));
        let hint = format!(
            "check the address and any --group, or start it with `synod serve {} --bootstrap --join --id {id} --data DIR --peers {id}={addr}{}`",
            self.command,
            String::from_iter(peers),
            id = node.0
        );
        // A node that an earlier run has added may be down now.
        let time_limit = if added.is_some() { Duration::ZERO } else { self.timeout };
        let found = self.ask_for_disk(node, addr, &membership, time_limit, &hint).await;
        found.or_else(|error| added.cloned().ok_or(error))
    }

    /// Asks the node at `addr` for its disk id. `hint` says what to do if it does not answer.
    async fn ask_for_disk(
        &self,
        node: NodeId,
        addr: &Addr,
        membership: &Membership,
        time_limit: Duration,
        hint: &str,
    ) -> Result<Member, CliError> {
        let deadline = net::deadline_after(time_limit);
        self.connections.set_addr(node, addr.clone());
        loop {
            let status = self.connections.status(node).await;
            let problem = match status.map(|status| status.replica.consensus) {
                Ok(status)
                    if status.membership.as_ref().is_some_and(|m| m.group != membership.group) =>
                {
                    let message =
                        format!("not applied: {addr} is a member of another group: {hint}");
                    return Err(CliError::new(Exit::Refused, message));
                }
                // It has a log of this group, which a recovery has left behind.
                Ok(status) if status.membership.is_some() && membership.member(node).is_none() => {
                    let message = format!("not applied: {addr} has been a member before: {hint}");
                    return Err(CliError::new(Exit::Refused, message));
                }
                Ok(status) => match status.member {
                    Some(member) => return Ok(Member::new(member.disk, addr.to_string())),
                    None => "it has not saved its disk id".to_owned(),
                },
                Err(CallError::UnexpectedReply) => "it does not host this group".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                let message =
                    format!("not applied: node {} is not ready ({problem}): {hint}", node.0);
                return Err(CliError::new(Exit::Environment, message));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Carries out the steps of `plan` until it is done. A learner has `wait` to catch up.
    async fn drive(
        &mut self,
        wait: Duration,
        plan: &dyn Fn(&LeaderView) -> Result<Step, CliError>,
    ) -> Result<Arc<Membership>, CliError> {
        let caught_up_by = net::deadline_after(wait);
        let mut deadline = net::deadline_after(self.timeout);
        let mut report_at = Instant::now() + PROGRESS_INTERVAL;
        // Whether a change of this run was applied, or may have been.
        let mut has_begun = false;
        let error = loop {
            let view = match self.wait_for_leader().await {
                Ok(view) => view,
                Err(error) => break error,
            };
            let obstacle = match plan(&view) {
                Err(error) => break error,
                Ok(Step::Done) => return Ok(view.membership),
                Ok(Step::Wait { lag }) => Obstacle::CatchingUp(lag),
                Ok(Step::Change(change)) => match self.submit(&view, change).await {
                    Err(obstacle) => obstacle,
                    Ok(()) => {
                        (has_begun, deadline) = (true, net::deadline_after(self.timeout));
                        continue;
                    }
                },
            };
            has_begun |= matches!(obstacle, Obstacle::NoReply);
            let now = Instant::now();
            if obstacle.is_about_lag() && now < caught_up_by {
                deadline = net::deadline_after(self.timeout);
                if now >= report_at {
                    (self.report)(&obstacle.to_string());
                    report_at = now + PROGRESS_INTERVAL;
                }
            } else if now >= deadline || !obstacle.can_pass() {
                break obstacle.into_error();
            }
            sleep(RETRY_INTERVAL).await;
        };
        if !has_begun {
            return Err(error);
        }
        let cause = error.message.trim_start_matches("not applied: ");
        Err(CliError::new(Exit::Unknown, format!("unfinished, so repeat the command: {cause}")))
    }

    /// Asks the leader once for a change.
    async fn submit(&self, view: &LeaderView, change: MembershipChange) -> Result<(), Obstacle> {
        let done = match &change {
            MembershipChange::AddLearner(node, _) => format!("added node {} as a learner", node.0),
            MembershipChange::Promote(node) => format!("promoted node {}", node.0),
            MembershipChange::Remove(node) => format!("removed node {}", node.0),
            MembershipChange::Move(node, addr) => format!("moved node {} to {addr}", node.0),
        };
        match self.connections.change_membership(view.leader, view.membership.number, change).await
        {
            Ok(Ok(membership)) => {
                (self.report)(&format!("{done} (membership {})", membership.number));
                Ok(())
            }
            Ok(Err(RequestError::Refused(error))) => Err(Obstacle::Refused(error)),
            Ok(Err(RequestError::OutcomeUnknown)) => Err(Obstacle::NoReply),
            Ok(Err(_)) | Err(CallError::NotConnected(_)) => Err(Obstacle::NoLeader),
            Err(CallError::Denied(denied)) => Err(Obstacle::Denied(denied)),
            Err(_) => Err(Obstacle::NoReply),
        }
    }
}

impl Obstacle {
    fn is_about_lag(&self) -> bool {
        matches!(self, Self::CatchingUp(_) | Self::Refused(ChangeError::Lagging { .. }))
    }

    /// Returns whether a retry can succeed. A new leader has not heard from all its voters yet.
    fn can_pass(&self) -> bool {
        use ChangeError::{Lagging, NoMajority, Outdated, Pending};
        let Self::Refused(error) = self else { return !matches!(self, Self::Denied(_)) };
        matches!(error, Lagging { .. } | NoMajority { .. } | Outdated { .. } | Pending)
    }

    fn into_error(self) -> CliError {
        match self {
            Self::Refused(error) => refusal(error),
            Self::Denied(_) => CliError::new(Exit::Refused, format!("not applied: {self}")),
            Self::CatchingUp(_) => {
                let hint = "see `synod member list` and its log, or allow a longer --wait";
                CliError::new(Exit::Unknown, format!("{self}: {hint}"))
            }
            Self::NoLeader | Self::NoReply => {
                CliError::new(Exit::Environment, format!("not applied: {self}: see `synod status`"))
            }
        }
    }
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Refused(error) => error.fmt(f),
            Self::Denied(denied) => denied.fmt(f),
            Self::NoLeader => f.write_str("the leader does not take the change"),
            Self::NoReply => f.write_str("the leader has not confirmed the change"),
            Self::CatchingUp(Some(slots)) => write!(f, "the new node is {slots} slots behind"),
            Self::CatchingUp(None) => f.write_str("the new node does not answer the leader"),
        }
    }
}

/// Returns the step that makes `change`, unless it does not fit `membership`.
fn valid(membership: &Membership, change: MembershipChange) -> Result<Step, ChangeError> {
    membership.apply(&change).map(|_| Step::Change(change))
}

/// Most reasons name the next step themselves. The others get one.
fn refusal(error: ChangeError) -> CliError {
    let (exit, hint) = match error {
        ChangeError::NoSuchMember(_) => {
            (Exit::NotFound, "; see `synod member list`, and for a shard group pass --group")
        }
        ChangeError::Lagging { learner: NodeId(id), slots } => {
            let message = format!(
                "not applied: node {id} is down or has not caught up (last seen {slots} slots behind): \
                 see `synod member list`, or allow a longer --wait"
            );
            return CliError::new(Exit::Refused, message);
        }
        _ => (Exit::Refused, ""),
    };
    CliError::new(exit, format!("not applied: {error}{hint}"))
}

fn no_leader(group: &GroupStatus) -> CliError {
    let cause = group.nodes.iter().find_map(|(_, status)| status.as_ref().err());
    let message = match (group.membership(), cause) {
        (None, Some(cause)) => format!("cannot reach the group ({cause}): is it running?"),
        (None, None) => "these nodes are not members of a group yet: name a member".to_owned(),
        (Some(_), _) => format!(
            "the group has {}: only a majority can change the members, so start the other voters, \
             or see \"Recover from a lost majority\" in docs/operations.md",
            group.availability().1
        ),
    };
    CliError::new(Exit::Environment, format!("not applied: {message}"))
}
