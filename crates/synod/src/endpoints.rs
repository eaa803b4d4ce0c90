//! The addresses that a client is given, and how it learns the rest of a group from them.

use std::{collections::BTreeSet, io, str::FromStr, time::Duration};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use net::{
    Addr, Identity, TcpNetwork,
    handshake::{HandshakeError, INFO_SERVICE, NodeInfo, fetch_info},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    config::{Addresses, HostPort},
    error::{CliError, Exit},
};

/// The time limit for a node to report its cluster id. A hung node delays each command this long.
const CLUSTER_CHECK_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay before asking again when no node has replied.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The addresses through which a client reaches a group.
#[derive(Clone, Debug)]
pub enum Endpoints {
    /// The nodes to use: `1=db1:7001,2=db2:7001`.
    Nodes(Addresses),
    /// Addresses without ids: `db1:7001,db2:7001`. The first node to reply lists the group's nodes.
    Seeds(Vec<Addr>),
}

impl FromStr for Endpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            return text.parse().map(Self::Nodes);
        }
        let addrs = text.split(',').map(|part| part.parse().map(|HostPort(addr)| addr));
        addrs.collect::<Result<_, _>>().map(Self::Seeds)
    }
}

impl Endpoints {
    /// Returns the nodes to use. Waits up to `time_limit` for a seed to reply.
    pub(crate) async fn resolve(&self, time_limit: Duration) -> Result<Addresses, CliError> {
        let (nodes, seeds) = match self {
            Self::Nodes(nodes) => (nodes.clone(), &[][..]),
            Self::Seeds(seeds) => (discover(seeds, time_limit).await?, &seeds[..]),
        };
        let addrs = BTreeSet::from_iter(nodes.0.values().chain(seeds));
        if addrs.len() > 1 {
            let calls = addrs.into_iter().map(|addr| timeout(CLUSTER_CHECK_TIMEOUT, ask(addr)));
            check_one_cluster(join_all(calls).await.into_iter().flatten())?;
        }
        Ok(nodes)
    }
}

type Reply<'a> = (&'a Addr, Result<NodeInfo, HandshakeError>);

async fn ask(addr: &Addr) -> Reply<'_> {
    (addr, fetch_info(&TcpNetwork, addr, &Identity::client().hello(INFO_SERVICE)).await)
}

/// Returns the group of the first seed that replies.
async fn discover(seeds: &[Addr], time_limit: Duration) -> Result<Addresses, CliError> {
    let start = Instant::now();
    loop {
        let mut replies: FuturesUnordered<_> = seeds.iter().map(ask).collect();
        let (mut causes, mut should_retry) = (Vec::new(), false);
        while let Some((addr, reply)) = replies.next().await {
            match reply {
                Ok(NodeInfo { roster, mut addrs }) => {
                    addrs.insert(roster.node, addr.clone());
                    return Ok(Addresses(addrs));
                }
                Err(error) => {
                    if let HandshakeError::Io(error) = &error {
                        // `NotFound` is an unknown host.
                        should_retry |= error.kind() != io::ErrorKind::NotFound;
                    }
                    causes.push(format!("{addr} ({error})"));
                }
            }
        }
        if !should_retry || start.elapsed() >= time_limit {
            let message =
                format!("not applied: cannot reach {}: is it running?", causes.join(", "));
            return Err(CliError::new(Exit::Environment, message));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Fails if the replies come from two clusters, because a client would use either one at random.
fn check_one_cluster<'a>(replies: impl Iterator<Item = Reply<'a>>) -> Result<(), CliError> {
    let mut clusters =
        replies.filter_map(|(addr, info)| Some((addr, info.ok()?.roster.cluster()?)));
    if let Some((first, cluster)) = clusters.next()
        && let Some((second, _)) = clusters.find(|(_, other)| *other != cluster)
    {
        let reason = format!("{first} and {second} belong to different clusters");
        return Err(CliError::new(
            Exit::Environment,
            format!("not applied: {reason}: list the nodes of only one"),
        ));
    }
    Ok(())
}
