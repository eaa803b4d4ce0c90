//! Chooses, records and checks the operations of clients. The tests in virtual time use it too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use histcheck::{Action, Answer, Operation, Outcome, Verdict, appends::each_once};
use protocol::Rng;

/// The time limit of the checker, which needs a few milliseconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

/// How an operation ended, and the version of the key if the store reported one.
pub type Ending = (Outcome, Option<u64>);

/// The distribution of random operations.
#[derive(Clone, Copy, Debug)]
pub struct Mix {
    pub keys: u64,
    /// Gets, per mille.
    pub reads: u64,
    /// Values that are padded, per mille, and by how many bytes at most.
    pub padding: (u64, u64),
    /// Whether the store has compare-and-swap.
    pub has_cas: bool,
}

impl Mix {
    pub const PLAIN: Self = Self { keys: 8, reads: 300, padding: (0, 0), has_cas: true };

    pub fn key(number: u64) -> Vec<u8> {
        format!("k{number}").into_bytes()
    }
}

/// What is recorded of a client, which has one operation under way at a time.
#[derive(Debug, Default)]
pub struct Client {
    /// Its name in the history, which changes after each unknown outcome.
    name: u64,
    pub open: Option<Operation>,
    /// The outcome of its latest operation that ended.
    pub outcome: Option<Outcome>,
    /// The value that it last read or put under each key.
    pub seen: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// The operations of all clients. Times are in nanoseconds.
#[derive(Debug, Default)]
pub struct History {
    pub clients: Vec<Client>,
    /// The operations that ended, in that order.
    pub ended: Vec<Operation>,
    /// How many operations began.
    pub begun: u64,
    names: u64,
}

impl History {
    pub fn add_client(&mut self) -> usize {
        self.names += 1;
        self.clients.push(Client { name: self.names, ..Client::default() });
        self.clients.len() - 1
    }

    /// Draws the next operation of `client`. Values are unique. Keys with even numbers are only
    /// appended to, so that each append can be found at the end.
    pub fn choose(&self, client: usize, mix: &Mix, rng: &mut Rng) -> Action {
        let which = rng.below(mix.keys);
        let (key, mut value) = (Mix::key(which), format!("[{}]", self.begun + 1).into_bytes());
        if rng.chance(mix.reads) {
            return Action::Get { key };
        }
        if which.is_multiple_of(2) {
            return Action::Append { key, value };
        }
        if rng.chance(mix.padding.0) {
            // An appended value must end with its bracket.
            value = [vec![b'x'; rng.below(mix.padding.1) as usize], value].concat();
        }
        match rng.below(8) {
            0 => Action::Delete { key },
            1 => Action::Append { key, value },
            2..5 if mix.has_cas => {
                let expect = self.clients[client].seen.get(&key).cloned().flatten();
                Action::Cas { key, expect, value }
            }
            _ => Action::Put { key, value },
        }
    }

    pub fn begin(&mut self, client: usize, now: u64, action: Action) {
        self.begun += 1;
        let client = &mut self.clients[client];
        client.open = Some(Operation::asked(self.begun, client.name, now, action));
    }

    pub fn end(&mut self, client: usize, now: u64, (outcome, version): Ending) {
        let client = &mut self.clients[client];
        let open = client.open.take().expect("an operation is under way");
        match (&open.action, &outcome) {
            (Action::Get { key }, Outcome::Ok(Answer::Value(value))) => {
                client.seen.insert(key.clone(), value.clone());
            }
            (Action::Put { key, value }, Outcome::Ok(_)) => {
                client.seen.insert(key.clone(), Some(value.clone()));
            }
            (_, Outcome::Unknown) => {
                self.names += 1;
                client.name = self.names;
            }
            _ => {}
        }
        client.outcome = Some(outcome.clone());
        let finish = (outcome != Outcome::Unknown).then_some(now);
        self.ended.push(Operation { finish, outcome, version, ..open });
    }

    /// All operations. Those under way have an unknown outcome.
    pub fn operations(&self) -> Vec<Operation> {
        let open = self.clients.iter().filter_map(|client| client.open.as_ref());
        self.ended.iter().chain(open).cloned().collect()
    }
}

pub fn acknowledged(operations: &[Operation]) -> u64 {
    operations.iter().filter(|it| matches!(it.outcome, Outcome::Ok(_))).count() as u64
}

/// Asserts that a key that was only appended to holds each acknowledged append once, and each
/// with an unknown outcome at most once. `value` returns the final value of a key.
pub fn assert_appended_once(operations: &[Operation], value: &dyn Fn(&[u8]) -> Option<Bytes>) {
    let mut appends = BTreeMap::<&[u8], Vec<&Operation>>::new();
    let mut overwritten = BTreeSet::new();
    for operation in operations {
        match &operation.action {
            Action::Append { key, .. } => appends.entry(key).or_default().push(operation),
            Action::Get { .. } => {}
            _ => overwritten.extend(operation.key()),
        }
    }
    for (key, appends) in appends.iter().filter(|(key, _)| !overwritten.contains(*key)) {
        each_once(&value(key).unwrap_or_default(), b']', appends)
            .expect("each append is applied once");
    }
}

pub fn assert_linearizable(operations: &[Operation]) {
    let report = histcheck::check(operations, CHECK_TIMEOUT);
    if let Verdict::Illegal(violation) = &report.verdict {
        let lines: Vec<String> = violation.window.iter().map(Operation::to_string).collect();
        panic!("S17 linearizability: these contradict each other:\n{}", lines.join("\n"));
    }
    assert!(report.verdict == Verdict::Ok, "the checker gave up: {report}");
    // A short history may consist of writes only.
    assert!(!report.is_vacuous() || report.counts.ok <= 50, "nothing was checked: {report}");
}
