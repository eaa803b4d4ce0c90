//! A model check of the types in `paxos::agreement`, on three nodes. Each search runs to its end.
//!
//! Proposers compete in each search. It bounds the rounds and slots, visits every state within these
//! bounds, and asserts that it has reached the end. At full depth, the searches together visit about
//! 1.6 million states. The whole core has timers, and too many states for a complete search.
//!
//! [`Node::handle`] says what a node does, and [`check`] what must hold in every state. To see the
//! numbers of states, run `cargo test -p paxos --test it model_check -- --nocapture`.
//!
//! - **Network.** A message that was sent can be delivered at any later time, any number of times,
//!   or never. That covers loss, duplication and every order.
//! - **Crashes.** Any node can crash at any time, any number of times. It loses its memory and the
//!   records that are not synced. A crash that keeps some of them equals an earlier sync.
//! - **Leaders.** A leader proposes and counts votes at once. That only adds messages,
//!   which can still be delayed.

mod search;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
};

use paxos::{
    NodeId, Slot, Value,
    agreement::{
        Accepted, Acceptor, Ballot, Candidate, Chosen, ChosenLog, Leader, Member, Membership,
        Prepare, Promise, Proposal, Record, checkpoint, recover,
    },
};
use protocol::PeerReply;
use search::{World, search};

const NODES: [usize; 3] = [0, 1, 2];

/// The limits of one search.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    /// For each node, the rounds in which it may campaign.
    campaigns: [&'static [u64]; 3],
    slots: u64,
    /// The nodes that go on with one record unsynced. The others sync in the step that writes, so
    /// a crash before the sync equals a lost request.
    slow_disks: &'static [usize],
    /// The nodes that learn chosen values, tell them to each other, and forget their votes.
    learning_nodes: &'static [usize],
    /// Whether those nodes truncate their logs, and leaders skip slots.
    truncates: bool,
    /// Whether a promise comes in two parts: slot 0, and the rest.
    has_parts: bool,
}

/// Two campaigns in one slot, at ballots 1.0 and 2.1.
const BASE: Bounds = Bounds {
    campaigns: [&[1], &[2], &[]],
    slots: 1,
    slow_disks: &[],
    learning_nodes: &[],
    truncates: false,
    has_parts: false,
};

/// Ballots 1.0 and 1.1. Neither node has seen the other's ballot, so this has fewer states.
const SAME_ROUND: [&[u64]; 3] = [&[1], &[1], &[]];
/// Ballots 1.0, 1.1 and 2.0. The last candidate can get different votes, and stale replies.
const THREE_CAMPAIGNS: [&[u64]; 3] = [&[1, 2], &[1], &[]];

// Situations that a search must reach, or it would pass without testing a rule.
const CHOSEN_TWICE: &str = "a value is chosen at two ballots";
const REPROPOSED: &str = "a leader reproposes a value";
const STALE_PROMISE: &str = "a candidate gets a promise of an earlier ballot";
const LEARNED_FROM_PEER: &str = "a node learns a value from a peer";
const FORGOT_VOTE: &str = "an acceptor forgets a vote";
const DELETED_RECORD: &str = "a checkpoint replaces a record";
const LOST_ROLE: &str = "a crash ends a candidate or a leader";
const LOST_RECORD: &str = "a crash loses a record";
const LOST_VALUE: &str = "a crash loses a learned value";

#[test]
fn two_campaigns_two_slots_one_slow_disk() {
    search(Bounds { slots: 2, slow_disks: &[2], ..BASE }, &[LOST_RECORD]);
}

#[test]
fn two_campaigns_two_slots_one_learning_node() {
    let bounds =
        Bounds { campaigns: SAME_ROUND, slots: 2, learning_nodes: &[2], truncates: true, ..BASE };
    search(bounds, &[FORGOT_VOTE, LOST_VALUE, DELETED_RECORD]);
}

#[test]
fn two_campaigns_two_slots_promises_in_parts() {
    search(Bounds { slots: 2, has_parts: true, ..BASE }, &[]);
}

#[test]
fn two_campaigns_one_slot_three_learning_nodes() {
    let bounds = Bounds { learning_nodes: &NODES, truncates: true, ..BASE };
    search(bounds, &[LEARNED_FROM_PEER, FORGOT_VOTE, LOST_VALUE, DELETED_RECORD]);
}

#[test]
fn two_campaigns_one_slot_two_learning_nodes_one_slow_disk() {
    let bounds = Bounds { campaigns: SAME_ROUND, learning_nodes: &[0, 2], truncates: true, ..BASE };
    search(Bounds { slow_disks: &[2], ..bounds }, &[LEARNED_FROM_PEER, LOST_RECORD]);
}

#[test]
fn two_campaigns_one_slot_three_slow_disks() {
    search(Bounds { slow_disks: &NODES, ..BASE }, &[LOST_RECORD]);
}

#[test]
fn three_campaigns_one_slot_one_learning_node() {
    let bounds =
        Bounds { campaigns: THREE_CAMPAIGNS, learning_nodes: &[2], truncates: true, ..BASE };
    search(bounds, &[STALE_PROMISE, FORGOT_VOTE, LOST_VALUE, DELETED_RECORD]);
}

#[test]
fn three_proposers_one_slot_two_learning_nodes() {
    let bounds = Bounds { campaigns: [&[1]; 3], learning_nodes: &[0, 2], truncates: true, ..BASE };
    search(bounds, &[LEARNED_FROM_PEER, FORGOT_VOTE, LOST_VALUE, DELETED_RECORD]);
}

#[test]
#[ignore = "runs in soak"]
fn two_campaigns_two_slots_two_learning_nodes() {
    let bounds = Bounds { campaigns: SAME_ROUND, slots: 2, learning_nodes: &[0, 2], ..BASE };
    search(bounds, &[LEARNED_FROM_PEER, FORGOT_VOTE, LOST_VALUE]);
}

/// Something that can happen to a node. Most are messages, and replies name their sender.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Event {
    Campaign,
    Prepare(Prepare),
    Promise {
        from: usize,
        promise: Promise,
    },
    Proposal(Proposal),
    Accepted {
        from: usize,
        vote: Accepted,
    },
    Chosen(Chosen),
    /// A value from a peer's chosen log.
    Value(Slot, Value),
    /// A snapshot of the slots below this one, from any chosen log.
    Truncate(Slot),
    /// A leader gives up the slots below this one. It needs no reason.
    Skip(Slot),
    DeleteRecords,
    Sync,
    Crash,
}

impl Event {
    /// Says what a node does when this happens to it.
    fn describe(&self) -> String {
        match self {
            Self::Campaign => "campaigns".into(),
            Self::Prepare(prepare) => format!("gets {prepare:?}"),
            Self::Promise { from, promise } => format!("gets {promise:?} from n{from}"),
            Self::Proposal(proposal) => format!("gets {proposal:?}"),
            Self::Accepted { from, vote } => format!("gets {vote:?} from n{from}"),
            Self::Chosen(chosen) => format!("gets {chosen:?}"),
            Self::Value(slot, value) => format!("gets {value:?} for slot {slot} from a peer"),
            Self::Truncate(floor) => format!("truncates the slots below {floor}"),
            Self::Skip(end) => format!("gives up the slots below {end}"),
            Self::DeleteRecords => "deletes the records that its checkpoint replaces".into(),
            Self::Sync => "syncs its log".into(),
            Self::Crash => "crashes and restarts".into(),
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
enum Role {
    #[default]
    Follower,
    Candidate(Candidate),
    Leader(Leader),
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Node {
    me: usize,
    acceptor: Acceptor,
    chosen_log: ChosenLog,
    role: Role,
    disk: Disk,
    unsynced: Vec<Record>,
    /// The messages that wait for `unsynced`, each with its receiver.
    held: Vec<(usize, Event)>,
    history: History,
}

/// What the check remembers about a node, even across crashes.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct History {
    campaigns: usize,
    /// The values that the node was asked to propose.
    offered: BTreeSet<(Slot, String)>,
    /// Every vote that was ever durable.
    votes: BTreeSet<Vote>,
    panic: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Vote {
    slot: Slot,
    ballot: Ballot,
    value: String,
}

/// The durable records. Two disks count as equal if a node recovers the same state from them.
#[derive(Clone, Default)]
struct Disk(Vec<Record>);

impl PartialEq for Disk {
    fn eq(&self, other: &Self) -> bool {
        recover(self.0.clone()) == recover(other.0.clone())
    }
}

impl Eq for Disk {}

impl Hash for Disk {
    fn hash<H: Hasher>(&self, state: &mut H) {
        recover(self.0.clone()).hash(state);
    }
}

impl Node {
    /// Handles `event`, or does nothing if it does not apply.
    fn handle(&mut self, event: Event, world: &mut World) {
        let me = self.me;
        let append = |record| self.unsynced.push(record);
        match (event, &mut self.role) {
            (Event::Campaign, _) => self.campaign(world),
            (Event::Prepare(prepare), _) => {
                let Ok(promise) = self.acceptor.on_prepare(prepare) else { return };
                let promise = promise.save(append);
                self.hold(promise.ballot.node.0.into(), Event::Promise { from: me, promise });
            }
            (Event::Promise { from, promise }, Role::Candidate(candidate)) => {
                let result = candidate.on_promise(PeerReply::new(id(from), promise));
                world.note(STALE_PROMISE, result.is_err());
                if candidate.has_won() {
                    self.role = Role::Leader(candidate.clone().into_leader());
                }
            }
            (Event::Proposal(proposal), _) => {
                let Ok(vote) = self.acceptor.on_proposal(proposal) else { return };
                let vote = vote.save(append);
                self.hold(vote.ballot.node.0.into(), Event::Accepted { from: me, vote });
            }
            (Event::Accepted { from, vote }, Role::Leader(leader)) => {
                if let Ok(Some(chosen)) = leader.on_accepted(&PeerReply::new(id(from), vote)) {
                    world.send(world.bounds.learning_nodes, &Event::Chosen(chosen));
                }
            }
            (Event::Skip(committed), Role::Leader(leader)) => leader.skip_committed(committed),
            (Event::Chosen(chosen), _) => {
                for vote in self.acceptor.votes(Slot(0)..Slot::END) {
                    self.chosen_log.on_chosen(&chosen, vote).expect("one value is chosen");
                }
            }
            (Event::Value(slot, value), _) => {
                let record = self.chosen_log.on_value(slot, value).expect("one value is chosen");
                world.note(LEARNED_FROM_PEER, record.is_some());
                if let Some(record) = record {
                    self.unsynced.push(record);
                }
            }
            (Event::Truncate(floor), _) => {
                self.chosen_log.truncate_below(floor);
                self.unsynced.push(checkpoint(&self.acceptor, &self.chosen_log));
            }
            (Event::DeleteRecords, _) => self.delete_records(world),
            (Event::Sync, _) => self.sync(world),
            (Event::Crash, _) => {
                let (acceptor, chosen_log) = recover(self.disk.0.clone());
                world.note(LOST_ROLE, self.role != Role::Follower);
                world.note(LOST_RECORD, !self.unsynced.is_empty());
                world.note(LOST_VALUE, chosen_log != self.chosen_log);

                self.acceptor = acceptor;
                self.chosen_log = chosen_log;
                self.role = Role::Follower;
                self.unsynced = Vec::new();
                self.held = Vec::new();
            }
            (Event::Promise { .. } | Event::Accepted { .. } | Event::Skip(_), _) => {}
        }

        self.lead(world);
        self.share_and_forget(world);
        if self.unsynced.len() != 1 || !world.bounds.slow_disks.contains(&me) {
            self.sync(world);
        }
    }

    fn describe(&self) -> String {
        let role = match &self.role {
            Role::Follower => "follows".into(),
            Role::Candidate(candidate) => format!("campaigns at {}", candidate.ballot()),
            Role::Leader(leader) => format!("leads at {}", leader.ballot()),
        };
        let mut text = format!("it {role}, has promised {}", self.acceptor.promised());
        for Proposal { ballot, slot, value } in self.acceptor.votes(Slot(0)..Slot::END) {
            text += &format!(", voted {slot}={value:?}@{ballot}");
        }
        for (slot, value) in self.chosen_log.values_from(Slot(0)) {
            text += &format!(", learned {slot}={value:?}");
        }
        text + if self.unsynced.is_empty() { "" } else { ", and has an unsynced record" }
    }

    /// Starts the node's next campaign, unless it has promised that round already.
    fn campaign(&mut self, world: &World) {
        let round = world.bounds.campaigns[self.me].get(self.history.campaigns);
        let Some(round) = round.filter(|round| **round > self.acceptor.promised().round) else {
            return;
        };

        // In a later campaign, only the node's own promise keeps it from repeating a ballot.
        let seen = if self.history.campaigns == 0 { round - 1 } else { 0 };
        self.history.campaigns += 1;
        let group = Membership::founded(NODES.map(|node| (id(node), Member::default())).into());
        let candidate = Candidate::new(group.into(), id(self.me), &mut self.acceptor, seen)
            .save(|record| self.unsynced.push(record));

        for to in NODES {
            let Prepare { ballot, slots } = candidate.prepare(id(to));
            let cut = if world.bounds.has_parts { slots.start.max(Slot(1)) } else { slots.start };
            for part in [slots.start..cut, cut..slots.end] {
                if !part.is_empty() {
                    self.hold(to, Event::Prepare(Prepare { ballot, slots: part }));
                }
            }
        }
        self.role = Role::Candidate(candidate);
    }

    /// Makes a leader propose wherever it can, and announce what is chosen.
    fn lead(&mut self, world: &mut World) {
        let Role::Leader(leader) = &mut self.role else { return };
        for slot in (0..world.bounds.slots).map(Slot) {
            if leader.can_propose(slot) {
                let own = format!("n{}-campaign{}-slot{slot}", self.me, self.history.campaigns);
                let proposal = leader.propose(slot, Value::Data(own.clone().into()));
                world.note(REPROPOSED, text(&proposal.value) != own);
                world.send(&NODES, &Event::Proposal(proposal));
                self.history.offered.insert((slot, own));
            }
        }
        if !leader.watermark().slots.is_empty() {
            world.send(world.bounds.learning_nodes, &Event::Chosen(leader.watermark()));
        }
    }

    /// Tells the other learning nodes what this one knows, and forgets the votes that are not needed.
    fn share_and_forget(&mut self, world: &mut World) {
        let Bounds { learning_nodes, truncates, .. } = world.bounds;
        let peers: Vec<_> =
            learning_nodes.iter().copied().filter(|node| *node != self.me).collect();
        for (slot, value) in self.chosen_log.values_from(Slot(0)) {
            world.send(&peers, &Event::Value(slot, value.clone()));
        }
        if truncates {
            for floor in 0..=self.chosen_log.committed().0 {
                world.send(learning_nodes, &Event::Truncate(Slot(floor)));
            }
        }

        let had_vote = self.acceptor.vote(Slot(0)).is_some();
        self.acceptor.forget_committed(&self.chosen_log);
        world.note(FORGOT_VOTE, had_vote && self.acceptor.vote(Slot(0)).is_none());
    }

    /// Sends a message once all records so far are durable.
    fn hold(&mut self, to: usize, event: Event) {
        if !self.held.contains(&(to, event.clone())) {
            self.held.push((to, event));
        }
    }

    /// Makes all records durable, and sends the messages that waited for them.
    fn sync(&mut self, world: &mut World) {
        for record in self.unsynced.drain(..) {
            if let Record::Accepted { ballot, slot, value, .. } = &record {
                self.history.votes.insert(Vote {
                    slot: *slot,
                    ballot: *ballot,
                    value: text(value),
                });
            }
            self.disk.0.push(record);
        }
        for (to, event) in self.held.drain(..) {
            world.send(&[to], &event);
        }
    }

    /// Deletes all records that the last durable checkpoint replaces.
    fn delete_records(&mut self, world: &mut World) {
        let last = self.disk.0.iter().enumerate().rev().find_map(|(at, record)| match record {
            Record::Checkpoint { floor, .. } => Some((at, *floor)),
            _ => None,
        });
        let Some((at, floor)) = last else { return };
        let rest = self.disk.0.split_off(at);
        self.disk.0.retain(|record| match record {
            Record::Accepted { slot, .. } | Record::Learned { slot, .. } => *slot >= floor,
            Record::Promised { .. } | Record::Checkpoint { .. } => false,
        });
        world.note(DELETED_RECORD, self.disk.0.len() < at);
        self.disk.0.extend(rest);
    }
}

/// Checks the invariants, with the chosen values derived from the durable votes. Returns
/// whether some value is chosen at two ballots.
fn check(nodes: [&Node; 3]) -> Result<bool, String> {
    if let Some(message) = nodes.iter().find_map(|node| node.history.panic.as_ref()) {
        return Err(format!("role assertions: {message}"));
    }

    let mut chosen = BTreeMap::new();
    let mut quorums = BTreeSet::new();
    for vote in nodes.iter().flat_map(|node| &node.history.votes) {
        let Vote { slot, ballot, value } = vote;
        if nodes.iter().filter(|node| node.history.votes.contains(vote)).count() < 2 {
            continue;
        }
        quorums.insert((*slot, *ballot));
        if let Some(other) = chosen.insert(*slot, value).filter(|other| *other != value) {
            return Err(format!("agreement: {other} and {value} are both chosen in slot {slot}"));
        }
        if !nodes.iter().any(|node| node.history.offered.contains(&(*slot, value.clone()))) {
            return Err(format!("validity: nobody proposed {value} in slot {slot}"));
        }
    }

    // Every crash is a step, so this also checks what a node knows after a restart.
    for Node { me, chosen_log, role, .. } in nodes {
        for (slot, value) in chosen_log.values_from(Slot(0)) {
            if chosen.get(&slot) != Some(&&text(value)) {
                return Err(format!("quorum: n{me} learned the unchosen {value:?} in slot {slot}"));
            }
        }
        let Role::Leader(leader) = role else { continue };
        for Chosen { ballot, slots } in leader.chosen_from(Slot(0)).chain([leader.watermark()]) {
            if !(slots.start.0..slots.end.0).all(|slot| quorums.contains(&(Slot(slot), ballot))) {
                return Err(format!("scoped watermark: {ballot} has no quorum in {slots:?}"));
            }
        }
    }
    Ok(quorums.len() > chosen.len())
}

fn id(node: usize) -> NodeId {
    NodeId(node as u16)
}

fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes()).into()
}
