//! What the users of all gateways have seen must be strictly serializable.
//!
//! Each key holds a list such as `7,12,`, and each write appends a number that no other write has.
//! So every read shows the order of the writes before it, and `history-checker` can look for a cycle. It
//! also finds a write that is lost, doubled, or visible although its reply said *not applied*.

use std::cell::{Cell, RefCell};

use cluster::{Client, Error};
use history_checker::{
    Completion, Invocation, Operation, ReturnValue, Serializability, StepKind, TxnStep,
    check_serializable,
};
use protocol::Rng;
use serde_json::Value;
use virtual_time::now;

/// The lists that are in use at a time. They are few, so that transactions conflict.
const LIVE_LISTS: u64 = 4;
/// The number of transactions after which new lists are used, so that no value grows long.
const TRANSACTIONS_PER_GENERATION: u64 = 64;

/// One access of a transaction.
#[derive(Clone, Debug)]
pub enum Step {
    /// `list` is `None` as long as the value is not known. A missing key is an empty list.
    Read {
        key: String,
        list: Option<String>,
    },
    Append {
        key: String,
        element: String,
    },
}

/// What a reply says about its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    NotApplied,
    Unknown,
}

/// The transactions on the lists of one epoch.
#[derive(Default)]
pub struct Lists {
    prefix: String,
    transactions: RefCell<Vec<Operation>>,
    last_element: Cell<u64>,
    /// Whether the store may have lost acknowledged writes, so that replies prove nothing.
    has_ended: Cell<bool>,
}

impl Lists {
    pub fn new(epoch: u64) -> Self {
        Self { prefix: format!("{epoch}/list"), ..Self::default() }
    }

    /// Returns the number of the first list that is in use.
    fn first_live(&self) -> u64 {
        self.transactions.borrow().len() as u64 / TRANSACTIONS_PER_GENERATION * LIVE_LISTS
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number}", self.prefix)
    }

    pub fn random_key(&self, rng: &mut Rng) -> String {
        self.key(self.first_live() + rng.below(LIVE_LISTS))
    }

    /// Returns an element that is in no list yet, with its comma.
    pub fn new_element(&self) -> String {
        self.last_element.update(|last| last + 1);
        format!("{},", self.last_element.get())
    }

    /// Records that a transaction begins now, and returns its index. Its outcome is unknown so far.
    pub fn begin(&self, steps: &[Step]) -> usize {
        let mut transactions = self.transactions.borrow_mut();
        let id = transactions.len() as u64;
        transactions.push(Operation::invoked(id, id, now().as_nanos() as u64, invocation(steps)));
        transactions.len() - 1
    }

    /// Records that the transaction `index` has got its reply now. `steps` have the values that it read.
    pub fn end(&self, index: usize, outcome: Outcome, steps: &[Step]) {
        let transaction = &mut self.transactions.borrow_mut()[index];
        transaction.outcome = match outcome {
            Outcome::Committed => Completion::Ok(ReturnValue::Done),
            Outcome::NotApplied => Completion::Fail,
            Outcome::Unknown => return,
        };
        transaction.action = invocation(steps);
        transaction.return_time = Some(now().as_nanos() as u64);
    }

    /// Requires each read in `steps` to see the appends before it. These are the committed steps of
    /// one pipeline, whose transactions the history takes for concurrent ones.
    pub fn check_order(&self, steps: &[Step]) {
        for (index, step) in steps.iter().enumerate() {
            let Step::Append { key, element } = step else { continue };
            for later in &steps[index..] {
                if let Step::Read { key: read_key, list: Some(list) } = later
                    && read_key == key
                {
                    let is_seen = list.split_inclusive(',').any(|seen| seen == element);
                    assert!(
                        is_seen || self.has_ended.get(),
                        "command order: a pipeline did {steps:?}"
                    );
                }
            }
        }
    }

    /// Reads all lists with `client`, so that a lost write shows, and checks the history.
    pub async fn read_and_check(&self, client: &Client) -> Result<(), Error> {
        let keys: Vec<String> =
            (0..self.first_live() + LIVE_LISTS).map(|number| self.key(number)).collect();
        let index = self.begin(&[]);
        let values = client.get_many(keys.clone()).await?;

        let mut steps = Vec::new();
        for (key, value) in keys.into_iter().zip(values) {
            let list = String::from_utf8_lossy(&value.unwrap_or_default()).into_owned();
            steps.push(Step::Read { key, list: Some(list) });
        }
        self.end(index, Outcome::Committed, &steps);
        self.check();
        Ok(())
    }

    /// Checks the history for the last time, and returns the number of its committed transactions.
    pub fn finish(&self) -> u64 {
        self.has_ended.set(true);
        self.check()
    }

    fn check(&self) -> u64 {
        match check_serializable(&self.transactions.borrow()) {
            Serializability::Ok(committed) => committed as u64,
            Serializability::Illegal(anomaly) => panic!("gateway history: {anomaly}"),
            Serializability::Incomplete(count) => panic!("{count} transactions cannot be checked"),
        }
    }
}

/// Returns `steps` as `history-checker` takes them, without the reads whose values are not known.
fn invocation(steps: &[Step]) -> Invocation {
    let convert = |step: &Step| {
        let (kind, key, value) = match step {
            Step::Read { key, list } => {
                (StepKind::Read, key, list.as_ref()?.split_inclusive(',').collect())
            }
            Step::Append { key, element } => (StepKind::Append, key, Value::from(&**element)),
        };
        Some(TxnStep { kind, key: key.clone().into_bytes(), value })
    };
    Invocation::Txn { steps: steps.iter().filter_map(convert).collect() }
}
