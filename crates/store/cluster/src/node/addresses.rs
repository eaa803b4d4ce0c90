//! What a node does about addresses to which it would otherwise open no connection.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use futures_util::future::join;
use net::{Addr, Freshness};
use tokio::time::{sleep, timeout};

use super::host::{Host, SEARCH_INTERVAL};
use crate::{Config, config::ip, founding::Description, message::describe_all, registry::Registry};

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
/// cluster. Without these calls, the machines of `--join` would found a second cluster if they returned
/// with empty disks after spares had replaced them all.
async fn call_unlisted(host: &Host) -> ! {
    // An address may be another name of a node that the registry lists. This has the listed address.
    let mut aliases = BTreeMap::<String, String>::new();
    loop {
        sleep(SEARCH_INTERVAL).await;

        let registry = host.registry.borrow().clone();
        let mut unlisted = host.describe().join;
        unlisted.retain(|addr| !is_listed(&registry, aliases.get(addr).unwrap_or(addr)));

        for (addr, answer) in
            describe_all(&host.config.network, &unlisted, Some(&host.address)).await
        {
            aliases.remove(&addr);
            if let Ok(Description { member: Some((node, copy)), .. }) = answer
                && copy.cluster == registry.cluster
                && let Some(entry) = registry.nodes.get(&node)
            {
                aliases.insert(addr, entry.address.clone());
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
