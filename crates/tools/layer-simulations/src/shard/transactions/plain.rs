//! A client whose plain appends and gets contend with the transactions for their lists.
//!
//! Each enters the transactions' history as a transaction of one step. One that ignores a lock
//! therefore violates serializability. A few are sent as transactions on one key instead, which
//! have no coordinator either.

use bytes::Bytes;
use history_checker::{Completion, Invocation, ReturnValue, StepKind, TxnStep};
use protocol::Time;
use serde_json::json;
use txn2pc::OpResult;

use super::workload::{list_txn, parse_list, reads_of};
use crate::shard::{
    Io, ShardedStore,
    clients::{NO_TIMEOUT, run_plain},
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
        let (step, action) = if io.rng.chance(500) {
            let item = json!(index.to_string());
            let step = TxnStep { kind: StepKind::Append, key: key.clone(), value: item };
            (step, Invocation::Append { key, value: format!("[{index}]").into_bytes() })
        } else {
            let step = TxnStep { kind: StepKind::Read, key: key.clone(), value: json!([]) };
            (step, Invocation::Get { key })
        };
        self.txns.workload.invoke(vec![step.clone()], io.now);
        self.txns.pending_plain = Some(step.clone());

        let caller = self.clients[client].txn2pc.clone().with_timeout(NO_TIMEOUT);
        let is_update = io.rng.chance(200);
        let operation = async move {
            if is_update {
                update(&caller, step).await
            } else {
                run_plain(caller.shardkv(), action).await.map(|result| result.outcome)
            }
        };
        self.spawn(client, operation, move |store, io, result| {
            let outcome = result.unwrap_or_else(|error| store.completion_of(&error));
            store.end_plain(io.now, index, outcome);
            store.schedule_plain(io, client);
        });
    }

    /// Records the `outcome` of the pending operation, which has this `index` in the history.
    fn end_plain(&mut self, now: Time, index: usize, mut outcome: Completion) {
        let step = self.txns.pending_plain.take().expect("a pending operation");
        let operation = &mut self.txns.workload.history[index];

        // A transaction has the result of a read in its step, and not in its outcome.
        if let Completion::Ok(ReturnValue::Value(found)) = outcome {
            let value = parse_list(found.map(Bytes::from).as_ref());
            operation.action = Invocation::Txn { steps: vec![TxnStep { value, ..step }] };
            outcome = Completion::Ok(ReturnValue::Done);
        }

        operation.return_time = if outcome == Completion::Unknown { None } else { Some(now.0) };
        operation.outcome = outcome;
    }
}

/// Runs `step` as a transaction on one key.
async fn update(client: &txn2pc::Client, step: TxnStep) -> Result<Completion, shardkv::Error> {
    let (key, op) = list_txn(&[step]).ops.remove(0);
    let results = match client.update(key, Vec::new(), vec![op]).await? {
        Ok(results) if results != [OpResult::Discarded] => results,
        _ => return Ok(Completion::Fail),
    };
    let returned = match reads_of(results).next() {
        Some(read) => ReturnValue::Value(read.value.map(Vec::from)),
        None => ReturnValue::Done,
    };
    Ok(Completion::Ok(returned))
}
