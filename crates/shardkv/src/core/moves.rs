//! Shards that come and go. Both the end of serving and its beginning are entries of a log: nothing
//! here knows a clock.

use kvpaxos::Version;
use protocol::planted;
use shardmaster::{ConfigNum, Expired, Gid, Place, ShardId, ShardMap};

use super::{Group, Held, Left, Phase};
use crate::{
    command::Response,
    image::{Cursor, Piece},
    shard::Shard,
};

/// Keys that one step frees of a shard that was dropped.
const SWEPT: usize = 1000;

impl Group {
    /// Whether everything that the configuration gave it is here, and everything that it took away
    /// has stopped being served.
    pub(super) fn is_settled(&self) -> bool {
        self.held.values().all(|held| held.phase == Phase::Serving)
    }

    /// The next configuration. Whoever has nothing to serve may begin with the one with which it came:
    /// what was before is no concern of its.
    pub(super) fn follow(&mut self, map: ShardMap) -> Response {
        if map.num <= self.map.num {
            return Response::Noted;
        }
        let next = map.num == self.map.num.next();
        let first = map.since(self.gid) == Some(map.num) && self.held.is_empty();
        let skips = planted::is("skips-a-configuration");
        if !(next || first || skips) || !self.is_settled() {
            return Response::Refused;
        }
        if !next {
            // It was here before and was let go: nobody needs what it still has.
            self.left.values_mut().for_each(|left| left.dropped = true);
        }
        self.map = map;
        for (shard, place) in self.map.clone().shards() {
            if place.since == self.map.num || skips {
                self.moved(shard, place);
            }
        }
        Response::Noted
    }

    /// The new configuration says something else of this shard than the one before.
    fn moved(&mut self, shard: ShardId, place: Place) {
        let Place { gid: to, since: at, from } = place;
        if to == self.gid {
            if self.held.contains_key(&shard) {
                return;
            }
            let held = match self.parked(shard) {
                // Nobody else had it meanwhile.
                Some(left) if from == self.gid => Held { phase: Phase::Serving, shard: left.shard },
                _ if from.is_some() => {
                    let phase =
                        Phase::Arriving { from, at, cursor: Cursor::Start, as_of: Version(0) };
                    Held { phase, shard: Shard::default() }
                }
                _ => Held { phase: Phase::Serving, shard: Shard::default() },
            };
            self.held.insert(shard, held);
        } else if from == self.gid {
            // Nobody wanted it until now; it waits for its new owner under the new number.
            if let Some(left) = self.parked(shard) {
                self.left.insert((shard, at), Left { to, ..left });
            } else if let Some(held) = self.held.get_mut(&shard) {
                if to.is_some() {
                    held.shard.note_changes();
                    held.phase = Phase::Handing { to, at };
                } else {
                    self.stop_serving(shard, to, at);
                }
            }
        }
    }

    /// Takes out what nobody wanted.
    fn parked(&mut self, shard: ShardId) -> Option<Left> {
        let mut all = self.left.range((shard, ConfigNum(0))..=(shard, ConfigNum(u64::MAX)));
        let key = *all.find(|(_, left)| !left.to.is_some() && !left.dropped)?.0;
        self.left.remove(&key)
    }

    fn stop_serving(&mut self, shard: ShardId, to: Gid, at: ConfigNum) {
        if let Some(held) = self.held.remove(&shard) {
            let dropped = planted::is("deletes-with-the-freeze");
            self.left.insert((shard, at), Left { to, shard: held.shard, dropped });
        }
    }

    /// The new owner of a shard has nearly all of it: from here on nobody is served here.
    pub(super) fn freeze_shard(&mut self, shard: ShardId, at: ConfigNum) -> Response {
        if at > self.map.num {
            return Response::Early;
        }
        match self.held.get(&shard).map(|held| held.phase) {
            Some(Phase::Handing { to, at: by }) if by == at => {
                if planted::is("serves-after-the-hand-over") {
                    let copy = self.held[&shard].shard.clone();
                    self.left.insert((shard, at), Left { to, shard: copy, dropped: false });
                    return Response::Noted;
                }
                self.stop_serving(shard, to, at);
                Response::Noted
            }
            // It was said before, or its new owner has it already.
            _ => Response::Noted,
        }
    }

    /// A piece of a shard that comes here. With the last one the shard is served, at once and whole.
    pub(super) fn install(
        &mut self,
        (shard, at): (ShardId, ConfigNum),
        from: Cursor,
        piece: &Piece,
    ) -> Response {
        let map = &self.map;
        let arriving = self.held.get_mut(&shard).and_then(|held| match held.phase {
            Phase::Arriving { from, at: by, cursor, as_of } if by == at => {
                Some((held, from, (cursor, as_of)))
            }
            _ => None,
        });
        // Whoever hears no looks again how far the copy is.
        let Some((held, old, (cursor, as_of))) = arriving else { return Response::Refused };
        if cursor != from {
            // It may come twice. One that ends at the same place and was read at another time shows other
            // keys, and what was read behind that one would not fit to what is here.
            let again = cursor == piece.next && as_of == piece.as_of;
            return if again { Response::Noted } else { Response::Refused };
        }
        if piece.next == Cursor::Start {
            // The copy is worth nothing any more, and there is nothing in its place yet.
            if !piece.items.is_empty() {
                return Response::Refused;
            }
            held.shard = Shard::default();
        }
        if !held.shard.take(piece, |key| map.shard_of(key) == shard) {
            return Response::Refused;
        }
        held.phase = Phase::Arriving { from: old, at, cursor: piece.next, as_of: piece.as_of };
        let early = planted::is("serves-before-all-is-there")
            && matches!(piece.next, Cursor::Changes(_) | Cursor::Clients(..));
        // The old owner has forgotten the responses to expired clients. Without refusing the same
        // clients, this group would apply a late retry a second time.
        self.expire(piece.expired);
        if (piece.next == Cursor::End || early)
            && let Some(held) = self.held.get_mut(&shard)
        {
            held.phase = Phase::Serving;
        }
        Response::Noted
    }

    /// The new owner has all of it, durably: what is here is needed no more.
    pub(super) fn drop_shard(&mut self, shard: ShardId, at: ConfigNum) -> Response {
        if at > self.map.num {
            return Response::Early;
        }
        if let Some(left) = self.left.get_mut(&(shard, at)) {
            left.dropped = true;
        }
        Response::Noted
    }

    /// Frees a part of what was dropped: a large shard must not hold up the log.
    pub(super) fn sweep(&mut self, shard: ShardId, at: ConfigNum) -> Response {
        if let Some(left) = self.left.get_mut(&(shard, at))
            && left.dropped
        {
            self.freed += left.shard.free(SWEPT);
            if left.shard.is_empty() {
                self.left.remove(&(shard, at));
            }
        }
        Response::Noted
    }

    /// Refuses these clients from now on, and forgets them in every served shard. A shard that arrives
    /// later forgets them at the next expiry.
    pub(super) fn expire(&mut self, expired: Expired) -> Response {
        if expired > self.expired {
            self.expired = expired;
            for held in self.held.values_mut().filter(|held| held.phase.serves()) {
                held.shard.sessions.expire(expired);
            }
        }
        Response::Noted
    }
}
