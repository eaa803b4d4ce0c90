//! The transactions and the steps that the tests are made of.
//!
//! A *set* is one key of each group: set 7 is `a7`, `b7` and `c7`. The check of a history needs values that
//! only grow. So a test writes with appends, or with a put of the present value and one more token.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    rc::Rc,
    time::Duration,
};

use project::{
    Operation,
    transactions::{Condition, GROUPS, Outcome, Transaction},
};
use protocol::NodeId;

use crate::{
    key_value::{CLIENTS, append, get},
    token::Draws,
    world::{Load, World, seconds},
};

/// The world of a store with transactions.
pub(super) type Store = World<Transaction>;

/// The numbers of the groups.
pub(super) const ALL_GROUPS: [usize; 3] = [0, 1, 2];
/// The servers of all groups.
pub(super) const SERVERS: &[NodeId] = GROUPS.as_flattened();

/// The number of transactions that one fault meets at different steps.
const STAGGERED_CLIENTS: usize = 10;
/// The longest time over which their starts are spread.
const MAX_STAGGER: Duration = seconds(3);
/// The number of transactions of a load after which it moves on by one set. That keeps the values short.
const TRANSACTIONS_PER_SET: usize = 12;

pub(super) fn key(group: usize, set: usize) -> String {
    format!("{}{set}", ["a", "b", "c"][group])
}

fn set_of(key: &str) -> usize {
    key[1..].parse().expect("a key of a test is a letter and a number")
}

pub(super) fn condition(key: &str, value: Option<String>) -> Condition {
    Condition { key: key.to_owned(), value }
}

pub(super) fn unconditional(operations: impl IntoIterator<Item = Operation>) -> Transaction {
    Transaction { conditions: Vec::new(), operations: operations.into_iter().collect() }
}

fn get_or_append(draws: &mut Draws, key: &str) -> Operation {
    if draws.rng.chance(450) { get(key) } else { append(key, draws.token()) }
}

/// Returns a load whose transactions have one get or append each.
pub(super) fn single_key_load(key: String) -> Load<Transaction> {
    Rc::new(move |draws: &mut Draws| unconditional([get_or_append(draws, &key)]))
}

/// Returns a load of transactions with up to three operations, on two sets of keys in the `groups`.
pub(super) fn mixed_load(groups: Vec<usize>) -> Load<Transaction> {
    let count = Cell::new(0);
    Rc::new(move |draws: &mut Draws| {
        let older_set = count.replace(count.get() + 1) / TRANSACTIONS_PER_SET;
        let newer_set = older_set + 1;

        let mut transaction = Transaction::default();
        if draws.rng.chance(250) {
            transaction.conditions.push(condition(&key(draws.rng.pick(&groups), newer_set), None));
        }
        for _ in 0..draws.rng.pick(&[1, 2, 2, 3]) {
            let key = key(draws.rng.pick(&groups), draws.rng.pick(&[older_set, newer_set]));
            transaction.operations.push(get_or_append(draws, &key));
        }
        transaction
    })
}

impl Store {
    /// Returns a transaction that appends a new token to each of the `keys`.
    pub(super) fn appends(&mut self, keys: impl IntoIterator<Item = String>) -> Transaction {
        unconditional(keys.into_iter().map(|key| append(&key, self.draws.token())))
    }

    /// Returns the keys of a set in a random order.
    pub(super) fn shuffled_keys(&mut self, set: usize) -> Vec<String> {
        self.draws.shuffled(&ALL_GROUPS.map(|group| key(group, set)))
    }

    /// Has an idle client read a key. The result is right, because the history is checked first.
    pub(super) fn read(&mut self, client: NodeId, key: &str) -> Option<String> {
        let outcome = self.perform(client, unconditional([get(key)]));
        self.check_history();
        match outcome {
            Outcome::Committed(mut results) => results.remove(0),
            Outcome::Refused => unreachable!("the check allows no refusal without a condition"),
        }
    }

    /// Returns whether all transactions of a client are answered.
    pub(super) fn is_idle(&self, client: NodeId) -> bool {
        self.history().iter().all(|entry| entry.client != client || entry.answer.is_some())
    }

    /// Starts the clients for [`begin_staggered`](Self::begin_staggered), and lets them find the groups.
    pub(super) fn add_staggered_clients(&mut self) -> Vec<NodeId> {
        let clients = self.add_clients(STAGGERED_CLIENTS);
        let sets = self.unused_sets(clients.len());
        self.perform_all(&clients, sets.map(read_set));
        clients
    }

    /// Has each idle client begin a transaction on a new set, one client after the other. In the end the first
    /// transaction is about done, and the last one has just begun. Returns the sets.
    pub(super) fn begin_staggered(&mut self, clients: &[NodeId]) -> Range<usize> {
        self.begin_staggered_with(clients, |_| Vec::new())
    }

    /// Like [`begin_staggered`](Self::begin_staggered), but the transaction on each set has these `conditions`.
    pub(super) fn begin_staggered_with(
        &mut self,
        clients: &[NodeId],
        conditions: impl Fn(usize) -> Vec<Condition>,
    ) -> Range<usize> {
        // Measure how long this design takes. It may go on for a while after it has answered.
        let probe_start = self.now();
        let probe = self.transaction_across_groups(self.unused_sets(1).start);
        self.perform(clients[0], probe);
        let span = ((self.now() - probe_start) * 3 / 2).min(MAX_STAGGER);
        let interval = span / clients.len() as u32;

        let sets = self.unused_sets(clients.len());
        let mut next_start = self.now();
        for (&client, set) in clients.iter().zip(sets.clone()) {
            let transaction =
                Transaction { conditions: conditions(set), ..self.transaction_across_groups(set) };
            self.begin(client, transaction);
            next_start += interval;
            self.pass(next_start.saturating_sub(self.now()));
        }
        sets
    }

    /// Has idle `clients` read all keys of the `sets`, and then write them, which a lock for reading delays too.
    pub(super) fn read_and_write(&mut self, clients: &[NodeId], sets: Range<usize>) {
        self.perform_all(clients, sets.clone().map(read_set));
        let writes: Vec<_> =
            sets.map(|set| self.appends(ALL_GROUPS.map(|group| key(group, set)))).collect();
        self.perform_all(clients, writes);
    }

    /// Ends all faults and loads. Then new clients read each key that the run has written, set by set.
    pub(super) fn finish(&mut self) {
        self.repair();
        self.stop_loads();

        let mut sets = BTreeMap::<usize, BTreeSet<&str>>::new();
        for operation in self.history().iter().flat_map(|entry| &entry.request.operations) {
            if operation.written().is_some() {
                sets.entry(set_of(operation.key())).or_default().insert(operation.key());
            }
        }
        let reads: Vec<_> =
            sets.into_values().map(|keys| unconditional(keys.into_iter().map(get))).collect();
        let readers = self.add_clients(reads.len().min(CLIENTS));
        self.perform_all(&readers, reads);
    }

    /// Returns a transaction that writes two keys of a set, and reads or writes the third one.
    fn transaction_across_groups(&mut self, set: usize) -> Transaction {
        let keys = self.shuffled_keys(set);
        let mut transaction = self.appends(keys.clone());
        if self.draws.rng.chance(250) {
            transaction.operations[0] = get(&keys[0]);
        }
        transaction
    }

    fn unused_sets(&self, count: usize) -> Range<usize> {
        let used = self.history().iter().flat_map(|entry| entry.request.keys()).map(set_of);
        let first = used.max().map_or(0, |last| last + 1);
        first..first + count
    }
}

fn read_set(set: usize) -> Transaction {
    unconditional(ALL_GROUPS.map(|group| get(&key(group, set))))
}
