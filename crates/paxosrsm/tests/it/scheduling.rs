//! When the replica evaluates the queries that a scheduler releases in the middle of an entry.

use std::time::Duration;

use bytes::Bytes;
use paxos::core::Paxos;
use paxosrsm::{
    Codec, LazySnapshot, Metered, Slot, SnapshotReader, StateMachine,
    core::{Config, Replica},
    message::{Reply, Request},
    scheduler::{Action, Event, Now, Pending, Scheduler},
    snapshot::Restored,
    state_machine::read_serde,
};
use protocol::{DurableCore, Lsn, NodeId, Time};

use super::backlog::SlowCalls;

/// The action with which the scheduler releases a query.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
enum Release {
    Evaluate,
    EvaluateNow,
}

/// Counts its commands. A query returns the count, and 1 MiB of padding.
struct Counter(u64);

impl Metered for Counter {}

impl StateMachine for Counter {
    type Command = ();
    type Response = ();
    type Query = Release;
    type QueryResult = (u64, Bytes);
    type Scheduler = UntilFirstCommand;

    fn apply(&mut self, (): ()) {
        self.0 += 1;
    }

    fn query(&self, _: Release) -> (u64, Bytes) {
        (self.0, vec![0; 1 << 20].into())
    }

    fn snapshot(&self) -> LazySnapshot {
        LazySnapshot::from_serde(1, self.0)
    }

    fn read_snapshot(input: &mut SnapshotReader<'_>) -> Option<Self> {
        read_serde(1, input).map(Self)
    }
}

/// Holds each query that finds the count 0, until a command is applied.
#[derive(Debug, Default)]
struct UntilFirstCommand(Vec<(Pending, Release)>);

impl Scheduler<Counter> for UntilFirstCommand {
    fn step(&mut self, _: Now, _: &Counter, event: Event<Counter>, out: &mut Vec<Action>) {
        match event {
            Event::Evaluated(query, release, (0, _)) => self.0.push((query, release)),
            Event::Applied(..) => {
                out.extend(self.0.drain(..).map(|(query, release)| match release {
                    Release::Evaluate => Action::Evaluate(query),
                    Release::EvaluateNow => Action::EvaluateNow(query),
                }));
                event.proceed(out);
            }
            event => event.proceed(out),
        }
    }

    fn deadline(&self) -> Option<Time> {
        None
    }
}

/// Lets the first of an entry's two commands release six queries. Each call of the state machine uses up a
/// time slice. Returns the counts that the queries have seen, grouped by the time of their replies.
fn counts_by_slice(release: Release) -> Vec<Vec<u64>> {
    let me = NodeId(1);
    let config = paxos::Config::new(me, [me]);
    let paxos = Paxos::recover(config.clone(), 1, Slot(0), paxos::testing::founded(&config));
    let replica = Replica::new(Config::new(me), paxos.unwrap(), Restored::initial(Counter(0)));
    let mut node =
        simulator::Driver::new(DurableCore::new(me, replica.with_stopwatch(SlowCalls), Lsn(0)));
    node.run_until(Time::ZERO.plus(Duration::from_secs(5)));
    let queries = [(); 6].map(|()| node.submit(None, Request::query(release.to_bytes())));
    node.run_until(node.now.plus(Duration::from_secs(1)));
    node.submit(None, Request::command(Bytes::new()));
    node.submit(None, Request::command(Bytes::new()));

    let count = |reply| match reply {
        Reply::Done(done) => <(u64, Bytes)>::decode(&done.bytes).unwrap().0,
        other => panic!("a query has failed: {other:?}"),
    };
    let mut slices = Vec::new();
    for _ in 0..100 {
        node.run_until(node.now.plus(Duration::from_millis(10)));
        let replies = queries.iter().filter_map(|query| node.take_reply(*query));
        slices.push(replies.map(count).collect::<Vec<_>>());
    }
    slices.retain(|counts| !counts.is_empty());
    slices
}

#[test]
fn evaluate_waits_for_the_whole_entry_and_counts_toward_the_time_slice() {
    assert_eq!(counts_by_slice(Release::Evaluate), [[2]; 6]);
}

#[test]
fn evaluate_now_comes_before_the_next_command_for_4_mib_of_results() {
    assert_eq!(counts_by_slice(Release::EvaluateNow), [vec![1; 4], vec![2], vec![2]]);
}
