//! How a node enters its cluster: an empty one gets an id, and a restarted one checks its address.

use std::time::Duration;

use net::{Addr, ConnectionLimits, Identity, RpcService, Server, limits::CONNECT_TIMEOUT};
use protocol::{ClusterId, NodeId};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::host::MAX_TIME_TO_SEARCH;
use crate::{
    Config, NodeError, SERVICE,
    config::{DEFAULT_REPLICAS, is_loopback, is_wildcard},
    founding::{Answers, Decision, Description, decide},
    message::{Failure, NO_ID, Reply, Request, SLOW_CONNECT_TIMEOUT, ask, describe, describe_all},
    registry::{MAX_NAME_BYTES, NodeEntry, Registry},
    router::Router,
    storage::{DataDir, NodeFile},
};

/// The range of the delay between two rounds of an empty node. It grows with the time waited.
const RETRY_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(500));
/// The time until a waiting node first says for whom, and between two such lines.
/// The first line comes after the delay of an ordinary founding, which is no cause for a warning.
const REPORT_INTERVAL: (Duration, Duration) =
    (FOUNDING_DELAY.saturating_add(Duration::from_secs(1)), Duration::from_secs(10));

/// How long an empty node listens for a call from an existing cluster before it founds one.
/// A node that has lost its leader must have time to begin its search, and then to connect.
const FOUNDING_DELAY: Duration = MAX_TIME_TO_SEARCH.saturating_add(CONNECT_TIMEOUT);
/// How long such a call keeps the nodes from founding.
const CALLER_LIFETIME: Duration = Duration::from_secs(5);

/// The last call from a node of a cluster: its time, and the caller's address.
type LastCall = watch::Sender<Option<(Instant, String)>>;

fn with_caller(me: &Description, last_call: &LastCall) -> Description {
    let call = last_call.borrow().clone().filter(|(at, _)| at.elapsed() < CALLER_LIFETIME);
    Description { caller: call.map(|(_, caller)| caller), ..me.clone() }
}

fn alone_error(bound: &Addr) -> NodeError {
    NodeError::Config(format!(
        "after the loss of its disk, a node on {bound} would found a second cluster: name the other \
         nodes with --join, or pass --single-node"
    ))
}

fn no_address_error(bound: &Addr) -> NodeError {
    NodeError::Config(format!(
        "others cannot reach this node at {bound}: add --advertise HOST:PORT"
    ))
}

/// Checks what can be known without asking another node. `bound` is the actual listen address.
pub(super) fn check_addresses(config: &Config, bound: &Addr) -> Result<(), NodeError> {
    let own = [Some(bound), Some(&config.listen), config.advertise.as_ref()];
    let has_others = config.join.iter().any(|addr| !own.contains(&Some(addr)));
    if !has_others && !config.is_single_node && !is_loopback(bound) {
        return Err(alone_error(bound));
    }
    if config.join.is_empty() && own_address(config, bound).is_none() {
        return Err(no_address_error(bound));
    }
    Ok(())
}

/// Returns the address to advertise, if the options give one.
fn own_address(config: &Config, bound: &Addr) -> Option<String> {
    let listen = if config.listen.as_str().ends_with(":0") { bound } else { &config.listen };
    config.advertise.as_ref().or((!is_wildcard(bound)).then_some(listen)).map(Addr::to_string)
}

/// Returns the address at which the node `me` has found itself.
fn listed_address(me: &Description, answers: &Answers<Failure>) -> Option<String> {
    let is_me = |node: &Description| node.instance == me.instance;
    answers
        .iter()
        .find(|(_, answer)| answer.as_ref().is_ok_and(is_me))
        .map(|(addr, _)| addr.clone())
}

/// Returns the node's file with its present address. Meanwhile the node only says who it is.
pub(super) async fn enter(
    config: &Config,
    router: &Router,
    bound: &Addr,
    instance: u64,
    dir: &DataDir,
    file: Option<NodeFile>,
) -> Result<NodeFile, NodeError> {
    let me = Description {
        instance,
        disk: file.as_ref().map_or_else(|| dir.disk_id(), |file| file.disk),
        join: config.join.iter().map(Addr::to_string).collect(),
        replicas: config.replicas,
        member: file.as_ref().map(|file| (file.id, file.registry.clone())),
        ..Description::default()
    };
    let last_call = LastCall::default();
    let description = me.clone();
    let calls = last_call.clone();
    let service = RpcService::from_fn(ConnectionLimits::CLIENT, move |_, request| {
        std::future::ready(Ok(match request {
            Request::Describe(from) => {
                if let Some(caller) = from.filter(|addr| addr.len() <= MAX_NAME_BYTES) {
                    calls.send_replace(Some((Instant::now(), caller)));
                }
                Reply::Description(with_caller(&description, &calls))
            }
            _ => Reply::Unavailable("it is starting".to_owned()),
        }))
    });
    let (identity, service) = match &file {
        Some(file) => (Identity::fixed(file.registry.cluster, file.id), service),
        None => (Identity::founder(NO_ID), service.for_peers()),
    };
    let _server = Server::new(identity).mount(SERVICE, service).start(router.listener(SERVICE));
    match file {
        Some(file) => reenter(config, bound, &me, file).await,
        None => get_id(config, bound, dir, &me, &last_call).await,
    }
}

/// Checks that a restarted node fits its options, and is not a copy of one that runs.
async fn reenter(
    config: &Config,
    bound: &Addr,
    me: &Description,
    file: NodeFile,
) -> Result<NodeFile, NodeError> {
    check_settings(config, &file.registry)?;
    let mut address = own_address(config, bound);
    if address.as_ref() == Some(&file.address) {
        return Ok(file);
    }
    // Most likely the flags were forgotten, and the others could not reach the default address.
    if config.join.is_empty() && file.registry.nodes.len() > 1 {
        return Err(NodeError::Config(format!(
            "this node ran at {} and has other nodes: start it with its usual line or, to move it, \
             add --join",
            file.address
        )));
    }
    // Two replicas with one disk id could each vote once. So this comes before they start.
    match describe(&config.network, &file.address, None, CONNECT_TIMEOUT).await {
        Ok(other) if other.instance == me.instance => {
            _ = address.get_or_insert(file.address.clone());
        }
        Ok(other) if other.disk == me.disk => return Err(NodeError::Copy(file.address)),
        _ if address.is_some() => {}
        other => {
            address = listed_address(me, &describe_all(&config.network, &me.join, None).await);
            // The node's own name may not resolve yet.
            let may_be_own = other.is_err() && me.join.contains(&file.address);
            address = address.or(may_be_own.then(|| file.address.clone()));
        }
    }
    let address = address.ok_or_else(|| no_address_error(bound))?;
    Ok(NodeFile { address, ..file })
}

fn check_settings(config: &Config, registry: &Registry) -> Result<(), NodeError> {
    let problem = if config.replicas.is_some_and(|replicas| replicas != registry.replicas) {
        format!("the cluster was founded with --replicas {}: omit that flag", registry.replicas)
    } else if config.is_single_node && registry.nodes.len() > 1 {
        "this node's cluster has other nodes: use --join in place of --single-node".to_owned()
    } else {
        return Ok(());
    };
    Err(NodeError::Config(problem))
}

/// Fails if all other nodes refuse this one's certificate, or it theirs. If only some do, they may be
/// the ones at fault.
fn check_not_denied(me: &Description, answers: &Answers<Failure>) -> Result<(), NodeError> {
    let mut error = None;
    for (addr, answer) in answers {
        match answer {
            Ok(node) if node.instance == me.instance => {}
            Err(Failure::Denied(cause)) => {
                error = Some(NodeError::NotAdmitted(addr.clone(), cause.clone()));
            }
            _ => return Ok(()),
        }
    }
    error.map_or(Ok(()), Err)
}

/// Founds or joins a cluster.
async fn get_id(
    config: &Config,
    bound: &Addr,
    dir: &DataDir,
    me: &Description,
    last_call: &LastCall,
) -> Result<NodeFile, NodeError> {
    let started = Instant::now();
    let may_be_called = !config.is_single_node && !config.listen.as_str().ends_with(":0");
    let mut report_at = started + REPORT_INTERVAL.0;
    loop {
        let answers = describe_all(&config.network, &me.join, None).await;
        let address = own_address(config, bound).or_else(|| listed_address(me, &answers));
        if address.is_none() && answers.values().all(Result::is_ok) {
            return Err(no_address_error(bound));
        }
        check_not_denied(me, &answers)?;
        let as_text = |answer: Result<_, Failure>| answer.map_err(|cause| cause.to_string());
        let answers = answers.into_iter().map(|(addr, it)| (addr, as_text(it))).collect();
        let zone = config.zone.clone();
        let entry = address.map(|address| NodeEntry {
            disk: me.disk,
            address,
            zone,
            ..NodeEntry::default()
        });
        let missing = match (decide(&with_caller(me, last_call), &answers), entry) {
            (Decision::TwoClusters(first, second), _) => {
                return Err(NodeError::TwoClusters(first, second));
            }
            (Decision::OtherSettings(addr), _) => return Err(NodeError::OtherSettings(addr)),
            (Decision::Wait(missing), _) => missing,
            (_, None) => {
                "its own address in --join to answer, because it has no --advertise".to_owned()
            }
            (Decision::Found(1), _) if !config.is_single_node && !is_loopback(bound) => {
                return Err(alone_error(bound));
            }
            (Decision::Found(_), _) if may_be_called && started.elapsed() < FOUNDING_DELAY => {
                sleep(FOUNDING_DELAY.saturating_sub(started.elapsed())).await;
                continue;
            }
            (Decision::Found(founders), Some(entry)) => {
                let replicas = config.replicas.unwrap_or(DEFAULT_REPLICAS);
                let cluster = ClusterId(net::random_nonce());
                let registry = Registry::founded(cluster, replicas, founders, entry.clone());
                return Ok(new_file(NodeId(1), entry, registry));
            }
            (Decision::Register(addrs), Some(entry)) => {
                let member = answers.values().flatten().find_map(|node| node.member.as_ref());
                let (_, registry) = member.expect("`addrs` are those of members");
                check_settings(config, registry)?;
                dir.save_disk_id(me.disk)?;
                match register(config, &addrs, registry.cluster, entry).await? {
                    Ok(file) => return Ok(file),
                    Err(causes) => causes,
                }
            }
        };
        if Instant::now() >= report_at {
            tracing::warn!("this node is new and waits for {missing}");
            report_at += REPORT_INTERVAL.1;
        }
        sleep((started.elapsed() / 10).clamp(RETRY_INTERVAL.0, RETRY_INTERVAL.1)).await;
    }
}

/// Asks each of `addrs` in turn. The inner error has the causes, after which a retry may help.
async fn register(
    config: &Config,
    addrs: &[String],
    cluster: ClusterId,
    entry: NodeEntry,
) -> Result<Result<NodeFile, String>, NodeError> {
    let mut causes = Vec::new();
    for addr in addrs {
        let request = Request::Register(entry.clone());
        match ask(&config.network, addr, Some(cluster), request, SLOW_CONNECT_TIMEOUT).await {
            Ok(Reply::Registered(registry)) => {
                if let Some(id) = registry.node_with(entry.disk) {
                    return Ok(Ok(new_file(id, entry, registry)));
                }
            }
            Ok(Reply::NotAdmitted(reason)) | Err(Failure::Denied(reason)) => {
                return Err(NodeError::NotAdmitted(addr.clone(), reason));
            }
            Ok(_) => {}
            Err(cause) => causes.push(format!("{addr} ({cause})")),
        }
    }
    Ok(Err(causes.join(", ")))
}

fn new_file(
    id: NodeId,
    NodeEntry { disk, address, .. }: NodeEntry,
    registry: Registry,
) -> NodeFile {
    NodeFile { id, disk, address, replicas: <_>::default(), registry }
}
