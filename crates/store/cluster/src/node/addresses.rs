//! What a node does about addresses to which it would otherwise open no connection.

use std::{net::IpAddr, time::Duration};

use futures_util::future::{join, join_all};
use net::{Addr, Freshness, Identity, PeerTransport, limits::FIRST_CALL_TIMEOUT};
use tokio::time::{sleep, timeout};

use super::host::{Host, SEARCH_INTERVAL};
use crate::{
    Config,
    config::ip,
    connections::ask_node,
    founding::Description,
    message::{Request, connect, describe},
    registry::Registry,
};

/// The longest time between two lookups of the name of another node.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The time between two lookups of this node's own name, while that does not resolve.
const OWN_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(host: &Host) -> ! {
    let (never, _) = join(call_unlisted(host), look_up_names(host)).await;
    never
}

/// Keeps calling the addresses of `--join` that the registry lacks.
///
/// The registry's leader calls all other addresses, and a call keeps empty nodes from founding a
/// cluster. Without these calls, the machines of `--join` could found a second cluster if they returned
/// with empty disks after spares had replaced them all.
async fn call_unlisted(host: &Host) -> ! {
    join_all(host.config.join.iter().map(|addr| keep_calling(host, addr))).await;
    // The node has no `--join`.
    std::future::pending().await
}

/// Keeps calling `addr` while the registry lacks it.
async fn keep_calling(host: &Host, addr: &Addr) -> ! {
    let network = &host.config.network;
    loop {
        sleep(SEARCH_INTERVAL).await;
        if is_listed(&host.registry.borrow(), addr.as_str()) {
            continue;
        }
        let answer =
            describe(network, addr.as_str(), Some(&host.address), FIRST_CALL_TIMEOUT).await;

        // The address is often another name of a listed node. One open connection then shows that this
        // node is still there, without a new lookup and handshake for each call.
        if let Ok(Description { member: Some((node, copy)), .. }) = answer {
            let addrs = [(node, addr.clone())].into();
            let peers = connect(network, Identity::client_of(copy.cluster), addrs);
            while ask_node(FIRST_CALL_TIMEOUT, || peers.call(node, Request::Poll(None)))
                .await
                .is_ok()
            {
                sleep(SEARCH_INTERVAL).await;
            }
        }
    }
}

fn is_listed(registry: &Registry, addr: &str) -> bool {
    registry.nodes.values().any(|entry| entry.address == addr)
}

/// Keeps looking up the names of all nodes.
///
/// Two followers need a connection only once their leader has failed. If the name server is down by
/// then, they must already know each other's address.
async fn look_up_names(host: &Host) -> ! {
    let mut changes = host.registry.subscribe();
    loop {
        for entry in host.address_book().nodes.into_values() {
            let _ =
                host.config.network.resolve(&entry.address.into(), Freshness::PreferFresh).await;
        }
        let _ = timeout(LOOKUP_INTERVAL, changes.changed()).await;
    }
}

/// Warns if the node listens only on IPv4, while the others will call it over IPv6. `bound` is the actual
/// listen address.
pub(super) async fn warn_of_ipv6(config: &Config, bound: &Addr) -> ! {
    let is_on_all_ipv4 = ip(bound).is_some_and(|ip| ip.is_ipv4() && ip.is_unspecified());
    // Without `--advertise`, the node's own name is one of `--join`, and they are most likely alike.
    if is_on_all_ipv4 && let Some(name) = config.advertise.as_ref().or(config.join.first()) {
        let addrs = loop {
            match config.network.resolve(name, Freshness::PreferFresh).await {
                Ok(addrs) => break addrs,
                Err(_) => sleep(OWN_LOOKUP_INTERVAL).await,
            }
        };
        if addrs.iter().all(|addr| ip(addr).as_ref().is_some_and(IpAddr::is_ipv6)) {
            let listen = bound.as_str().replace("0.0.0.0", "[::]");
            tracing::warn!(
                "this node listens only on IPv4, but {name} has only IPv6 addresses: use --listen \
                 {listen}"
            );
        }
    }
    std::future::pending().await
}
