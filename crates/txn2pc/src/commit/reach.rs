//! Which shards a coordinator's requests can have reached. Without a request, a shard never votes yes.
//!
//! A transaction normally needs a no vote to abort, and a group that is down gives none. But suppose that
//! the coordinator could not even connect to that group, and sends it nothing more. The group's shards can
//! then never vote yes, so no resolver can ever commit. The coordinator may abort, and unlock the keys in the
//! other groups.
//!
//! A shard counts as unreached only if every request to it is known not to be applied. A request that
//! has timed out may have been applied, and so may a request that is still in flight. A shard takes its
//! vote along when it moves, so the requests to all its owners count.

use std::collections::BTreeMap;

use shardkv::ShardId;

/// For each participant, the number of `Exec`s and `Prepare`s that may have reached it, or still may.
#[derive(Clone, Debug)]
pub(super) struct Reach {
    requests: BTreeMap<ShardId, u32>,
}

impl Reach {
    /// Starts with no request to any of the `participants`.
    pub(super) fn new(participants: &[ShardId]) -> Self {
        Self { requests: participants.iter().map(|shard| (*shard, 0)).collect() }
    }

    /// Counts a new request for `shards`.
    pub(super) fn on_request(&mut self, shards: &[ShardId]) {
        for shard in shards {
            *self.requests_to(*shard) += 1;
        }
    }

    /// Takes back a request for `shards` that has ended, and of which no attempt was or will be applied.
    pub(super) fn on_not_applied(&mut self, shards: &[ShardId]) {
        for shard in shards {
            *self.requests_to(*shard) -= 1;
        }
    }

    /// Returns the shards that cannot vote yes, unless they are sent a further request.
    pub(super) fn unreached(&self) -> Vec<ShardId> {
        let unreached = self.requests.iter().filter(|&(_, count)| *count == 0);
        unreached.map(|(shard, _)| *shard).collect()
    }

    fn requests_to(&mut self, shard: ShardId) -> &mut u32 {
        self.requests.get_mut(&shard).expect("the shard is a participant")
    }
}
