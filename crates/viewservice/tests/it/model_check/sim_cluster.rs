//! The small world that is searched: a service, three servers, the smallest store there is.

use std::{collections::BTreeSet, hash::Hash};

use protocol::NodeId;
use viewservice::{
    Incarnation, Member, Ping, Record, Role, Server, View, ViewState, core::Suspicions,
};

pub const NODES: u16 = 3;
/// Deaths of servers.
const MAX_RESTARTS: u8 = 2;
/// Names that are issued: one for each life, and one that nobody gets.
const MAX_INCARNATIONS: u64 = NODES as u64 + MAX_RESTARTS as u64 + 1;
/// Writes: one that only a primary has, and one that may go another way.
const MAX_WRITES: u8 = 2;

/// The life a server is in.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SimServer {
    /// Counts its lives; only for those who answer an earlier one.
    restart_count: u8,
    pub incarnation: Option<Incarnation>,
    view: View,
    /// The newest write it has.
    last_write: u8,
    /// The lives, this one among them, that had what it has or less.
    incarnations_on_disk: Vec<Incarnation>,
    /// The chain of its last life, as it says in its pings.
    inherited: Vec<Incarnation>,
    /// As primary of the view it adopted: its backup has everything.
    is_backup_synced: bool,
}

impl SimServer {
    fn role(&self, node: u16) -> Option<Role> {
        let member = Member { node: NodeId(node), incarnation: self.incarnation? };
        Some(self.view.role(member))
    }
}

/// What a held answer tells.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum HeldReply {
    Join(u16, u8, Incarnation),
    View(View),
}

/// How those in a world behave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Options {
    /// Records lag behind: the service may die between a decision and its answer. Otherwise the
    /// two are one event, so that as many events reach further.
    pub has_slow_disk: bool,
    /// A primary says that its backup has everything before that is so.
    pub acks_early: bool,
    /// A server that lost its memory comes back under its old number.
    pub reuses_incarnation: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SimCluster {
    pub memory: ViewState,
    pub disk: ViewState,
    /// Saved, not durable yet. One event's at most: what comes before they are durable might as
    /// well come afterwards, since nobody has heard anything yet.
    pending: Vec<Record>,
    held: Vec<HeldReply>,
    /// Names that were given.
    issued: BTreeSet<Incarnation>,
    /// Views that somebody was told.
    published_views: BTreeSet<View>,
    /// Everything any life has ever said.
    pub sent_pings: BTreeSet<Ping>,
    pub servers: [SimServer; NODES as usize],
    /// The newest write that a client was told is done.
    last_acked_write: u8,
    /// Deaths of servers, and names that nobody got, so far.
    restarts: u8,
    pub options: Options,
    /// The rules that were broken on the way here.
    pub violations: BTreeSet<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A server dies and begins another life, with or without what was on its disk.
    Restart { node: u16, keeps_disk: bool },
    /// A request for a name is heard, be it the first or a repetition.
    Join { node: u16 },
    /// Something that was said is heard, and the service believes this.
    DeliverPing { ping: Ping, beliefs: Suspicions },
    /// The service's records are durable; its answers leave.
    Sync,
    /// The service dies; so many of its pending records happen to be on the disk.
    Crash { kept: usize },
    /// An answer arrives at a member of the view in it.
    Adopt { node: u16, view: View },
    /// A primary gives its backup everything.
    Transfer { primary: u16, backup: u16 },
    /// A client is told that a write is done.
    Write { node: u16 },
}

pub const SUCCESSION: &str = "the primary was primary or backup before, or is the heir of one";
pub const ACKNOWLEDGMENT: &str = "nobody else becomes primary before the acknowledgement";
pub const ADOPTION: &str = "no view is replaced before its primary or its heir knows it";
pub const VIEWS_DIFFER: &str = "consecutive views differ";
pub const UNIQUE_INCARNATIONS: &str = "no incarnation is issued twice";
pub const UNIQUE_VIEWS: &str = "a number stands for one view for ever";
pub const NO_LOST_WRITES: &str = "whoever could answer a client has every acknowledged write";

impl SimCluster {
    /// Nobody has come yet.
    pub fn empty(options: Options) -> Self {
        Self { options, ..Self::default() }
    }

    fn server_mut(&mut self, node: u16) -> &mut SimServer {
        &mut self.servers[usize::from(node) - 1]
    }

    fn find_running(&self, server: Option<&Server>) -> Option<(u16, &SimServer)> {
        let member = server?.member;
        let process = &self.servers[usize::from(member.node.0) - 1];
        (process.incarnation == Some(member.incarnation)).then_some((member.node.0, process))
    }

    /// Whether the primary `life` could answer a client now; its backup may have to agree.
    fn can_serve(&self, node: u16, process: &SimServer) -> bool {
        let alone = process.view.backup.is_none() || !process.is_backup_synced;
        let is_backup_in_view = || {
            let backup = self.find_running(process.view.backup.as_ref());
            backup.is_some_and(|(_, backup)| backup.view.number == process.view.number)
        };
        process.role(node) == Some(Role::Primary) && (alone || is_backup_in_view())
    }

    /// Everything that server `node` may be saying just now is said.
    fn send_ping(&mut self, node: u16) {
        let process = self.server_mut(node).clone();
        let Some(incarnation) = process.incarnation else { return };
        let member = Member { node: NodeId(node), incarnation };
        let server = Server { member, addr: String::new() };
        let role = process.view.role(member);
        let inherited = if role == Role::Idle { process.inherited } else { Vec::new() };
        let (view, is_backup_synced) = (process.view.number, process.is_backup_synced);
        // `is_backup_lost` says nothing that the belief in a dead backup does not do as well.
        self.sent_pings.insert(Ping {
            server,
            view,
            is_backup_synced,
            inherited,
            is_backup_lost: false,
        });
    }

    fn release_replies(&mut self) {
        for held in std::mem::take(&mut self.held) {
            match held {
                HeldReply::Join(node, restart_count, incarnation) => {
                    if self.issued.contains(&incarnation) {
                        self.violations.insert(UNIQUE_INCARNATIONS);
                    }
                    self.issued.insert(incarnation);
                    // An answer to an earlier life finds nobody; one that is late is as good as a
                    // server that is not heard.
                    let process = self.server_mut(node);
                    if process.restart_count == restart_count && process.incarnation.is_none() {
                        process.incarnation = Some(incarnation);
                        // Written down before the first ping leaves.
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

    /// A view was replaced at this ping: what the rules of the game say about it.
    fn check_view_change(&mut self, before: &View, ping: &Ping) {
        let after = self.memory.view.clone();
        let members = |view: &View| -> Vec<Member> { view.servers().map(|it| it.member).collect() };
        if members(before) == members(&after) || after.number != before.number.next() {
            self.violations.insert(VIEWS_DIFFER);
        }
        let (Some(old), Some(new)) = (&before.primary, &after.primary) else { return };
        let (old, new) = (old.member, new.member);
        let inherits = |from: Member| {
            ping.member() == new
                && new.node == from.node
                && new.incarnation > from.incarnation
                && ping.inherited.contains(&from.incarnation)
        };
        let backup = before.backup.as_ref().map(|it| it.member);
        let is_same_primary = new == old || inherits(old);
        if !is_same_primary && backup != Some(new) && !backup.is_some_and(inherits) {
            self.violations.insert(SUCCESSION);
        }
        // What its primary really said, whatever the service remembers of it.
        let is_from_old_primary = |it: &&Ping| it.member() == old && it.view == before.number;
        let adopted = self.sent_pings.iter().any(|it| is_from_old_primary(&it));
        let acknowledged = self
            .sent_pings
            .iter()
            .filter(is_from_old_primary)
            .any(|it| it.is_backup_synced || backup.is_none());
        if !adopted && !inherits(old) {
            self.violations.insert(ADOPTION);
        }
        if !is_same_primary && !acknowledged {
            self.violations.insert(ACKNOWLEDGMENT);
        }
    }

    /// Something happens.
    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Restart { node, keeps_disk } => {
                let old = self.server_mut(node).clone();
                let (last_write, incarnations_on_disk) = if keeps_disk {
                    (old.last_write, old.incarnations_on_disk)
                } else {
                    (0, Vec::new())
                };
                let restart_count = old.restart_count + 1;
                self.restarts += 1;
                let incarnation = old.incarnation.filter(|_| self.options.reuses_incarnation);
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
            Step::Adopt { node, view } => {
                let incarnation = self.server_mut(node).incarnation.expect("a member has a name");
                let process = self.server_mut(node);
                process.is_backup_synced = false;
                process.view = view;
                match process.role(node) {
                    // It begins to be filled; what it had is given up.
                    Some(Role::Backup) => {
                        (process.last_write, process.incarnations_on_disk) = (0, Vec::new())
                    }
                    // The first primary has everything there is: nothing.
                    _ if process.incarnations_on_disk.is_empty() => {
                        process.incarnations_on_disk = vec![incarnation]
                    }
                    _ => {}
                }
                let acks_early = self.options.acks_early;
                let process = self.server_mut(node);
                process.is_backup_synced = acks_early
                    || process.view.backup.is_none() && !process.incarnations_on_disk.is_empty();
                process.is_backup_synced &= process.role(node) == Some(Role::Primary);
                self.send_ping(node);
            }
            Step::Transfer { primary, backup } => {
                let last_write = self.server_mut(primary).last_write;
                let process = self.server_mut(backup);
                (process.last_write, process.incarnations_on_disk) =
                    (last_write, process.incarnation.into_iter().collect());
                self.server_mut(primary).is_backup_synced = true;
                self.send_ping(primary);
            }
            Step::Write { node } => {
                self.last_acked_write += 1;
                let last_acked_write = self.last_acked_write;
                self.server_mut(node).last_write = last_acked_write;
                let process = self.server_mut(node).clone();
                if process.is_backup_synced
                    && let Some((backup, _)) = self.find_running(process.view.backup.as_ref())
                {
                    self.server_mut(backup).last_write = last_acked_write;
                }
            }
            service => self.apply_at_service(service),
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

    /// Something happens to the service.
    fn apply_at_service(&mut self, step: Step) {
        match step {
            Step::Join { node } => {
                if self.memory.last_incarnation.0 >= MAX_INCARNATIONS {
                    return;
                }
                let (joined, record) = self.memory.issue_incarnation();
                let restart_count = self.server_mut(node).restart_count;
                self.pending.push(record);
                self.held.push(HeldReply::Join(node, restart_count, joined.incarnation));
            }
            Step::DeliverPing { ping, beliefs: suspicions } => {
                let before = self.memory.view.clone();
                self.pending.extend(self.memory.on_ping(&ping, &suspicions));
                if self.memory.view != before {
                    self.check_view_change(&before, &ping);
                    self.held.push(HeldReply::View(self.memory.view.clone()));
                }
            }
            Step::Sync => {
                for record in self.pending.drain(..) {
                    self.disk.replay(record, false).expect("they continue the story");
                }
                self.release_replies();
            }
            Step::Crash { kept } => {
                for record in self.pending.drain(..).take(kept) {
                    self.disk.replay(record, false).expect("they continue the story");
                }
                self.held.clear();
                self.memory = self.disk.clone();
                self.publish(self.memory.view.clone());
            }
            server => panic!("{server:?} is none of its business"),
        }
    }

    /// Whoever could be appointed, when `sender` pings: any life ever heard of, dead or not.
    fn candidates(&self, sender: NodeId, is_backup_dead: bool) -> Vec<Option<Server>> {
        let view = &self.memory.view;
        let backup = view.backup.as_ref().filter(|_| !is_backup_dead).map(|it| it.member.node);
        let idle = |it: &&Server| {
            let node = it.member.node;
            view.role(it.member) == Role::Idle && node != sender && Some(node) != backup
        };
        let all: BTreeSet<&Server> =
            self.sent_pings.iter().map(|it| &it.server).filter(idle).collect();
        std::iter::once(None).chain(all.into_iter().map(|it| Some(it.clone()))).collect()
    }

    /// Everything that may happen next.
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
                if member.is_some_and(|member| view.role(member) != Role::Idle) {
                    steps.push(Step::Adopt { node, view: view.clone() });
                }
            }
            if self.last_acked_write < MAX_WRITES && self.can_serve(node, process) {
                steps.push(Step::Write { node });
            }
            let backup = self.find_running(process.view.backup.as_ref());
            if let Some((to, backup)) = backup
                && process.role(node) == Some(Role::Primary)
                && !process.is_backup_synced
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
                    steps.push(Step::DeliverPing { ping: ping.clone(), beliefs: suspicions });
                }
            }
        }
    }
}
