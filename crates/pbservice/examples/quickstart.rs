//! Runs a view service and three servers in one process, kills the primary, and reads the value
//! back.
//!
//! ```text
//! cargo run -p pbservice --example quickstart
//! ```

use std::{collections::BTreeMap, error::Error, sync::Arc, time::Duration};

use bytes::Bytes;
use net::{Addr, MemoryNetwork, Network};
use pbservice::{
    Client, Config, Connections, NodeStorage,
    server::{NodeOptions, ServerNode},
};
use protocol::NodeId;
use viewservice::{SERVICE_NODE, View};

/// Starts a server without a disk.
async fn start_server(
    network: Arc<dyn Network>,
    view_addr: Addr,
    me: NodeId,
) -> Result<ServerNode, Box<dyn Error>> {
    let storage = NodeStorage::in_memory(u64::from(me.0));
    let options = NodeOptions { network, addr: Addr::any(), view_addr, storage };
    // An empty address makes the server advertise its listen address.
    Ok(pbservice::server::open(Config::new(me, ""), options).await?)
}

/// Waits until the primary reports that its backup has the full state, and returns their view.
async fn wait_for_initialized_backup(connections: &Connections) -> Result<View, Box<dyn Error>> {
    loop {
        let status = connections.view_status().await?;
        if status.is_acknowledged && status.view.backup.is_some() {
            return Ok(status.view);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let network: Arc<dyn Network> = Arc::new(MemoryNetwork::new());
    let view_service = viewservice::server::open(viewservice::server::NodeOptions {
        network: Arc::clone(&network),
        me: SERVICE_NODE,
        addr: Addr::any(),
        storage: NodeStorage::in_memory(0),
    })
    .await?;

    // The view service makes one server the primary and another the backup. The third stays idle.
    let mut servers = BTreeMap::new();
    for me in (1..=3).map(NodeId) {
        let server = start_server(Arc::clone(&network), view_service.addr.clone(), me).await?;
        servers.insert(me, server);
    }

    // A client needs only the address of the view service.
    let seed = 1;
    let connections = Connections::new(network, view_service.addr.clone(), seed);
    let mut client = Client::new(connections.clone(), seed);

    let key = Bytes::from("greeting");
    client.put(key.clone(), Bytes::from("good")).await?;
    println!("put, in {}", client.view());

    // Until the backup has the full state, killing the primary could destroy the only copy.
    let view = wait_for_initialized_backup(&connections).await?;
    println!("{view}: the backup is initialized");
    client.append(key.clone(), Bytes::from(" morning")).await?;

    // Dropping a server stops it like a crash.
    let primary = view.primary.ok_or("the view has no primary")?.member;
    println!("killing {primary}");
    servers.remove(&primary.node);

    // The client retries until the backup has taken over.
    println!("get: {:?}, in {}", client.get(key.clone()).await?, client.view());
    client.append(key.clone(), Bytes::from(" to you")).await?;
    println!("get: {:?}", client.get(key).await?);

    for server in servers.into_values() {
        server.shutdown().await?;
    }
    view_service.shutdown().await?;
    Ok(())
}
