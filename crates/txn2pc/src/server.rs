//! Runs a node whose groups are [`Participant`]s, with a [`RecoveryManager`] for each replica.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use net::{ConnectionLimits, Role};
use paxosrsm::{
    Builder, Codec, ConsensusEngine, RequestError, StateMachine, client_service::RequestValidator,
    server::OpenError,
};
use protocol::{NodeId, Time};
use shardkv::{
    Gid, Group, ShardId, layer,
    server::{Node, NodeOptions, ReplicaContext},
};
use tokio::time::{Instant, sleep_until};

use crate::{
    Client, Command, LAYER, MAX_OPERATIONS, Participant, Query, RecoveryManager, StuckTxn,
    command::CommandKind,
};

/// The timeout of one recovery request. A transaction that stays stuck is reported again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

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
    for context in replicas {
        node.tasks.spawn(recovery_task(context));
    }
    Ok(node)
}

/// Boxed, so that it is compiled only in this crate.
#[inline(never)]
fn recovery_task(context: ReplicaContext) -> BoxFuture<'static, ()> {
    Box::pin(run_recovery(context))
}

async fn run_recovery(mut context: ReplicaContext) {
    let started = Instant::now();
    let now = || Time::ZERO.plus(started.elapsed());
    let client =
        Client::new(context.connections.clone().into(), context.seed).with_timeout(REQUEST_TIMEOUT);
    let by_owner = |shards: &[ShardId]| client.shardkv().group_by_owner(shards);
    let mut manager = RecoveryManager::new(context.gid);
    let mut in_flight = FuturesUnordered::new();
    loop {
        let requests = tokio::select! {
            Some((request_id, result)) = in_flight.next() => {
                manager.on_result(request_id, result, &by_owner)
            }
            next = context.notifications.recv() => {
                let Some(notification) = next else { return };
                let Some(stuck) = StuckTxn::decode(&notification) else { continue };
                manager.on_stuck(stuck, &by_owner)
            }
            () = sleep_until(started + manager.deadline().since(Time::ZERO)) => {
                manager.tick(now(), context.is_leader())
            }
        };
        in_flight.extend(requests.into_iter().map(|outgoing| client.send(outgoing)));
    }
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
