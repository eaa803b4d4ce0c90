//! A whole Multi-Paxos node: [`paxos::agreement`] decides what is safe, and this file decides when.
//!
//! 1. **Election.** A node that hears no heartbeat for a while runs phase 1 with a higher ballot.
//! 2. **Replication.** The leader runs phase 2 for each command. Heartbeats name the chosen slots.
//! 3. **Catch-up.** A node that hears of committed slots that it lacks fetches their values.
//! 4. **Restart.** A node rebuilds its acceptor and chosen log from its records, and is a follower.
//!
//! The node has no clock, socket or file. It writes what it wants done to `fx`, and [`DurableCore`]
//! holds each message until the records saved so far are durable. A node also sends to itself, so
//! its own promise and vote count only once they are durable. Each tick repeats lost requests.
//!
//! Left out, and added by [`paxos::core`]: reads, batches, changes of membership, limits in bytes,
//! compaction (the log grows forever), pre-vote (a node that returns from a partition deposes the
//! leader), longer timeouts for slow disks and links, and replacing a leader that cannot receive.
//!
//! Run it with `cargo run -p paxos --example multi_paxos`.

use std::{collections::BTreeMap, mem, ops::Range, sync::Arc, time::Duration};

use paxos::{
    Bytes, NodeId, Rng, Time, Value,
    agreement::{
        self, Accepted, Acceptor, AfterSave, Ballot, Candidate, Chosen, ChosenLog, Leader, Member,
        Membership, Nack, Prepare, Promise, Proposal, Record, Slot,
    },
};
use protocol::{Action, CallId, Core, DurableCore, Effects, Input, Lsn, PeerReply, Responder};

/// The time between heartbeats, and between repeats of a request.
const TICK: Duration = Duration::from_millis(20);
/// The election timeout. It is random, or candidates could keep interrupting each other.
const ELECTION_TICKS: Range<u64> = 5..10;
/// How far beyond its committed prefix a leader takes commands and repeats proposals.
const WINDOW_SLOTS: u64 = 16;
/// The most values in the reply to a `Fetch`.
const MAX_FETCH_VALUES: usize = 64;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// From a client. If it gets no reply, the command may or may not be chosen.
    Command(Bytes),
    Prepare(Prepare),
    Accept(Proposal),
    /// Says that the leader is up, and which of its proposals are chosen. It has no reply.
    Heartbeat(Chosen),
    /// Asks for the chosen values from this slot on.
    Fetch(Slot),
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    /// The slot in which the command is chosen, or `None` if it was refused and is safe to repeat.
    Command(Option<Slot>),
    Promise(Promise),
    Accepted(Accepted),
    Nack(Nack),
    Fetch(Vec<(Slot, Value)>),
}

enum Role {
    Follower,
    Candidate(Candidate),
    // Clients wait only for this ballot, because the next may put other values in their slots.
    Leader { leader: Leader, clients: BTreeMap<Slot, Responder> },
}

pub(crate) struct Node {
    me: NodeId,
    group: Arc<Membership>,
    acceptor: Acceptor,
    chosen_log: ChosenLog,
    role: Role,
    /// The highest ballot that this node has heard of. A candidate's or leader's is its own.
    highest: Ballot,
    /// The first slot that the application has not received since the start.
    delivered: Slot,
    next_tick: Time,
    ticks_until_election: u64,
    rng: Rng,
}

impl Core for Node {
    type Request = Request;
    type Reply = Reply;
    type Record = Record;
    /// The committed values, in order. After a restart they begin again at slot 0.
    type Output = (Slot, Value);

    fn step(&mut self, now: Time, input: Input<Self>, fx: &mut Effects<Self>) {
        match input {
            Input::Wake => self.on_tick(now, fx),
            Input::Request { responder, request } => match request {
                Request::Command(command) => self.on_command(responder, command, fx),
                Request::Prepare(prepare) => self.on_prepare(responder, prepare, fx),
                Request::Accept(proposal) => self.on_accept(responder, proposal, fx),
                Request::Heartbeat(chosen) => self.on_heartbeat(&chosen, fx),
                Request::Fetch(slot) => self.on_fetch(responder, slot, fx),
            },
            Input::Reply(reply) => match reply.split() {
                (peer, Reply::Promise(promise)) => self.on_promise(peer.map(|()| promise), fx),
                (peer, Reply::Accepted(vote)) => self.on_accepted(&peer.map(|()| vote), fx),
                (peer, Reply::Nack(nack)) => self.on_nack(peer.from(), nack, fx),
                (_, Reply::Fetch(values)) => self.on_fetch_reply(values, fx),
                (_, Reply::Command(_)) => {} // Only clients get this.
            },
            Input::CallFailed { .. } | Input::DiskHealth(_) => {}
        }
        self.deliver(fx);
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.next_tick)
    }
}

impl Node {
    /// Starts a node from its durable records. A new node has none.
    pub(crate) fn recover(me: NodeId, voters: &[NodeId], records: Vec<Record>, seed: u64) -> Self {
        let (acceptor, chosen_log) = agreement::recover(records);
        let voters = voters.iter().map(|id| (*id, Member::default())).collect();
        let mut rng = Rng::new(seed);
        Self {
            me,
            group: Arc::new(Membership::founded(voters)),
            highest: acceptor.promised(),
            acceptor,
            chosen_log,
            role: Role::Follower,
            delivered: Slot(0),
            next_tick: Time::ZERO,
            ticks_until_election: rng.range(ELECTION_TICKS.start, ELECTION_TICKS.end),
            rng,
        }
    }

    /// Campaigns after a timeout, and sends or repeats the requests of the present role.
    fn on_tick(&mut self, now: Time, fx: &mut Effects<Self>) {
        self.next_tick = now.plus(TICK);

        // A leader gets its own heartbeats, so it times out only if its disk stalls.
        self.ticks_until_election -= 1;
        if self.ticks_until_election == 0 {
            self.campaign(fx);
        }

        for &to in self.group.voters.keys() {
            match &self.role {
                Role::Follower => {}
                Role::Candidate(candidate) => {
                    fx.send(to, Request::Prepare(candidate.prepare(to)));
                }
                Role::Leader { leader, .. } => {
                    fx.send(to, Request::Heartbeat(leader.watermark()));
                    for slot in window(leader) {
                        if let Some(proposal) = leader.awaited_vote(slot, to) {
                            fx.send(to, Request::Accept(proposal.clone()));
                        }
                    }
                }
            }
        }
    }

    // Election: phase 1

    /// Becomes a candidate with a higher ballot. `on_tick` then sends its `Prepare`.
    fn campaign(&mut self, fx: &mut Effects<Self>) {
        let group = self.group.clone();
        let seen = self.highest.round;
        let candidate = save(Candidate::new(group, self.me, &mut self.acceptor, seen), fx);
        self.observe(candidate.ballot());
        self.role = Role::Candidate(candidate);
    }

    /// Steps down if `ballot` is the highest so far, and gives its proposer time to win.
    fn observe(&mut self, ballot: Ballot) {
        if ballot > self.highest {
            self.highest = ballot;
            self.role = Role::Follower;
            self.postpone_election();
        }
    }

    fn postpone_election(&mut self) {
        self.ticks_until_election = self.rng.range(ELECTION_TICKS.start, ELECTION_TICKS.end);
    }

    fn on_prepare(&mut self, candidate: Responder, prepare: Prepare, fx: &mut Effects<Self>) {
        self.observe(prepare.ballot);
        let reply = match self.acceptor.on_prepare(prepare) {
            Ok(promise) => Reply::Promise(save(promise, fx)),
            Err(nack) => Reply::Nack(nack),
        };
        fx.reply(candidate, reply);
    }

    fn on_promise(&mut self, promise: PeerReply<Promise>, fx: &mut Effects<Self>) {
        let Role::Candidate(candidate) = &mut self.role else { return };

        // A leader may not propose in the slots that a promise reports as committed. If it lacked
        // them and this peer crashed, the gap would stay. So it catches up first, and asks again.
        if promise.reply().committed > self.chosen_log.committed() {
            self.catch_up(promise.from(), promise.reply().committed, fx);
            return;
        }

        // A promise for an earlier ballot does not count.
        if candidate.on_promise(promise).is_err() || !candidate.has_won() {
            return;
        }

        // `into_leader` consumes the candidate, so take the candidate out of the role.
        if let Role::Candidate(winner) = mem::replace(&mut self.role, Role::Follower) {
            self.lead(winner.into_leader(), fx);
        }
    }

    /// Proposes in every slot that earlier leaders left undecided, because delivery stops at a gap.
    fn lead(&mut self, mut leader: Leader, fx: &mut Effects<Self>) {
        for slot in self.chosen_log.committed().0..leader.reproposal_end().0 {
            // Where a promise reported a vote, `propose` takes its value and not the no-op (P2c).
            let proposal = leader.propose(Slot(slot), Value::Noop);
            broadcast(&self.group, &proposal, fx);
        }

        self.role = Role::Leader { leader, clients: BTreeMap::new() };
        self.postpone_election();
    }

    // Replication: phase 2

    /// Proposes a command in the first free slot. Refuses it unless this node leads and has room.
    fn on_command(&mut self, client: Responder, command: Bytes, fx: &mut Effects<Self>) {
        if let Role::Leader { leader, clients } = &mut self.role
            && let Some(slot) = window(leader).find(|slot| leader.can_propose(*slot))
        {
            let proposal = leader.propose(slot, Value::Data(command));
            broadcast(&self.group, &proposal, fx);
            clients.insert(slot, client);
        } else {
            fx.reply(client, Reply::Command(None));
        }
    }

    fn on_accept(&mut self, leader: Responder, proposal: Proposal, fx: &mut Effects<Self>) {
        self.observe(proposal.ballot);
        let reply = match self.acceptor.on_proposal(proposal) {
            Ok(vote) => Reply::Accepted(save(vote, fx)),
            Err(nack) => Reply::Nack(nack),
        };
        fx.reply(leader, reply);
    }

    /// Counts a vote. If the vote completes a quorum, answers the client and learns the value.
    fn on_accepted(&mut self, vote: &PeerReply<Accepted>, fx: &mut Effects<Self>) {
        let Role::Leader { leader, clients } = &mut self.role else { return };
        let Ok(Some(chosen)) = leader.on_accepted(vote) else { return };

        if let Some((slot, client)) = clients.remove_entry(&vote.reply().slot) {
            fx.reply(client, Reply::Command(Some(slot)));
        }
        self.learn_from_votes(&chosen);
    }

    fn on_nack(&mut self, peer: NodeId, nack: Nack, fx: &mut Effects<Self>) {
        self.observe(nack.promised);
        // A peer never votes in a slot that it has committed, so repeating the proposal is no use.
        self.catch_up(peer, nack.committed, fx);
    }

    // Learning and catch-up

    fn on_heartbeat(&mut self, chosen: &Chosen, fx: &mut Effects<Self>) {
        self.observe(chosen.ballot);
        // A deposed leader must not delay an election, but what it reports as chosen is still true.
        if chosen.ballot == self.highest {
            self.postpone_election();
        }

        self.learn_from_votes(chosen);
        self.catch_up(chosen.ballot.node, chosen.slots.end, fx);
    }

    fn learn_from_votes(&mut self, chosen: &Chosen) {
        for vote in self.acceptor.votes(chosen.slots.clone()) {
            self.chosen_log.on_chosen(chosen, vote).expect("at most one value is chosen in a slot");
        }
    }

    fn catch_up(&self, peer: NodeId, peer_committed: Slot, fx: &mut Effects<Self>) {
        if peer_committed > self.chosen_log.committed() {
            fx.send(peer, Request::Fetch(self.chosen_log.committed()));
        }
    }

    fn on_fetch(&self, peer: Responder, from: Slot, fx: &mut Effects<Self>) {
        let values = self.chosen_log.values_from(from).map(|(slot, value)| (slot, value.clone()));
        fx.reply(peer, Reply::Fetch(values.take(MAX_FETCH_VALUES).collect()));
    }

    fn on_fetch_reply(&mut self, values: Vec<(Slot, Value)>, fx: &mut Effects<Self>) {
        for (slot, value) in values {
            let learned = self.chosen_log.on_value(slot, value);
            if let Some(record) = learned.expect("at most one value is chosen in a slot") {
                fx.save(record);
            }
        }
    }

    /// Outputs the newly committed values. Their slots need no more votes or proposals.
    fn deliver(&mut self, fx: &mut Effects<Self>) {
        while let Some(value) = self.chosen_log.value(self.delivered) {
            fx.output((self.delivered, value.clone()));
            self.delivered = self.delivered.next();
        }

        self.acceptor.forget_committed(&self.chosen_log);
        if let Role::Leader { leader, .. } = &mut self.role {
            leader.skip_committed(self.chosen_log.committed());
        }
    }
}

/// Appends the record of a promise or vote to the log. Every later message waits for its sync.
fn save<T>(result: AfterSave<T>, fx: &mut Effects<Node>) -> T {
    result.save(|record| {
        fx.save(record);
    })
}

fn broadcast(group: &Membership, proposal: &Proposal, fx: &mut Effects<Node>) {
    for &to in group.voters.keys() {
        fx.send(to, Request::Accept(proposal.clone()));
    }
}

/// Returns the slots that may be in flight. Without a bound, they would pile up in a partition.
fn window(leader: &Leader) -> impl Iterator<Item = Slot> + use<> {
    let Slot(start) = leader.watermark().slots.end;
    (start..start + WINDOW_SLOTS).map(Slot)
}

// The node ends here. The rest runs three of them, with the clock, network and disks in memory.

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Default)]
struct Cluster {
    now: Time,
    running: BTreeMap<NodeId, DurableCore<Node>>,
    disks: BTreeMap<NodeId, Vec<Record>>,
    /// Who made each request, by its id. Id 0 is the client's.
    callers: BTreeMap<u64, Caller>,
}

/// Where the reply to a request must go.
#[derive(Clone, Copy)]
struct Caller {
    node: NodeId,
    call: CallId,
}

impl Cluster {
    /// Starts or restarts a node from its disk.
    fn start(&mut self, id: NodeId) {
        let records = self.disks.entry(id).or_default().clone();
        println!("{id} starts with {} records", records.len());

        let saved = Lsn(records.len() as u64);
        let node = Node::recover(id, &VOTERS, records, id.0.into());
        self.running.insert(id, DurableCore::new(id, node, saved));
    }

    /// Gives `command` to the leader, once there is one, and returns its id.
    fn submit(&mut self, command: &'static str) -> NodeId {
        self.run();

        let (&id, node) = self
            .running
            .iter_mut()
            .find(|(_, node)| matches!(node.core().role, Role::Leader { .. }))
            .expect("a leader was elected");
        println!("{id} leads at ballot {}, and gets {command:?}", node.core().highest);
        node.on_request(self.now, 0, None, Request::Command(command.into()));

        self.run();
        id
    }

    /// Runs long enough for an election.
    fn run(&mut self) {
        for _ in 0..2 * ELECTION_TICKS.end {
            self.now = self.now.plus(TICK);
            for node in self.running.values_mut() {
                node.wake(self.now);
            }
            while let Some((id, action)) = VOTERS.iter().find_map(|id| self.next_action(*id)) {
                self.execute(id, action);
            }
        }
    }

    /// Syncs the records of node `id`, and returns its next action, unless the node is down.
    fn next_action(&mut self, id: NodeId) -> Option<(NodeId, Action<Node>)> {
        let node = self.running.get_mut(&id)?;
        while node.durable_lsn() < node.saved_lsn() {
            self.disks.entry(id).or_default().extend(node.drain_records());
            node.on_durable(self.now, node.saved_lsn());
        }
        Some((id, node.next_action()?))
    }

    /// Carries out an action of node `id`. A message to a node that is down is lost.
    fn execute(&mut self, id: NodeId, action: Action<Node>) {
        match action {
            Action::Output((slot, value)) => println!("  {id} delivers {value:?} in slot {slot}"),
            Action::Reply { reply: Reply::Command(slot), .. } => assert!(slot.is_some()),
            Action::Send { to, call, request } => {
                let Some(node) = self.running.get_mut(&to) else { return };
                let request_id = self.callers.len() as u64 + 1;
                self.callers.insert(request_id, Caller { node: id, call });
                node.on_request(self.now, request_id, Some(id), request);
            }
            Action::Reply { request_id, reply } => {
                let caller = self.callers[&request_id];
                if let Some(node) = self.running.get_mut(&caller.node) {
                    node.on_reply(self.now, id, caller.call, reply);
                }
            }
            Action::TruncateLog(_) => unreachable!("the node keeps its whole log"),
        }
    }
}

pub(crate) fn main() {
    let mut cluster = Cluster::default();
    for id in VOTERS {
        cluster.start(id);
    }
    let leader = cluster.submit("red");

    // The other two nodes are a majority, so they elect a leader and go on.
    println!("{leader} crashes");
    cluster.running.remove(&leader);
    cluster.submit("green");

    // The old leader recovers from its disk, and fetches the command that it has missed.
    cluster.start(leader);
    cluster.submit("blue");
}
