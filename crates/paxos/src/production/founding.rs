//! Founding: the first members of a group note each other's disks before any of them votes.
//!
//! A node with an empty log cannot tell whether it is new, or has voted before and lost its disk.
//! So each founder draws a disk id, asks all founders for their durable [`Roster`]s, and takes two
//! steps:
//!
//! 1. Once it has seen all founders, it saves the list of their disks. The list never changes.
//! 2. Once all have saved the same list, or one of them has taken this step with that list, the
//!    list is membership 0.
//!
//! Every founder has the list before any votes, so one surviving disk keeps any number of empty ones
//! from founding the group again. A node that *joins* an existing group only draws its disk id.
//!
//! With [`Config::can_found_with_majority`](crate::Config::can_found_with_majority), the founders
//! give that protection up. They compute their disk ids from their configuration, so each founder has
//! the list from the start, and step 2 needs only a majority.
//!
//! Nothing here is specific to Paxos: any [`Core`] can embed a [`Founding`].

#![deny(clippy::disallowed_methods)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use protocol::{Core, DiskId, Effects, NodeId, Responder, Rng, Time};
use serde::{Deserialize, Serialize};

use crate::{Member, Membership};

/// The interval at which a founder asks for the rosters.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// What a node knows before it has a membership. It is both a record and the request of founding.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The node's id.
    pub node: NodeId,
    /// The node's disk and address.
    pub member: Member,
    /// All founders, including this node. Empty if the node joins an existing group.
    pub founders: BTreeSet<NodeId>,
    /// A description of the initial state, such as the kind of store.
    /// Nodes with different origins cannot found a group.
    pub origin: String,
    /// The list of step 1. Empty until all founders are known.
    pub list: BTreeMap<NodeId, Member>,
}

/// The reply to a founder's request. It must wait for the sender's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The sender has no membership yet.
    Roster(Box<Roster>),
    /// The sender's newest membership.
    Founded(Arc<Membership>),
}

/// What a founder has found out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The group is founded. The node must save this membership before it votes.
    Founded(Arc<Membership>),
    /// The node can never vote in this group.
    Refused(Refusal),
    /// A founder is configured differently. Founding waits until it is not.
    Differs {
        /// The founder.
        peer: NodeId,
        /// How its configuration differs.
        reason: String,
    },
}

/// The reason why a node without a membership cannot get one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// This peer's group has known the node with another disk, or with records that are now gone.
    Replaced(NodeId),
    /// Like `Replaced`, but this peer has not finished founding, so the group may never have served.
    ReplacedWhileFounding(NodeId),
    /// This peer belongs to a group that has never had the node as a member.
    Foreign(NodeId),
    /// The node joins a group that knows its id with another disk, or with records that are now gone.
    IdUsed,
    /// The node joins a group that has another origin. It can join after a restart with that origin.
    OtherOrigin,
}

/// A core that can carry the messages and records of founding.
pub trait Host: Core<Request: From<Roster>, Reply: From<Answer>, Record: From<Roster>> {}
impl<C: Core<Request: From<Roster>, Reply: From<Answer>, Record: From<Roster>>> Host for C {}

/// One node's part in founding. Its host calls it until there is a membership, and from then on
/// answers with [`Answer::Founded`]. It must keep the latest [`Roster`] record in its log.
#[derive(Debug)]
pub struct Founding {
    roster: Roster,
    is_saved: bool,
    /// The roster in the latest answer of each founder. This node asks itself like any other, so its
    /// own entry is durable too.
    answers: BTreeMap<NodeId, Roster>,
    /// When to ask the founders next. `None` while the roster is not durable, or there is no need.
    ask_at: Option<Time>,
    is_refused: bool,
}

impl Founding {
    /// Handles the answer of `from`, and takes the step that it allows.
    pub fn on_answer(
        &mut self,
        now: Time,
        from: NodeId,
        answer: Answer,
        fx: &mut Effects<impl Host>,
    ) -> Option<Outcome> {
        if self.is_refused {
            return None;
        }

        let outcome = match answer {
            Answer::Roster(other) if other.node == from => self.on_roster(now, *other, fx),
            Answer::Roster(_) => None,
            Answer::Founded(membership) => Some(self.on_founded(from, membership)),
        };
        if matches!(outcome, Some(Outcome::Refused(_))) {
            self.is_refused = true;
        }
        outcome
    }

    /// Notes the roster of a founder, and takes step 1 or 2 if the answers now allow it.
    fn on_roster(
        &mut self,
        now: Time,
        other: Roster,
        fx: &mut Effects<impl Host>,
    ) -> Option<Outcome> {
        let own = &self.roster;
        let from = other.node;
        let previous = self.answers.insert(from, other.clone());
        let is_news = previous.as_ref() != Some(&other);

        // This node's answer to itself shows that its roster is durable, so it can go on asking.
        if other == *own && !own.founders.is_empty() {
            self.ask_at = Some(now.plus(ASK_INTERVAL));
        }

        if from != own.node
            && let Some(reason) = own.difference(&other)
        {
            // Each request brings the same answer again, but the host is told only once.
            return if is_news { Some(Outcome::Differs { peer: from, reason }) } else { None };
        }
        if other.list.get(&own.node).is_some_and(|listed| listed.disk != own.member.disk) {
            return Some(Outcome::Refused(Refusal::ReplacedWhileFounding(from)));
        }

        // A step needs all founders, or only a majority if the disk ids are computed.
        let minority = own.founders.len().saturating_sub(1) / 2;
        let max_missing = if own.has_computed_disk() { minority } else { 0 };
        if own.founders.is_empty() || self.waiting_for().count() > max_missing {
            return None;
        }

        // Step 1: this node has seen all founders, and saves the list of their disks.
        if own.list.is_empty() {
            let listed = |node: &NodeId| (*node, self.answers[node].member.clone());
            self.roster.list = own.founders.iter().map(listed).collect();
            self.is_saved = false;
            self.ask(fx);
            return None;
        }

        // Step 2: the founders have saved the same list, which becomes membership 0.
        Some(Outcome::Founded(Arc::new(Membership::founded(own.list.clone()))))
    }

    /// A group is founded only once all founders have saved their lists, or can compute them. A node
    /// without that list has a new disk, or a copy from before step 1.
    fn on_founded(&self, from: NodeId, membership: Arc<Membership>) -> Outcome {
        let Roster { node, list, .. } = &self.roster;
        let listed = membership.member(*node).map(|member| member.disk);
        if !list.is_empty() && membership.group == Membership::founded(list.clone()).group {
            Outcome::Founded(membership)
        } else if self.roster.has_computed_disk() || listed == Some(self.roster.computed_disk()) {
            // A computed disk id depends only on the configuration, so the configurations differ.
            Outcome::Refused(Refusal::Foreign(from))
        } else if membership.member(*node).is_some() || membership.is_retired(*node) {
            Outcome::Refused(Refusal::Replaced(from))
        } else {
            Outcome::Refused(Refusal::Foreign(from))
        }
    }

    /// Returns the founders whose answers do not allow the next step yet.
    pub fn waiting_for(&self) -> impl Iterator<Item = NodeId> {
        self.roster.founders.iter().copied().filter(|founder| !self.allows_step(*founder))
    }

    /// Returns whether the latest answer of `founder` allows this node's next step.
    fn allows_step(&self, founder: NodeId) -> bool {
        let own = &self.roster;
        let Some(other) = self.answers.get(&founder) else { return false };
        if own.difference(other).is_some() {
            return false;
        }

        if own.list.is_empty() {
            // If the founder has a list already, this node's list must get the same disks.
            other.list.iter().all(|(node, listed)| {
                self.answers.get(node).is_some_and(|answer| answer.member.disk == listed.disk)
            })
        } else {
            own.has_list_of(other)
        }
    }

    /// Answers a founder. The request itself changes nothing, so a stray caller cannot disturb a new
    /// group. But if it shows that a founder has news, this node asks for them at once.
    pub fn on_request(&self, responder: Responder, other: &Roster, fx: &mut Effects<impl Host>) {
        let own = &self.roster;
        let from = other.node;
        fx.reply(responder, Answer::Roster(Box::new(own.clone())).into());

        let has_news = from != own.node && self.answers.get(&from) != Some(other);
        if has_news && own.founders.contains(&from) && self.deadline().is_some() {
            fx.send(from, own.clone().into());
        }
    }

    /// Returns the time at which to call [`tick`](Self::tick).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        if self.is_refused { None } else { self.ask_at }
    }

    /// Asks the founders for their rosters, if it is time to.
    pub fn tick(&mut self, now: Time, fx: &mut Effects<impl Host>) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.ask(fx);
        }
    }

    /// Asks all founders and this node itself, once the roster is durable.
    fn ask(&mut self, fx: &mut Effects<impl Host>) {
        if !self.is_saved {
            self.is_saved = true;
            fx.save(self.roster.clone().into());
        }

        self.ask_at = None;
        for node in BTreeSet::from([self.roster.node]).union(&self.roster.founders) {
            fx.send(*node, self.roster.clone().into());
        }
    }

    /// Starts with the `saved` roster. `configured` is that of a new node, with a random disk id and
    /// no list, unless both are computed. It replaces the settings of a founder that has not taken
    /// step 1.
    #[must_use]
    pub fn new(saved: Option<Roster>, configured: Roster) -> Self {
        let roster = match &saved {
            Some(saved) => saved.after_restart(configured),
            None => configured,
        };
        let is_saved = saved.as_ref() == Some(&roster);
        Self {
            roster,
            is_saved,
            answers: BTreeMap::new(),
            ask_at: Some(Time::ZERO),
            is_refused: false,
        }
    }

    /// Gives a node that has yet to join its group the origin of its present configuration. Call it
    /// before the first [`tick`](Self::tick).
    pub(crate) fn correct_origin(&mut self, origin: String) {
        if self.roster.founders.is_empty() && self.roster.origin != origin {
            self.roster.origin = origin;
            self.is_saved = false;
        }
    }

    /// Returns this node's roster, which may not be durable yet.
    #[must_use]
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns whether this node's disk id is durable, so that a group may add it.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.answers.contains_key(&self.roster.node)
    }
}

impl Roster {
    /// Returns the roster with which a node goes on that has saved this one, and is now `configured`.
    /// The address always comes from the configuration.
    fn after_restart(&self, configured: Self) -> Self {
        let is_fixed = self.founders.is_empty() || !self.list.is_empty();
        let keeps_disk = is_fixed || !configured.has_computed_disk();
        let disk = if keeps_disk { self.member.disk } else { configured.member.disk };
        let member = Member::new(disk, configured.member.address.clone());

        let settings = if is_fixed { self.clone() } else { configured };
        Self { member, ..settings }
    }

    /// Takes step 1 without seeing any founder, by giving all founders the computed disk id.
    pub(crate) fn compute_list(&mut self, addresses: &BTreeMap<NodeId, String>) {
        let disk = self.computed_disk();
        let member = |node| Member::new(disk, addresses.get(node).cloned().unwrap_or_default());
        self.list = self.founders.iter().map(|node| (*node, member(node))).collect();
        self.member.disk = disk;
    }

    /// Returns a hash of the founders and the origin, so that groups that differ in either get
    /// different identities. Logs hold the result, so the function must not change.
    fn computed_disk(&self) -> DiskId {
        let ids = self.founders.iter().map(|node| u64::from(node.0));
        let words = ids.chain([u64::MAX]).chain(self.origin.bytes().map(u64::from));
        DiskId(hash(words))
    }

    /// Returns a hash of the origin, which is short enough for any message.
    pub(crate) fn origin_hash(&self) -> u64 {
        hash(self.origin.bytes().map(u64::from))
    }

    fn has_computed_disk(&self) -> bool {
        self.member.disk == self.computed_disk()
    }

    /// Describes what keeps `other` from founding a group with this node.
    fn difference(&self, other: &Self) -> Option<String> {
        if other.founders.is_empty() {
            Some("it waits to join an existing group".to_owned())
        } else if other.founders != self.founders {
            Some("it has another list of members".to_owned())
        } else if other.origin != self.origin {
            Some(format!("it starts as `{}`, and this node as `{}`", other.origin, self.origin))
        } else if other.has_computed_disk() != self.has_computed_disk() {
            Some("it differs in the option `can_found_with_majority`".to_owned())
        } else {
            None
        }
    }

    /// Compares only the disks, because a founder may have got another address in between.
    fn has_list_of(&self, other: &Self) -> bool {
        let disk = |(node, member): (&NodeId, &Member)| (*node, member.disk);
        self.list.iter().map(disk).eq(other.list.iter().map(disk))
    }
}

fn hash(words: impl Iterator<Item = u64>) -> u64 {
    words.fold(0, |hash, word| Rng::new(hash ^ word).next_u64())
}

/// Prints the node and its step, to keep traces short.
impl fmt::Debug for Roster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = if self.founders.is_empty() {
            "joins"
        } else if self.list.is_empty() {
            "is new"
        } else {
            "has the list"
        };
        write!(f, "Roster({} {step})", self.node)
    }
}
