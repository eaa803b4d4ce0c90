//! What a group does after it, or another group, has lost acknowledged log entries.
//!
//! Only an operator starts this, by declaring a group lost or by recovering it from a minority.
//!
//! - If only a lost group can have a shard, the shard's owner starts it again without keys.
//! - A group that the shardmaster finds outdated stops serving, because other replicas may now serve
//!   its shards.
//! - A shard that has lost writes skips many versions. Suppose that a client has read version 8 of a
//!   key, and that write is lost. If a new write got version 8 again, the client's compare-and-set
//!   would match a value that the client has never seen.

use kvpaxos::Version;
use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, Phase};
use crate::{attachment::Attachment, command::Response, shard::Shard};

/// The number of versions to skip after a loss: more than a shard issues between two configurations.
const SKIPPED_VERSIONS: u64 = 1_000_000_000_000;

impl<A: Attachment> Group<A> {
    /// Discards the partial copy of an incoming shard, and serves the shard without keys. The shard's
    /// last version is unknown, so the new versions start at a number that is derived from `config`.
    pub(super) fn start_empty(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if let Some(owned) = self.owned.get_mut(&shard)
            && config == self.map.num
            && !owned.phase.is_serving()
        {
            let version = Version(config.0.saturating_mul(SKIPPED_VERSIONS).min(1 << 61));
            owned.shard = Shard::default();
            owned.shard.table.skip_to(version);
            owned.phase = Phase::Serving;
        }
        Response::Ok
    }

    /// Stops serving all shards if the group has not adopted `config`, but keeps their data. The check
    /// is made here, because the group may have advanced since the migrator asked the shardmaster.
    pub(super) fn stop_if_behind(&mut self, config: ConfigNum) -> Response {
        if self.map.num < config {
            while let Some((&shard, _)) = self.owned.first_key_value() {
                self.stop_serving(shard, Gid::NONE, config);
            }
        }
        Response::Ok
    }

    /// Makes a state that lacks the end of its log fit for use: skips the versions that the
    /// missing writes may have had.
    pub fn skip_versions(&mut self) {
        self.account.count_again();
        for owned in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
            owned.shard.table.skip_to(Version(owned.shard.last_version().0 + SKIPPED_VERSIONS));
            // If the shard is outgoing, its new owner may have copied some of the missing writes.
            // Restarting the change tracker makes that copy start again.
            if owned.shard.changes.since.is_some() {
                owned.shard.changes.start(owned.shard.last_version());
            }
        }
    }
}
