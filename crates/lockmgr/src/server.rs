//! Runs one replica of a lock service.

use bytes::Bytes;
use futures_util::future::join_all;
use paxosrsm::{
    Builder, Codec, ConsensusEngine,
    message::{Reply, Request},
    server::{self, OpenError, ReplicaHandle, ReplicaNode, RunningReplica},
};

use crate::{
    LockStateMachine, Policy,
    message::{LockServiceReply, LogEntry},
};

/// The maximum number of the leader's own entries that are submitted concurrently.
const MAX_PROPOSALS: usize = 256;

/// Recovers and starts this node's replica. The service keeps the `policy` of its first leader.
///
/// # Errors
///
/// If the replica cannot be recovered, or its address is not available.
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    policy: Policy,
) -> Result<ReplicaNode<E>, OpenError> {
    let (node, mut replicas) = server::open(builder, |_| LockStateMachine::default()).await?;
    let RunningReplica { handle, mut notifications, .. } = replicas.remove(0);
    let mut node = node.with_handle(handle.clone());

    // The leader's scheduler emits its log entries as notifications, which this task submits.
    node.tasks.spawn(async move {
        let mut entries = Vec::new();
        while notifications.recv_many(&mut entries, MAX_PROPOSALS).await > 0 {
            join_all(entries.drain(..).map(|entry| propose::<E>(&handle, entry, policy))).await;
        }
    });
    Ok(node)
}

/// Submits an entry from the scheduler. Errors are ignored, because the scheduler retries.
async fn propose<E: ConsensusEngine>(handle: &ReplicaHandle<E>, entry: Bytes, policy: Policy) {
    // The scheduler does not know the configured policy, so it is filled in here.
    let entry = match LogEntry::decode(&entry) {
        Some(LogEntry::NewEpoch(_)) => LogEntry::NewEpoch(policy).to_bytes(),
        _ => entry,
    };

    if let Ok(Reply::Done(done)) = handle.request(None, Request::command(entry)).await {
        log_warnings(&done.bytes, policy);
    }
}

/// Tells the operator of a policy that was ignored, and of each deadlock that was broken.
fn log_warnings(reply: &Bytes, configured: Policy) {
    match LockServiceReply::decode(reply) {
        Some(LockServiceReply::Policy(policy)) if policy != configured => {
            tracing::warn!("ignoring policy {configured}: the service was created with {policy}");
        }
        Some(LockServiceReply::Victims(victims)) => {
            for (session, deadlock) in victims {
                tracing::warn!("refused a request of session {session}: {deadlock}");
            }
        }
        _ => {}
    }
}
