//! Generates linearizable histories by simulating concurrent clients of a correct store.

use std::collections::BTreeMap;

use history_checker::{ByteString, Invocation, Operation, ReturnValue};

/// A SplitMix64 generator, defined here to keep the checker independent of the crates that it
/// checks.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        (!from.is_empty()).then(|| &from[self.below(from.len())])
    }
}

/// The parameters of a generated history.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) operations: usize,
    pub(crate) clients: usize,
    pub(crate) keys: usize,
    /// Chance, in thousandths, that a client abandons its pending operation each time it is
    /// scheduled.
    pub(crate) abandoned_per_mille: usize,
    /// Whether replies include versions.
    pub(crate) has_versions: bool,
    /// Relative frequencies of get, put, append, delete and compare-and-swap.
    pub(crate) weights: [usize; 5],
}

impl Workload {
    /// All kinds of operations.
    pub(crate) const ALL: Self = Self {
        operations: 300,
        clients: 8,
        keys: 4,
        abandoned_per_mille: 30,
        has_versions: false,
        weights: [4, 3, 3, 1, 2],
    };
    /// Gets and appends only.
    pub(crate) const APPENDS: Self = Self { weights: [1, 0, 1, 0, 0], ..Self::ALL };
    /// Gets and puts only.
    pub(crate) const PUTS: Self = Self { weights: [1, 1, 0, 0, 0], ..Self::ALL };
}

/// A client's pending request, with its result and version once the store has applied it.
struct PendingOperation {
    operation: Operation,
    result: Option<Applied>,
}

/// What the store answers to a request.
struct Applied {
    value: ReturnValue,
    version: Option<u64>,
}

/// The state of one key.
#[derive(Default)]
struct Register {
    value: Option<ByteString>,
    version: u64,
}

impl Register {
    fn apply(&mut self, action: &Invocation) -> Applied {
        match action {
            Invocation::Get { .. } => {
                let version = self.value.as_ref().map(|_| self.version);
                return Applied { value: ReturnValue::Value(self.value.clone()), version };
            }
            Invocation::Put { value, .. } => self.value = Some(value.clone()),
            Invocation::Append { value, .. } => {
                self.value.get_or_insert_default().extend_from_slice(value);
            }
            Invocation::Delete { .. } => self.value = None,
            Invocation::Cas { expect, value, .. } => {
                if self.value != *expect {
                    return Applied { value: ReturnValue::Swapped(false), version: None };
                }
                self.value = Some(value.clone());
            }
            Invocation::Txn { .. } => unreachable!("the generator creates no transactions"),
        }

        self.version += 1;
        let swapped = matches!(action, Invocation::Cas { .. });
        let result = if swapped { ReturnValue::Swapped(true) } else { ReturnValue::Done };
        Applied { value: result, version: Some(self.version) }
    }
}

/// Generates a history in which each operation takes effect atomically between its call and return.
/// An abandoned operation may take effect later, or never.
pub(crate) fn generate_history(workload: Workload, seed: u64) -> Vec<Operation> {
    let mut rng = Rng::new(seed);
    let mut registers: BTreeMap<usize, Register> = BTreeMap::new();
    let mut last_read: BTreeMap<usize, Option<ByteString>> = BTreeMap::new();

    let mut clients: Vec<Option<PendingOperation>> = (0..workload.clients).map(|_| None).collect();
    // Abandoned requests that the store has not applied yet.
    let mut delayed: Vec<Invocation> = Vec::new();
    let mut history = Vec::new();
    let mut invoked = 0usize;
    let mut next_client_id = workload.clients as u64;
    let mut clock = 0u64;
    let mut client_ids: Vec<u64> = (0..workload.clients as u64).collect();

    while invoked < workload.operations || clients.iter().any(Option::is_some) {
        clock += rng.below(3) as u64;

        if rng.below(20) == 0 && !delayed.is_empty() {
            let action = delayed.swap_remove(rng.below(delayed.len()));
            registers.entry(key_of(&action)).or_default().apply(&action);
        }

        let index = rng.below(workload.clients);
        // Advance one client by one step: call, abandon, apply or return.
        match clients[index].take() {
            None if invoked < workload.operations => {
                let action = random_action(&workload, &mut rng, invoked, &last_read);
                let operation =
                    Operation::invoked(invoked as u64, client_ids[index], clock, action);
                clients[index] = Some(PendingOperation { operation, result: None });
                invoked += 1;
            }
            None => {}
            Some(pending) if rng.below(1000) < workload.abandoned_per_mille => {
                if pending.result.is_none() {
                    delayed.push(pending.operation.action.clone());
                }
                history.push(pending.operation);
                client_ids[index] = next_client_id;
                next_client_id += 1;
            }
            Some(PendingOperation { operation, result: None }) => {
                let key = key_of(&operation.action);
                let result = registers.entry(key).or_default().apply(&operation.action);
                if let ReturnValue::Value(observed) = &result.value {
                    last_read.insert(key, observed.clone());
                }
                clients[index] = Some(PendingOperation { operation, result: Some(result) });
            }
            Some(PendingOperation { operation, result: Some(Applied { value, version }) }) => {
                let finished = operation.completed(clock, value);
                match version {
                    Some(version) if workload.has_versions => {
                        history.push(finished.with_version(version));
                    }
                    _ => history.push(finished),
                }
            }
        }
    }
    history
}

/// Returns the number that the action's two-byte key encodes.
fn key_of(action: &Invocation) -> usize {
    let operation = Operation::invoked(0, 0, 0, action.clone());
    usize::from(operation.key().unwrap()[0]) << 8 | usize::from(operation.key().unwrap()[1])
}

fn random_action(
    workload: &Workload,
    rng: &mut Rng,
    id: usize,
    last_read: &BTreeMap<usize, Option<ByteString>>,
) -> Invocation {
    let number = rng.below(workload.keys);
    let key = vec![(number >> 8) as u8, number as u8];
    let value = format!("{id};").into_bytes();
    let mut remaining = rng.below(workload.weights.iter().sum());
    let kind = workload.weights.iter().position(|weight| {
        let is_selected = remaining < *weight;
        remaining = remaining.saturating_sub(*weight);
        is_selected
    });
    match kind {
        Some(0) => Invocation::Get { key },
        Some(1) => Invocation::Put { key, value },
        Some(2) => Invocation::Append { key, value },
        Some(3) => Invocation::Delete { key },
        _ => Invocation::Cas { expect: last_read.get(&number).cloned().flatten(), key, value },
    }
}
