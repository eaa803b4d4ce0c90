//! Synod's own layer, `pbservice`, as a design.

use std::time::Duration;

use pbservice::{Config, Connections, NodeStorage, server::NodeOptions};
use project::{
    Client, Host, Operation,
    machine::Port,
    primary_backup::{Design, VIEW_SERVICE},
};
use protocol::Gid;

/// The design, with servers that log each write.
pub struct Pbservice;

impl Design for Pbservice {
    type Client = PbserviceClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        serve(&host, host.storage("pbservice", Gid::NONE)?).await
    }
}

/// The design, with servers that use no disk.
pub struct PbserviceInMemory;

impl Design for PbserviceInMemory {
    type Client = PbserviceClient;

    async fn run_server(host: Host) -> anyhow::Result<()> {
        serve(&host, NodeStorage::in_memory(host.random())).await
    }
}

async fn serve(host: &Host, storage: NodeStorage) -> anyhow::Result<()> {
    let addr = host.addr(host.id(), Port::Layer);
    let config = Config::new(host.id(), addr.to_string());
    let view_addr = host.addr(VIEW_SERVICE, Port::Layer);
    let options = NodeOptions { network: host.network(), addr, view_addr, storage };

    let mut server = pbservice::server::open(config, options).await?;
    Ok(server.wait().await?)
}

/// The client of `pbservice`, without its time limit.
pub struct PbserviceClient(pbservice::Client);

impl Client<Operation> for PbserviceClient {
    fn new(host: Host) -> Self {
        let view_addr = host.addr(VIEW_SERVICE, Port::Layer);
        let connections = Connections::new(host.network(), view_addr, host.random());
        let mut client = pbservice::Client::new(connections, host.random());
        client.timeout = Duration::MAX;
        Self(client)
    }

    async fn execute(&mut self, operation: Operation) -> Option<String> {
        let result = match operation {
            Operation::Get { key } => self.0.get(key.into()).await,
            Operation::Put { key, value } => {
                self.0.put(key.into(), value.into()).await.map(|()| None)
            }
            Operation::Append { key, value } => {
                self.0.append(key.into(), value.into()).await.map(|()| None)
            }
        };
        let found = result.expect("a client without a time limit does not fail");
        found.map(|value| String::from_utf8_lossy(&value).into_owned())
    }
}
