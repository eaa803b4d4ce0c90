//! Ownership changes: at most one group serves a shard, and it serves the latest state.
//!
//! ```text
//!   old owner:  Serving ─ Reconfigure ─▶ Outgoing ─ Freeze ─▶ frozen ─ Drop ─▶ dropped
//!   new owner:            Reconfigure ─▶ Incoming ─ last Install ─▶ Serving
//! ```
//!
//! The old owner stops serving at `Freeze`. The new owner starts with the last chunk, which only a
//! frozen shard provides. Both steps are log entries, so safety does not depend on clocks.
//!
//! The old owner's log decides who gets a shard. Suppose that a configuration assigns it to group
//! B. If B's `Freeze` is logged first, only B can receive the shard. If a later configuration that
//! reassigns the shard is logged first, the shard *skips* B, and B abandons its partial copy.

use shardmaster::{ConfigNum, ExpiredClients, Gid, ShardAssignment, ShardId, ShardMap};

use super::{Fate, FormerShard, Group, OwnedShard, Phase};
use crate::{
    attachment::Attachment,
    command::{MigratorCommand, Response},
    session::keep_none,
    shard::{ChangeTracker, Shard},
    transfer::{TransferChunk, TransferCursor},
};

/// The number of keys that one `FreeDropped` command frees.
const KEYS_FREED_PER_STEP: usize = 1000;

impl<A: Attachment> Group<A> {
    pub(crate) fn apply_migrator(&mut self, command: MigratorCommand) -> Response {
        let response = match command {
            MigratorCommand::Reconfigure(map) => self.reconfigure(*map),
            MigratorCommand::Freeze { shard, config } => self.freeze_shard(shard, config),
            MigratorCommand::Install { chunk, .. } if chunk.top_layer != self.top_layer => {
                Response::Refused
            }
            MigratorCommand::Install { shard, config, from, chunk } => {
                let was_serving = self.is_serving(shard);
                let response = self.install(shard, config, from, &chunk);
                if !was_serving && self.is_serving(shard) {
                    self.received_shards.increment();
                }
                response
            }
            MigratorCommand::Drop { shard, config } => self.drop_shard(shard, config),
            MigratorCommand::FreeDropped { shard, config } => self.free_dropped(shard, config),
            MigratorCommand::Abandon { shard, config } => self.abandon(shard, config),
            MigratorCommand::ExpireClients(expired) => self.expire_clients(expired),
            MigratorCommand::StartEmpty { shard, config } => self.start_empty(shard, config),
            MigratorCommand::StopIfBehind(config) => self.stop_if_behind(config),
            MigratorCommand::Reserve { shard, config, bytes } => self.reserve(shard, config, bytes),
            MigratorCommand::FreezeWithin { shard, config, from, bytes } => {
                self.freeze_within(shard, config, &from, bytes)
            }
        };
        self.settle_account();
        response
    }

    /// Adopts `map` as the group's configuration, if that is safe now.
    ///
    /// Configurations can arrive twice, late or too early. `Ok` tells the migrator that the group is now at
    /// `map` or beyond. `Refused` tells it that nothing has changed.
    ///
    /// Other groups rely on this group to [act](Self::on_reassigned) exactly once on each reassignment of a
    /// shard, in the order of the configurations. The group cannot pass on a shard that it has not received,
    /// so it must not leave a configuration while a shard is incoming. Nothing else may hold the group
    /// back, because the new owner of an outgoing shard may be dead.
    ///
    /// The configurations before the one in which the group [joins](ShardMap::since) do not concern it, and
    /// it is not sent them. It starts afresh there: what an earlier membership has left behind, even an
    /// incoming shard, is [dropped](Self::drop_all_copies). But a served shard may hold writes that exist
    /// nowhere else. A group that serves a shard therefore treats that configuration like any other.
    fn reconfigure(&mut self, map: ShardMap) -> Response {
        if map.num <= self.map.num {
            return Response::Ok;
        }

        let is_next = map.num == self.map.num.next();
        let is_joining =
            map.since(self.gid) == Some(map.num) && self.served_shards().next().is_none();
        if !(is_joining || is_next && self.can_reconfigure()) {
            return Response::Refused;
        }

        if is_joining {
            self.drop_all_copies();
        }
        self.map = map;
        for (shard, assignment) in self.map.clone().shards() {
            if assignment.since == self.map.num {
                self.on_reassigned(shard, assignment);
            }
        }
        Response::Ok
    }

    /// Returns whether no shard is incoming. Outgoing shards do not hold the group back, because
    /// their new owner may be dead.
    pub(super) fn can_reconfigure(&self) -> bool {
        self.owned.values().all(|owned| owned.phase.is_serving())
    }

    /// Gives `shard` its [`Phase`] in this group, after the configuration just adopted has
    /// [changed its owner](ShardAssignment::since).
    ///
    /// Every group runs this function, whether or not it is the old or the new owner. Configurations can
    /// change faster than shards move, so the shard need not be at `previous_owner`. This group has
    /// the *current copy* if it serves the shard, or if it has kept the shard for lack of an owner
    /// and can [take it back](Self::take_unassigned). A copy that is frozen for another group does
    /// not count, because that group may have applied writes since.
    ///
    /// - No write is lost. A shard starts without keys only if it never had an owner. While its owner is
    ///   [`Gid::NONE`], nobody serves the shard, and the current copy is
    ///   [frozen](Self::stop_serving) for that owner.
    /// - A shard that has an owner is served from its current copy until the freeze. Its changes are
    ///   [tracked](ChangeTracker::start) while it is outgoing, so that the copy misses none.
    /// - Only the latest owner can get the current copy. A group that was copying the shard under
    ///   an earlier configuration waits forever, unless the group with the current copy keeps the
    ///   [proof](Self::has_skipped) that the shard has skipped that group.
    fn on_reassigned(&mut self, shard: ShardId, assignment: ShardAssignment) {
        let ShardAssignment { gid: to, since: config, previous_owner } = assignment;

        // This group still has a shard that it has kept for lack of an owner.
        if let Some(former) = self.take_unassigned(shard) {
            self.owned.insert(shard, OwnedShard { phase: Phase::Serving, shard: former.shard });
        }

        if let Some(owned) = self.owned.get_mut(&shard) {
            // This group has the current copy. If the shard was outgoing, that migration ends here,
            // and `last_current` proves to its new owner that the shard will not come.
            self.last_current.insert(shard, config);
            owned.phase = Phase::Serving;
            owned.shard.changes = ChangeTracker::default();

            if to == Gid::NONE {
                self.stop_serving(shard, to, config);
            } else if to != self.gid {
                owned.shard.changes.start(owned.shard.last_version());
                owned.phase = Phase::Outgoing { to, config };
            }
        } else if to == self.gid {
            // Only the first owner of a shard has no keys to wait for.
            let phase = if previous_owner.is_some() {
                Phase::Incoming { config, cursor: TransferCursor::Start }
            } else {
                Phase::Serving
            };
            self.owned.insert(shard, OwnedShard { phase, shard: Shard::default() });
        }
    }

    /// Handles the request of the group that `config` made the owner of `shard`, to make the shard's
    /// state final.
    ///
    /// The sender can be ahead of this group or far behind it, and repeats the request if the reply is lost.
    /// It concludes from the answer:
    ///
    /// - `Ok`: this group has stopped serving the shard under `config`, and
    ///   [keeps](Self::stop_serving) that final state for the sender alone, until the sender has
    ///   installed it.
    /// - `ConfigNotReached`: this group has yet to adopt `config`, and nothing has changed.
    /// - `Refused`: this group has no copy to hand over under `config`, and nothing has changed.
    ///
    /// Once the copy is dropped, nobody waits for the answer, which may be `Ok` or `Refused`.
    pub(super) fn freeze_shard(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if config > self.map.num {
            return Response::ConfigNotReached;
        }

        match self.owned.get(&shard).map(|owned| &owned.phase) {
            Some(&Phase::Outgoing { to, config: expected_config }) if expected_config == config => {
                self.stop_serving(shard, to, config);
                Response::Ok
            }
            // The shard is already frozen for the sender, which may have missed the first reply.
            _ if self.former.get(&(shard, config)).is_some_and(|copy| copy.to.is_some()) => {
                Response::Ok
            }
            _ => Response::Refused,
        }
    }

    /// [Adds](Shard::install_chunk) a chunk, which the old owner has read at cursor `from`, to the copy of
    /// an incoming shard.
    ///
    /// Chunks can be lost, repeated or delayed, even until the shard is served, or is incoming again under
    /// another configuration. The copy must get the chunks of its own migration without a gap or a
    /// repetition, and the group serves the shard from the moment that the copy is complete.
    ///
    /// `Ok` tells the migrator that the copy has reached `chunk.next`. `Refused` makes the migrator read the
    /// cursor again. A chunk that is invalid, or is not the next one, changes nothing in the group.
    /// Both answers fit a repeat of the latest chunk, for which `Ok` saves the migrator a query.
    /// There is no other answer, because the group asks for chunks only after it has adopted `config`.
    ///
    /// The old owner may have discarded the stored responses of the clients in `chunk.expired`. By
    /// the time that this group serves the shard, it must have [expired](Self::expire_clients)
    /// those clients too, or it could apply their retries a second time.
    fn install(
        &mut self,
        shard: ShardId,
        config: ConfigNum,
        from: TransferCursor,
        chunk: &TransferChunk,
    ) -> Response {
        let Some(owned) = self.owned.get_mut(&shard) else { return Response::Refused };
        let Phase::Incoming { config: expected_config, ref cursor } = owned.phase else {
            return Response::Refused;
        };

        if expected_config != config {
            return Response::Refused;
        }
        if *cursor != from {
            let is_duplicate = *cursor == chunk.next;
            return if is_duplicate { Response::Ok } else { Response::Refused };
        }

        if !owned.shard.install_chunk(chunk, shard, &self.map) {
            return Response::Refused;
        }

        owned.phase = Phase::Incoming { config, cursor: chunk.next.clone() };
        self.expire_clients(chunk.expired);
        if chunk.next == TransferCursor::End
            && let Some(owned) = self.owned.get_mut(&shard)
        {
            owned.phase = Phase::Serving;
        }
        Response::Ok
    }

    /// Gives up the copy of `shard` that was frozen under `config`, which its new owner has installed.
    ///
    /// The command can be repeated or delayed, even until the shard has returned and is served or frozen
    /// here again. Freeing a large shard at once would delay other commands, so the copy is only
    /// [marked](Fate::Dropped), and `FreeDropped` removes it later.
    ///
    /// `Ok` tells the migrator that the copy is marked or gone. A group that has yet to adopt `config` answers
    /// `ConfigNotReached`.
    fn drop_shard(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if config > self.map.num {
            return Response::ConfigNotReached;
        }
        if let Some(former) = self.former.get_mut(&(shard, config)) {
            former.is_dropped = true;
        }
        Response::Ok
    }

    /// Frees one batch of keys. Freeing a large shard at once would delay other commands.
    fn free_dropped(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if let Some(former) = self.former.get_mut(&(shard, config))
            && former.fate() == Fate::Dropped
        {
            self.account.count_freed(former.shard.free(KEYS_FREED_PER_STEP));
            if former.shard.table.is_empty() {
                self.former.remove(&(shard, config));
            }
        }
        Response::Ok
    }

    /// Stops waiting for a shard that has skipped this group.
    fn abandon(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        // Incoming shards always belong to the current configuration.
        if config == self.map.num && !self.is_serving(shard) {
            self.drop_owned(shard, config);
        }
        Response::Ok
    }

    /// Returns whether this group had the current copy of `shard` when a configuration after `config`
    /// reassigned it.
    pub(super) fn has_skipped(&self, shard: ShardId, config: ConfigNum) -> bool {
        self.last_current.get(&shard).is_some_and(|last| *last > config)
    }

    /// Removes and returns the copy of `shard` that was kept while it had no owner.
    fn take_unassigned(&mut self, shard: ShardId) -> Option<FormerShard<A>> {
        let mut copies = self.former.range((shard, ConfigNum(0))..=(shard, ConfigNum(u64::MAX)));
        let (&key, _) = copies.find(|(_, former)| former.fate() == Fate::Unassigned)?;
        self.former.remove(&key)
    }

    /// Drops the copies from an earlier membership of this group, which nobody needs any more.
    fn drop_all_copies(&mut self) {
        while let Some((&shard, _)) = self.owned.first_key_value() {
            self.drop_owned(shard, self.map.num);
        }
        for former in self.former.values_mut() {
            former.is_dropped = true;
        }
    }

    /// Stops serving an owned shard, and keeps it as a [`FormerShard`] of `config`, frozen for group
    /// `to`. Requests of clients look only at the owned shards, so they no longer find this one.
    pub(super) fn stop_serving(&mut self, shard: ShardId, to: Gid, config: ConfigNum) {
        if let Some(owned) = self.owned.remove(&shard) {
            let frozen = FormerShard { to, shard: owned.shard, is_dropped: false };
            self.former.insert((shard, config), frozen);
        }
    }

    /// Turns an owned shard that no group needs into a dropped [`FormerShard`] of `config`.
    fn drop_owned(&mut self, shard: ShardId, config: ConfigNum) {
        if let Some(owned) = self.owned.remove(&shard) {
            let dropped = FormerShard { to: Gid::NONE, shard: owned.shard, is_dropped: true };
            self.former.insert((shard, config), dropped);
        }
    }

    /// Refuses these clients from now on and discards their sessions in every served shard. A shard
    /// that arrives later is cleaned up at the next expiry.
    fn expire_clients(&mut self, expired: ExpiredClients) -> Response {
        if expired > self.expired {
            self.expired = expired;
            for owned in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
                owned.shard.sessions.expire(expired, keep_none);
                owned.shard.attachment.expire_clients(expired);
            }
        }
        Response::Ok
    }
}
