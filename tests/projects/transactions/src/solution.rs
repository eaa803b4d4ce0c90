//! Transactions with two-phase commit, as one would write them on a blackboard.
//!
//! **The rule:** the first decision in the log of a transaction's first group is final, and a group keeps the
//! transaction's keys locked from its yes vote until it hears that decision.
//!
//! The client is the coordinator. It collects a vote from each group, and proposes to commit if all are yes.
//! A group that has waited too long proposes to abort. Both propose to the same log, so both learn the same
//! decision, and a client that crashes blocks nobody. (Synod's layer lets the votes decide instead, which saves
//! a round of consensus.)
//!
//! There are no deadlocks, because a client asks the groups in the order of their numbers, and each group grants
//! all its locks at once. A transaction that waits in group 1 thus waits for one that can only wait in group 2.

use std::{collections::BTreeMap, fmt, time::Duration};

use futures_util::future::join_all;
use paxosrsm::{Local, Service};
use project::{
    Client, Host, NodeId, Operation,
    transactions::{Design, GROUPS, Outcome, Transaction, group_of_key, group_of_server},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

/// The time for which a client waits before it asks a group again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The least time for which a group waits for a decision before it proposes to abort. Safety does not depend
/// on it: if it is too short, slow clients only have to try again.
const PATIENCE: Duration = Duration::from_secs(2);

/// The design.
pub struct Solution;

impl Design for Solution {
    type Client = Coordinator;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        let group = group_of_server(host.id());
        let mut server = host.group(&GROUPS[group])?.start(Participant::new(group)).await?;

        let replica = server.local();
        let groups = Groups::new(&host);
        tokio::spawn(async move { replica.while_leader(|| run_resolver(&replica, &groups)).await });
        Ok(server.wait().await?)
    }
}

/// One try at a transaction. After an abort, the client makes a new attempt.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) client: NodeId,
    /// Counts the client's attempts from 1. The next one begins only when all groups have the decision.
    pub(crate) number: u64,
    /// The whole transaction. Each group picks its own keys, and can tell which group decides.
    pub(crate) transaction: Transaction,
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}#{} ({})", self.client, self.number, self.transaction)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Asks for a vote.
    Prepare(Attempt),
    /// Ends an attempt with this decision, unless the group has one.
    Decide(Attempt, Decision),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Decision {
    Commit,
    Abort,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The keys are locked. Holds the results of this group's gets, by the index of the operation.
    Yes(BTreeMap<usize, Option<String>>),
    /// A condition is false.
    No,
    /// Another attempt has a lock in the way. Nothing has changed.
    Locked,
    /// The attempt has ended.
    Decided(Decision),
}

/// The replicated state of a group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Participant {
    group: usize,
    values: BTreeMap<String, String>,
    /// The attempts that have a yes vote and no decision, at most one of each client. They are the locks.
    prepared: BTreeMap<NodeId, Attempt>,
    /// The last attempt of each client that has ended here.
    ended: BTreeMap<NodeId, Ended>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Ended {
    number: u64,
    decision: Decision,
}

impl Service for Participant {
    type Command = Command;
    type Response = Response;
    type Query = ();
    type QueryResult = Vec<Attempt>;

    fn apply(&mut self, command: Command) -> Response {
        // A late Prepare must lock nothing, and a second Decide must change nothing. An attempt before the
        // last one has ended in all its groups, so nobody acts on what is said about it.
        let (Command::Prepare(attempt) | Command::Decide(attempt, _)) = &command;
        if let Some(ended) = self.ended.get(&attempt.client)
            && attempt.number <= ended.number
        {
            return Response::Decided(ended.decision);
        }

        match command {
            Command::Prepare(attempt) => self.prepare(attempt),
            Command::Decide(attempt, decision) => self.decide(&attempt, decision),
        }
    }

    /// Returns the attempts that wait for their decision.
    fn query(&self, (): ()) -> Vec<Attempt> {
        self.prepared.values().cloned().collect()
    }

    /// Both commands can be repeated, so they need no sessions.
    fn is_idempotent(_: &Command) -> bool {
        true
    }
}

impl Participant {
    pub(crate) fn new(group: usize) -> Self {
        Self { group, values: BTreeMap::new(), prepared: BTreeMap::new(), ended: BTreeMap::new() }
    }

    fn prepare(&mut self, attempt: Attempt) -> Response {
        // The locks come first: the value of a locked key may be out of date, so it can refute no condition.
        let transaction = &attempt.transaction;
        let mut others = self.prepared.values().filter(|other| other.client != attempt.client);
        if others.any(|other| self.conflicts(&other.transaction, transaction)) {
            return Response::Locked;
        }

        for condition in
            transaction.conditions.iter().filter(|condition| self.holds(&condition.key))
        {
            if self.values.get(&condition.key) != condition.value.as_ref() {
                return Response::No;
            }
        }

        let results = self.evaluate(transaction).results;
        self.prepared.insert(attempt.client, attempt);
        Response::Yes(results)
    }

    fn decide(&mut self, attempt: &Attempt, decision: Decision) -> Response {
        // The keys have been locked since the vote, so the transaction still has the same effect.
        if decision == Decision::Commit {
            let writes = self.evaluate(&attempt.transaction).writes;
            self.values.extend(writes);
        }

        self.prepared.remove(&attempt.client);
        self.ended.insert(attempt.client, Ended { number: attempt.number, decision });
        Response::Decided(decision)
    }

    /// Returns whether both transactions use a key of this group, and at least one of them writes it.
    fn conflicts(&self, holder: &Transaction, newcomer: &Transaction) -> bool {
        let holder_keys = holder.keys();
        let newcomer_keys = newcomer.keys();
        let mut shared = holder_keys.intersection(&newcomer_keys).filter(|key| self.holds(key));
        shared.any(|key| writes(holder, key) || writes(newcomer, key))
    }

    /// Runs this group's operations of a transaction, without changing a value.
    fn evaluate(&self, transaction: &Transaction) -> Effect {
        let mut effect = Effect::default();
        for (index, operation) in transaction.operations.iter().enumerate() {
            let key = operation.key().to_owned();
            if !self.holds(&key) {
                continue;
            }

            let present = effect.writes.get(&key).or_else(|| self.values.get(&key)).cloned();
            match operation {
                Operation::Get { .. } => {
                    effect.results.insert(index, present);
                }
                Operation::Put { value, .. } => {
                    effect.writes.insert(key, value.clone());
                }
                Operation::Append { value, .. } => {
                    effect.writes.insert(key, present.unwrap_or_default() + value);
                }
            }
        }
        effect
    }

    fn holds(&self, key: &str) -> bool {
        group_of_key(key) == self.group
    }
}

/// What a transaction does in one group.
#[derive(Default)]
struct Effect {
    /// The result of each get, by the index of the operation.
    results: BTreeMap<usize, Option<String>>,
    /// The new value of each key that is written.
    writes: BTreeMap<String, String>,
}

fn writes(transaction: &Transaction, key: &str) -> bool {
    let mut operations = transaction.operations.iter();
    operations.any(|operation| operation.key() == key && operation.written().is_some())
}

/// A client of each group.
#[derive(Clone)]
pub(crate) struct Groups([paxosrsm::Client<Participant>; 3]);

impl Groups {
    pub(crate) fn new(host: &Host) -> Self {
        Self(GROUPS.map(|members| host.group_client(&members)))
    }

    /// Makes one attempt. Returns `None` if it was aborted because it took too long.
    pub(crate) async fn run(&self, attempt: &Attempt) -> Option<Outcome> {
        let mut results = vec![None; attempt.transaction.operations.len()];
        for group in attempt.transaction.groups() {
            let vote = self.prepare(group, attempt).await;
            let Response::Yes(found) = vote else {
                self.finish(attempt, Decision::Abort).await;
                return matches!(vote, Response::No).then_some(Outcome::Refused);
            };
            for (index, value) in found {
                results[index] = value;
            }
        }

        // All votes are yes, but a resolver may have been faster.
        let decision = self.finish(attempt, Decision::Commit).await;
        (decision == Decision::Commit).then_some(Outcome::Committed(results))
    }

    /// Asks a group for its vote until no lock is in the way.
    async fn prepare(&self, group: usize, attempt: &Attempt) -> Response {
        loop {
            let response = self.submit(group, Command::Prepare(attempt.clone())).await;
            tracing::debug!("group {group} says {response:?} to {attempt}");
            if !matches!(response, Response::Locked) {
                return response;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Proposes a decision to the first group, and takes the decision that this group has to the others.
    pub(crate) async fn finish(&self, attempt: &Attempt, proposal: Decision) -> Decision {
        let mut others = attempt.transaction.groups();
        let first = others.pop_first().expect("a transaction has an operation");
        let decision = self.decide(first, attempt, proposal).await;
        join_all(others.into_iter().map(|group| self.decide(group, attempt, decision))).await;
        decision
    }

    async fn decide(&self, group: usize, attempt: &Attempt, decision: Decision) -> Decision {
        let command = Command::Decide(attempt.clone(), decision);
        let Response::Decided(logged) = self.submit(group, command).await else {
            unreachable!("a Decide ends its attempt");
        };
        tracing::debug!("group {group} has {logged:?} for {attempt}");
        logged
    }

    /// Repeats a command until the group answers.
    async fn submit(&self, group: usize, command: Command) -> Response {
        loop {
            if let Ok(response) = self.0[group].submit(command.clone()).await {
                return response;
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Ends the attempts whose clients seem to have crashed. Two resolvers at once do no harm.
async fn run_resolver(replica: &Local<Participant>, groups: &Groups) {
    let mut seen_before = Vec::new();
    loop {
        let prepared = replica.query(()).await.unwrap_or_default();
        let overdue = prepared.iter().filter(|attempt| seen_before.contains(*attempt));
        let resolutions = overdue.map(|attempt| groups.finish(attempt, Decision::Abort));

        // A group that does not answer must not hold up the next round.
        let _ = tokio::join!(timeout(PATIENCE, join_all(resolutions)), sleep(PATIENCE));
        seen_before = prepared;
    }
}

/// The client, which makes attempts until one commits or finds a false condition.
pub struct Coordinator {
    id: NodeId,
    attempts: u64,
    groups: Groups,
}

impl Client<Transaction> for Coordinator {
    fn new(host: Host) -> Self {
        Self { id: host.id(), attempts: 0, groups: Groups::new(&host) }
    }

    async fn execute(&mut self, transaction: Transaction) -> Outcome {
        loop {
            self.attempts += 1;
            let transaction = transaction.clone();
            let attempt = Attempt { client: self.id, number: self.attempts, transaction };
            if let Some(outcome) = self.groups.run(&attempt).await {
                return outcome;
            }
        }
    }
}
