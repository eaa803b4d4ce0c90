//! A client whose plain appends and gets contend with the transactions for their lists.
//!
//! Each enters the transactions' history as a transaction of one step. One that ignores a lock
//! therefore violates serializability. A few are sent as transactions on one key instead, which
//! have no coordinator either.

use bytes::Bytes;
use histcheck::{Completion, Invocation, ReturnValue, StepKind, TxnStep};
use serde_json::json;
use txn2pc::{RequestOutcome, Response, ShardReply, ShardRequest, StartTimestamp};

use super::workload::{list_txn, parse_list, reads_of};
use crate::simulation::{
    history::OperationResult,
    shard::{Callback, Io, ShardedStore, clients::Condition},
};

impl ShardedStore {
    /// Schedules the next operation of `client`, which stops after the fault phase.
    pub(super) fn schedule_plain(&mut self, io: &mut Io, client: usize) {
        self.schedule_within(io, self.params.workload.max_think_time, move |store, io| {
            if io.now < store.fault_phase_end {
                store.begin_random_plain(io, client);
            }
        });
    }

    fn begin_random_plain(&mut self, io: &mut Io, client: usize) {
        let index = self.txns.workload.history.len();
        let key = format!("list {}", io.rng.below(self.list_count())).into_bytes();
        let step = |kind, value| TxnStep { kind, key: key.clone(), value };
        let (step, action) = if io.rng.chance(500) {
            let value = format!("[{index}]").into_bytes();
            (step(StepKind::Append, json!(index.to_string())), Invocation::Append { key, value })
        } else {
            (step(StepKind::Read, json!([])), Invocation::Get { key })
        };
        self.txns.workload.invoke(vec![step.clone()], io.now);
        self.txns.pending_plain = Some(step.clone());
        let callback: Callback<OperationResult> = Box::new(move |store, io, (mut outcome, _)| {
            let step = store.txns.pending_plain.take().expect("a pending operation");
            let operation = &mut store.txns.workload.history[index];
            if let Completion::Ok(ReturnValue::Value(found)) = outcome {
                let value = parse_list(found.map(Bytes::from).as_ref());
                operation.action = Invocation::Txn { steps: vec![TxnStep { value, ..step }] };
                outcome = Completion::Ok(ReturnValue::Done);
            }
            operation.return_time = (outcome != Completion::Unknown).then_some(io.now.0);
            operation.outcome = outcome;
            store.schedule_plain(io, client);
        });
        let caller: (_, Condition) = (client, Box::new(|_, _| false));
        if io.rng.chance(200) {
            let request = ShardRequest::one_key(list_txn(&[step]), StartTimestamp(io.now.0 / 1000));
            self.submit_plain(io, caller, request, one_key_result, callback);
        } else {
            self.begin_plain(io, caller, action, callback);
        }
    }
}

fn one_key_result(reply: ShardReply) -> OperationResult {
    let ShardReply::Response(Response::Outcome(outcome)) = reply else {
        panic!("a transaction on one key is answered with {reply:?}")
    };
    let RequestOutcome::Committed(results) = outcome else { return (Completion::Fail, None) };
    let read = reads_of(results).next().map(|read| ReturnValue::Value(read.value.map(Vec::from)));
    (Completion::Ok(read.unwrap_or(ReturnValue::Done)), None)
}
