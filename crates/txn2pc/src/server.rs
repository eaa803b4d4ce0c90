//! Runs a [`RecoveryManager`] for each replica of a group.

use std::time::Duration;

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use protocol::Time;
use shardkv::server::{IntentResolver, ResolverContext};
use tokio::time::{Instant, sleep_until};

use crate::{OutgoingRequest, RecoveryManager, RequestResult, TxnRequestId};

/// The timeout of one recovery request. A transaction that stays stuck is reported again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// The [`IntentResolver`] that resolves stuck transactions. Set it in the options of every node
/// that hosts groups.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryRunner;

impl IntentResolver for RecoveryRunner {
    fn run(&self, context: ResolverContext) -> BoxFuture<'static, ()> {
        Box::pin(run_recovery(context))
    }
}

async fn run_recovery(mut context: ResolverContext) {
    let started = Instant::now();
    let now = || Time::ZERO.plus(started.elapsed());
    let mut store = shardkv::Client::new(context.connections.clone(), context.seed);
    store.timeout = REQUEST_TIMEOUT;
    let by_owner = |shards: &[shardkv::ShardId]| store.group_by_owner(shards);
    let mut manager = RecoveryManager::new(context.gid);
    let mut in_flight = FuturesUnordered::new();
    loop {
        let requests = tokio::select! {
            Some((request_id, result)) = in_flight.next() => {
                manager.on_result(request_id, result, &by_owner)
            }
            next = context.next_stuck() => match next {
                Some(stuck) => manager.on_stuck(stuck, &by_owner),
                None => return,
            },
            () = sleep_until(started + manager.deadline().since(Time::ZERO)) => {
                manager.tick(now(), context.is_leader())
            }
        };
        in_flight.extend(requests.into_iter().map(|outgoing| send_request(&store, outgoing)));
    }
}

/// Sends a request after its delay and returns its result.
pub(crate) async fn send_request(
    store: &shardkv::Client,
    outgoing: OutgoingRequest,
) -> (TxnRequestId, RequestResult) {
    let OutgoingRequest { request_id, delay, request } = outgoing;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    let result = match store.request(request).await {
        Ok(reply) => RequestResult::Reply(reply),
        Err(shardkv::Error::TooLarge) => RequestResult::TooLarge,
        Err(shardkv::Error::NoSpace(node)) => RequestResult::NoSpace(node),
        Err(_) => RequestResult::Timeout,
    };
    (request_id, result)
}
