//! Test helpers that build the commands of the lower layers, and run a leader.

use std::{assert_matches, time::Duration};

use bytes::Bytes;
use datastore::{Command, Response, Store, Timestamp, internals::StoreScheduler};
use paxosrsm::{
    ClientId, Codec, RequestError, SeqNum, StateMachine,
    core::{Config, Replica},
    message::{Reply, Request},
    scheduler::{Action, Event, Now, Scheduler},
    single_node::SingleNode,
    snapshot::Restored,
};
use protocol::{DurableCore, Lsn, NodeId, Time};
use shardkv::{ConfigNum, MigratorCommand, ShardId, WriteRequest};
use simulator::{Driver, b};
use txn2pc::{Decision, MiniTransaction, Op, StartTimestamp, TxnId, layer::Outcome};

pub type Harness = layer_simulations::direct::Harness<Store>;

/// The participants of every prepared transaction.
const PARTICIPANTS: [ShardId; 2] = [ShardId(0), ShardId(1)];

/// Returns the id of a client's first request.
pub fn id(client: u64) -> TxnId {
    TxnId { client: ClientId::lowest(client), seq: SeqNum(1) }
}

/// Builds a transaction without compares.
fn body(ops: &[(&str, Op)]) -> MiniTransaction {
    let ops = ops.iter().map(|(key, op)| (b(key), op.clone())).collect();
    MiniTransaction { compares: Vec::new(), ops }
}

pub fn from_shardkv(command: shardkv::Command) -> Command {
    txn2pc::Command::from(command).into()
}

/// Builds a plain write.
pub fn write(client: u64, op: kvpaxos::Command) -> Command {
    from_shardkv(shardkv::Command::Write(WriteRequest {
        id: id(client),
        first_incomplete: SeqNum(1),
        op,
    }))
}

/// Applies a plain put, which must succeed.
pub fn put(group: &mut Store, client: u64, key: &str, value: impl Into<Bytes>) {
    let response = group.apply(write(client, kvpaxos::Command::Put(b(key), value.into())));
    assert_matches!(
        Codec::decode(&response.to_bytes()),
        Some(shardkv::Response::Done(_)),
        "{response:?}"
    );
}

/// Builds the `Freeze` of shard 0.
pub fn freeze(config: ConfigNum) -> Command {
    from_shardkv(shardkv::Command::Migrator(MigratorCommand::Freeze { shard: ShardId(0), config }))
}

/// Builds an `Exec`. If it sets a deadline, it has the leader's time `now`.
pub fn exec((client, now): (u64, u64), ops: &[(&str, Op)]) -> Command {
    let id = id(client);
    let body = body(ops);
    let start = StartTimestamp(client).into();
    let leader_time = body.time_placeholder().map(|_| Timestamp(now));
    txn2pc::Command::Exec { leader_time, id, first_incomplete: id.seq, body, start }.into()
}

/// Builds a `Prepare`. If it sets a deadline, it has the leader's time 1.
pub fn prepare(client: u64, ops: &[(&str, Op)]) -> Command {
    let body = body(ops);
    Command::from(txn2pc::Command::Prepare {
        leader_time: body.time_placeholder().map(|_| Timestamp(1)),
        id: id(client),
        first_incomplete: SeqNum(1),
        body,
        participants: PARTICIPANTS.into(),
        start: StartTimestamp(client).into(),
    })
}

/// What [`decide`] does with a prepared transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Commit,
    Abort,
}

/// Builds the `Decide` for shard 0.
pub fn decide(client: u64, ending: Ending) -> Command {
    let decisions = vec![Decision {
        id: id(client),
        shard: ShardId(0),
        commit: ending == Ending::Commit,
        participants: PARTICIPANTS.into(),
    }];
    txn2pc::Command::Decide { decisions, can_wait: false }.into()
}

pub fn commit(client: u64) -> Command {
    decide(client, Ending::Commit)
}

/// Returns the response to an `Exec`.
pub fn outcome(outcome: Outcome) -> Response {
    txn2pc::Response::Outcome(outcome).into()
}

/// Returns the state of a replica that starts from a snapshot of `group`.
pub fn restarted(group: &Store) -> Store {
    paxosrsm::state_machine::restore::<Store>(&group.snapshot().into_bytes().into())
        .expect("its own snapshot")
}

/// The only replica of a group, with its scheduler.
pub struct Leader(pub Driver<Replica<SingleNode>>);

impl Leader {
    pub fn new(group: &Store) -> Self {
        let me = NodeId(1);
        let restored = Restored::initial(group.clone());
        let consensus = SingleNode::recover(me, restored.applied, []).expect("an empty log");
        let replica = Replica::new(Config::new(me), consensus, restored);
        Self(Driver::new(DurableCore::new(me, replica, Lsn(0))))
    }

    pub fn store(&self) -> &Store {
        self.0.core().machine::<Store>().expect("no snapshot is being installed")
    }

    /// Sends a command, and returns the id to pass to `take_reply`.
    pub fn send(&mut self, command: &Command) -> u64 {
        let request = self.0.submit(None, Request::command(command.to_bytes()));
        self.0.sync();
        request
    }

    /// Returns the reply to a request, or `None` while it waits.
    pub fn take_reply<T: Codec>(&mut self, request: u64) -> Option<Result<T, RequestError>> {
        Some(match self.0.take_reply(request)? {
            Reply::Done(done) => Ok(T::decode(&done.bytes).expect("a valid reply")),
            Reply::Error(error) => Err(error),
            other => panic!("unexpected reply: {other:?}"),
        })
    }
}

/// A leader's scheduler without a replica, so that the test decides what is applied.
#[derive(Default)]
pub struct LoneScheduler {
    scheduler: StoreScheduler,
    now: Time,
    /// The group's time at `Time::ZERO`.
    pub epoch: Option<Duration>,
}

impl LoneScheduler {
    pub fn new(group: &Store) -> Self {
        let mut leader = Self::default();
        leader.step(group, Event::StartedLeading);
        leader
    }

    /// Makes one step, which must have at most one action.
    pub fn step(&mut self, group: &Store, event: Event<Store>) -> Option<Action> {
        let local = self.now;
        let mut out = Vec::new();
        let now = Now { local, group: self.epoch.map(|epoch| epoch + local.since(Time::ZERO)) };
        self.scheduler.step(now, group, event, &mut out);
        assert!(out.len() <= 1, "{out:?}");
        out.pop()
    }

    /// Advances the time, and returns the command that the scheduler then proposes.
    pub fn wake(&mut self, group: &Store, now: Time) -> Option<Command> {
        self.now = now;
        self.step(group, Event::Wake).map(proposal)
    }

    pub fn deadline(&self) -> Option<Time> {
        Scheduler::<Store>::deadline(&self.scheduler)
    }
}

pub fn proposal(action: Action) -> Command {
    let Action::Propose(command) = action else { panic!("not a proposal: {action:?}") };
    Command::decode(&command.bytes).expect("a command")
}
