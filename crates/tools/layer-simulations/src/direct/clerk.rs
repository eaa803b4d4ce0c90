//! Maps and replies for tests that step a [`Clerk`] by hand.

use std::fmt::Debug;

use paxosrsm::{Codec, clerk::AttemptResult};
use shardkv::{
    ClientId, Group, ShardMap,
    clerk::{Attempt, Clerk, Step},
};

use super::Harness;

/// Returns configuration 1: group 1 owns shards 0 and 2, and group 2 owns shards 1 and 3.
pub fn first_map() -> ShardMap {
    Harness::<Group>::new(4, &[1, 2]).master.latest().clone()
}

/// Returns configuration 2, which reassigns shard 0 to group 2.
pub fn second_map() -> ShardMap {
    let mut harness = Harness::<Group>::new(4, &[1, 2]);
    harness.assign(0, 2);
    harness.master.latest().clone()
}

/// Creates a clerk with `map` and client id 7.
pub fn clerk(map: ShardMap) -> Clerk {
    let mut clerk = Clerk::new(1);
    clerk.update_map(map);
    clerk.set_client_id(ClientId::lowest(7));
    clerk
}

#[track_caller]
pub fn expect_send(step: Step<impl Debug>) -> Attempt {
    match step {
        Step::Send(attempt) => attempt,
        other => panic!("nothing was sent: {other:?}"),
    }
}

pub fn replied(response: &impl Codec) -> AttemptResult {
    AttemptResult::Done { bytes: response.to_bytes(), leader_hint: None }
}
