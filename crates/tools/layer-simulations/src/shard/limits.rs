//! Draws the limits and timeouts of a run. They are often tiny, so that the run reaches them.

use std::time::Duration;

use paxosrsm::{Codec, clerk::AttemptResult, message::ClientRequest};
use protocol::Rng;
use shardkv::{Command, MigratorCommand, transfer::TransferCursor};

use super::ShardedStore;
use crate::StoreLimits;

impl StoreLimits {
    /// Draws small values for about half of the sizes, and for `short_rate` per mille of the timeouts.
    /// The others stay as they are. No short timeout exceeds two seconds.
    pub(super) fn shrink(&mut self, rng: &mut Rng, short_rate: u64) {
        size(&mut self.shardkv.max_responses, 1, rng);
        size(&mut self.shardkv.max_chunk_bytes, 256, rng);
        size(&mut self.shardkv.max_waiting_calls, 2, rng);

        // Each layer has its own generator, so that a seed draws the same values without the higher
        // layers.
        #[cfg(feature = "txn2pc")]
        shrink_txn2pc(&mut self.txn2pc, &mut rng.fork(1), short_rate);
        #[cfg(feature = "datastore")]
        shorten(&mut self.datastore.first_pause, 2, &mut rng.fork(2), 900);

        shorten(&mut self.shardkv.master_timeout, 100, rng, short_rate);
        shorten(&mut self.shardkv.migrator_timeout, 100, rng, short_rate);
        shorten(&mut self.shardkv.close_interval, 20, &mut rng.fork(3), 500);
    }

    /// Returns the most memory that the bulky results of a group take, if it has transactions.
    pub(super) fn max_result_bytes(&self) -> u64 {
        #[cfg(feature = "txn2pc")]
        return self.txn2pc.max_result_bytes as u64;
        #[cfg(not(feature = "txn2pc"))]
        0
    }
}

#[cfg(feature = "txn2pc")]
fn shrink_txn2pc(limits: &mut txn2pc::Limits, rng: &mut Rng, short_rate: u64) {
    size(&mut limits.max_result_bytes, 64, rng);
    size(&mut limits.max_resolvers, 1, rng);
    size(&mut limits.max_unfinished, 1, rng);
    size(&mut limits.max_unknown, 1, rng);
    shorten(&mut limits.abort_grace, 10, rng, short_rate);
    shorten(&mut limits.finish_timeout, 50, rng, short_rate);
    shorten(&mut limits.recovery_timeout, 300, rng, short_rate);
}

/// In half of the runs, sets `limit` to 1, 2, 4 or 8 times `smallest`.
fn size(limit: &mut usize, smallest: usize, rng: &mut Rng) {
    if rng.chance(500) {
        *limit = smallest << rng.below(4);
    }
}

/// In `rate` per mille of the runs, sets `timeout` to 1, 2 or 4 times `shortest_millis`.
fn shorten(timeout: &mut Duration, shortest_millis: u64, rng: &mut Rng, rate: u64) {
    if rng.chance(rate) {
        *timeout = Duration::from_millis(shortest_millis << rng.below(3));
    }
}

impl ShardedStore {
    /// Hits a probe if `result` says that the client's session is full.
    pub(super) fn probe_full_session(&mut self, request: &ClientRequest, result: &AttemptResult) {
        let AttemptResult::Done { bytes, .. } = result else { return };
        let is_full = *bytes == shardkv::Response::SessionFull.to_bytes();
        #[cfg(feature = "txn2pc")]
        let is_full = is_full || *bytes == txn2pc::Response::SessionFull.to_bytes();
        if request.is_command && is_full {
            self.probes.hit("limit of responses reached");
        }
    }

    /// Hits the probes of the limits that show in requests. The clients report the other limits.
    pub(super) fn probe_limits(&mut self, request: &ClientRequest) {
        if !request.is_command {
            return;
        }
        match Command::decode(&request.bytes) {
            Some(Command::Close(_)) => self.probes.hit("client closed its requests"),
            Some(Command::Migrator(MigratorCommand::Install { chunk, .. }))
                if !chunk.is_caught_up && chunk.next != TransferCursor::End =>
            {
                self.probes.hit("limit of a chunk reached");
            }
            _ => {}
        }
    }
}
