//! Runs a node whose groups are [`Participant`]s, with a [`RecoveryManager`] for each replica.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use net::Addr;
use paxosrsm::{Builder, Codec, ConsensusEngine, Metered, server::OpenError};
use protocol::NodeId;
use shardkv::{
    Gid,
    server::{Node, Notifications, ReplicaContext},
};

use crate::{
    client::Client,
    command::StuckTxn,
    commit::{participant::Participant, recovery_manager::RecoveryManager},
    limits::Limits,
};

/// Starts this node's replica of each group.
///
/// # Errors
///
/// As for [`shardkv::server::open`].
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    master: BTreeMap<NodeId, Addr>,
) -> Result<Node, OpenError> {
    open_wrapped(builder, master, Participant::new).await
}

/// Like [`open`], for a state machine that wraps a [`Participant`] and passes on the notifications of
/// its scheduler.
///
/// # Errors
///
/// As for [`open`].
pub async fn open_wrapped<E: ConsensusEngine, M: Metered>(
    builder: Builder<E>,
    master: BTreeMap<NodeId, Addr>,
    new_state: fn(Gid) -> M,
) -> Result<Node, OpenError> {
    let (mut node, replicas) = shardkv::server::open_wrapped(builder, master, new_state).await?;
    for (context, notifications) in replicas {
        node.tasks.spawn(run_recovery(context, notifications, Limits::DEFAULT));
    }
    Ok(node)
}

/// Runs the [`RecoveryManager`] of a replica until the replica stops.
#[inline(never)]
pub fn run_recovery(
    context: ReplicaContext,
    mut notifications: Notifications,
    limits: Limits,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        // The seed does not matter, because this client begins no transaction.
        let client = Client::wrap(context.client.clone(), limits, 0);
        let client = client.with_timeout(limits.recovery_timeout);
        let mut runner = client.runner(RecoveryManager::new(context.gid, limits));

        // The scheduler's reports of stuck transactions arrive as notifications.
        loop {
            runner.task.is_leader = context.is_leader();
            tokio::select! {
                biased;
                () = runner.step() => {}
                next = notifications.recv() => {
                    let Some(notification) = next else { return };
                    if let Some(stuck) = StuckTxn::decode(&notification) {
                        runner.task.report(stuck);
                    }
                }
            }

            if let Some(event) = runner.task.event.take() {
                context.client.environment().trace(event);
            }
        }
    })
}
