//! Finds the nodes that have joined since the survivor stopped, and of which it knows nothing.
//!
//! A recovered registry without them would forget their groups and keys. While no leader polls them, they
//! keep calling the first set and their `--join`. So the recovery listens at the survivor's address.

use std::{collections::BTreeSet, io, sync::Arc};

use net::{Addr, ConnectionLimits, Freshness, Identity, Network, RpcService, Server};
use tokio::{sync::watch, time::sleep};

use crate::{
    SERVICE,
    config::{ip, is_loopback},
    message::{Reply, Request},
    node::FOUNDING_DELAY,
    registry::{MAX_NAME_BYTES, MAX_NODES},
    storage::NodeFile,
};

/// Returns the addresses of the nodes that call the stopped node of `file`. Fails if this machine does not
/// have that node's address.
pub(super) async fn listen(network: &Arc<dyn Network>, file: &NodeFile) -> io::Result<Vec<Addr>> {
    let mut addr = Addr::from(file.address.as_str());
    // Many systems resolve their own name to loopback, where the calls of other machines do not arrive.
    let resolved = network.resolve(&addr, Freshness::RequireFresh).await?;
    if ip(&addr).is_none()
        && resolved.iter().all(is_loopback)
        && let Some((_, port)) = file.address.rsplit_once(':')
    {
        addr = format!("0.0.0.0:{port}").into();
    }
    let listener = network.listen(&addr).await?;

    let (sender, callers) = watch::channel(BTreeSet::new());
    let service =
        RpcService::with_roles(ConnectionLimits::CLIENT, Request::role, move |_, request| {
            if let Request::Describe(Some(from)) = request
                && from.len() <= MAX_NAME_BYTES
            {
                sender
                    .send_if_modified(|all| all.len() < MAX_NODES && all.insert(Addr::from(from)));
            }
            std::future::ready(Ok(Reply::Unavailable("it is being recovered".to_owned())))
        });
    let identity = Identity::fixed(file.registry.cluster, file.id);
    let server = Server::new(identity).mount(SERVICE, service).start(listener);

    sleep(FOUNDING_DELAY).await;
    let _ = server.stop().await;
    Ok(callers.borrow().iter().cloned().collect())
}
