//! The addresses that a client is given, and how it learns from them what runs there.

use std::{collections::BTreeSet, io, str::FromStr, time::Duration};

use cluster::DEFAULT_ADDR;
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use net::{
    Addr, HostPort, Identity, NodeAddrs, fetch_info,
    handshake::{HandshakeError, INFO_SERVICE, NodeInfo},
    limits::FIRST_CALL_TIMEOUT,
};
use paxosrsm::{Service, StateMachine};
use protocol::{ClusterId, NodeId};
use tokio::time::{Instant, sleep};

use crate::{
    error::{CliError, Exit},
    security,
};

/// How much longer than the first node the others may take to report their cluster id. A hung node delays
/// each command by this time and that of the first reply.
const CLUSTER_CHECK_MARGIN: Duration = Duration::from_millis(100);
/// The delay before asking a node again that may be starting.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The addresses through which a client reaches a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoints {
    /// The nodes to use: `1=db1:7001,2=db2:7001`.
    Nodes(NodeAddrs),
    /// Addresses without ids: `db1:7001,db2:7001`. The first node to reply lists the group's nodes.
    Seeds(Vec<Addr>),
}

impl FromStr for Endpoints {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') {
            return text.parse().map(Self::Nodes).map_err(|error| error.to_string());
        }
        let addrs = text.split(',').map(|part| part.parse().map(|HostPort(addr)| addr));
        addrs.collect::<Result<_, _>>().map(Self::Seeds)
    }
}

impl Default for Endpoints {
    fn default() -> Self {
        Self::Seeds(vec![Addr::from(DEFAULT_ADDR)])
    }
}

/// What a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeKind {
    /// A node of `synod start`. All others are layers of `synod serve`.
    Node,
    Kv,
    Shardmaster,
    ShardNode,
    Locks,
    ViewService,
    PbServer,
}

impl NodeKind {
    /// Each kind, with the service that reveals it. The first match counts.
    const BY_SERVICE: &[(Self, &str)] = &[
        (Self::Node, cluster::SERVICE),
        (Self::Kv, kvpaxos::Store::NAME),
        (Self::Shardmaster, shardmaster::ShardMaster::NAME),
        (Self::ShardNode, <shardkv::Group>::SERVICE),
        (Self::Locks, lockmgr::LockStateMachine::SERVICE),
        (Self::ViewService, viewservice::server::SERVICE),
        (Self::PbServer, pbservice::server::SERVICE),
    ];

    fn of(info: &NodeInfo) -> Option<Self> {
        let is_mounted = |service| info.services.iter().any(|mounted| mounted == service);
        Self::BY_SERVICE.iter().find(|(_, service)| is_mounted(service)).map(|(kind, _)| *kind)
    }

    /// Returns the name of this kind in messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Node => "a node of `synod start`",
            Self::Kv => "a store with one group",
            Self::Shardmaster => "a shardmaster",
            Self::ShardNode => "a shard node",
            Self::Locks => "a lock service",
            Self::ViewService => "a view service",
            Self::PbServer => "a pb server",
        }
    }
}

/// Whether a node that refuses connections is asked again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// The node may be starting, so it is asked until the time limit.
    UntilTimeLimit,
    Never,
}

/// The first node that has replied.
pub(crate) struct Contact {
    pub(crate) addr: Addr,
    pub(crate) node: NodeId,
    pub(crate) kind: NodeKind,
    /// `None` while the cluster is being founded.
    pub(crate) cluster: Option<ClusterId>,
    /// The nodes of its group: the given ones if they have ids, otherwise those that it names.
    pub(crate) nodes: NodeAddrs,
    /// All addresses that were given.
    pub(crate) given: Vec<Addr>,
}

impl Endpoints {
    /// Returns the addresses, without ids.
    pub(crate) fn addrs(&self) -> Vec<Addr> {
        match self {
            Self::Nodes(nodes) => nodes.0.values().cloned().collect(),
            Self::Seeds(seeds) => seeds.clone(),
        }
    }

    /// Asks the nodes what they run, and waits up to `time_limit` for the first reply. Fails if the
    /// nodes belong to another cluster than `expected`.
    pub(crate) async fn contact(
        &self,
        expected: Option<ClusterId>,
        time_limit: Duration,
        retry: Retry,
    ) -> Result<Contact, CliError> {
        let given = self.addrs();
        let FirstReply { addr, mut info, duration } =
            first_reply(&given, time_limit, retry).await?;
        let Some(kind) = NodeKind::of(&info) else {
            let message = format!("not applied: {addr} runs no store and no locks: correct --addr");
            return Err(CliError::new(Exit::Environment, message));
        };
        info.addrs.insert(info.node, addr.clone());
        let nodes = match self {
            Self::Nodes(nodes) => nodes.clone(),
            Self::Seeds(_) => NodeAddrs(info.addrs.clone()),
        };
        let node = info.node;

        // The client may call any of the other nodes too, so they must belong to the same service.
        let others: BTreeSet<_> =
            nodes.0.values().chain(&given).filter(|other| **other != addr).collect();
        let mut replies = vec![(&addr, info)];
        replies.extend(ask_all(others, duration + CLUSTER_CHECK_MARGIN).await);
        check_one_service(&replies)?;

        let found = replies.iter().find_map(|(_, info)| info.cluster);
        if let Some((expected, found)) = expected.zip(found)
            && expected != found
        {
            return Err(CliError::new(
                Exit::Environment,
                format!(
                    "not applied: {addr} leads to another cluster, {found}, and not to \
                     {expected}: correct --addr or --cluster; a shell or gateway takes another \
                     cluster only when it is restarted"
                ),
            ));
        }
        Ok(Contact { addr, node, kind, cluster: expected.or(found), nodes, given })
    }

    /// Fails if the given addresses lead to two services. Returns whether any has named its cluster.
    pub(crate) async fn check_one_service(&self) -> Result<bool, CliError> {
        let given = self.addrs();
        let replies = ask_all(&given, FIRST_CALL_TIMEOUT).await;
        check_one_service(&replies)?;
        Ok(replies.iter().any(|(_, info)| info.cluster.is_some()))
    }
}

type Reply<'a> = (&'a Addr, Result<NodeInfo, HandshakeError>);

async fn ask(addr: &Addr, time_limit: Duration) -> Reply<'_> {
    let hello = Identity::client().hello(INFO_SERVICE);
    (addr, fetch_info(&*security::network(), addr, &hello, time_limit).await)
}

/// Asks all nodes at once, and returns the replies that come within `time_limit`.
async fn ask_all<'a>(
    addrs: impl IntoIterator<Item = &'a Addr>,
    time_limit: Duration,
) -> Vec<(&'a Addr, NodeInfo)> {
    let mut calls = Vec::new();
    for addr in addrs {
        calls.push(ask(addr, time_limit));
    }
    let replies = join_all(calls).await;
    replies.into_iter().filter_map(|(addr, info)| Some((addr, info.ok()?))).collect()
}

/// The reply that has come first.
struct FirstReply {
    addr: Addr,
    info: NodeInfo,
    /// The time that it has taken, without earlier attempts.
    duration: Duration,
}

/// Asks `addr` until it replies, turns out to be wrong, or `deadline` has passed.
async fn ask_until(
    addr: &Addr,
    deadline: Instant,
    retry: Retry,
) -> Result<FirstReply, (&Addr, HandshakeError)> {
    loop {
        let start = Instant::now();
        let time_left = deadline.saturating_duration_since(start);
        match ask(addr, time_left.max(CLUSTER_CHECK_MARGIN)).await {
            (_, Ok(info)) => {
                return Ok(FirstReply { addr: addr.clone(), info, duration: start.elapsed() });
            }
            // `NotFound` is an unknown host.
            (_, Err(HandshakeError::Io(error)))
                if retry == Retry::UntilTimeLimit
                    && error.kind() != io::ErrorKind::NotFound
                    && Instant::now() < deadline =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            (_, Err(error)) => return Err((addr, error)),
        }
    }
}

async fn first_reply(
    addrs: &[Addr],
    time_limit: Duration,
    retry: Retry,
) -> Result<FirstReply, CliError> {
    let deadline = net::deadline_after(time_limit);
    let mut replies: FuturesUnordered<_> =
        addrs.iter().map(|addr| ask_until(addr, deadline, retry)).collect();
    let mut causes = Vec::new();
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(reply) => return Ok(reply),
            Err(cause) => causes.push(cause),
        }
    }

    // With the right certificates, that node would have answered.
    if let Some((addr, error)) = causes.iter().find(|(_, error)| error.is_denied()) {
        return Err(CliError::new(Exit::Environment, format!("not applied: {addr}: {error}")));
    }

    let causes: Vec<_> = causes.iter().map(|(addr, error)| format!("{addr} ({error})")).collect();
    let hint = match addrs {
        [addr] if addr.as_str() == DEFAULT_ADDR => "run `synod start`, or pass --addr",
        _ => "is the address right, and is it running?",
    };
    let message = format!("not applied: cannot reach {}: {hint}", causes.join(", "));
    Err(CliError::new(Exit::Environment, message))
}

/// Fails if the nodes differ in their kind or cluster, because a client would use either at random.
fn check_one_service(replies: &[(&Addr, NodeInfo)]) -> Result<(), CliError> {
    let kinds = replies.iter().filter_map(|(addr, info)| Some((*addr, NodeKind::of(info)?.name())));
    let clusters = replies.iter().filter_map(|(addr, info)| Some((*addr, info.cluster?)));
    let reason = if let Some([(first, kind), (second, other)]) = first_difference(kinds) {
        format!("{first} is {kind}, but {second} is {other}")
    } else if let Some([(first, _), (second, _)]) = first_difference(clusters) {
        format!("{first} and {second} belong to different clusters")
    } else {
        return Ok(());
    };
    let message = format!("not applied: {reason}: list the nodes of only one");
    Err(CliError::new(Exit::Environment, message))
}

/// Returns the first node, and the first one with another value.
fn first_difference<'a, T: PartialEq>(
    mut nodes: impl Iterator<Item = (&'a Addr, T)>,
) -> Option<[(&'a Addr, T); 2]> {
    let (first_addr, first_value) = nodes.next()?;
    let second = nodes.find(|(_, value)| *value != first_value)?;
    Some([(first_addr, first_value), second])
}
