//! The addresses that a client is given, and how it learns the rest of a group from them.

use std::{collections::BTreeSet, io, str::FromStr, time::Duration};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use net::{
    Addr, Identity, TcpNetwork,
    handshake::{HandshakeError, INFO_SERVICE, NodeInfo, fetch_info},
};
use tokio::time::{Instant, sleep};

use crate::{
    addresses::{Addresses, HostPort},
    error::{CliError, Exit},
};

/// The time limit for a node to report its cluster id. A hung node delays each command this long.
const CLUSTER_CHECK_TIMEOUT: Duration = Duration::from_millis(100);
/// The delay before asking a node again that may be starting.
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
            let calls = addrs.into_iter().map(|addr| ask(addr, CLUSTER_CHECK_TIMEOUT));
            check_one_cluster(join_all(calls).await.into_iter())?;
        }
        Ok(nodes)
    }
}

type Reply<'a> = (&'a Addr, Result<NodeInfo, HandshakeError>);

async fn ask(addr: &Addr, time_limit: Duration) -> Reply<'_> {
    (addr, fetch_info(&TcpNetwork, addr, &Identity::client().hello(INFO_SERVICE), time_limit).await)
}

/// Asks `addr` until it replies, turns out to be wrong, or `deadline` has passed.
async fn ask_until(addr: &Addr, deadline: Instant) -> Reply<'_> {
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        match ask(addr, time_left.max(CLUSTER_CHECK_TIMEOUT)).await {
            // `NotFound` is an unknown host.
            (_, Err(HandshakeError::Io(error)))
                if error.kind() != io::ErrorKind::NotFound && Instant::now() < deadline =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            reply => return reply,
        }
    }
}

/// Returns the group of the first seed that replies.
async fn discover(seeds: &[Addr], time_limit: Duration) -> Result<Addresses, CliError> {
    let deadline = net::deadline_after(time_limit);
    let mut replies: FuturesUnordered<_> =
        seeds.iter().map(|addr| ask_until(addr, deadline)).collect();
    let mut causes = Vec::new();
    while let Some((addr, reply)) = replies.next().await {
        match reply {
            Ok(NodeInfo { node, mut addrs, .. }) => {
                addrs.insert(node, addr.clone());
                return Ok(Addresses(addrs));
            }
            Err(error) => causes.push(format!("{addr} ({error})")),
        }
    }
    let message = format!("not applied: cannot reach {}: is it running?", causes.join(", "));
    Err(CliError::new(Exit::Environment, message))
}

/// Fails if the replies come from two clusters, because a client would use either one at random.
fn check_one_cluster<'a>(replies: impl Iterator<Item = Reply<'a>>) -> Result<(), CliError> {
    let mut clusters = replies.filter_map(|(addr, info)| Some((addr, info.ok()?.cluster?)));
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
