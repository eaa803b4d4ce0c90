//! Serves the requests to a node that has an id.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use net::{ConnectionLimits, RpcService, RunningNode, Server, limits::FIRST_CALL_TIMEOUT};
use protocol::{ClusterVersion, NodeId};

use super::{handover, host::Host};
use crate::{
    SERVICE,
    connections::ask_node,
    message::{CALL_TIMEOUT, RESTORE_LEASE, Reply, Request, describe},
    overview::Overview,
    planner::{RemovalRefusal, Step, plan_cancellation, plan_removal},
    registry::{Change, Command, FIRST_SET, NodeEntry, Refusal},
};

pub(super) fn start(host: &Arc<Host>) -> RunningNode {
    let shared = Arc::clone(host);
    let service =
        RpcService::with_roles(ConnectionLimits::CLIENT, Request::role, move |caller, request| {
            let host = Arc::clone(&shared);
            async move {
                Ok(serve(&host, caller.node, request).await.unwrap_or_else(Reply::Unavailable))
            }
        });
    let server = Server::new(host.identity.clone()).budget(host.budget.clone());
    server.mount(SERVICE, service).start(host.router.listener(SERVICE))
}

/// An error is the reason why the caller should try again, or elsewhere.
async fn serve(host: &Host, caller: Option<NodeId>, request: Request) -> Result<Reply, String> {
    let overview = || host.state().overview.clone().ok_or("it does not lead the registry");
    Ok(match request {
        Request::Describe(from) => {
            host.note_addresses(from);
            Reply::Description(host.describe())
        }
        Request::Register(entry) => register(host, entry).await?,
        Request::Poll(news) => {
            // A client polls too, but only a node's poll shows that the cluster has found this node.
            if caller.is_some() {
                if let Some(registry) = &news {
                    host.adopt(registry);
                }
                host.state().polled_at = Some(tokio::time::Instant::now());
            }
            let room = host.room();
            Reply::Polled { registry_version: host.registry.borrow().version, room }
        }
        Request::Overview => match overview() {
            Ok(view) => Reply::Overview(Box::new(view)),
            Err(_) if caller.is_none() => forward_overview(host).await?,
            Err(reason) => return Err(reason.into()),
        },
        Request::Reach(nodes) => Reply::Reached(reach(host, nodes).await),
        Request::Padded(_) => Reply::Noted,
        Request::Remarks => Reply::Remarks((host.config.remarks)()),
        Request::Unreached => Reply::Unreached(handover::unreached(host).await),
        Request::Restoring { is_running } => {
            let until = is_running.then(|| tokio::time::Instant::now() + RESTORE_LEASE);
            host.restoring_until.send_replace(until);
            Reply::Noted
        }
        Request::Finalize(version) => finalize(host, version).await?,
        Request::Init(_) => Reply::NotAdmitted("no `synod init`: it has a cluster".to_owned()),
        Request::Remove(node) => {
            let view = overview()?;
            change_removal(host, &view, plan_removal(&view, node)).await?
        }
        Request::CancelRemoval(node) => {
            let view = overview()?;
            change_removal(host, &view, plan_cancellation(&view, node)).await?
        }
    })
}

/// Asks the other nodes of the first set for the overview, on behalf of a client that may reach only
/// this node.
async fn forward_overview(host: &Host) -> Result<Reply, String> {
    let book = &host.address_book();
    let others = book.nodes_of(FIRST_SET).filter(|node| *node != host.id);
    // A node that is polled knows that there is a leader, and so waits until it has connected.
    let time_limit = if host.is_polled() { FIRST_CALL_TIMEOUT } else { CALL_TIMEOUT };
    let ask =
        |node| ask_node(time_limit, move || host.connections.call(book, node, Request::Overview));
    let mut replies: FuturesUnordered<_> = others.map(ask).collect();

    while let Some(reply) = replies.next().await {
        if let Ok(reply @ Reply::Overview(_)) = reply {
            return Ok(reply);
        }
    }
    Err("it reaches no leader of the registry".to_owned())
}

/// Returns those of `nodes` that are in this node's set, and answer it.
async fn reach(host: &Host, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let _permit = host.link_tests.acquire().await.expect("the semaphore is never closed");
    let book = &host.address_book();
    let Some(gid) = book.set_of(host.id) else { return BTreeSet::new() };
    let others = book.nodes_of(gid).filter(|node| *node != host.id && nodes.contains(node));

    let test = |node| async move { host.connections.test_link(book, node).await.then_some(node) };
    join_all(others.map(test)).await.into_iter().flatten().collect()
}

/// Submits the change that was planned from `view` for a request of the operator.
async fn change_removal(
    host: &Host,
    view: &Overview,
    planned: Result<Option<Change>, RemovalRefusal>,
) -> Result<Reply, String> {
    let book = host.address_book();
    let Ok(Some(change)) = planned else {
        // Nothing is submitted, so the registry cannot refuse an outdated view. But the view may lack
        // the effect of the operator's previous request.
        let registry = host.connections.read(&book, Some(host.id)).await.ok_or(NO_REGISTRY)?;
        if registry.version != view.registry.version {
            return Err(Refusal::Outdated.to_string());
        }
        return Ok(Reply::Removal(planned.map(|_| ())));
    };

    let command = Command { version: view.registry.version, change };
    let result = host.connections.submit(&book, Some(host.id), &command).await;
    result.ok_or(NO_REGISTRY)?.map_err(|refusal| refusal.to_string())?;
    tracing::info!("{}, as the operator has asked", Step::Registry(command));
    Ok(Reply::Removal(Ok(())))
}

const NO_REGISTRY: &str = "its registry does not answer: see `synod status`";

/// Takes the next step toward `version`. The caller repeats its request until this node has saved the version.
async fn finalize(host: &Host, version: ClusterVersion) -> Result<Reply, String> {
    if host.identity.version() >= version {
        return Ok(Reply::Noted);
    }

    let book = host.address_book();
    let registry = host.connections.read(&book, None).await.ok_or(NO_REGISTRY)?;
    host.adopt(&registry);

    // The registry cannot make this check alone, because an old replica would stop at the command. The
    // command names the registry that was checked, so the version does not rise after any later report.
    if registry.cluster_version() < version && registry.ready_version() >= version {
        let command = Command { version: registry.version, change: Change::Finalize(version) };
        if host.connections.submit(&book, None, &command).await == Some(Ok(())) {
            tracing::info!("{}, as the operator has asked", Step::Registry(command));
        }
    }
    Err(format!("it has not turned {version} on yet"))
}

/// Enters an empty node into the registry, once it has answered at its address. The version is read
/// first, so that answer cannot be old.
async fn register(host: &Host, mut entry: NodeEntry) -> Result<Reply, String> {
    if host.config.is_single_node {
        let reason = "it runs with --single-node; restart it with --join in place of that flag";
        return Ok(Reply::NotAdmitted(reason.to_owned()));
    }

    let book = host.address_book();
    let registry = host.connections.read(&book, None).await.ok_or(NO_REGISTRY)?;
    let needed = registry.cluster_version();
    let wire = &mut entry.build.wire;
    if !(wire.oldest..=wire.newest).contains(&needed.0) {
        return Ok(Reply::NotAdmitted(format!(
            "it has {needed}, and this node has wire version {wire}: use the release that the other \
             nodes run"
        )));
    }
    wire.oldest = needed.0;

    let found = describe(&host.config.network, &entry.address, None, FIRST_CALL_TIMEOUT).await;
    let cause = match found {
        Ok(node) if node.disk == entry.disk => None,
        Ok(_) => Some("another node is there".to_owned()),
        Err(cause) => Some(cause.to_string()),
    };
    if let Some(cause) = cause {
        return Err(format!(
            "it cannot reach this node at {} ({cause}): check --listen and --advertise",
            entry.address
        ));
    }

    let command = Command { version: registry.version, change: Change::Register(entry) };
    match host.connections.submit(&book, None, &command).await.ok_or(NO_REGISTRY)? {
        Ok(()) => {
            let registry = host.connections.read(&book, None).await.ok_or(NO_REGISTRY)?;
            Ok(Reply::Registered(registry))
        }
        Err(refusal @ Refusal::Outdated) => Err(refusal.to_string()),
        Err(refusal) => Ok(Reply::NotAdmitted(refusal.to_string())),
    }
}
