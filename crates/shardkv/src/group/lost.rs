//! What a group does after it, or another group, has lost acknowledged log entries.
//!
//! Only an operator starts this, by declaring a group lost or by recovering it from a minority.

use kvpaxos::Version;
use shardmaster::{ConfigNum, Gid, ShardId};

use super::{Group, Phase};
use crate::{attachment::Attachment, command::Response, shard::Shard};

/// More versions than a shard issues between two configurations. A version that was issued for a
/// lost write must not be issued again, or a compare could match another value.
const SKIPPED_VERSIONS: u64 = 1_000_000_000_000;

impl<A: Attachment> Group<A> {
    /// Serves an incoming shard without keys.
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

    /// Stops serving, but keeps the data. The migrator's view may be out of date, so the log decides
    /// whether the group is behind.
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
        for owned in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
            owned.shard.table.skip_to(Version(owned.shard.last_version().0 + SKIPPED_VERSIONS));
            // A new owner may have copied some of the missing writes, so it must start again.
            if owned.shard.changes.since.is_some() {
                owned.shard.changes.start(owned.shard.last_version());
            }
        }
    }
}
