//! A service on a network inside this process: a call, a cut, a heal.
//!
//! `cargo run -p net --example tour`

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use net::{
    Addr, Bounds, Calls, Hello, Memory, Mount, Network, Peers, PeersConfig, Server, Weather,
};
use protocol::NodeId;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> std::io::Result<()> {
    let (weather, memory) = (Weather::new(), Arc::new(Memory::new()));
    let (n1, n2) = (NodeId(1), NodeId(2));

    let mount = Mount::calls(Bounds::PEER, |peer, name: String| async move {
        let from = peer.map_or("a client".into(), |node| node.to_string());
        Ok(format!("hello {name}, I hear you from {from}"))
    });
    let door = weather.over(memory.clone(), "n1").listen(&Addr::any()).await?;
    let addrs = BTreeMap::from([(n1, door.addr())]);
    let server = Server::new(7, n1).mount("greeter", mount).start(door);

    let config = PeersConfig {
        hello: Hello { cluster: 7, node: Some(n2), service: "greeter".into() },
        addrs,
        bounds: Bounds::PEER,
        patience: |_: &String| Duration::from_millis(300),
        seed: 1,
    };
    let peers = Peers::<String, String>::new(Arc::new(weather.over(memory, "n2")), config);

    println!("fine:   {:?}", peers.call(n1, "world".into()).await);
    weather.isolate("n1");
    println!("cut:    {:?}", peers.call(n1, "anybody".into()).await);
    weather.rejoin("n1");
    println!("healed: {:?}", peers.call(n1, "again".into()).await);

    server.stop().await?;
    println!(
        "stopped; {} task left",
        tokio::runtime::Handle::current().metrics().num_alive_tasks()
    );
    Ok(())
}
