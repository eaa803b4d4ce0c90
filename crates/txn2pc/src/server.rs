//! Runs a [`Warden`] beside each replica of a group.

use std::time::Duration;

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use protocol::Time;
use shardkv::{IntentResolver, server::Post};
use tokio::time::{Instant, sleep_until};

use crate::{Errand, ErrandNo, Heard, Warden};

/// How long an errand may take. Whoever is stuck is named again.
const PATIENCE: Duration = Duration::from_secs(2);

/// Sees to transactions that are stuck. Hand it to every node that hosts groups.
#[derive(Clone, Copy, Debug)]
pub struct Resolving;

impl IntentResolver for Resolving {
    fn run(&self, post: Post) -> BoxFuture<'static, ()> {
        Box::pin(watch(post))
    }
}

async fn watch(mut post: Post) {
    let born = Instant::now();
    let now = || Time::ZERO.plus(born.elapsed());
    let mut store = shardkv::Client::new(post.connections.clone(), post.seed);
    store.budget = PATIENCE;
    let sort = |shards: &[shardkv::ShardId]| store.sorted(shards);
    let mut warden = Warden::new(post.gid);
    let mut under_way = FuturesUnordered::new();
    loop {
        let errands = tokio::select! {
            Some((no, heard)) = under_way.next() => warden.heard(no, heard, &sort),
            notice = post.notice() => match notice {
                Some(stuck) => warden.stuck(stuck, &sort),
                None => return,
            },
            () = sleep_until(born + warden.deadline().since(Time::ZERO)) => {
                warden.wake(now(), post.leads())
            }
        };
        under_way.extend(errands.into_iter().map(|errand| carry(&store, errand)));
    }
}

/// Goes for an errand, and says what came of it.
pub(crate) async fn carry(store: &shardkv::Client, errand: Errand) -> (ErrandNo, Heard) {
    let Errand { no, after, parcel } = errand;
    if !after.is_zero() {
        tokio::time::sleep(after).await;
    }
    let heard = match store.bring(parcel).await {
        Ok(said) => Heard::Said(said),
        Err(shardkv::Error::Refused(shardkv::client::Spread)) => Heard::Spread,
        Err(shardkv::Error::TooLarge) => Heard::TooLarge,
        Err(_) => Heard::Nothing,
    };
    (no, heard)
}
