//! A design that a verdict must refuse, with a reason.

use std::{collections::BTreeMap, time::Duration};

use paxosrsm::Service;
use project::{
    Client, Host, Operation,
    sharded_store::{Design, GROUPS, group_of, members},
};
use serde::{Deserialize, Serialize};

/// A design that ignores the shardmaster, and sends all keys to the first group. Each of its results is right.
pub struct OneGroup;

impl Design for OneGroup {
    type Client = OneGroupClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        let builder = host.group(&members(group_of(host.id())))?;
        Ok(builder.start(Values::default()).await?.wait().await?)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Values(BTreeMap<String, String>);

impl Service for Values {
    type Command = Operation;
    type Response = Option<String>;
    type Query = ();
    type QueryResult = ();

    fn apply(&mut self, operation: Operation) -> Option<String> {
        match operation {
            Operation::Get { key } => return self.0.get(&key).cloned(),
            Operation::Put { key, value } => *self.0.entry(key).or_default() = value,
            Operation::Append { key, value } => self.0.entry(key).or_default().push_str(&value),
        }
        None
    }

    fn query(&self, (): ()) {}
}

/// A client of the first group.
pub struct OneGroupClient(paxosrsm::Client<Values>);

impl Client<Operation> for OneGroupClient {
    fn new(host: Host) -> Self {
        let mut client = host.group_client(&members(GROUPS[0]));
        client.timeout = Duration::MAX;
        Self(client)
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        self.0.submit(operation).await.expect("a client without a time limit does not fail")
    }
}
