//! How a node enters its cluster: an empty one gets an id, and a restarted one checks its address.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use net::{
    Addr, ConnectionLimits, Freshness, Identity, Role, RpcService, RunningNode, Server,
    limits::{CONNECT_TIMEOUT, FIRST_CALL_TIMEOUT},
};
use protocol::{ClusterId, ClusterVersion, NodeId};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use super::host::MAX_TIME_TO_SEARCH;
use crate::{
    Config, NodeError, SERVICE,
    config::{DEFAULT_REPLICAS, is_loopback, is_wildcard},
    founding::{Answers, Decision, Description, INIT_IS_MISSING, Processes, decide, processes},
    message::{Failure, INIT_SERVICE, NO_ID, Reply, Request, ask, describe, describe_all},
    registry::{Build, MAX_NAME_BYTES, NodeEntry, Registry},
    router::Router,
    storage::{DataDir, NodeFile},
};

/// The shortest delay between two rounds of an empty node. The delay grows with the time waited.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The longest delay between two rounds of an empty node.
const MAX_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The time until a waiting node first says for whom. A node that joins a running cluster is faster.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(2);
/// The time between two such lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// How long an empty node listens for a call from an existing cluster before it founds one. The time
/// counts once all addresses of `--join` answer, because only then is the network known to be up.
/// A node that has lost its leader must have time to begin its search, and then to connect.
pub(crate) const FOUNDING_DELAY: Duration = MAX_TIME_TO_SEARCH.saturating_add(CONNECT_TIMEOUT);
/// How long such a call keeps the nodes from founding.
const CALLER_LIFETIME: Duration = Duration::from_secs(5);

/// A call from a node of a cluster.
struct Call {
    at: Instant,
    /// The caller's address.
    from: String,
}

type LastCall = watch::Sender<Option<Call>>;

/// Returns `me` with the address of the last caller, if the call was recent.
fn with_caller(me: &Description, last_call: &LastCall) -> Description {
    let caller = match &*last_call.borrow() {
        Some(call) if call.at.elapsed() < CALLER_LIFETIME => Some(call.from.clone()),
        _ => None,
    };
    Description { caller, ..me.clone() }
}

/// The operator's request to found a cluster. It counts only while its caller waits.
struct Init {
    processes: Processes,
    /// Takes what is missing, if the node refuses.
    refusal: oneshot::Sender<String>,
}

/// Serves the operator's requests to the empty node `me`, and passes each `init` on.
fn serve_init(
    router: &Router,
    me: &Description,
    last_call: &LastCall,
) -> (RunningNode, mpsc::Receiver<Init>) {
    let (sender, inits) = mpsc::channel(1);
    let me = me.clone();
    let last_call = last_call.clone();
    let role_for = |_: &Request| Role::Admin;
    let service = RpcService::with_roles(ConnectionLimits::CLIENT, role_for, move |_, request| {
        let description = with_caller(&me, &last_call);
        let sender = sender.clone();
        async move {
            let Request::Init(processes) = request else {
                return Ok(Reply::Description(description));
            };
            let (refusal, missing) = oneshot::channel();
            let _ = sender.send(Init { processes, refusal }).await;
            Ok(missing.await.map_or(Reply::Noted, Reply::NotAdmitted))
        }
    });

    // A client takes no server without a cluster id, and uses this one for a single request.
    let server = Server::new(Identity::fixed(ClusterId(0), NO_ID)).mount(INIT_SERVICE, service);
    (server.start(router.listener(INIT_SERVICE)), inits)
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
    if let Some(addr) = &config.advertise {
        Some(addr.to_string())
    } else if is_wildcard(bound) {
        None
    } else if has_any_port(config) {
        Some(bound.to_string())
    } else {
        Some(config.listen.to_string())
    }
}

/// Returns whether the node lets the system choose its port.
fn has_any_port(config: &Config) -> bool {
    config.listen.as_str().ends_with(":0")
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
        cluster: config.cluster,
        member: file.as_ref().map(|file| (file.id, file.registry.clone())),
        ..Description::default()
    };

    let last_call = LastCall::default();
    let description = me.clone();
    let calls = last_call.clone();
    let service = RpcService::from_fn(ConnectionLimits::CLIENT, move |_, request| {
        std::future::ready(Ok(match request {
            Request::Describe(from) => {
                if let Some(from) = from.filter(|addr| addr.len() <= MAX_NAME_BYTES) {
                    calls.send_replace(Some(Call { at: Instant::now(), from }));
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
        None => {
            let (_server, inits) = serve_init(router, &me, &last_call);
            get_id(config, bound, dir, &me, &last_call, inits).await
        }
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
    let address = own_address(config, bound);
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
    let address = match describe(&config.network, &file.address, None, FIRST_CALL_TIMEOUT).await {
        // The old address still leads to this node.
        Ok(other) if other.instance == me.instance => address.or(Some(file.address.clone())),
        Ok(other) if other.disk == me.disk => return Err(NodeError::Copy(file.address)),
        _ if address.is_some() => address,
        other => match listed_address(me, &describe_all(&config.network, &me.join, None).await) {
            // The node's own name may not resolve yet.
            None if other.is_err() && me.join.contains(&file.address) => Some(file.address.clone()),
            listed => listed,
        },
    };
    let address = address.ok_or_else(|| no_address_error(bound))?;
    Ok(NodeFile { address, ..file })
}

/// Fails if the options contradict the cluster that has `registry`.
fn check_settings(config: &Config, registry: &Registry) -> Result<(), NodeError> {
    if let Some(given) = config.cluster
        && given != registry.cluster
    {
        return Err(NodeError::Config(format!(
            "this data directory belongs to cluster {}, not to {given}: correct --data or --cluster",
            registry.cluster
        )));
    }
    if config.replicas.is_some_and(|replicas| replicas != registry.replicas) {
        return Err(NodeError::Config(format!(
            "the cluster was founded with --replicas {}: omit that flag",
            registry.replicas
        )));
    }
    if config.is_single_node && registry.nodes.len() > 1 {
        let problem = "this node's cluster has other nodes: use --join in place of --single-node";
        return Err(NodeError::Config(problem.to_owned()));
    }
    Ok(())
}

/// Fails if all other nodes refuse this one's certificate, or it theirs. If only some do, they may be
/// the ones at fault.
fn check_not_denied(me: &Description, answers: &Answers<Failure>) -> Result<(), NodeError> {
    let mut error = None;
    for (addr, answer) in answers {
        match answer {
            Ok(node) if node.instance == me.instance => {}
            Err(Failure::Denied(cause)) => {
                error =
                    Some(NodeError::NotAdmitted { address: addr.clone(), reason: cause.clone() });
            }
            _ => return Ok(()),
        }
    }
    match error {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Asks the nodes of `--join` who they are. A name must have a fresh answer of the name server: at its
/// earlier address there may be an empty node, while the name now leads to a node of a cluster.
async fn describe_join(config: &Config, me: &Description) -> Answers<Failure> {
    let describe_fresh = async |addr: &String| {
        let resolved = config.network.resolve(&addr.as_str().into(), Freshness::RequireFresh).await;
        resolved.map_err(|error| Failure::Other(error.to_string()))?;
        describe(&config.network, addr, None, FIRST_CALL_TIMEOUT).await
    };
    let answers = join_all(me.join.iter().map(describe_fresh)).await;
    me.join.iter().cloned().zip(answers).collect()
}

/// Founds or joins a cluster.
async fn get_id(
    config: &Config,
    bound: &Addr,
    dir: &DataDir,
    me: &Description,
    last_call: &LastCall,
    mut inits: mpsc::Receiver<Init>,
) -> Result<NodeFile, NodeError> {
    let started = Instant::now();
    let mut report_at = started + FIRST_REPORT_DELAY;
    // No existing cluster can know a node that admits no others, or that has a random port.
    let may_be_called = !config.is_single_node && !has_any_port(config);
    let mut all_answer_since = None;
    let mut known_processes = Processes::new();
    let mut init: Option<Init> = None;

    loop {
        let answers = describe_join(config, me).await;
        init.take_if(|init| init.refusal.is_closed());
        // A node that has just restarted has not heard the earlier calls.
        if std::mem::replace(&mut known_processes, processes(&answers)) != known_processes {
            all_answer_since = None;
        }
        let listening_time = if answers.values().all(Result::is_ok) {
            all_answer_since.get_or_insert_with(Instant::now).elapsed()
        } else {
            all_answer_since = None;
            Duration::ZERO
        };
        let address = own_address(config, bound).or_else(|| listed_address(me, &answers));
        if address.is_none() && answers.values().all(Result::is_ok) {
            return Err(no_address_error(bound));
        }
        check_not_denied(me, &answers)?;

        let answers: Answers = answers
            .into_iter()
            .map(|(addr, answer)| (addr, answer.map_err(|cause| cause.to_string())))
            .collect();
        let entry = address.map(|address| NodeEntry {
            disk: me.disk,
            address,
            zone: config.zone.clone(),
            ..NodeEntry::default()
        });

        // An arm that neither returns nor continues says what the node is waiting for.
        let named = init.as_ref().map(|init| &init.processes);
        let missing = match (decide(&with_caller(me, last_call), &answers, named), entry) {
            (Decision::TwoClusters { first, second }, _) => {
                return Err(NodeError::TwoClusters { first, second });
            }
            (Decision::OtherSettings(addr), _) => return Err(NodeError::OtherSettings(addr)),
            (Decision::Wait(missing), _) => missing,
            (_, None) => {
                "its own address in --join to answer, because it has no --advertise".to_owned()
            }
            (Decision::Found(1), _) if !config.is_single_node && !is_loopback(bound) => {
                return Err(alone_error(bound));
            }
            // The nodes of an existing cluster get the time to call. The next round decides again.
            (Decision::Found(_), _) if may_be_called && listening_time < FOUNDING_DELAY => {
                sleep(FOUNDING_DELAY.saturating_sub(listening_time)).await;
                continue;
            }
            (Decision::Found(founders), Some(entry)) => {
                let replicas = config.replicas.unwrap_or(DEFAULT_REPLICAS);
                let cluster = ClusterId(net::random_nonce());
                let entry = NodeEntry { build: Build::at(ClusterVersion::NEWEST), ..entry };
                let registry = Registry::founded(cluster, replicas, founders, entry.clone());
                return Ok(new_file(NodeId(1), entry, registry));
            }
            (Decision::Register(addrs), Some(entry)) => {
                let member = answers[&addrs[0]].as_ref().ok().and_then(|node| node.member.as_ref());
                let (_, registry) = member.expect("`addrs` are those of members");
                check_settings(config, registry)?;
                dir.save_disk_id(me.disk)?;
                match register(config, &addrs, registry.cluster, entry).await? {
                    Registration::Done(file) => return Ok(*file),
                    Registration::Retry { causes } => causes,
                }
            }
        };

        if Instant::now() >= report_at {
            tracing::warn!(
                "the data directory is empty: is its volume missing, or --data wrong? If not, this \
                 node is new and waits for {missing}"
            );
            report_at += REPORT_INTERVAL;
        }
        if let Some(Init { refusal, .. }) = init.take() {
            let has_restarted = missing == INIT_IS_MISSING;
            let again = "another `synod init`, because one of them has restarted";
            let _ = refusal.send(if has_restarted { again.to_owned() } else { missing });
        }

        let pause = (started.elapsed() / 10).clamp(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL);
        init = timeout(pause, inits.recv()).await.ok().flatten();
    }
}

/// The result of an attempt to register that no node has refused for good.
enum Registration {
    Done(Box<NodeFile>),
    Retry { causes: String },
}

/// Asks each of `addrs` in turn to enter this node into the registry.
async fn register(
    config: &Config,
    addrs: &[String],
    cluster: ClusterId,
    entry: NodeEntry,
) -> Result<Registration, NodeError> {
    let mut causes = Vec::new();
    for addr in addrs {
        let request = Request::Register(entry.clone());
        let identity = Identity::client_of(cluster);
        match ask(&config.network, addr, identity, request, FIRST_CALL_TIMEOUT).await {
            Ok(Reply::Registered(registry)) => {
                if let Some(id) = registry.node_with(entry.disk) {
                    return Ok(Registration::Done(Box::new(new_file(id, entry, registry))));
                }
            }
            Ok(Reply::NotAdmitted(reason)) | Err(Failure::Denied(reason)) => {
                return Err(NodeError::NotAdmitted { address: addr.clone(), reason });
            }
            Ok(_) => {}
            Err(cause) => causes.push(format!("{addr} ({cause})")),
        }
    }
    Ok(Registration::Retry { causes: causes.join(", ") })
}

fn new_file(id: NodeId, entry: NodeEntry, registry: Registry) -> NodeFile {
    NodeFile {
        id,
        disk: entry.disk,
        address: entry.address,
        replicas: BTreeSet::new(),
        cluster_version: registry.cluster_version(),
        registry,
    }
}
