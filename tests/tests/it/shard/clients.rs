//! Clients of a sharded store: the shipped clerk with several requests under way, and a record of what
//! was heard.

use std::time::Duration;

use histcheck::{Action, Outcome};
use shardkv::{
    AbortReason, Compare, MiniTransaction, Op, OpResult, Response, StartTimestamp, Version,
    clerk::{ShardReply, Step},
    session::RequestOutcome,
};

use super::{Callback, Io, ShardedStore, clerks::Call};
use crate::history::OperationResult;

impl ShardedStore {
    /// Adds a stream of sequential operations to `client`. The history records each stream as a
    /// separate client.
    pub fn add_stream(&mut self, client: usize) -> usize {
        self.stream_clients.push(client);
        self.workload.history.add_client()
    }

    /// Begins the next operation of a stream, if it has one.
    pub fn begin_operation(&mut self, io: &mut Io, stream: usize) {
        let Some(action) = self.workload.begin(stream, io.now, &mut io.rng) else { return };
        let client = self.stream_clients[stream];
        let clerk = &mut self.clients[client].clerk;
        let (request, step) = match action.clone() {
            // One get in eight goes through the log.
            Action::Get { key } if !self.workload.history.started.is_multiple_of(8) => {
                clerk.read(vec![key.into()])
            }
            action => clerk.exec(to_txn(action), StartTimestamp(io.now.0 / 1000)),
        };
        let should_give_up = Box::new(move |store: &Self, io: &mut Io| {
            store.workload.is_overdue(stream, io.now, Duration::from_millis(200))
                && io.rng.chance(store.params.load.abandon_rate)
        });
        let callback: Callback<Step> = Box::new(move |store, io, step| {
            let result = match step {
                Step::Done(reply) => decode(&action, reply),
                Step::Refused(_) => (Outcome::Fail, None),
                step => {
                    let gave_up = !matches!(step, Step::Unknown);
                    store.probes.hit(if gave_up { "client gave up" } else { "outcome unknown" });
                    (Outcome::Unknown, None)
                }
            };
            store.workload.history.end(stream, io.now.0, result);
            store.schedule_within(io, store.params.load.max_think_time, move |store, io| {
                store.begin_operation(io, stream)
            });
        });
        self.advance_call(
            io,
            Call { client, request, should_give_up, callback },
            step,
            Duration::ZERO,
        );
    }
}

fn to_txn(action: Action) -> MiniTransaction {
    match action {
        Action::Get { key } => MiniTransaction::single(key.into(), Op::Get),
        Action::Put { key, value } => MiniTransaction::single(key.into(), Op::Put(value.into())),
        Action::Append { key, value } => {
            MiniTransaction::single(key.into(), Op::Append(value.into()))
        }
        Action::Delete { key } => MiniTransaction::single(key.into(), Op::Delete),
        Action::Cas { key, expect, value } => {
            let compare = expect.map_or(Compare::Absent, |value| Compare::Value(value.into()));
            MiniTransaction {
                compares: vec![(key.clone().into(), compare)],
                ..to_txn(Action::Put { key, value })
            }
        }
        Action::Txn { .. } => unreachable!("transactions have clients of their own"),
    }
}

fn decode(action: &Action, reply: ShardReply) -> OperationResult {
    let read = |result: shardkv::ReadResult| {
        let version = result.value.is_some().then_some(result.version.0);
        (Outcome::Ok(histcheck::OpResult::Value(result.value.map(Vec::from))), version)
    };
    let is_cas = matches!(action, Action::Cas { .. });
    let written = Outcome::Ok(if is_cas {
        histcheck::OpResult::Swapped(true)
    } else {
        histcheck::OpResult::Done
    });
    match reply {
        ShardReply::QueryResult(shardkv::QueryResult::Read(mut found)) => read(found.remove(0)),
        ShardReply::Response(Response::Outcome(RequestOutcome::Committed(mut results))) => {
            match results.remove(0) {
                OpResult::Read(result) => read(result),
                OpResult::Written(Version(version)) => (written, Some(version)),
                _ => (written, None),
            }
        }
        ShardReply::Response(Response::Outcome(RequestOutcome::Aborted(
            AbortReason::CompareFailed(..),
        ))) if is_cas => (Outcome::Ok(histcheck::OpResult::Swapped(false)), None),
        ShardReply::Response(Response::Outcome(RequestOutcome::Aborted(_))) => {
            (Outcome::Fail, None)
        }
        other => panic!("{action:?} is answered with {other:?}"),
    }
}
