//! Synod's own layer, `shardkv`, as a design.

use std::time::Duration;

use project::{
    Client, Host, Operation,
    sharded_store::{Design, SHARDMASTER, group_of, members},
};
use shardmaster::{Gid, JoiningGroup};

/// The design.
pub struct Shardkv;

impl Design for Shardkv {
    type Client = ShardkvClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        let gid = group_of(host.id());
        let builder = host.group_with_id(gid, &members(gid))?;
        let mut node = shardkv::server::open(builder, host.group_addrs(&[SHARDMASTER]).0).await?;
        Ok(node.wait().await?)
    }

    /// A group of `shardkv` joins with its identity.
    async fn describe_group(host: &Host, gid: Gid) -> JoiningGroup {
        let addrs = host.group_addrs(&members(gid)).0;
        let group = connect(host).identify(gid, addrs, Duration::MAX).await;
        group.expect("a request without a time limit does not fail")
    }
}

fn connect(host: &Host) -> shardkv::Connections {
    shardkv::Connections::new(host.network(), host.group_addrs(&[SHARDMASTER]).0, host.random())
}

/// The client of `shardkv`, without its time limit.
pub struct ShardkvClient(shardkv::Client);

impl Client<Operation> for ShardkvClient {
    fn new(host: Host) -> Self {
        let mut client = shardkv::Client::new(connect(&host), host.random());
        client.timeout = Duration::MAX;
        Self(client)
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        let result = match operation {
            Operation::Get { key } => self.0.get(key.into()).await,
            Operation::Put { key, value } => {
                self.0.put(key.into(), value.into()).await.map(|_| None)
            }
            Operation::Append { key, value } => {
                self.0.append(key.into(), value.into()).await.map(|_| None)
            }
        };
        let found = result.expect("a client without a time limit does not fail");
        found.map(|(value, _version)| String::from_utf8_lossy(&value).into_owned())
    }
}
