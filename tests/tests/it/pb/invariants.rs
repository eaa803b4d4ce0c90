//! What must be true after every event.
//!
//! * **V1** a number stands for one view for ever; **V2** each view follows from the one before;
//!   **V3** no incarnation is issued twice; **V4** the service says nothing that its disk lacks.
//! * **P1** whoever is, or may become, primary has everything that anybody was told is done.
//! * **P2** a request that comes to a primary when a later one has begun is not answered by it.
//! * **P3** a place of a stream holds one item for ever; the backup is never ahead; at the same
//!   place both have the same state, as far as it has travelled.
//! * **P4** what is told is on the disks it rests on; who comes back has what its disk had.
//! * **P5** no server is told to be what it cannot be. **P6** queues are bounded.

mod streams;

mod succession;

use std::collections::BTreeMap;

use pbservice::{
    ClientReply, ForwardError, Item, Position, Replica, RequestError, SeqNum, ServerRole,
    SessionId, State,
};
use protocol::{NodeId, Time};
use sim::{CheckResult, View};
use viewservice::{Incarnation, Member, Role, SERVICE_NODE, ViewNum, ViewState};

use super::{disks::ShadowDisks, node::Node};
use crate::{clients::PendingRequest, code_probes::CodeProbes};
use streams::Streams;

/// A server as it was when it was last looked at.
#[derive(Clone, Debug)]
struct ObservedServer {
    member: Option<Member>,
    view: ViewNum,
    role: ServerRole,
    positions: (Position, Position),
    /// The view in which its state last came from another server.
    last_backup_view: ViewNum,
}

/// Somebody has begun to be primary.
#[derive(Clone, Copy, Debug)]
struct PrimaryTerm {
    view: ViewNum,
    member: Member,
    started_at: Time,
}

/// Remembers what was said and done.
#[derive(Debug, Default)]
pub struct PbChecker {
    is_durable: bool,
    /// Every view that anybody was told of.
    views: BTreeMap<ViewNum, viewservice::View>,
    /// The highest incarnation that anybody was told.
    issued: Incarnation,
    /// What the view service knew when it was last looked at; nothing while it is down.
    view_state: Option<ViewState>,
    servers: BTreeMap<NodeId, ObservedServer>,
    primary_terms: Vec<PrimaryTerm>,
    streams: Streams,
    /// The latest request of each session that anybody was told is done.
    acknowledged: BTreeMap<SessionId, SeqNum>,
    /// The view in which each request was first answered.
    first_reply_views: BTreeMap<(SessionId, SeqNum), ViewNum>,
    /// When a client was last told anything but a refusal.
    pub(super) last_reply_at: Time,
}

impl PbChecker {
    pub(super) fn new(is_durable: bool) -> Self {
        Self { is_durable, ..Self::default() }
    }

    /// Bytes of items that primaries have sent their backups so far.
    pub fn forwarded_bytes(&self) -> u64 {
        self.streams.bytes
    }

    /// A node lost power.
    pub(super) fn on_crash(&mut self, node: NodeId, probes: &mut CodeProbes) {
        if node == SERVICE_NODE {
            self.view_state = None;
        }
        if let Some(observed) = self.servers.remove(&node)
            && observed.role == ServerRole::Transferring
            && self.streams.last_chunk(observed.view).is_some()
        {
            probes.hit("primary gone with the last piece on its way");
        }
    }

    /// A server tells a client something.
    ///
    /// # Errors
    ///
    /// P2 or P4.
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
            return Err(format!("P5 duty: {node} answers before it has a name"));
        };
        let is_successor =
            |term: &&PrimaryTerm| term.view > observed.view && Some(term.member) != observed.member;
        if let Some(term) = self
            .primary_terms
            .iter()
            .find(|term| is_successor(term) && term.started_at < pending.arrived_at)
        {
            return Err(format!(
                "P2 one voice: {node}, in view {}, answers a request that came at {}, when {} was \
                 primary of view {} already, since {}",
                observed.view, pending.arrived_at, term.member, term.view, term.started_at
            ));
        }
        let request = match (reply, &pending.request) {
            (ClientReply::Applied(_), pbservice::Request::Submit(submit)) => {
                (submit.session, submit.seq)
            }
            (ClientReply::SessionOpened(session), _) => (*session, SeqNum(0)),
            _ => return Ok(()),
        };
        self.check_acknowledgment(node, request, disks, probes)
    }

    /// A server tells a client that this is done.
    fn check_acknowledgment(
        &mut self,
        node: NodeId,
        (session, seq): (SessionId, SeqNum),
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        if self.is_durable {
            let on_disk = disks.state(node);
            if on_disk.is_none_or(|state| lacks_request(state, session, seq)) {
                return Err(format!("P4 durable: {node} says {session:?} {seq:?} is done"));
            }
        }
        let latest = self.acknowledged.entry(session).or_default();
        *latest = seq.max(*latest);
        let Some(observed) = self.servers.get(&node) else { return Ok(()) };
        if seq > SeqNum(0)
            && let Some(first) = self.first_reply_views.insert((session, seq), observed.view)
        {
            probes.hit("retry answered from the session");
            self.first_reply_views.insert((session, seq), first);
            if first < observed.last_backup_view {
                probes.hit("retry answered from transferred sessions");
            }
        }
        Ok(())
    }

    /// A backup says that it has the stream of a view up to a place.
    ///
    /// # Errors
    ///
    /// P4.
    pub(super) fn check_forward_reply(
        &mut self,
        node: NodeId,
        reply: &Result<pbservice::message::ForwardReply, ForwardError>,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match reply {
            Ok(forwarded) if self.is_durable => {
                let Some(state) = disks.state(node).filter(|state| state.is_complete()) else {
                    return Ok(());
                };
                match self.streams.last_request(forwarded.view, forwarded.up_to) {
                    Some((session, seq)) if lacks_request(state, session, seq) => Err(format!(
                        "P4 durable: {node} says it has all up to {:?} of view {}",
                        forwarded.up_to, forwarded.view
                    )),
                    _ => Ok(()),
                }
            }
            Err(ForwardError::StaleView { .. }) => {
                probes.hit("forward of an old view refused");
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// A primary sends its backup a part of its stream.
    ///
    /// # Errors
    ///
    /// P3.
    pub(super) fn check_forward(
        &mut self,
        forward: &pbservice::message::Forward,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        self.streams.check_forward(forward, probes)
    }

    /// Everything that must be true, after an event at `node`.
    ///
    /// # Errors
    ///
    /// What is not.
    pub(super) fn check(
        &mut self,
        node: NodeId,
        view: &View<'_, Node>,
        disks: &ShadowDisks,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        match view.core(node) {
            Some(Node::Service(service)) => self.check_service(service.state(), view, probes)?,
            Some(Node::Server(server)) => self.check_server(node, server, view, probes)?,
            None => {}
        }
        self.check_no_lost_writes(node, view, disks)
    }

    /// What one server has become.
    fn check_server(
        &mut self,
        node: NodeId,
        server: &Replica,
        view: &View<'_, Node>,
        probes: &mut CodeProbes,
    ) -> CheckResult {
        let number = server.view().number;
        let before = self.servers.get(&node).cloned();
        let known_view = before.as_ref().map_or(ViewNum(0), |old| old.view);
        let mut last_backup_view = before.as_ref().map_or(ViewNum(0), |old| old.last_backup_view);
        if number < known_view {
            return Err(format!("V1 views: {node} goes back from view {known_view} to {number}"));
        }
        if number > known_view {
            self.check_adopted_view(server, before.as_ref(), view.now, probes)?;
        }
        let role = server.role();
        if role == ServerRole::Backup {
            last_backup_view = number;
        }
        if role == ServerRole::Fenced
            && before.as_ref().is_some_and(|old| old.role != ServerRole::Fenced)
        {
            probes.hit("primary fenced by its backup");
        }
        let observed = ObservedServer {
            member: server.member(),
            view: number,
            role,
            positions: server.positions(),
            last_backup_view,
        };
        let has_advanced =
            before.is_none_or(|old| old.positions != observed.positions || old.view != number);
        self.servers.insert(node, observed);
        streams::check_queue_bounds(node, server)?;
        if has_advanced { streams::check_pair_agrees(node, server, view) } else { Ok(()) }
    }

    /// A server has heard of a newer view.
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
            return Err("P5 duty: a server without a name has a view".into());
        };
        if view.role(member) != Role::Primary {
            return Ok(());
        }
        self.primary_terms.push(PrimaryTerm { view: view.number, member, started_at: now });
        if let Some(before) = before
            && before.role == ServerRole::Backup
            && self.streams.last_chunk(before.view) == Some(before.positions.0)
        {
            probes.hit("backup promoted right behind the last piece");
        }
        Ok(())
    }

    /// A view is what everybody was told it is.
    fn check_view_is_unique(&mut self, view: &viewservice::View) -> CheckResult {
        match self.views.get(&view.number) {
            Some(known_view) if known_view != view => {
                Err(format!("V1 views: there is {known_view}, and there is {view}"))
            }
            Some(_) => Ok(()),
            None => Err(format!("V1 views: nobody was told of {view}, and somebody knows it")),
        }
    }

    /// P1: whoever is primary of the view in force, and its backup once that view is
    /// acknowledged, have everything that anybody was told is done: in memory, and on disk.
    fn check_no_lost_writes(
        &self,
        node: NodeId,
        view: &View<'_, Node>,
        disks: &ShadowDisks,
    ) -> CheckResult {
        let Some(view_state) = &self.view_state else { return Ok(()) };
        let backup = view_state.view.backup.as_ref().filter(|_| view_state.is_acknowledged);
        for member in view_state.view.primary.iter().chain(backup).map(|server| server.member) {
            if node != member.node && node != SERVICE_NODE {
                continue;
            }
            if let Some(Node::Server(server)) = view.core(member.node)
                && server.member() == Some(member)
            {
                self.check_has_acknowledged(server.state()).map_err(|reason| {
                    format!("P1 nothing lost: {member}, of {}, {reason}", view_state.view)
                })?;
            }
            if self.is_durable
                && let Some(state) = disks.state(member.node)
            {
                self.check_has_acknowledged(state).map_err(|reason| {
                    format!(
                        "P1 nothing lost: the disk of {member}, of {}, {reason}",
                        view_state.view
                    )
                })?;
            }
        }
        Ok(())
    }

    fn check_has_acknowledged(&self, state: &State) -> CheckResult {
        let missing =
            self.acknowledged.iter().find(|(session, seq)| lacks_request(state, **session, **seq));
        match missing {
            None => Ok(()),
            Some((session, seq)) => Err(format!("does not know that {session:?} {seq:?} is done")),
        }
    }

    /// Whether the only data is lost for ever: the primary of the view in force is gone, and
    /// nobody who has everything may take its place. A server with a disk comes back with its data,
    /// but the first primary of all may lose power before it has written that there is none yet.
    pub fn is_data_lost(&self, view: &View<'_, Node>, disks: &ShadowDisks) -> bool {
        let Some(view_state) = &self.view_state else { return false };
        let Some(primary) = &view_state.view.primary else { return false };
        let is_lost = |member: Member| {
            let is_running = match view.core(member.node) {
                Some(Node::Server(server)) => server.member() == Some(member),
                _ => false,
            };
            let on_disk =
                self.is_durable && disks.state(member.node).is_some_and(State::is_complete);
            !is_running && !on_disk
        };
        let backup = view_state.view.backup.as_ref().filter(|_| view_state.is_acknowledged);
        is_lost(primary.member) && backup.is_none_or(|backup| is_lost(backup.member))
    }
}

/// Whether a state does not know that this was done.
fn lacks_request(state: &State, session: SessionId, seq: SeqNum) -> bool {
    use pbservice::sessions::RequestStatus;
    match state.classify(session, seq) {
        RequestStatus::New | RequestStatus::SessionExpired => true,
        RequestStatus::Duplicate(_) | RequestStatus::StaleRequest => false,
    }
}

/// Whether an item is the last piece of a state.
fn is_last_chunk(item: &Item) -> bool {
    matches!(item, Item::Sessions { up_to: None, .. })
}
