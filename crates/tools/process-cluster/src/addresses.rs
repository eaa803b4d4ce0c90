//! The addresses of a local cluster.

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, TcpListener},
    sync::atomic::{AtomicU8, Ordering},
};

use net::{Addr, NodeAddrs};
use protocol::NodeId;

/// Finds a free loopback address for each node.
///
/// Each call uses its own IP address where the system allows it. This keeps outgoing connections
/// and other clusters from taking a port while its node is down.
pub fn free_addresses(nodes: impl IntoIterator<Item = u16>) -> io::Result<NodeAddrs> {
    static CALLS: AtomicU8 = AtomicU8::new(0);
    let [.., high, low] = std::process::id().to_be_bytes();
    // The last byte avoids .0, .1 and .255.
    let host = Ipv4Addr::new(127, high, low, 2 + CALLS.fetch_add(1, Ordering::Relaxed) % 250);

    // Keep all listeners open until the end, so that no port is returned twice.
    let mut listeners = Vec::new();
    let mut addresses = BTreeMap::new();
    for node in nodes {
        let listener =
            TcpListener::bind((host, 0)).or_else(|_| TcpListener::bind("127.0.0.1:0"))?;
        addresses.insert(NodeId(node), Addr::from(listener.local_addr()?.to_string()));
        listeners.push(listener);
    }
    Ok(NodeAddrs(addresses))
}
