//! Invariants of the primary/backup store, checked after every event.
//!
//! - **Unique views:** a view number always denotes the same view, and numbers never decrease.
//! - **View succession:** each view is a legal successor of the previous one.
//! - **Unique incarnations:** no incarnation is issued twice.
//! - **Durability:** replies depend only on durable state, and a restart recovers that state.
//! - **No lost writes:** a server that is or may become the primary has every acknowledged write.
//! - **Single primary:** a primary serves no request that arrived after its successor took over.
//! - **Stream agreement:** an op number always names the same item, and the backup is never
//!   ahead. At equal op numbers both servers have the same state, as far as it is transferred.
//! - **Valid role:** no server is given a role that it cannot fill.
//! - **Bounded queues:** a server's queues stay within their limits.

mod streams;
mod succession;

use std::collections::BTreeMap;

use pbservice::{
    ClientReply, ForwardError, OpNum, Replica, RequestError, ServerRole, SessionId, State,
    StreamItem,
};
use protocol::{NodeId, SeqNum, Time};
use simulator::{CheckResult, ClusterView, CodeProbes};
use viewservice::{Incarnation, Member, SERVICE_NODE, ViewNum, ViewRole, ViewState};

use super::{disks::ShadowDisks, node::Node};
use crate::clients::PendingRequest;
use streams::Streams;

/// A server's state at the latest check.
#[derive(Clone, Debug)]
struct ObservedServer {
    member: Option<Member>,
    view: ViewNum,
    role: ServerRole,
    /// The last op number of the server's stream.
    last_op_num: OpNum,
    /// The last op number that the server's backup has confirmed.
    confirmed_op_num: OpNum,
    /// The latest view in which the server was the backup, and so received a state transfer.
    last_backup_view: ViewNum,
}

/// Records when a server became the primary of a view.
#[derive(Clone, Copy, Debug)]
struct PrimaryTerm {
    view: ViewNum,
    member: Member,
    started_at: Time,
}

/// Tracks the messages and states of all nodes and checks the invariants.
#[derive(Debug, Default)]
pub struct PbChecker {
    is_durable: bool,
    /// Every view that the service has announced.
    views: BTreeMap<ViewNum, viewservice::View>,
    /// The highest incarnation that the service has announced.
    issued: Incarnation,
    /// The view service's state at the latest check; `None` while it is down.
    pub(super) view_state: Option<ViewState>,
    servers: BTreeMap<NodeId, ObservedServer>,
    primary_terms: Vec<PrimaryTerm>,
    streams: Streams,
    /// The latest acknowledged request of each session.
    acknowledged: BTreeMap<SessionId, SeqNum>,
    /// The view in which each request was first answered.
    first_reply_views: BTreeMap<(SessionId, SeqNum), ViewNum>,
    /// The time of the latest successful reply to a client.
    pub(super) last_reply_at: Time,
}

impl PbChecker {
    pub(super) fn new(is_durable: bool) -> Self {
        Self { is_durable, ..Self::default() }
    }

    /// Returns the total size of the items that primaries have forwarded.
    pub fn forwarded_bytes(&self) -> u64 {
        self.streams.bytes
    }

    pub(super) fn on_crash(&mut self, node: NodeId, probes: &mut CodeProbes) {
        if node == SERVICE_NODE {
            self.view_state = None;
        }
        if let Some(observed) = self.servers.remove(&node)
            && observed.role == ServerRole::Transferring
            && self.streams.last_chunk(observed.view).is_some()
        {
            probes.hit("primary crashed with the last chunk in flight");
        }
    }

    /// Checks the invariants "single primary" and "durability" for a reply to a client.
    pub(super) fn check_client_reply(
        &mut self,
        node: NodeId,
        pending: &PendingRequest<Node>,
        reply: &Result<ClientReply, RequestError>,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let Ok(reply) = reply else { return Ok(()) };
        let Some(observed) = self.servers.get(&node) else {
            return Err(format!("valid role: {node} replied before it joined"));
        };

        let had_taken_over = |term: &PrimaryTerm| {
            term.view > observed.view
                && Some(term.member) != observed.member
                && term.started_at < pending.arrived_at
        };
        if let Some(term) = self.primary_terms.iter().copied().find(had_taken_over) {
            return Err(format!(
                "single primary: {node} in view {} served a request that arrived at {}, but {} \
                 has been the primary of view {} since {}",
                observed.view, pending.arrived_at, term.member, term.view, term.started_at
            ));
        }

        let (session, seq) = match (reply, &pending.request) {
            (ClientReply::Applied(_), pbservice::Request::Submit(submit)) => {
                (submit.session, submit.seq)
            }
            (ClientReply::SessionOpened(session), _) => (*session, SeqNum(0)),
            _ => return Ok(()),
        };
        self.check_acknowledgment(node, session, seq, disks, probes)
    }

    /// Checks that an acknowledged request is durable at `node`, and records it.
    fn check_acknowledgment(
        &mut self,
        node: NodeId,
        session: SessionId,
        seq: SeqNum,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        if self.is_durable {
            let on_disk = disks.state(node);
            if on_disk.is_none_or(|state| lacks_request(state, session, seq)) {
                return Err(format!(
                    "durability: {node} acknowledged request {} of session {} before its sync",
                    seq.0, session.number
                ));
            }
        }

        let latest = self.acknowledged.entry(session).or_default();
        *latest = seq.max(*latest);

        // The rest only hits probes. Number 0 stands for the opening of the session.
        let Some(observed) = self.servers.get(&node) else { return Ok(()) };
        if seq == SeqNum(0) {
            return Ok(());
        }
        if let Some(first) = self.first_reply_views.get(&(session, seq)) {
            probes.hit("retry answered from the session");
            if *first < observed.last_backup_view {
                probes.hit("retry answered from transferred sessions");
            }
        } else {
            self.first_reply_views.insert((session, seq), observed.view);
        }
        Ok(())
    }

    /// Checks that the stream prefix that a backup confirms is durable there.
    pub(super) fn check_forward_reply(
        &mut self,
        node: NodeId,
        reply: &Result<pbservice::ForwardAck, ForwardError>,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        if let Err(ForwardError::StaleView { .. }) = reply {
            probes.hit("forward of an old view refused");
        }

        if let Ok(ack) = reply
            && self.is_durable
            && let Some(state) = disks.state(node)
            && state.is_complete()
            && let Some((session, seq)) = self.streams.last_request(ack.view, ack.up_to)
            && lacks_request(state, session, seq)
        {
            return Err(format!(
                "durability: {node} confirmed op number {} of view {}, which its disk lacks",
                ack.up_to.0, ack.view
            ));
        }
        Ok(())
    }

    pub(super) fn check_forward(
        &mut self,
        forward: &pbservice::ForwardBatch,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        self.streams.check_forward(forward, probes)
    }

    /// Checks the invariants after an event at `node`.
    pub(super) fn check(
        &mut self,
        node: NodeId,
        nodes: &ClusterView<'_, Node>,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match nodes.core(node) {
            Some(Node::Service(service)) => self.check_service(service.state(), nodes, probes)?,
            Some(Node::Server(server)) => self.check_server(node, server, nodes, probes)?,
            None => {}
        }
        self.check_no_lost_writes(node, nodes, disks)
    }

    /// Checks a server's new state against its previous one.
    fn check_server(
        &mut self,
        node: NodeId,
        server: &Replica,
        nodes: &ClusterView<'_, Node>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let number = server.view().number;
        let before = self.servers.get(&node).cloned();
        let known_view = before.as_ref().map_or(ViewNum(0), |old| old.view);
        let mut last_backup_view = before.as_ref().map_or(ViewNum(0), |old| old.last_backup_view);
        if number < known_view {
            return Err(format!(
                "unique views: {node} goes back from view {known_view} to {number}"
            ));
        }
        if number > known_view {
            self.check_adopted_view(server, before.as_ref(), nodes.now, probes)?;
        }

        let role = server.role();
        if role == ServerRole::Backup {
            last_backup_view = number;
        }
        if role == ServerRole::Deposed
            && before.as_ref().is_some_and(|old| old.role != ServerRole::Deposed)
        {
            probes.hit("primary deposed by its backup");
        }

        let observed = ObservedServer {
            member: server.member(),
            view: number,
            role,
            last_op_num: server.last_op_num(),
            confirmed_op_num: server.confirmed_op_num(),
            last_backup_view,
        };
        let has_advanced = before.is_none_or(|old| {
            old.view != number
                || old.last_op_num != observed.last_op_num
                || old.confirmed_op_num != observed.confirmed_op_num
        });
        self.servers.insert(node, observed);

        streams::check_queue_bounds(node, server)?;
        if has_advanced {
            streams::check_pair_agrees(node, server, nodes)?;
        }
        Ok(())
    }

    /// Checks a view that a server has just adopted.
    fn check_adopted_view(
        &mut self,
        server: &Replica,
        before: Option<&ObservedServer>,
        now: Time,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let view = server.view();
        self.check_view_is_unique(view)?;
        let Some(member) = server.member() else {
            return Err("valid role: a server adopted a view before it joined".into());
        };
        if view.role(member) != ViewRole::Primary {
            return Ok(());
        }

        self.primary_terms.push(PrimaryTerm { view: view.number, member, started_at: now });
        if let Some(before) = before
            && before.role == ServerRole::Backup
            && self.streams.last_chunk(before.view) == Some(before.last_op_num)
        {
            probes.hit("backup promoted right after the last chunk");
        }
        Ok(())
    }

    /// Checks that `view` equals the announced view with the same number.
    fn check_view_is_unique(&mut self, view: &viewservice::View) -> CheckResult {
        match self.views.get(&view.number) {
            Some(known_view) if known_view != view => {
                Err(format!("unique views: {known_view} and {view} share a number"))
            }
            Some(_) => Ok(()),
            None => Err(format!("unique views: {view} is in use but was never announced")),
        }
    }

    /// Checks that the current primary has every acknowledged write, in memory and on disk. Once
    /// the view is acknowledged, checks the backup too.
    fn check_no_lost_writes(
        &self,
        node: NodeId,
        nodes: &ClusterView<'_, Node>,
        disks: &ShadowDisks,
    ) -> CheckResult {
        let Some(view_state) = &self.view_state else { return Ok(()) };
        for member in eligible_members(view_state) {
            // Only an event at the member or at the view service can have changed the answer.
            if node != member.node && node != SERVICE_NODE {
                continue;
            }

            if let Some(Node::Server(server)) = nodes.core(member.node)
                && server.member() == Some(member)
            {
                self.check_has_acknowledged_writes(server.state()).map_err(|reason| {
                    format!("no lost writes: {member} {reason} (in {})", view_state.view)
                })?;
            }
            if self.is_durable
                && !disks.rolled_back.contains(&member)
                && let Some(state) = disks.state(member.node)
            {
                self.check_has_acknowledged_writes(state).map_err(|reason| {
                    format!(
                        "no lost writes: the disk of {member} {reason} (in {})",
                        view_state.view
                    )
                })?;
            }
        }
        Ok(())
    }

    fn check_has_acknowledged_writes(&self, state: &State) -> CheckResult {
        let missing =
            self.acknowledged.iter().find(|(session, seq)| lacks_request(state, **session, **seq));
        match missing {
            None => Ok(()),
            Some((session, seq)) => Err(format!(
                "lacks the acknowledged request {} of session {}",
                seq.0, session.number
            )),
        }
    }

    /// Returns whether the data is permanently lost: neither the primary nor an eligible backup has
    /// it.
    ///
    /// This can happen to durable servers too, if the very first primary loses power before it has
    /// logged its empty initial state.
    pub fn is_data_lost(&self, nodes: &ClusterView<'_, Node>, disks: &ShadowDisks) -> bool {
        let Some(view_state) = &self.view_state else { return false };
        if view_state.view.primary.is_none() {
            return false;
        }

        eligible_members(view_state).into_iter().all(|member| {
            let is_running = match nodes.core(member.node) {
                Some(Node::Server(server)) => server.member() == Some(member),
                _ => false,
            };
            let on_disk =
                self.is_durable && disks.state(member.node).is_some_and(State::is_complete);
            !is_running && !on_disk
        })
    }
}

/// Returns the members that are or may become the primary: the primary, and the backup of an
/// acknowledged view.
fn eligible_members(state: &ViewState) -> Vec<Member> {
    let mut members = Vec::new();
    if let Some(primary) = &state.view.primary {
        members.push(primary.member);
    }
    if state.is_acknowledged
        && let Some(backup) = &state.view.backup
    {
        members.push(backup.member);
    }
    members
}

/// Returns whether `state` has no record of applying this request.
fn lacks_request(state: &State, session: SessionId, seq: SeqNum) -> bool {
    use pbservice::RequestStatus;
    match state.classify(session, seq) {
        RequestStatus::New | RequestStatus::SessionExpired => true,
        RequestStatus::Duplicate(_) | RequestStatus::StaleRequest => false,
    }
}

/// Returns whether `item` completes a state transfer.
fn is_last_chunk(item: &StreamItem) -> bool {
    matches!(item, StreamItem::Sessions { up_to: None, .. })
}
