//! Designs that a verdict must refuse, with a reason.

use std::{collections::BTreeMap, time::Duration};

use project::{
    Client, Host, NodeId, Operation,
    transactions::{Design, GROUPS, Outcome, Transaction, group_of_server},
};

use crate::solution::{Attempt, Coordinator, Decision, Groups, Participant, Solution};

/// The time after which a watchdog aborts its attempt.
const WATCHDOG_TIME: Duration = Duration::from_secs(3);

/// A design that keeps all keys in the first group.
pub struct OneGroup;

impl Design for OneGroup {
    type Client = OneGroupClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        Solution::run_server(host).await
    }
}

/// A client that lets each key begin with a letter of the first group.
pub struct OneGroupClient(Coordinator);

impl Client<Transaction> for OneGroupClient {
    fn new(host: Host) -> Self {
        Self(Coordinator::new(host))
    }

    async fn execute(&mut self, mut transaction: Transaction) -> Outcome {
        for condition in &mut transaction.conditions {
            condition.key.insert(0, 'a');
        }
        for Operation::Get { key } | Operation::Put { key, .. } | Operation::Append { key, .. } in
            &mut transaction.operations
        {
            key.insert(0, 'a');
        }
        self.0.execute(transaction).await
    }
}

/// A design that relies on a task to survive the crash of its host. Its servers have no resolver.
pub struct Watchdog;

impl Design for Watchdog {
    type Client = WatchdogClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        let group = group_of_server(host.id());
        let mut server = host.group(&GROUPS[group])?.start(Participant::new(group)).await?;
        Ok(server.wait().await?)
    }
}

/// A client that spawns a task for each attempt, which releases the locks if the attempt does not end.
pub struct WatchdogClient {
    id: NodeId,
    attempts: u64,
    groups: Groups,
}

impl Client<Transaction> for WatchdogClient {
    fn new(host: Host) -> Self {
        Self { id: host.id(), attempts: 0, groups: Groups::new(&host) }
    }

    async fn execute(&mut self, transaction: Transaction) -> Outcome {
        loop {
            self.attempts += 1;
            let transaction = transaction.clone();
            let attempt = Attempt { client: self.id, number: self.attempts, transaction };

            let groups = self.groups.clone();
            let watched = attempt.clone();
            let watchdog = tokio::spawn(async move {
                tokio::time::sleep(WATCHDOG_TIME).await;
                groups.finish(&watched, Decision::Abort).await
            });

            let outcome = self.groups.run(&attempt).await;
            watchdog.abort();
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }
}

/// A design that writes an old value again. A commit that carries its values does so if it is applied twice.
pub struct RepeatsWrites;

impl Design for RepeatsWrites {
    type Client = RepeatingClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        Solution::run_server(host).await
    }
}

/// A client that finds that a key has changed since its last get, and then writes the former value.
pub struct RepeatingClient {
    coordinator: Coordinator,
    last_read: BTreeMap<String, String>,
}

impl Client<Transaction> for RepeatingClient {
    fn new(host: Host) -> Self {
        Self { coordinator: Coordinator::new(host), last_read: BTreeMap::new() }
    }

    async fn execute(&mut self, transaction: Transaction) -> Outcome {
        let outcome = self.coordinator.execute(transaction.clone()).await;
        if let [Operation::Get { key }] = &transaction.operations[..]
            && let Outcome::Committed(results) = &outcome
            && let Some(value) = &results[0]
            && let Some(former) = self.last_read.insert(key.clone(), value.clone())
            && former != *value
        {
            let operations = vec![Operation::Put { key: key.clone(), value: former }];
            self.coordinator.execute(Transaction { conditions: Vec::new(), operations }).await;
        }
        outcome
    }
}
