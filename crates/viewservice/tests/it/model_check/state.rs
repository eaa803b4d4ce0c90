//! The model: a view service, three servers, and a minimal store.
//!
//! An *incarnation* is one run of a server. A primary *adopts* a view by pinging with its number,
//! and *acknowledges* it by reporting that the backup has the full state.

use std::{collections::BTreeSet, hash::Hash};

use protocol::NodeId;
use viewservice::{
    Incarnation, Member, MemberAddr, Ping, Record, Suspicions, View, ViewRole, ViewState,
};

pub const NODES: u16 = 3;
/// The maximum number of server restarts.
const MAX_RESTARTS: u8 = 2;
/// One incarnation for each server start, and one whose reply is lost.
const MAX_INCARNATIONS: u64 = NODES as u64 + MAX_RESTARTS as u64 + 1;
/// Two writes suffice: one that only a primary has, and a conflicting one at its successor.
const MAX_WRITES: u8 = 2;

/// The current process of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimServer {
    /// Distinguishes replies that were addressed to an earlier process.
    restart_count: u8,
    pub incarnation: Option<Incarnation>,
    view: View,
    /// The newest write that this server has.
    last_write: u8,
    /// The incarnations whose state is on this server's disk, including the current one.
    incarnations_on_disk: Vec<Incarnation>,
    /// `incarnations_on_disk` at startup, as reported in pings.
    inherited: Vec<Incarnation>,
    /// Whether this server is a primary whose backup has the full state.
    is_backup_initialized: bool,
}

impl SimServer {
    fn role(&self, node: u16) -> Option<ViewRole> {
        let member = Member { node: NodeId(node), incarnation: self.incarnation? };
        Some(self.view.role(member))
    }
}

/// A reply that waits for its records to be durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum HeldReply {
    /// The new incarnation of the process with this node id and restart count.
    Join {
        node: u16,
        restart_count: u8,
        incarnation: Incarnation,
    },
    View(View),
}

/// Variations of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Options {
    /// The service may crash between a decision and its reply. If false, both are one step, so the
    /// same depth covers more view changes.
    pub has_slow_disk: bool,
    /// Server bug: a primary reports its backup as initialized before the transfer.
    pub acks_early: bool,
    /// Server bug: a restarted server keeps its old incarnation.
    pub reuses_incarnation: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ModelState {
    /// The view service's current state.
    pub memory: ViewState,
    /// The view service's durable state.
    pub disk: ViewState,
    /// The records of at most one request that are not yet durable. Handling the next request
    /// before the sync is equivalent to handling it afterward, since no reply has been sent.
    pending: Vec<Record>,
    held: Vec<HeldReply>,
    /// Incarnations that were sent in a reply.
    issued: BTreeSet<Incarnation>,
    /// Views that a server may have received.
    published_views: BTreeSet<View>,
    /// Every ping sent so far.
    pub sent_pings: BTreeSet<Ping>,
    pub servers: [SimServer; NODES as usize],
    /// The newest write acknowledged to a client.
    last_acked_write: u8,
    restarts: u8,
    pub options: Options,
    /// The invariants violated on the path to this state.
    pub violations: BTreeSet<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A server restarts, with or without its disk.
    Restart { node: u16, keeps_disk: bool },
    /// The service receives a join, possibly a duplicate.
    Join { node: u16 },
    /// The service receives a ping and handles it with these suspicions.
    DeliverPing { ping: Ping, suspicions: Suspicions },
    /// The pending records become durable and the held replies are sent.
    Sync,
    /// The service crashes and restarts. The first `kept` pending records survive.
    Crash { kept: usize },
    /// A member of `view` receives it.
    Adopt { node: u16, view: View },
    /// A primary transfers its state to its backup.
    Transfer { primary: u16, backup: u16 },
    /// A primary acknowledges a write to a client.
    Write { node: u16 },
}

const SUCCESSION: &str = "view succession: the new primary has the state of neither old member";
const ACKNOWLEDGMENT: &str = "view succession: the old primary has never acknowledged its view";
const ADOPTION: &str = "view succession: the old primary has never adopted its view";
const VIEWS_DIFFER: &str = "unique views: the new view skips a number, or has the same members";
const UNIQUE_INCARNATIONS: &str = "unique incarnations: an earlier reply had this incarnation";
const UNIQUE_VIEWS: &str = "unique views: an earlier reply had other members for this number";
pub const NO_LOST_WRITES: &str = "no lost writes: a server can reply without the last write";

impl ModelState {
    /// Creates a cluster in which no server has joined.
    pub fn empty(options: Options) -> Self {
        Self { options, ..Self::default() }
    }

    fn server_mut(&mut self, node: u16) -> &mut SimServer {
        &mut self.servers[usize::from(node) - 1]
    }

    fn find_running(&self, server: Option<&MemberAddr>) -> Option<(u16, &SimServer)> {
        let member = server?.member;
        let process = &self.servers[usize::from(member.node.0) - 1];
        (process.incarnation == Some(member.incarnation)).then_some((member.node.0, process))
    }

    /// Returns whether `process` could reply to a client now. An initialized backup must still be
    /// in the same view.
    fn can_serve(&self, node: u16, process: &SimServer) -> bool {
        let replies_alone = process.view.backup.is_none() || !process.is_backup_initialized;
        let is_backup_in_view = || {
            let backup = self.find_running(process.view.backup.as_ref());
            backup.is_some_and(|(_, backup)| backup.view.number == process.view.number)
        };
        process.role(node) == Some(ViewRole::Primary) && (replies_alone || is_backup_in_view())
    }

    /// Adds the current ping of `node` to the deliverable pings.
    fn send_ping(&mut self, node: u16) {
        let process = self.server_mut(node).clone();
        let Some(incarnation) = process.incarnation else { return };
        let member = Member { node: NodeId(node), incarnation };
        let server = MemberAddr { member, addr: format!("h{node}") };
        let role = process.view.role(member);
        let inherited = if role == ViewRole::Idle { process.inherited } else { Vec::new() };
        let view = process.view.number;
        let is_backup_initialized = process.is_backup_initialized;
        // `is_backup_lost` has the same effect as `is_backup_dead`, which is explored.
        self.sent_pings.insert(Ping {
            server,
            view,
            is_backup_initialized,
            inherited,
            is_backup_lost: false,
        });
    }

    fn release_replies(&mut self) {
        for held in std::mem::take(&mut self.held) {
            match held {
                HeldReply::Join { node, restart_count, incarnation } => {
                    if self.issued.contains(&incarnation) {
                        self.violations.insert(UNIQUE_INCARNATIONS);
                    }
                    self.issued.insert(incarnation);
                    // A reply to an earlier process is dropped. Late replies need no step of their
                    // own: they are equivalent to delayed pings.
                    let process = self.server_mut(node);
                    if process.restart_count == restart_count && process.incarnation.is_none() {
                        process.incarnation = Some(incarnation);
                        // Logged before the first ping is sent.
                        if !process.incarnations_on_disk.is_empty() {
                            process.incarnations_on_disk.push(incarnation);
                        }
                        self.send_ping(node);
                    }
                }
                HeldReply::View(view) => self.publish(view),
            }
        }
    }

    fn publish(&mut self, view: View) {
        if self.published_views.iter().any(|other| other.number == view.number && *other != view) {
            self.violations.insert(UNIQUE_VIEWS);
        }
        self.published_views.insert(view);
    }

    /// Checks the invariants of the view change that `ping` caused.
    fn check_view_change(&mut self, before: &View, ping: &Ping) {
        let after = self.memory.view.clone();
        let members =
            |view: &View| -> Vec<Member> { view.servers().map(|server| server.member).collect() };
        if members(before) == members(&after) || after.number != before.number.next() {
            self.violations.insert(VIEWS_DIFFER);
        }

        let (Some(old), Some(new)) = (&before.primary, &after.primary) else { return };
        let old = old.member;
        let new = new.member;
        let inherits = |from: Member| {
            ping.member() == new
                && new.node == from.node
                && new.incarnation > from.incarnation
                && ping.inherited.contains(&from.incarnation)
        };
        let backup = before.backup.as_ref().map(|server| server.member);
        let is_same_primary = new == old || inherits(old);
        if !is_same_primary && backup != Some(new) && !backup.is_some_and(inherits) {
            self.violations.insert(SUCCESSION);
        }

        // Use the pings actually sent, not the service's record of them.
        let is_from_old_primary = |sent: &&Ping| sent.member() == old && sent.view == before.number;
        let adopted = self.sent_pings.iter().any(|sent| is_from_old_primary(&sent));
        let acknowledged = self
            .sent_pings
            .iter()
            .filter(is_from_old_primary)
            .any(|sent| sent.is_backup_initialized || backup.is_none());
        if !adopted && !inherits(old) {
            self.violations.insert(ADOPTION);
        }
        if !is_same_primary && !acknowledged {
            self.violations.insert(ACKNOWLEDGMENT);
        }
    }

    /// Applies `step` and records any violations.
    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Restart { node, keeps_disk } => self.restart(node, keeps_disk),
            Step::Adopt { node, view } => self.adopt(node, view),
            Step::Transfer { primary, backup } => {
                let last_write = self.server_mut(primary).last_write;
                let process = self.server_mut(backup);
                process.last_write = last_write;
                process.incarnations_on_disk = process.incarnation.into_iter().collect();
                self.server_mut(primary).is_backup_initialized = true;
                self.send_ping(primary);
            }
            Step::Write { node } => {
                self.last_acked_write += 1;
                let last_acked_write = self.last_acked_write;
                self.server_mut(node).last_write = last_acked_write;
                let process = self.server_mut(node).clone();
                if process.is_backup_initialized
                    && let Some((backup, _)) = self.find_running(process.view.backup.as_ref())
                {
                    self.server_mut(backup).last_write = last_acked_write;
                }
            }
            step => self.apply_at_service(step),
        }

        if !self.options.has_slow_disk && !self.pending.is_empty() {
            self.apply(Step::Sync);
        }

        for node in 1..=NODES {
            let process = &self.servers[usize::from(node) - 1];
            if self.can_serve(node, process) && process.last_write != self.last_acked_write {
                self.violations.insert(NO_LOST_WRITES);
            }
        }
    }

    /// Replaces the process of `node`, with or without its disk.
    fn restart(&mut self, node: u16, keeps_disk: bool) {
        let old = self.server_mut(node).clone();
        let (last_write, incarnations_on_disk) =
            if keeps_disk { (old.last_write, old.incarnations_on_disk) } else { (0, Vec::new()) };
        let restart_count = old.restart_count + 1;
        self.restarts += 1;
        let incarnation = if self.options.reuses_incarnation { old.incarnation } else { None };
        let inherited = incarnations_on_disk.clone();
        *self.server_mut(node) = SimServer {
            restart_count,
            incarnation,
            last_write,
            incarnations_on_disk,
            inherited,
            ..SimServer::default()
        };
    }

    /// Lets `node` take its role in `view` and ping.
    fn adopt(&mut self, node: u16, view: View) {
        let incarnation = self.server_mut(node).incarnation.expect("a member has joined");
        let process = self.server_mut(node);
        process.is_backup_initialized = false;
        process.view = view;

        match process.role(node) {
            // A new backup discards its state before the transfer.
            Some(ViewRole::Backup) => {
                process.last_write = 0;
                process.incarnations_on_disk = Vec::new();
            }
            // The first primary starts with the complete, empty state.
            _ if process.incarnations_on_disk.is_empty() => {
                process.incarnations_on_disk = vec![incarnation];
            }
            _ => {}
        }

        let acks_early = self.options.acks_early;
        let process = self.server_mut(node);
        let is_alone = process.view.backup.is_none() && !process.incarnations_on_disk.is_empty();
        process.is_backup_initialized =
            process.role(node) == Some(ViewRole::Primary) && (acks_early || is_alone);
        self.send_ping(node);
    }

    /// Applies a step of the view service.
    fn apply_at_service(&mut self, step: Step) {
        match step {
            Step::Join { node } => {
                if self.memory.last_incarnation.0 >= MAX_INCARNATIONS {
                    return;
                }
                let (joined, record) = self.memory.issue_incarnation();
                let restart_count = self.server_mut(node).restart_count;
                simulator::event!("  it saves {record:?}");
                self.pending.push(record);
                self.held.push(HeldReply::Join {
                    node,
                    restart_count,
                    incarnation: joined.incarnation,
                });
            }
            Step::DeliverPing { ping, suspicions } => {
                let before = self.memory.view.clone();
                self.pending.extend(self.memory.on_ping(&ping, &suspicions));
                for record in &self.pending {
                    simulator::event!("  it saves {record:?}");
                }
                if self.memory.view != before {
                    self.check_view_change(&before, &ping);
                    self.held.push(HeldReply::View(self.memory.view.clone()));
                }
            }
            Step::Sync => {
                for record in self.pending.drain(..) {
                    let is_first = false;
                    self.disk.replay(record, is_first).expect("the log is consistent");
                }
                self.release_replies();
            }
            Step::Crash { kept } => {
                for record in self.pending.drain(..).take(kept) {
                    let is_first = false;
                    self.disk.replay(record, is_first).expect("the log is consistent");
                }
                self.held.clear();
                self.memory = self.disk.clone();
                simulator::event!("  it recovers {:?}", self.memory);
                self.publish(self.memory.view.clone());
            }
            step => panic!("{step:?} is not a step of the service"),
        }
    }

    /// Returns all possible backup candidates: none, or any idle incarnation that ever pinged, dead
    /// or alive.
    fn candidates(&self, sender: NodeId, is_backup_dead: bool) -> Vec<Option<MemberAddr>> {
        let view = &self.memory.view;
        let live_backup = if is_backup_dead { None } else { view.backup.as_ref() };
        let backup = live_backup.map(|server| server.member.node);
        let is_idle = |server: &&MemberAddr| {
            let node = server.member.node;
            view.role(server.member) == ViewRole::Idle && node != sender && Some(node) != backup
        };
        let servers: BTreeSet<&MemberAddr> =
            self.sent_pings.iter().map(|ping| &ping.server).filter(is_idle).collect();
        std::iter::once(None)
            .chain(servers.into_iter().map(|server| Some(server.clone())))
            .collect()
    }

    /// Appends all enabled steps to `steps`.
    pub fn steps(&self, steps: &mut Vec<Step>) {
        if !self.pending.is_empty() {
            steps.push(Step::Sync);
        }
        steps.extend((0..=self.pending.len()).map(|kept| Step::Crash { kept }));

        for node in 1..=NODES {
            let process = &self.servers[usize::from(node) - 1];
            if self.restarts < MAX_RESTARTS && process.incarnation.is_some() {
                steps.extend([true, false].map(|keeps_disk| Step::Restart { node, keeps_disk }));
            }
            if process.incarnation.is_none() && self.pending.is_empty() {
                steps.push(Step::Join { node });
            }
            for view in self.published_views.iter().filter(|view| view.number > process.view.number)
            {
                let member = process
                    .incarnation
                    .map(|incarnation| Member { node: NodeId(node), incarnation });
                if member.is_some_and(|member| view.role(member) != ViewRole::Idle) {
                    steps.push(Step::Adopt { node, view: view.clone() });
                }
            }
            if self.last_acked_write < MAX_WRITES && self.can_serve(node, process) {
                steps.push(Step::Write { node });
            }
            let backup = self.find_running(process.view.backup.as_ref());
            if let Some((to, backup)) = backup
                && process.role(node) == Some(ViewRole::Primary)
                && !process.is_backup_initialized
                && backup.view == process.view
            {
                steps.push(Step::Transfer { primary: node, backup: to });
            }
        }

        if !self.pending.is_empty() {
            return;
        }
        for ping in self.sent_pings.iter().filter(|ping| self.memory.validate_ping(ping).is_ok()) {
            for (is_primary_dead, is_backup_dead) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                for candidate in self.candidates(ping.member().node, is_backup_dead) {
                    let suspicions = Suspicions { is_primary_dead, is_backup_dead, candidate };
                    steps.push(Step::DeliverPing { ping: ping.clone(), suspicions });
                }
            }
        }
    }
}
