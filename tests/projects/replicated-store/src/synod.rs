//! Synod's own layer, `kvpaxos`, as a design.

use std::time::Duration;

use project::{
    Client, Host, Operation,
    replicated_store::{Design, SERVERS},
};

/// The design.
pub struct Kvpaxos;

impl Design for Kvpaxos {
    type Client = KvpaxosClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        let mut server = host.group(&SERVERS)?.start(kvpaxos::Store::default()).await?;
        Ok(server.wait().await?)
    }
}

/// The client of `kvpaxos`, without its time limit.
pub struct KvpaxosClient(kvpaxos::Client);

impl Client<Operation> for KvpaxosClient {
    fn new(host: Host) -> Self {
        let addrs = host.group_addrs(&SERVERS).0;
        let connections = kvpaxos::Connections::new(host.network(), addrs, host.random());
        let mut client = kvpaxos::Client::new(connections, host.random());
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
