//! Transactions. Your task is on the page `docs/projects/transactions.md`.
//!
//! Get a verdict with `cargo xtask project transactions --test`.

use paxosrsm::Service;
use project::{
    Client, Host,
    transactions::{Design, GROUPS, Outcome, Transaction, group_of_server},
};
use serde::{Deserialize, Serialize};

/// Your design. The verdict finds it by this name.
pub struct MyDesign;

impl Design for MyDesign {
    type Client = MyClient;

    /// Runs a server of one of the three `GROUPS` for ever. After a crash it is called again, with the
    /// same disk, from which `paxosrsm` recovers the group's state.
    async fn run_server(host: Host) -> anyhow::Result<()> {
        let members = GROUPS[group_of_server(host.id())];
        let mut server = host.group(&members)?.start(MyGroup::default()).await?;
        Ok(server.wait().await?)
    }
}

/// The state that the three servers of a group replicate.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct MyGroup {}

/// All four types derive `Serialize` and `Deserialize`, and the response also `Clone`.
impl Service for MyGroup {
    type Command = ();
    type Response = ();
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

/// The part of your design that runs on a user's machine.
pub struct MyClient {
    /// A client of each group, by the number of the group.
    groups: [paxosrsm::Client<MyGroup>; 3],
}

impl Client<Transaction> for MyClient {
    fn new(host: Host) -> Self {
        Self { groups: GROUPS.map(|members| host.group_client(&members)) }
    }

    /// Has the groups perform `transaction` once, and keeps trying until it knows the outcome.
    async fn execute(&mut self, transaction: Transaction) -> Outcome {
        for group in transaction.groups() {
            let response = self.groups[group].submit(()).await;
            tracing::info!("group {group} has answered {response:?}");
        }
        todo!("cannot `{transaction}` yet: write `execute`")
    }
}
