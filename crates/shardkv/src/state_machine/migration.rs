//! Shards that come and go. Both the end of serving and its beginning are entries of a log: nothing
//! here knows a clock.

use kvpaxos::Version;
use protocol::mutants;
use shardmaster::{ConfigNum, ExpiredClients, Gid, ShardAssignment, ShardId, ShardMap};

use super::{Group, OwnedShard, Phase, RetiredShard};
use crate::{
    command::Response,
    shard::Shard,
    transfer::{Cursor, TransferChunk},
};

/// Keys that one step frees of a shard that was dropped.
const KEYS_FREED_PER_STEP: usize = 1000;

impl Group {
    /// Whether everything that the configuration gave it is here, and everything that it took away
    /// has stopped being served.
    pub(super) fn can_reconfigure(&self) -> bool {
        self.owned.values().all(|owned| owned.phase == Phase::Serving)
    }

    /// The next configuration. Whoever has nothing to serve may begin with the one with which it came:
    /// what was before is no concern of its.
    pub(super) fn reconfigure(&mut self, map: ShardMap) -> Response {
        if map.num <= self.map.num {
            return Response::Ok;
        }
        let is_next = map.num == self.map.num.next();
        let is_joining = map.since(self.gid) == Some(map.num) && self.owned.is_empty();
        let skips = mutants::is_enabled("skips-a-configuration");
        if !(is_next || is_joining || skips) || !self.can_reconfigure() {
            return Response::Refused;
        }
        if !is_next {
            // It was here before and was let go: nobody needs what it still has.
            self.retired.values_mut().for_each(|retired| retired.is_dropped = true);
        }
        self.map = map;
        for (shard, assignment) in self.map.clone().shards() {
            if assignment.since == self.map.num || skips {
                self.on_reassigned(shard, assignment);
            }
        }
        Response::Ok
    }

    /// The new configuration says something else of this shard than the one before.
    fn on_reassigned(&mut self, shard: ShardId, assignment: ShardAssignment) {
        let ShardAssignment { gid: to, since: config, previous_owner } = assignment;
        if to == self.gid {
            if self.owned.contains_key(&shard) {
                return;
            }
            let owned = match self.take_unassigned(shard) {
                // Nobody else had it meanwhile.
                Some(retired) if previous_owner == self.gid => {
                    OwnedShard { phase: Phase::Serving, shard: retired.shard }
                }
                _ if previous_owner.is_some() => {
                    let phase = Phase::Incoming {
                        from: previous_owner,
                        config,
                        cursor: Cursor::Start,
                        as_of: Version(0),
                    };
                    OwnedShard { phase, shard: Shard::default() }
                }
                _ => OwnedShard { phase: Phase::Serving, shard: Shard::default() },
            };
            self.owned.insert(shard, owned);
        } else if previous_owner == self.gid {
            // Nobody wanted it until now; it waits for its new owner under the new number.
            if let Some(retired) = self.take_unassigned(shard) {
                self.retired.insert((shard, config), RetiredShard { to, ..retired });
            } else if let Some(owned) = self.owned.get_mut(&shard) {
                if to.is_some() {
                    owned.shard.track_changes();
                    owned.phase = Phase::Outgoing { to, config };
                } else {
                    self.stop_serving(shard, to, config);
                }
            }
        }
    }

    /// Takes out what nobody wanted.
    fn take_unassigned(&mut self, shard: ShardId) -> Option<RetiredShard> {
        let mut copies = self.retired.range((shard, ConfigNum(0))..=(shard, ConfigNum(u64::MAX)));
        let key = *copies.find(|(_, retired)| !retired.to.is_some() && !retired.is_dropped)?.0;
        self.retired.remove(&key)
    }

    fn stop_serving(&mut self, shard: ShardId, to: Gid, config: ConfigNum) {
        if let Some(owned) = self.owned.remove(&shard) {
            let is_dropped = mutants::is_enabled("drops-shard-on-freeze");
            self.retired
                .insert((shard, config), RetiredShard { to, shard: owned.shard, is_dropped });
        }
    }

    /// The new owner of a shard has nearly all of it: from here on nobody is served here.
    pub(super) fn freeze_shard(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if config > self.map.num {
            return Response::ConfigNotReached;
        }
        match self.owned.get(&shard).map(|owned| owned.phase) {
            Some(Phase::Outgoing { to, config: moved_in }) if moved_in == config => {
                if mutants::is_enabled("serves-after-freeze") {
                    let copy = self.owned[&shard].shard.clone();
                    self.retired.insert(
                        (shard, config),
                        RetiredShard { to, shard: copy, is_dropped: false },
                    );
                    return Response::Ok;
                }
                self.stop_serving(shard, to, config);
                Response::Ok
            }
            // It was said before, or its new owner has it already.
            _ => Response::Ok,
        }
    }

    /// A piece of a shard that comes here. With the last one the shard is served, at once and whole.
    pub(super) fn install(
        &mut self,
        (shard, config): (ShardId, ConfigNum),
        from: Cursor,
        chunk: &TransferChunk,
    ) -> Response {
        let map = &self.map;
        let incoming = self.owned.get_mut(&shard).and_then(|owned| match owned.phase {
            Phase::Incoming { from, config: moved_in, cursor, as_of } if moved_in == config => {
                Some((owned, from, (cursor, as_of)))
            }
            _ => None,
        });
        // Whoever hears no looks again how far the copy is.
        let Some((owned, old_owner, (cursor, as_of))) = incoming else { return Response::Refused };
        if cursor != from {
            // It may come twice. One that ends at the same place and was read at another time shows other
            // keys, and what was read behind that one would not fit to what is here.
            let is_duplicate = cursor == chunk.next && as_of == chunk.as_of;
            return if is_duplicate { Response::Ok } else { Response::Refused };
        }
        if chunk.next == Cursor::Start {
            // The copy is worth nothing any more, and there is nothing in its place yet.
            if !chunk.items.is_empty() {
                return Response::Refused;
            }
            owned.shard = Shard::default();
        }
        if !owned.shard.install_chunk(chunk, |key| map.shard_of(key) == shard) {
            return Response::Refused;
        }
        owned.phase =
            Phase::Incoming { from: old_owner, config, cursor: chunk.next, as_of: chunk.as_of };
        let serves_early = mutants::is_enabled("serves-before-last-chunk")
            && matches!(chunk.next, Cursor::Changes(_) | Cursor::Sessions(..));
        // The old owner has forgotten the responses to expired clients. Without refusing the same
        // clients, this group would apply a late retry a second time.
        self.expire_clients(chunk.expired);
        if (chunk.next == Cursor::End || serves_early)
            && let Some(owned) = self.owned.get_mut(&shard)
        {
            owned.phase = Phase::Serving;
        }
        Response::Ok
    }

    /// The new owner has all of it, durably: what is here is needed no more.
    pub(super) fn drop_shard(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if config > self.map.num {
            return Response::ConfigNotReached;
        }
        if let Some(retired) = self.retired.get_mut(&(shard, config)) {
            retired.is_dropped = true;
        }
        Response::Ok
    }

    /// Frees a part of what was dropped: a large shard must not hold up the log.
    pub(super) fn free_dropped(&mut self, shard: ShardId, config: ConfigNum) -> Response {
        if let Some(retired) = self.retired.get_mut(&(shard, config))
            && retired.is_dropped
        {
            self.freed_bytes += retired.shard.free(KEYS_FREED_PER_STEP);
            if retired.shard.is_empty() {
                self.retired.remove(&(shard, config));
            }
        }
        Response::Ok
    }

    /// Refuses these clients from now on, and forgets them in every served shard. A shard that arrives
    /// later forgets them at the next expiry.
    pub(super) fn expire_clients(&mut self, expired: ExpiredClients) -> Response {
        if expired > self.expired {
            self.expired = expired;
            for owned in self.owned.values_mut().filter(|owned| owned.phase.is_serving()) {
                owned.shard.sessions.expire(expired);
            }
        }
        Response::Ok
    }
}
