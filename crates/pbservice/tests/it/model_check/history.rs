//! An incremental linearizability check for a single key.

use std::collections::{BTreeMap, BTreeSet};

/// A client operation on the model's only key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Op {
    /// Opens a session, which other clients cannot observe.
    Open,
    Append(char),
    Get,
}

/// The result that a client observes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum OpResult {
    Opened(u64),
    Done,
    Value(String),
}

/// One linearization of the history: the value, and the results of the pending operations that
/// have taken effect in it, by client.
type Linearization = (String, BTreeMap<usize, OpResult>);

/// The pending operations, and every linearization of what the clients have seen.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct History {
    pending: BTreeMap<usize, Op>,
    possible: BTreeSet<Linearization>,
}

impl History {
    pub(crate) fn new() -> Self {
        Self { pending: BTreeMap::new(), possible: [Linearization::default()].into() }
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        !self.possible.is_empty()
    }

    /// Records that an operation has reached a server for the first time.
    pub(crate) fn on_invoke(&mut self, client: usize, op: Op) {
        if op != Op::Open {
            self.pending.insert(client, op);
        }
    }

    /// Records an operation's result. Any other pending operations may have taken effect before it.
    pub(crate) fn on_return(&mut self, client: usize, observed: OpResult) {
        if matches!(observed, OpResult::Opened(_)) {
            return;
        }

        // Extend each linearization by pending operations until it includes this client's.
        // Keep the linearization if it then gives the observed result.
        let mut frontier = std::mem::take(&mut self.possible);
        while let Some((value, mut results)) = frontier.pop_first() {
            if let Some(result) = results.remove(&client) {
                if result == observed {
                    self.possible.insert((value, results));
                }
                continue;
            }
            for (next_client, op) in self.pending.iter().filter(|(id, _)| !results.contains_key(id))
            {
                let (value, result) = match op {
                    Op::Append(suffix) => (format!("{value}{suffix}"), OpResult::Done),
                    Op::Get | Op::Open => (value.clone(), OpResult::Value(value.clone())),
                };
                frontier.insert((
                    value,
                    results.clone().into_iter().chain([(*next_client, result)]).collect(),
                ));
            }
        }
        self.pending.remove(&client);
    }
}
