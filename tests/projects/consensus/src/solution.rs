//! Raft (Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm*), with fixed members.
//!
//! Time is divided into *terms*, and a term has at most one leader, because each member votes once in a
//! term. The leader appends commands to its log and copies that log to its followers. An entry of the
//! leader's own term is committed once a majority has it, and all earlier entries with it. A member
//! votes only for a candidate whose log is at least as new as its own, so each later leader has every
//! committed entry.
//!
//! `Effects::send` and `Effects::reply` wait until all saved records are durable. So the code may save
//! and send in any order, and no message ever promises what a power cut could undo.
//!
//! Indexes start at 0, so "the log up to 5" is the entries 0 to 4.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use paxosrsm::{
    ConsensusEngine,
    consensus::{
        Consensus, MAX_COMMAND_BYTES, Member, Membership, Output, RequestError, Role, Slot, Status,
    },
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, Lsn, NodeId, Responder, Rng, Time};
use serde::{Deserialize, Serialize};

/// The time between two heartbeats of a leader.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time that a follower waits for a leader. The longest is twice as long.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(400);
/// The most entries in one message.
const MAX_APPEND_ENTRIES: usize = 64;
/// The most proposals, and the most reads, that wait at a leader.
const MAX_WAITING_REQUESTS: usize = 4096;

/// An entry of the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The term of the leader that has created the entry.
    term: u64,
    /// `None` in the first entry of a leader.
    command: Option<Bytes>,
}

/// Names the start of a log by its length and the term of its last entry.
///
/// Two logs with the same prefix have the same entries in it (section 5.3). Of two whole logs, the
/// greater is the newer one (section 5.4.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Prefix {
    term: u64,
    len: u64,
}

/// A message to a peer. Each has the term of its sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Request {
    /// A candidate with this `log` asks for a vote.
    Vote { term: u64, log: Prefix },
    /// The leader's log continues with `entries` `after` that prefix, and is committed up to `commit`.
    /// The follower returns the `round`, which confirms reads.
    Append { term: u64, after: Prefix, commit: u64, round: u64, entries: Vec<Entry> },
    /// The follower lacks entries that the leader has only in this `snapshot`.
    Snapshot { term: u64, snapshot: Prefix, round: u64 },
}

/// The answer to a [`Request`]. Each has the term of its sender.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Reply {
    /// The candidate has the sender's vote.
    Voted { term: u64 },
    /// The sender's log equals the leader's up to `len`.
    Matches { term: u64, len: u64, round: u64 },
    /// The sender's log does not have the prefix, so the leader should go back to the entry `from`.
    Lacks { term: u64, from: u64, round: u64 },
    /// The request had no effect.
    Refused { term: u64 },
}

/// A change of the state that must survive a crash.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Record {
    /// The member is in this term, and has voted for this candidate.
    Term(u64, Option<NodeId>),
    /// The log ends with this entry, which has this index. The entry replaces any later ones.
    Entry(u64, Entry),
    /// A snapshot replaces this prefix of the log.
    Compact(Prefix),
    /// A snapshot with this prefix replaces the whole log.
    Reset(Prefix),
}

/// An entry, and the place of its record.
struct SavedEntry {
    entry: Entry,
    lsn: Lsn,
}

/// The state that survives a crash. It changes only through records.
#[derive(Default)]
struct Durable {
    term: u64,
    voted_for: Option<NodeId>,
    /// The start of the log, which only a snapshot still has.
    floor: Prefix,
    /// The rest of the log, by index.
    entries: BTreeMap<u64, SavedEntry>,
}

impl Durable {
    fn save(&mut self, record: Record, fx: &mut Effects<Raft>) -> Lsn {
        let lsn = fx.save(record.clone());
        self.apply(lsn, record);
        lsn
    }

    /// Applies a new record or, after a restart, an old one.
    fn apply(&mut self, lsn: Lsn, record: Record) {
        match record {
            Record::Term(term, voted_for) => {
                self.term = term;
                self.voted_for = voted_for;
            }
            Record::Entry(index, entry) => {
                self.entries.split_off(&index);
                self.entries.insert(index, SavedEntry { entry, lsn });
            }
            Record::Compact(floor) => {
                self.floor = floor;
                self.entries = self.entries.split_off(&floor.len);
            }
            Record::Reset(floor) => {
                self.floor = floor;
                self.entries.clear();
            }
        }
    }

    /// Saves a [`Record::Compact`] or a [`Record::Reset`], and frees the records of the dropped entries.
    fn truncate(&mut self, record: Record, fx: &mut Effects<Raft>) {
        // The latest record of the term may be among the freed ones.
        let lsn = self.save(Record::Term(self.term, self.voted_for), fx);
        self.save(record, fx);

        let first_entry = self.entries.values().next();
        fx.truncate_log(first_entry.map_or(lsn, |first| first.lsn));
    }

    /// Returns the whole log as a prefix.
    fn end(&self) -> Prefix {
        match self.entries.last_key_value() {
            Some((index, last)) => Prefix { term: last.entry.term, len: index + 1 },
            None => self.floor,
        }
    }

    /// Returns the prefix of this length, unless it is shorter than the floor or longer than the log.
    fn prefix(&self, len: u64) -> Option<Prefix> {
        if len == self.floor.len {
            return Some(self.floor);
        }
        let last = self.entries.get(&len.checked_sub(1)?)?;
        Some(Prefix { term: last.entry.term, len })
    }

    /// Returns whether the log starts with this prefix of the present leader's log. The entries below
    /// the floor are committed, so the leader has the same ones.
    fn has(&self, prefix: Prefix) -> bool {
        prefix.len < self.floor.len || self.prefix(prefix.len) == Some(prefix)
    }

    /// Returns as many entries from the index `start` on as fit into one message.
    fn batch(&self, start: u64) -> Vec<Entry> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (_, saved) in self.entries.range(start..).take(MAX_APPEND_ENTRIES) {
            bytes += saved.entry.command.as_ref().map_or(0, Bytes::len);
            if bytes > MAX_COMMAND_BYTES {
                break;
            }
            batch.push(saved.entry.clone());
        }
        batch
    }
}

/// What a member does in its present term.
enum State {
    Follower { leader: Option<NodeId> },
    Candidate { voters: Vec<NodeId> },
    Leader(Leader),
}

struct Leader {
    /// The progress of each member, including the leader.
    progress: BTreeMap<NodeId, Progress>,
    /// The responders of the proposals, by the index of their entries.
    proposals: BTreeMap<u64, Responder>,
    reads: Vec<Read>,
    /// Grows with each read. A reply with the round of a read was sent after that read began.
    round: u64,
}

/// What a leader knows of a member.
struct Progress {
    /// The index of the next entry to send. It is a guess, which a [`Reply::Lacks`] corrects.
    next: u64,
    /// The member has the leader's log up to here on its disk.
    matched: u64,
    /// The latest round in which the member has accepted this leader.
    round: u64,
}

/// A read that waits for a majority to confirm its `round`, and for the log up to `len`.
struct Read {
    round: u64,
    len: u64,
    query: Bytes,
    responder: Responder,
}

impl Leader {
    /// Returns the highest `value` that a majority has reached: 7 for the values 9, 7 and 2.
    fn reached_by_majority(&self, value: fn(&Progress) -> u64) -> u64 {
        let mut values: Vec<u64> = self.progress.values().map(value).collect();
        values.sort_unstable();
        values[(values.len() - 1) / 2]
    }
}

/// Starts the core of one member.
pub struct RaftEngine {
    me: NodeId,
    members: Vec<NodeId>,
}

impl RaftEngine {
    /// Returns the engine of the node `me`, which is one of the `members`.
    #[must_use]
    pub fn new(me: NodeId, members: &[NodeId]) -> Self {
        Self { me, members: members.to_vec() }
    }
}

impl ConsensusEngine for RaftEngine {
    type Consensus = Raft;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<Raft, String> {
        let mut durable = Durable::default();
        for (lsn, record) in records {
            durable.apply(lsn, record);
        }

        let floor = durable.floor.len;
        if floor > applied.0 {
            return Err(format!(
                "the log starts at entry {floor}, but the snapshot ends at {applied}"
            ));
        }

        let voters = self.members.iter().map(|node| (*node, Member::default())).collect();
        let peers: Vec<_> = self.members.iter().copied().filter(|node| *node != self.me).collect();
        Ok(Raft {
            me: self.me,
            membership: Arc::new(Membership::founded(voters)),
            rng: Rng::new(seed),
            durable,
            state: State::Follower { leader: None },
            deadline: None,
            committed: floor,
            delivered: applied.0,
            // A group of one keeps its log until `compact` says otherwise, in case a snapshot is damaged.
            snapshot: if peers.is_empty() { floor } else { applied.0 },
            is_paused: false,
            peers,
        })
    }
}

/// One member of a Raft group.
pub struct Raft {
    me: NodeId,
    peers: Vec<NodeId>,
    membership: Arc<Membership>,
    rng: Rng,
    durable: Durable,
    state: State,
    /// The time of a leader's next heartbeat, or of another member's next campaign. `None` at the start.
    deadline: Option<Time>,
    /// This member's log is known to be committed up to here.
    committed: u64,
    /// The replica has the entries up to here. With a snapshot, it may be ahead of `committed`.
    delivered: u64,
    /// The replica has a durable snapshot of the entries up to here.
    snapshot: u64,
    is_paused: bool,
}

/// Elections (section 5.2).
impl Raft {
    fn campaign(&mut self, now: Time, fx: &mut Effects<Self>) {
        let term = self.durable.term + 1;
        self.durable.save(Record::Term(term, Some(self.me)), fx);
        self.state = State::Candidate { voters: Vec::new() };

        // The candidate's own vote counts once it is durable, like any other.
        fx.reply_to_self(Reply::Voted { term });
        for &peer in &self.peers {
            fx.send(peer, Request::Vote { term, log: self.durable.end() });
        }
        self.restart_election_timer(now);
    }

    fn on_vote(
        &mut self,
        now: Time,
        candidate: NodeId,
        log: Prefix,
        fx: &mut Effects<Self>,
    ) -> Reply {
        let term = self.durable.term;
        let is_free = self.durable.voted_for.is_none_or(|voted_for| voted_for == candidate);
        let is_up_to_date = log >= self.durable.end();
        if !is_free || !is_up_to_date {
            return Reply::Refused { term };
        }

        self.durable.save(Record::Term(term, Some(candidate)), fx);
        self.restart_election_timer(now);
        Reply::Voted { term }
    }

    fn on_voted(&mut self, now: Time, voter: NodeId, fx: &mut Effects<Self>) {
        let State::Candidate { voters } = &mut self.state else { return };
        voters.push(voter);
        if !self.membership.is_quorum(|member| voters.contains(&member)) {
            return;
        }

        let next = self.durable.end().len;
        let members = self.membership.voters.keys();
        let progress =
            members.map(|node| (*node, Progress { next, matched: 0, round: 0 })).collect();
        self.state = State::Leader(Leader {
            progress,
            proposals: BTreeMap::new(),
            reads: Vec::new(),
            round: 0,
        });
        self.deadline = Some(now.plus(HEARTBEAT_INTERVAL));

        // Only an entry of this term can commit the earlier ones, so the leader creates one at once.
        self.append(None, fx);
    }

    /// Becomes a follower if a message has a newer term than this member.
    fn on_term(&mut self, now: Time, term: u64, fx: &mut Effects<Self>) {
        if term <= self.durable.term {
            return;
        }
        self.durable.save(Record::Term(term, None), fx);

        let earlier = mem::replace(&mut self.state, State::Follower { leader: None });
        let State::Leader(leader) = earlier else { return };
        self.restart_election_timer(now);

        // The next leader may still commit the proposals.
        for responder in leader.proposals.into_values() {
            fx.output_immediately(Output::Failed {
                responder,
                error: RequestError::OutcomeUnknown,
            });
        }
        for Read { responder, .. } in leader.reads {
            fx.output_immediately(Output::Failed {
                responder,
                error: RequestError::NotLeader(None),
            });
        }
    }

    /// The timeout is random, so that usually one member campaigns well before the others.
    fn restart_election_timer(&mut self, now: Time) {
        self.deadline = Some(now.plus(self.rng.between(ELECTION_TIMEOUT, 2 * ELECTION_TIMEOUT)));
    }
}

/// The leader's part of replication (sections 5.3 and 5.4).
impl Raft {
    fn append(&mut self, command: Option<Bytes>, fx: &mut Effects<Self>) {
        let entry = Entry { term: self.durable.term, command };
        self.durable.save(Record::Entry(self.durable.end().len, entry), fx);
        self.broadcast(fx);
    }

    /// Sends each peer its next entries. Without any, the message is a heartbeat.
    fn broadcast(&mut self, fx: &mut Effects<Self>) {
        let State::Leader(Leader { round, .. }) = self.state else { return };

        // The leader's own copy counts once it is durable, like any other.
        let len = self.durable.end().len;
        fx.reply_to_self(Reply::Matches { term: self.durable.term, len, round });
        for peer in self.peers.clone() {
            self.replicate(peer, fx);
        }
    }

    fn replicate(&mut self, peer: NodeId, fx: &mut Effects<Self>) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        let term = self.durable.term;
        let round = leader.round;

        if let Some(after) = self.durable.prefix(progress.next) {
            let entries = self.durable.batch(progress.next);
            progress.next += entries.len() as u64;
            fx.send(peer, Request::Append { term, after, commit: self.committed, round, entries });
        } else {
            // The replica serves only its latest snapshot, which may be ahead of the floor.
            let snapshot = self.durable.prefix(self.snapshot).expect("a leader has all entries");
            progress.next = snapshot.len;
            fx.send(peer, Request::Snapshot { term, snapshot, round });
        }
    }

    fn on_matches(&mut self, member: NodeId, len: u64, round: u64, fx: &mut Effects<Self>) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&member) else { return };
        // Replies may arrive in any order.
        progress.matched = progress.matched.max(len);
        progress.round = progress.round.max(round);
        let has_more = member != self.me && progress.next < self.durable.end().len;

        // A majority of copies does not protect an entry of an earlier term: a member whose last entry
        // is newer could still win, and replace that entry (figure 8).
        let copied = leader.reached_by_majority(|progress| progress.matched);
        if self.durable.prefix(copied).is_some_and(|prefix| prefix.term == self.durable.term) {
            self.committed = self.committed.max(copied);
        }

        if has_more {
            self.replicate(member, fx);
        }
    }

    fn on_lacks(&mut self, peer: NodeId, from: u64, round: u64, fx: &mut Effects<Self>) {
        let State::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&peer) else { return };
        progress.next = progress.next.min(from);
        progress.round = progress.round.max(round);
        self.replicate(peer, fx);
    }
}

/// The follower's part of replication (sections 5.3 and 7).
impl Raft {
    fn follow(&mut self, now: Time, leader: NodeId) {
        self.state = State::Follower { leader: Some(leader) };
        self.restart_election_timer(now);
    }

    fn on_append(
        &mut self,
        after: Prefix,
        entries: Vec<Entry>,
        commit: u64,
        round: u64,
        fx: &mut Effects<Self>,
    ) -> Reply {
        let term = self.durable.term;
        if !self.durable.has(after) {
            // After a conflict, the leader goes back by as many entries as fit into one message.
            let end = self.durable.end().len;
            let earlier = after.len.saturating_sub(MAX_APPEND_ENTRIES as u64);
            let from = if end < after.len { end } else { earlier };
            return Reply::Lacks { term, from, round };
        }

        // An entry that the log already has must not be saved again. The message may be a late one, and
        // the record would drop later entries that this member has acknowledged.
        let mut len = after.len;
        for entry in entries {
            if !self.durable.has(Prefix { term: entry.term, len: len + 1 }) {
                self.durable.save(Record::Entry(len, entry), fx);
            }
            len += 1;
        }

        // Beyond `len`, this log may still differ from the leader's.
        self.committed = self.committed.max(commit.min(len));
        Reply::Matches { term, len, round }
    }

    fn on_snapshot(
        &mut self,
        leader: NodeId,
        snapshot: Prefix,
        round: u64,
        fx: &mut Effects<Self>,
    ) -> Reply {
        let term = self.durable.term;
        if !self.durable.has(snapshot) {
            // The log may go only when the replica has the snapshot. The leader repeats its offer.
            if self.snapshot < snapshot.len {
                fx.output_immediately(Output::NeedSnapshot {
                    from: leader,
                    upto: Slot(snapshot.len),
                });
                return Reply::Refused { term };
            }
            self.durable.truncate(Record::Reset(snapshot), fx);
        }

        self.committed = self.committed.max(snapshot.len);
        Reply::Matches { term, len: snapshot.len, round }
    }
}

/// Inputs and outputs.
impl Raft {
    fn on_wake(&mut self, now: Time, fx: &mut Effects<Self>) {
        let Some(deadline) = self.deadline else {
            let membership = Arc::clone(&self.membership);
            fx.output_immediately(Output::Membership { membership, addresses: BTreeMap::new() });
            self.restart_election_timer(now);
            return;
        };
        if now < deadline {
            return;
        }

        if matches!(self.state, State::Leader(_)) {
            self.deadline = Some(now.plus(HEARTBEAT_INTERVAL));
            self.broadcast(fx);
        } else if self.is_paused {
            self.restart_election_timer(now);
        } else {
            self.campaign(now, fx);
        }
    }

    fn on_request(
        &mut self,
        now: Time,
        peer: NodeId,
        request: Request,
        fx: &mut Effects<Self>,
    ) -> Reply {
        let (Request::Vote { term, .. }
        | Request::Append { term, .. }
        | Request::Snapshot { term, .. }) = request;
        self.on_term(now, term, fx);
        if term < self.durable.term {
            return Reply::Refused { term: self.durable.term };
        }

        match request {
            Request::Vote { log, .. } => self.on_vote(now, peer, log, fx),
            Request::Append { after, entries, commit, round, .. } => {
                self.follow(now, peer);
                self.on_append(after, entries, commit, round, fx)
            }
            Request::Snapshot { snapshot, round, .. } => {
                self.follow(now, peer);
                self.on_snapshot(peer, snapshot, round, fx)
            }
        }
    }

    fn on_reply(&mut self, now: Time, member: NodeId, reply: &Reply, fx: &mut Effects<Self>) {
        let (Reply::Voted { term }
        | Reply::Matches { term, .. }
        | Reply::Lacks { term, .. }
        | Reply::Refused { term }) = *reply;
        self.on_term(now, term, fx);

        // A reply of an earlier term is about another campaign, or about entries that may be gone.
        let is_outdated = term < self.durable.term;
        match *reply {
            Reply::Voted { .. } if !is_outdated => self.on_voted(now, member, fx),
            Reply::Matches { len, round, .. } if !is_outdated => {
                self.on_matches(member, len, round, fx);
            }
            Reply::Lacks { from, round, .. } if !is_outdated => {
                self.on_lacks(member, from, round, fx);
            }
            _ => {}
        }
    }

    /// Does what the latest input has made possible.
    fn advance(&mut self, fx: &mut Effects<Self>) {
        self.output_entries(fx);
        self.answer_reads(fx);

        // A snapshot from a peer says nothing about this log, whose entries may be those of an old leader.
        let covered = self.snapshot.min(self.committed);
        if covered > self.durable.floor.len {
            let floor = self.durable.prefix(covered).expect("the log has its committed entries");
            self.durable.truncate(Record::Compact(floor), fx);
        }
    }

    fn output_entries(&mut self, fx: &mut Effects<Self>) {
        while self.delivered < self.committed && !self.is_paused {
            let index = self.delivered;
            self.delivered += 1;

            let responder = match &mut self.state {
                State::Leader(leader) => leader.proposals.remove(&index),
                _ => None,
            };
            fx.output_immediately(Output::Committed {
                index: Slot(index),
                commands: self.durable.entries[&index].entry.command.iter().cloned().collect(),
                responders: responder.into_iter().collect(),
            });
        }
    }

    /// Answers the reads for which no newer leader can have committed anything (section 8).
    fn answer_reads(&mut self, fx: &mut Effects<Self>) {
        let State::Leader(leader) = &mut self.state else { return };
        if leader.reads.is_empty() {
            return;
        }

        let confirmed = leader.reached_by_majority(|progress| progress.round);
        let is_ready = |read: &mut Read| read.round <= confirmed && read.len <= self.delivered;
        for Read { query, responder, .. } in leader.reads.extract_if(.., is_ready) {
            fx.output_immediately(Output::ReadReady { responder, query });
        }
    }

    /// Returns the reason why this member takes no further proposal or read.
    fn refusal(&self) -> RequestError {
        match self.state {
            State::Leader(_) => RequestError::Busy,
            _ => RequestError::NotLeader(self.leader()),
        }
    }
}

impl Core for Raft {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Wake => self.on_wake(now, fx),
            Input::Request { responder, request } => {
                let Some(peer) = responder.peer() else { return };
                let reply = self.on_request(now, peer, request, fx);
                fx.reply(responder, reply);
            }
            Input::Reply(reply) => self.on_reply(now, reply.from(), reply.reply(), fx),
            // The next heartbeat or campaign makes up for a lost message.
            Input::CallFailed { .. } | Input::DiskHealth(_) => {}
        }
        self.advance(fx);
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.deadline.unwrap_or(Time::ZERO))
    }
}

impl Consensus for Raft {
    fn propose(&mut self, _: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        match &mut self.state {
            State::Leader(leader) if leader.proposals.len() < MAX_WAITING_REQUESTS => {
                leader.proposals.insert(self.durable.end().len, responder);
                self.append(Some(command), fx);
            }
            _ => fx.output_immediately(Output::Failed { responder, error: self.refusal() }),
        }
    }

    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        match &mut self.state {
            State::Leader(leader) if leader.reads.len() < MAX_WAITING_REQUESTS => {
                // A new leader does not know yet which of its entries are committed, so the read waits
                // for all of them.
                let len = self.durable.end().len;
                leader.round += 1;
                leader.reads.push(Read { round: leader.round, len, query, responder });
                self.broadcast(fx);
            }
            _ => fx.output_immediately(Output::Failed { responder, error: self.refusal() }),
        }
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.snapshot = self.snapshot.max(upto.0);
        self.advance(fx);
    }

    fn pause(&mut self) {
        self.is_paused = true;
    }

    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.is_paused = false;
        self.delivered = upto.0;
        self.compact(upto, fx);
    }

    fn leader(&self) -> Option<NodeId> {
        match self.state {
            State::Follower { leader } => leader,
            State::Candidate { .. } => None,
            State::Leader(_) => Some(self.me),
        }
    }

    fn status(&self) -> Status {
        let role = match self.state {
            State::Follower { .. } => Role::Follower,
            State::Candidate { .. } => Role::Candidate,
            State::Leader(_) => Role::Leader,
        };
        Status {
            role,
            term: self.durable.term,
            leader: self.leader(),
            membership: Some(Arc::clone(&self.membership)),
            committed: Slot(self.committed.max(self.delivered)),
            floor: Slot(self.durable.floor.len),
            ..Status::default()
        }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        Some(&self.membership)
    }
}
