//! How one shard comes here: piece by piece, the next on its way while one is taken in.

use protocol::Time;
use shardmaster::{Gid, Members};

use super::{Errand, Errands, JOURNEYS, Move, Mover, Purpose};
use crate::{
    command::{Arriving, Command, Question},
    image::{Cursor, Piece},
};

/// Pieces of what was written meanwhile, after which the old owner stops serving although there is
/// more: somebody writes faster than it can be copied.
const ROUNDS: u32 = 16;
/// A part of a journey: of which move, and of which journey. One that was given up may still have
/// something under way, and a piece that was asked for then does not fit to one that was read since: a key
/// may have gone from the one to the other.
pub(super) type Leg = (Move, u64);

/// A shard that is being fetched.
#[derive(Clone, Debug)]
pub(super) struct Journey {
    pub(super) number: u64,
    from: Gid,
    members: Members,
    /// What was asked for last begins here.
    cursor: Cursor,
    /// That, if it came while the piece before it was still being taken in.
    ahead: Option<Piece>,
    installing: bool,
    rounds: u32,
}

impl Mover {
    pub(super) fn begin(&mut self, arriving: Arriving, errands: &mut Errands) {
        let Arriving { shard, at, from, members, cursor } = arriving;
        let it = (shard, at);
        let together = self.journeys.values().filter(|journey| journey.from == from).count();
        if together < JOURNEYS && !self.journeys.contains_key(&it) {
            let members = self.newest.members(from).cloned().unwrap_or(members);
            // No other one has this number: each begins with an errand.
            let journey = Journey {
                number: self.last,
                from,
                members,
                cursor,
                ahead: None,
                installing: false,
                rounds: 0,
            };
            self.journeys.insert(it, journey);
            self.fetch(it, errands);
        }
    }

    pub(super) fn fetch(&mut self, it: Move, errands: &mut Errands) {
        let Some(journey) = self.journeys.get(&it) else { return };
        let (leg, from) = ((it, journey.number), journey.cursor);
        let question = Question::Image { shard: it.0, at: it.1, from };
        let errand = Errand::AskGroup(journey.from, journey.members.clone(), question);
        self.go(Purpose::Fetch(leg), errand, errands);
    }

    pub(super) fn fetched(&mut self, it: Move, piece: Piece, errands: &mut Errands) {
        let Some(journey) = self.journeys.get_mut(&it) else { return };
        journey.ahead = Some(piece);
        if !journey.installing {
            self.take_in(it, errands);
        }
    }

    /// The group takes in what is here, while the next piece is on its way.
    fn take_in(&mut self, it: Move, errands: &mut Errands) {
        let Some(journey) = self.journeys.get_mut(&it) else { return };
        let Some(piece) = journey.ahead.take() else { return };
        let (from, next) = (journey.cursor, piece.next);
        if piece.items.is_empty() && next == from {
            return self.stop_old_owner(it, errands);
        }
        journey.rounds += u32::from(matches!(next, Cursor::Changes(_)));
        let enough = piece.caught_up || journey.rounds == ROUNDS;
        (journey.cursor, journey.installing) = (next, true);
        let leg = (it, journey.number);
        let install = Command::Install { shard: it.0, at: it.1, from, piece };
        self.go(Purpose::Install(leg, next, enough), Errand::Tell(install), errands);
        if !enough && next != Cursor::End {
            self.fetch(it, errands);
        }
    }

    pub(super) fn installed(
        &mut self,
        now: Time,
        it: Move,
        (next, enough): (Cursor, bool),
        errands: &mut Errands,
    ) {
        let Some(journey) = self.journeys.get_mut(&it) else { return };
        journey.installing = false;
        if next == Cursor::End {
            self.journeys.swap_remove(&it);
            self.nudge(now);
        } else if enough {
            self.stop_old_owner(it, errands);
        } else {
            self.take_in(it, errands);
        }
    }

    /// Nearly all of it is here.
    fn stop_old_owner(&mut self, it: Move, errands: &mut Errands) {
        let Some(journey) = self.journeys.get(&it) else { return };
        let freeze = Command::Freeze { shard: it.0, at: it.1 };
        let (leg, members) = ((it, journey.number), journey.members.clone());
        let errand = Errand::TellGroup(journey.from, members, freeze);
        self.go(Purpose::Freeze(leg), errand, errands);
    }
}
