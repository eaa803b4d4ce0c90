//! [raft-rs](https://docs.rs/raft) as a [`Consensus`].
//!
//! Both are free of I/O. Inputs only change raft's state or join a queue, and the next wake-up
//! handles all of them with one `Ready`.
//!
//! | Synod | raft-rs |
//! |---|---|
//! | [`Slot`] `n` | index `n + 1`, so a count of slots equals the index of the last one |
//! | [`propose`](Consensus::propose), [`read`](Consensus::read) | `propose`, `read_index` |
//! | [`Input::Request`], [`Input::Wake`] | `step`; `tick` and `ready` |
//! | [`Effects::save`] | the hard state, snapshot and entries of a `Ready` |
//! | [`Effects::send`], [`Effects::send_immediately`] | `persisted_messages`, `messages` |
//! | [`Effects::reply_to_self`] | `on_persist_ready` |
//! | [`Output::NeedSnapshot`] | a `MsgSnapshot` without data |
//!
//! Raft starts once the group is founded (`raft/founding.rs`). Members are fixed and trusted:
//! raft-rs may panic on a well-formed message that lies. A leader does not step down for a stalled
//! disk. A member that finds its log to be an older copy exits, but would vote again after a
//! restart.

mod founding;
mod message;
mod queue;
mod store;

use std::{collections::VecDeque, fmt, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use net::ConnectionClass;
use paxosrsm::{
    ConsensusEngine,
    consensus::{
        Consensus, Level, Membership, Output, RequestError, Role, Slot, Status, Stop,
        founding::Founding,
    },
    paxos::agreement::GroupIdentity,
    server::RecoveredRecords,
};
use protocol::{Core, Effects, Input, NodeId, Responder, Rng, Time, codec};
use raft::{
    INVALID_ID, RawNode, SnapshotStatus, StateRole,
    eraftpb::{Message, MessageType},
};

use message::{FromLeader, Received, node_id, raft_id};
pub use message::{RaftMessage, RaftReply, RaftRequest};
use queue::{MAX_BATCH_BYTES, Queue};
pub use store::RaftRecord;
use store::Store;

/// The maximum number of entries, and of batches of reads, that a leader waits for. Further
/// requests stay queued, so batches grow with the load.
const MAX_PENDING_BATCHES: usize = 2;
/// The maximum number of unanswered `MsgAppend`s to one peer.
const MAX_APPENDS_IN_FLIGHT: usize = 16;

/// The options of a member, and the [`ConsensusEngine`] of [`RaftCore`].
#[derive(Clone, Debug)]
pub struct RaftEngine {
    /// This node's id.
    pub me: NodeId,
    /// All members, including this one.
    pub members: Vec<NodeId>,
    /// The length of a tick. Default: 25 ms.
    pub tick: Duration,
    /// The ticks between two heartbeats. Default: 3.
    pub heartbeat_ticks: usize,
    /// The shortest election timeout in ticks. The longest is twice as long. Default: 20.
    pub election_ticks: usize,
}

impl RaftEngine {
    /// Returns the default options for node `me`.
    #[must_use]
    pub fn new(me: NodeId, members: &[NodeId]) -> Self {
        Self {
            me,
            members: members.to_vec(),
            tick: Duration::from_millis(25),
            heartbeat_ticks: 3,
            election_ticks: 20,
        }
    }
}

impl ConsensusEngine for RaftEngine {
    type Consensus = RaftCore;

    fn recover(
        &self,
        seed: u64,
        applied: Slot,
        records: RecoveredRecords<Self>,
    ) -> Result<RaftCore, String> {
        if !self.members.contains(&self.me) || self.tick.is_zero() {
            return Err(format!("{} must be a member, and a tick must not be zero", self.me));
        }

        let voters = self.members.iter().copied().map(raft_id).collect();
        let store = Store::recover(voters, applied.0, records)?;
        let config = raft::Config {
            heartbeat_tick: self.heartbeat_ticks,
            election_tick: self.election_ticks,
            applied: store.floor(),
            max_size_per_msg: MAX_BATCH_BYTES as u64,
            max_inflight_msgs: MAX_APPENDS_IN_FLIGHT,
            check_quorum: true,
            pre_vote: true,
            // Followers learn of a commit with the next entry or heartbeat.
            skip_bcast_commit: true,
            ..raft::Config::new(raft_id(self.me))
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let founding = self.founding(seed, store.roster.clone());
        let node = RawNode::new(&config, store, &logger).map_err(|error| error.to_string())?;

        Ok(RaftCore {
            node,
            founding: Some(founding),
            options: self.clone(),
            rng: Rng::new(seed).fork(config.id),
            election_timeout: self.election_ticks,
            next_tick: Time::ZERO,
            has_work: false,
            next: applied,
            commands: Queue::default(),
            queries: Queue::default(),
            proposals: VecDeque::new(),
            reads: VecDeque::new(),
            read_count: 0,
            offer: None,
            is_paused: false,
            is_stopped: false,
        })
    }

    fn connection_class(request: &RaftRequest) -> ConnectionClass {
        match request {
            RaftRequest::Raft(_, message) if message.is_append() => ConnectionClass::Bulk,
            _ => ConnectionClass::Control,
        }
    }
}

/// A member of a Raft group.
pub struct RaftCore {
    node: RawNode<Store>,
    /// `None` once raft has started.
    founding: Option<Founding>,
    options: RaftEngine,
    rng: Rng,
    /// The current election timeout in ticks.
    election_timeout: usize,
    next_tick: Time,
    /// Whether an input waits for the next wake-up.
    has_work: bool,
    /// The next entry to output. After a restart or an installation it can be ahead of raft's log.
    next: Slot,
    commands: Queue,
    queries: Queue,
    proposals: VecDeque<Proposal>,
    reads: VecDeque<ReadBatch>,
    read_count: u64,
    /// The latest `MsgSnapshot` that waits for its download.
    offer: Option<Message>,
    is_paused: bool,
    is_stopped: bool,
}

/// An entry that this leader has proposed, and waits for.
struct Proposal {
    index: u64,
    term: u64,
    /// One for each command in the entry.
    responders: Vec<Responder>,
}

/// Reads that share one `read_index`.
struct ReadBatch {
    context: Vec<u8>,
    /// The entry to output first, once a majority has confirmed this leader.
    index: Option<u64>,
    reads: Vec<(Bytes, Responder)>,
}

impl Consensus for RaftCore {
    fn propose(&mut self, _: Time, command: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        self.commands.push(command, responder, fx);
        self.has_work = true;
    }

    fn read(&mut self, _: Time, query: Bytes, responder: Responder, fx: &mut Effects<Self>) {
        self.queries.push(query, responder, fx);
        self.has_work = true;
    }

    fn compact(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().on_snapshot(upto.0);
        self.node.mut_store().compact(applied, fx);
    }

    fn pause(&mut self) {
        self.is_paused = true;
        self.has_work = true;
        let raft = &mut self.node.raft;
        if raft.state != StateRole::Follower {
            raft.become_follower(raft.term, INVALID_ID);
        }
    }

    fn install(&mut self, upto: Slot, fx: &mut Effects<Self>) {
        self.next = upto;
        self.is_paused = false;
        self.has_work = true;
        self.compact(upto, fx);
        // If the latest offer is for a newer snapshot, this starts the next download.
        if let Some(offer) = self.offer.take() {
            self.on_message(offer, fx);
        }
    }

    fn leader(&self) -> Option<NodeId> {
        match self.node.raft.leader_id {
            INVALID_ID => None,
            id => Some(node_id(id)),
        }
    }

    fn status(&self) -> Status {
        let raft = &self.node.raft;
        let store = self.node.store();
        let role = match raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate | StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        };
        Status {
            role,
            term: raft.term,
            leader: self.leader(),
            membership: store.membership.clone(),
            waiting_for: self.missing_founders(),
            committed: self.next.max(Slot(raft.raft_log.committed)),
            floor: Slot(store.floor()),
            ..Status::default()
        }
    }

    fn membership(&self) -> Option<&Arc<Membership>> {
        self.node.store().membership.as_ref()
    }
}

impl Core for RaftCore {
    type Request = RaftRequest;
    type Reply = RaftReply;
    type Record = RaftRecord;
    type Output = Output;

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        if self.is_stopped {
            return;
        }

        match input {
            Input::Request { responder, request: RaftRequest::Founding(roster) } => {
                self.on_founder(responder, &roster, fx);
            }
            _ if self.founding.is_some() => self.step_founding(now, input, fx),
            Input::Request { responder, request: RaftRequest::Raft(group, request) } => {
                self.on_request(responder, group, request, fx);
            }
            Input::Reply(reply) if reply.from() == self.options.me => {
                let RaftReply::Persisted(number) = *reply.reply() else { return };
                let before = self.node.raft.raft_log.persisted;
                self.node.on_persist_ready(number);
                if self.node.raft.raft_log.persisted != before {
                    self.has_work = true;
                }
            }
            Input::CallFailed { to, .. } => self.node.report_unreachable(raft_id(to)),
            Input::Reply(_) | Input::DiskHealth(_) => {}
            Input::Wake => self.on_wake(now, fx),
        }
    }

    fn deadline(&self) -> Option<Time> {
        if self.is_stopped {
            return None;
        }
        if self.has_work {
            return Some(Time::ZERO);
        }
        match &self.founding {
            Some(founding) => founding.deadline(),
            None => Some(self.next_tick),
        }
    }
}

impl RaftCore {
    /// Handles all inputs since the last wake-up with one `Ready`.
    fn on_wake(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.has_work = false;
        self.tick(now);
        self.output_committed(fx);

        if self.node.raft.state == StateRole::Leader {
            self.propose_queued();
            self.serve_reads(fx);
        } else {
            self.fail_requests(fx);
        }

        self.handle_ready(fx);
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().compact(applied, fx);
    }

    /// Ends the call, and handles its message if that comes from another member of this group.
    fn on_request(
        &mut self,
        responder: Responder,
        group: GroupIdentity,
        request: RaftMessage,
        fx: &mut Effects<Self>,
    ) {
        let peer = responder.peer();
        fx.reply_immediately(responder, Received);

        let me = self.options.me;
        if let Some(peer) = peer
            && peer != me
            && self.options.members.contains(&peer)
            && group == self.group()
            && let Some(message) = request.into_raft(peer, me, &self.node.store().voters)
        {
            self.on_message(message, fx);
        }
    }

    fn on_message(&mut self, message: Message, fx: &mut Effects<Self>) {
        let log = &self.node.raft.raft_log;
        let snapshot = message.get_snapshot().get_metadata();
        match message.msg_type {
            _ if message.term < self.node.raft.term => {}
            // Raft would drop its log and acknowledge the snapshot, so the replica must have it
            // first.
            MessageType::MsgSnapshot
                if snapshot.index > self.next.0
                    && !log.match_term(snapshot.index, snapshot.term) =>
            {
                let from = node_id(message.from);
                let upto = Slot(snapshot.index);
                self.offer = Some(message);
                fx.output_immediately(Output::NeedSnapshot { from, upto });
                return;
            }
            // A heartbeat commits only entries that this member has acknowledged.
            MessageType::MsgHeartbeat if message.commit > log.last_index() => {
                self.is_stopped = true;
                fx.output_immediately(Output::Stopped(Stop::VotesLost));
                return;
            }
            _ => {}
        }

        // A message that raft refuses counts as lost.
        let _ = self.node.step(message);
        self.has_work = true;
    }

    /// Ticks at most once, so that a paused process does not time out before it reads its messages.
    fn tick(&mut self, now: Time) {
        if now < self.next_tick {
            return;
        }
        self.next_tick = now.plus(self.options.tick);

        let raft = &mut self.node.raft;
        if raft.election_elapsed == 0 {
            let shortest = self.options.election_ticks as u64;
            self.election_timeout = self.rng.range(shortest, 2 * shortest) as usize;
        }
        // raft-rs draws this from a global generator, which a simulation cannot replay.
        raft.set_randomized_election_timeout(self.election_timeout);

        // raft-rs panics if it campaigns before a restored snapshot is persisted and applied.
        if self.is_paused || raft.raft_log.applied < raft.store().floor() {
            // Time must still pass, or this member would refuse to vote against a dead leader.
            raft.election_elapsed += 1;
        } else {
            raft.tick();
        }
    }

    /// Outputs entries from the store. `Ready` lists them too, but only once, and regardless of
    /// whether the replica is paused or has them already.
    fn output_committed(&mut self, fx: &mut Effects<Self>) {
        let log = &self.node.raft.raft_log;
        let applied = log.committed.min(log.persisted);
        self.node.advance_apply_to(applied);

        while !self.is_paused && self.next.0 < applied {
            let entry = self.node.store().entry(self.next.0 + 1).expect("the entry is persisted");
            // The empty entry of a new leader does not decode.
            let commands = codec::decode(&entry.data, u64::MAX).unwrap_or_default();
            let proposal = self.proposals.pop_front_if(|proposal| {
                proposal.index == entry.index && proposal.term == entry.term
            });
            let responders = proposal.map_or(Vec::new(), |proposal| proposal.responders);

            fx.output_immediately(Output::Committed { index: self.next, commands, responders });
            self.next = self.next.next();
        }
    }

    fn propose_queued(&mut self) {
        while self.proposals.len() < MAX_PENDING_BATCHES
            && let Some(batch) = self.commands.pop_batch()
        {
            let (commands, responders): (Vec<_>, _) = batch.into_iter().unzip();
            let data = codec::encode(&commands, u64::MAX).expect("there is no limit");
            self.node.propose(Vec::new(), data).expect("a leader without limits accepts");
            let raft = &self.node.raft;
            self.proposals.push_back(Proposal {
                index: raft.raft_log.last_index(),
                term: raft.term,
                responders,
            });
        }
    }

    /// Answers confirmed reads and starts queued ones. A group of one confirms them at once.
    fn serve_reads(&mut self, fx: &mut Effects<Self>) {
        loop {
            // Taken ahead of `Ready`, so that the next batch can start in this wake-up.
            for state in mem::take(&mut self.node.raft.read_states) {
                let batch = self.reads.iter_mut().find(|batch| batch.context == state.request_ctx);
                if let Some(batch) = batch {
                    batch.index = Some(state.index);
                }
            }

            let is_ready =
                |batch: &mut ReadBatch| batch.index.is_some_and(|index| index <= self.next.0);
            while let Some(batch) = self.reads.pop_front_if(is_ready) {
                for (query, responder) in batch.reads {
                    fx.output_immediately(Output::ReadReady { responder, query });
                }
            }

            // raft-rs silently drops a read until the leader has committed in its term.
            if self.reads.len() == MAX_PENDING_BATCHES || !self.node.raft.commit_to_current_term() {
                return;
            }
            let Some(reads) = self.queries.pop_batch() else { return };

            // A late reply must not confirm a newer batch. No term is led again after a restart.
            self.read_count += 1;
            let context = [self.node.raft.term, self.read_count].map(u64::to_le_bytes).concat();
            self.node.read_index(context.clone());
            self.reads.push_back(ReadBatch { context, index: None, reads });
        }
    }

    /// Fails all requests. No step-down is missed, because an election takes a wake-up.
    fn fail_requests(&mut self, fx: &mut Effects<Self>) {
        let error = RequestError::NotLeader(self.leader());
        let reads = self.reads.drain(..).flat_map(|batch| batch.reads);
        for (_, responder) in reads.chain(self.queries.take_all()).chain(self.commands.take_all()) {
            fx.output_immediately(Output::Failed { responder, error });
        }

        for responder in self.proposals.drain(..).flat_map(|proposal| proposal.responders) {
            let error = RequestError::OutcomeUnknown;
            fx.output_immediately(Output::Failed { responder, error });
        }
    }

    fn handle_ready(&mut self, fx: &mut Effects<Self>) {
        if !self.node.has_ready() {
            return;
        }
        let mut ready = self.node.ready();
        if ready.ss().is_some() {
            let Status { role, term, .. } = self.status();
            fx.output_immediately(Output::Notice(Level::INFO, format!("{role} in term {term}")));
        }

        self.node.mut_store().save_ready(&ready, fx);
        fx.reply_to_self(RaftReply::Persisted(ready.number()));
        for message in ready.take_persisted_messages() {
            fx.send(node_id(message.to), RaftRequest::Raft(self.group(), message.into()));
        }

        let messages = ready.take_messages();
        self.node.advance_append_async(ready);
        for message in messages {
            if message.msg_type == MessageType::MsgSnapshot {
                // A download may fail, so repeat the offer after each heartbeat until it is taken.
                self.node.report_snapshot(message.to, SnapshotStatus::Failure);
            }
            fx.send_immediately(node_id(message.to), FromLeader { group: self.group(), message });
        }
    }
}

impl fmt::Debug for RaftCore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RaftCore").field(&self.options.me).field(&self.status()).finish()
    }
}
