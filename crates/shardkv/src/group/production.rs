//! Reservations: a shard is frozen only if its new owner has set memory aside for all that is left of it.
//!
//! ```text
//!   new owner:            Reserve(n) ─┐                  ┌─▶ Install* ─▶ serves, and ends the reservation
//!   old owner:  Rest ─▶               └─▶ FreezeWithin(n) ┴─▶ Refused if more than n bytes are left
//! ```
//!
//! Nobody serves a frozen shard, so its chunks are never refused. And clients write until the freeze, so only
//! the old owner's log can tell what is left.

mod stored;

use shardmaster::{ConfigNum, ShardId};

use super::{Group, OwnedShard, Phase};
use crate::{attachment::Attachment, command::Response, transfer::TransferCursor};

impl<A: Attachment> Group<A> {
    /// Returns the bytes to reserve for what a copy at `from` lacks, if that copy can go on.
    pub(crate) fn rest_bytes(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: &TransferCursor,
    ) -> Option<u64> {
        let (copy, _) = self.offered_copy(shard, config)?;
        copy.rest_bytes(from, u64::MAX)
    }

    pub(crate) fn reserved_bytes(&self, shard: ShardId) -> u64 {
        self.owned.get(&shard).map_or(0, |owned| owned.shard.reserved_bytes)
    }

    /// A reservation never shrinks, because a freeze that names the larger one may still be on its way.
    pub(super) fn reserve(&mut self, shard: ShardId, config: ConfigNum, bytes: u64) -> Response {
        match self.owned.get_mut(&shard) {
            Some(OwnedShard { phase: Phase::Incoming { config: expected, .. }, shard })
                if *expected == config =>
            {
                shard.reserved_bytes = shard.reserved_bytes.max(bytes);
                Response::Ok
            }
            _ => Response::Refused,
        }
    }

    pub(super) fn freeze_within(
        &mut self,
        shard: ShardId,
        config: ConfigNum,
        from: &TransferCursor,
        bytes: u64,
    ) -> Response {
        if let Some((served, false)) = self.offered_copy(shard, config)
            && served.rest_bytes(from, bytes).is_none()
        {
            return Response::Refused;
        }
        self.freeze_shard(shard, config)
    }

    /// Brings the account up to date after a migrator's command, which may have changed any shard.
    pub(super) fn settle_account(&mut self) {
        for arrived in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
            arrived.shard.reserved_bytes = 0;
        }
        for given_up in self.former.values_mut() {
            given_up.shard.reserved_bytes = 0;
        }
        self.account.count_again();
    }
}
