//! Runs a node whose groups are [`Participant`]s, with a [`RecoveryManager`] for each replica.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use net::{ConnectionLimits, Role};
use paxosrsm::{
    Builder, Codec, ConsensusEngine, RequestError, StateMachine, client_service::RequestValidator,
    server::OpenError,
};
use protocol::NodeId;
use shardkv::{
    Gid, Group, layer,
    server::{Node, NodeOptions, Notifications, ReplicaContext},
};

use crate::{
    Client, Command, LAYER, Limits, MAX_OPERATIONS, Participant, Query, RecoveryManager, StuckTxn,
    command::CommandKind,
};

/// Starts this node's replica of each group.
///
/// # Errors
///
/// As for [`shardkv::server::open`].
pub async fn open<E: ConsensusEngine>(
    builder: Builder<E>,
    options: NodeOptions,
) -> Result<Node, OpenError> {
    open_wrapped(builder, options, Participant::new).await
}

/// Like [`open`], for a state machine that wraps a [`Participant`] and passes on the notifications of
/// its scheduler.
///
/// # Errors
///
/// As for [`open`].
pub async fn open_wrapped<E: ConsensusEngine, M: StateMachine + RequestValidator>(
    builder: Builder<E>,
    options: NodeOptions,
    new_state: fn(Gid) -> M,
) -> Result<Node, OpenError> {
    let (mut node, replicas) = shardkv::server::open_wrapped(builder, options, new_state).await?;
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

/// Clients may coordinate and resolve transactions. Only nodes clean up after expired clients.
impl RequestValidator for Participant {
    const SERVICE: &'static str = Group::SERVICE;
    const LIMITS: ConnectionLimits = Group::LIMITS;

    fn validate_command(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        match layer::decode(LAYER, bytes) {
            None => Group::validate_command(node, bytes),
            Some(Command::Shrink(_)) => Err(RequestError::Malformed),
            Some(command) => command.is_within_limits().then_some(()).ok_or(RequestError::TooLarge),
        }
    }

    fn role_for_command(bytes: &Bytes) -> Role {
        use CommandKind::{Decide, Exec, Fence, Forget, Prepare, Shardkv, Shrink};
        match Command::peek(bytes) {
            Some(Exec | Prepare | Decide | Fence) => Role::Client,
            Some(Forget | Shrink) => Role::Node,
            Some(Shardkv) | None => Group::role_for_command(bytes),
        }
    }

    fn validate_query(node: Option<NodeId>, bytes: &Bytes) -> Result<(), RequestError> {
        let keys = match layer::decode(LAYER, bytes) {
            None | Some(Query::Shardkv(_)) => return Group::validate_query(node, bytes),
            Some(Query::Read(keys) | Query::ReadForUpdate(_, _, keys)) => keys.len(),
            Some(Query::Validate(expected)) => expected.len(),
            Some(Query::OrphanedTxns(_)) => return node.map(drop).ok_or(RequestError::Malformed),
            Some(Query::TxnStatus(..) | Query::Participants(_) | Query::Time(_)) => 0,
            Some(Query::PreparedTxns | Query::OldestPrepared) => 0,
        };
        if keys > MAX_OPERATIONS { Err(RequestError::TooLarge) } else { Ok(()) }
    }
}
