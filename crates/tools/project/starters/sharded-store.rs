//! A sharded store. Your task is on the page `docs/projects/sharded-store.md`.
//!
//! Get a verdict with `cargo xtask project sharded-store --test`.

use project::{
    Client, Host, Operation,
    sharded_store::{Design, group_of, members, shard_of, shardmaster_client},
};

/// Your design. The verdict finds it by this name.
pub struct MyDesign;

impl Design for MyDesign {
    type Client = MyClient;

    /// Runs a server of one of the three groups for ever. After a crash it is called again, with the same
    /// disk. `host.group(&members)?.start(state)` starts its replica of a `paxosrsm::Service` of yours.
    async fn run_server(host: Host) -> anyhow::Result<()> {
        let gid = group_of(host.id());
        let members = members(gid);
        tracing::info!("has started in {gid} of {members:?}, and serves nothing yet");
        std::future::pending().await
    }
}

/// The part of your design that runs on a user's machine. `host.group_client(&members)` reaches a group.
pub struct MyClient {
    shardmaster: shardmaster::Client,
}

impl Client<Operation> for MyClient {
    fn new(host: Host) -> Self {
        Self { shardmaster: shardmaster_client(&host) }
    }

    /// Has the servers perform `operation` once, and keeps trying until it knows the result.
    async fn execute(&mut self, operation: Operation) -> Option<String> {
        let shard = shard_of(operation.key());
        let owner = self.shardmaster.map(None).await.map(|map| map.owner(shard));
        todo!("`{operation}` is for {shard}, whose owner is {owner:?}: write `execute`")
    }
}
