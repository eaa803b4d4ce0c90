//! Generates, records and checks client operations.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use history_checker::{
    Completion, Invocation, Linearizability, Operation, ReturnValue, check_appends,
};
use protocol::{Rng, Time};

/// The time limit of the linearizability check. It usually takes a few milliseconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

const TRACE_HINT: &str = "A replay with --trace prints the messages at these times.";

/// How an operation has ended.
pub struct OperationResult {
    pub outcome: Completion,
    /// The version of the key, if the store reported one.
    pub version: Option<u64>,
}

impl OperationResult {
    /// The result of an operation that had no effect.
    pub const FAILED: Self = Self::unversioned(Completion::Fail);
    /// The result of an operation that may or may not take effect.
    pub const UNKNOWN: Self = Self::unversioned(Completion::Unknown);

    /// Returns a result for which the store reported no version.
    pub const fn unversioned(outcome: Completion) -> Self {
        Self { outcome, version: None }
    }
}

/// The distribution of random operations.
#[derive(Clone, Copy, Debug)]
pub struct OperationMix {
    pub keys: u64,
    /// The share of gets, per mille.
    pub read_rate: u64,
    /// The share of values that are padded, per mille.
    pub padding_rate: u64,
    pub max_padding_bytes: u64,
    /// The share of writes that put a value of 1 MiB, per mille.
    pub large_rate: u64,
    /// Whether the store has compare-and-swap.
    pub has_cas: bool,
}

impl OperationMix {
    pub const DEFAULT: Self = Self {
        keys: 8,
        read_rate: 300,
        padding_rate: 0,
        max_padding_bytes: 0,
        large_rate: 0,
        has_cas: true,
    };

    pub fn key(number: u64) -> Vec<u8> {
        format!("k{number}").into_bytes()
    }
}

/// The recorded state of a client, which has at most one pending operation.
#[derive(Debug, Default)]
pub struct ClientHistory {
    /// The client's id in the history. It changes after each unknown outcome, because that
    /// operation stays pending forever, and the checker allows only one pending operation per id.
    id: u64,
    pub pending: Option<Operation>,
    /// The pending operation, or else the latest one.
    pub last_action: Option<Invocation>,
    pub last_outcome: Option<Completion>,
    /// The value that the client last read or put under each key.
    pub last_values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// The operations of all clients. Times are in nanoseconds.
#[derive(Debug, Default)]
pub struct History {
    pub clients: Vec<ClientHistory>,
    /// The completed operations, in order of completion.
    pub completed: Vec<Operation>,
    /// The number of operations started.
    pub started: u64,
    last_client_id: u64,
}

impl History {
    pub fn add_client(&mut self) -> usize {
        self.last_client_id += 1;
        self.clients.push(ClientHistory { id: self.last_client_id, ..ClientHistory::default() });
        self.clients.len() - 1
    }

    /// Draws the next operation of `client`. Each value is a unique token, such as `[7]`.
    ///
    /// Keys with even numbers are never overwritten, so their final values contain every append.
    pub fn random_action(&self, client: usize, mix: &OperationMix, rng: &mut Rng) -> Invocation {
        let key_number = rng.below(mix.keys);
        let key = OperationMix::key(key_number);
        let mut value = format!("[{}]", self.started + 1).into_bytes();

        if rng.chance(mix.read_rate) {
            return Invocation::Get { key };
        }
        if mix.large_rate > 0 && rng.chance(mix.large_rate) {
            // Large values have keys of their own, because an append to such a value would exceed
            // the size limit.
            let value = [vec![b'x'; (1 << 20) - value.len()], value].concat();
            return Invocation::Put { key: [&key[..], b"-large"].concat(), value };
        }
        if key_number.is_multiple_of(2) {
            return Invocation::Append { key, value };
        }

        if rng.chance(mix.padding_rate) {
            // Pad in front, because the checker splits values after each `]`.
            let padding = vec![b'x'; rng.below(mix.max_padding_bytes) as usize];
            value = [padding, value].concat();
        }
        match rng.below(8) {
            0 => Invocation::Delete { key },
            1 => Invocation::Append { key, value },
            2..5 if mix.has_cas => {
                let expect = self.clients[client].last_values.get(&key).cloned().flatten();
                Invocation::Cas { key, expect, value }
            }
            _ => Invocation::Put { key, value },
        }
    }

    pub fn begin(&mut self, client: usize, now: u64, action: Invocation) {
        self.started += 1;
        let client = &mut self.clients[client];
        client.last_action = Some(action.clone());
        client.pending = Some(Operation::invoked(self.started, client.id, now, action));
    }

    pub fn end(&mut self, client: usize, now: u64, result: OperationResult) {
        let OperationResult { outcome, version } = result;
        let client = &mut self.clients[client];
        let pending = client.pending.take().expect("a pending operation");
        match (&pending.action, &outcome) {
            (Invocation::Get { key }, Completion::Ok(ReturnValue::Value(value))) => {
                client.last_values.insert(key.clone(), value.clone());
            }
            (Invocation::Put { key, value }, Completion::Ok(_)) => {
                client.last_values.insert(key.clone(), Some(value.clone()));
            }
            (_, Completion::Unknown) => {
                self.last_client_id += 1;
                client.id = self.last_client_id;
            }
            _ => {}
        }

        client.last_outcome = Some(outcome.clone());
        let return_time = if outcome == Completion::Unknown { None } else { Some(now) };
        self.completed.push(Operation { return_time, outcome, version, ..pending });
    }

    /// Returns all operations. Pending ones have an unknown outcome.
    pub fn operations(&self) -> Vec<Operation> {
        let pending = self.clients.iter().filter_map(|client| client.pending.as_ref());
        self.completed.iter().chain(pending).cloned().collect()
    }
}

pub fn count_acknowledged(operations: &[Operation]) -> u64 {
    operations.iter().filter(|op| matches!(op.outcome, Completion::Ok(_))).count() as u64
}

/// Asserts that append-only keys contain each acknowledged append exactly once, and each append
/// with an unknown outcome at most once.
///
/// `value` returns the final value of a key.
pub fn assert_appended_once(operations: &[Operation], value: &dyn Fn(&[u8]) -> Option<Bytes>) {
    let mut appends = BTreeMap::<&[u8], Vec<&Operation>>::new();
    let mut overwritten = BTreeSet::new();
    for operation in operations {
        match &operation.action {
            Invocation::Append { key, .. } => appends.entry(key).or_default().push(operation),
            Invocation::Get { .. } => {}
            _ => {
                if let Some(key) = operation.key() {
                    overwritten.insert(key);
                }
            }
        }
    }

    for (key, appends) in appends.iter().filter(|(key, _)| !overwritten.contains(*key)) {
        if let Err(violation) = check_appends(&value(key).unwrap_or_default(), b']', appends) {
            trace_key(operations, key, u64::MAX);
            panic!("exactly once: {violation}\n{TRACE_HINT}");
        }
    }
}

pub fn assert_linearizable(operations: &[Operation]) {
    let report = history_checker::check(operations, CHECK_TIMEOUT);
    if let Linearizability::Illegal(violation) = &report.linearizability {
        trace_key(operations, &violation.key, violation.culprit.return_time.unwrap_or(u64::MAX));
        let lines: Vec<_> = violation.counterexample.iter().map(Operation::to_string).collect();
        panic!(
            "linearizability: no order of these operations on {} explains the result of #{}:\n{}\n\
             {TRACE_HINT}",
            violation.key.escape_ascii(),
            violation.culprit.id,
            lines.join("\n")
        );
    }
    assert!(report.linearizability == Linearizability::Ok, "the checker gave up: {report}");
    // A vacuous history has no result that could reveal a violation. Tolerate that only in a short
    // one, which may consist of writes only.
    assert!(!report.is_vacuous() || report.counts.ok <= 50, "nothing was checked: {report}");
}

/// Makes the operations on `key` that began until `end` the events of a failure. A history is checked
/// after the run, so the simulator's latest events have nothing to do with the violation.
fn trace_key(operations: &[Operation], key: &[u8], end: u64) {
    simulator::begin_run();
    let mut shown: Vec<_> = operations.iter().filter(|op| op.key() == Some(key)).collect();
    shown.sort_by_key(|op| op.call_time);
    for operation in shown.iter().take_while(|op| op.call_time <= end) {
        let time = Time(operation.call_time).to_string();
        simulator::event!("{time:>12}  {}: {operation}", key.escape_ascii());
    }
}
