//! What the mover of a group goes for, and what it makes of the answers.

use std::collections::BTreeMap;

use protocol::Time;
use shardmaster::{Joined, Report};

use shardkv::{
    Answer, Command, ConfigNum, Gid, Question, Response, ShardId, ShardMap, Version,
    command::{Arriving, Duties},
    image::{Cursor, Item, Piece},
    mover::{Errand, ErrandNo, Errands, Heard, IDLE, JOURNEYS, Mover},
};

use crate::{
    fixture::{b, expired},
    stage::members,
};

/// A moment after the first look, and before the next.
const NOW: Time = Time(1);

/// A shard that comes with the second configuration, and has not begun to.
fn arriving(shard: u16, from: u32) -> Arriving {
    let (shard, at, from, members) = (ShardId(shard), ConfigNum(2), Gid(from), members(from));
    Arriving { shard, at, from, members, cursor: Cursor::Start }
}

fn waiting_for(arriving: Vec<Arriving>) -> Duties {
    Duties { config: ConfigNum(2), arriving, ..Duties::default() }
}

/// It looks, and finds these duties: what it goes for then.
fn look(mover: &mut Mover, duties: &Duties) -> Errands {
    let now = mover.deadline();
    let (no, errand) = only(mover.wake(now, true));
    assert_eq!(errand, Errand::Ask(Question::Duties));
    mover.heard(now, no, Heard::Answer(Answer::Duties(Box::new(duties.clone()))))
}

fn only(mut errands: Errands) -> (ErrandNo, Errand) {
    assert_eq!(errands.len(), 1, "{errands:?}");
    errands.remove(0)
}

/// What is wanted of other groups.
fn fetches(errands: Errands) -> Errands {
    let fetches = |errand: &Errand| matches!(errand, Errand::AskGroup(..));
    errands.into_iter().filter(|(_, errand)| fetches(errand)).collect()
}

fn noted() -> Heard {
    Heard::Response(Response::Noted)
}

fn image(from: Cursor) -> Errand {
    let question = Question::Image { shard: ShardId(0), at: ConfigNum(2), from };
    Errand::AskGroup(Gid(1), members(1), question)
}

fn install(from: Cursor, piece: &Piece) -> Errand {
    let (shard, at, piece) = (ShardId(0), ConfigNum(2), piece.clone());
    Errand::Tell(Command::Install { shard, at, from, piece })
}

fn freeze() -> Errand {
    let freeze = Command::Freeze { shard: ShardId(0), at: ConfigNum(2) };
    Errand::TellGroup(Gid(1), members(1), freeze)
}

/// Every key, and nothing more until something is written.
fn rows() -> Piece {
    let items = vec![Item::Key(b("0a"), b("v"), Version(3))];
    Piece { items, next: Cursor::Changes(Version(3)), caught_up: true, ..Piece::default() }
}

#[test]
fn it_rests_unless_its_replica_leads() {
    let mut mover = Mover::new(Gid(2));
    assert!(mover.wake(Time::ZERO, false).is_empty());
    let next = Time::ZERO.plus(IDLE);
    assert_eq!(mover.deadline(), next);
    assert!(mover.wake(NOW, true).is_empty(), "it is too early");
    let (no, errand) = only(mover.wake(next, true));
    assert_eq!(errand, Errand::Ask(Question::Duties));
    assert!(mover.wake(next.plus(IDLE), true).is_empty(), "it looks already");
    // Whoever leads now goes on from what the group knows.
    assert!(mover.wake(next.plus(2 * IDLE), false).is_empty());
    let late = Heard::Answer(Answer::Duties(Box::new(waiting_for(vec![arriving(0, 1)]))));
    assert!(mover.heard(next.plus(2 * IDLE), no, late).is_empty());
}

#[test]
fn it_looks_first_and_then_asks_what_comes_next() {
    let mut mover = Mover::new(Gid(2));
    let duties =
        Duties { config: ConfigNum(3), expired: expired(4), free: true, ..Duties::default() };
    let (numbers, errands): (Vec<_>, Vec<_>) = look(&mut mover, &duties).into_iter().unzip();
    let report = Report { gid: Gid(2), reached: ConfigNum(3), work: Vec::new() };
    assert_eq!(errands, [Errand::News(Gid(2), ConfigNum(3)), Errand::Report(report)]);
    let map = ShardMap { num: ConfigNum(4), ..ShardMap::default() };
    let expired = expired(5);
    let news = Heard::News(Some(map.clone()), expired);
    let (numbers, errands): (Vec<_>, Vec<_>) =
        mover.heard(NOW, numbers[0], news).into_iter().unzip();
    let told = [Command::Expire(expired), Command::Follow(Box::new(map))].map(Errand::Tell);
    assert_eq!(errands, told);
    assert!(look(&mut mover, &duties).is_empty(), "it asks for no more before it is there");
    for no in numbers {
        assert!(mover.heard(NOW, no, noted()).is_empty());
    }
    assert_eq!(mover.deadline(), NOW, "it looks at once");
    // Whoever still waits for a shard may not go on, and hears only who is gone.
    let duties = Duties { free: false, ..duties };
    let (no, errand) = only(look(&mut mover, &duties));
    assert_eq!(errand, Errand::News(Gid(2), ConfigNum(u64::MAX)));
    assert!(mover.heard(NOW, no, Heard::News(None, duties.expired)).is_empty(), "nothing new");
}

#[test]
fn a_shard_is_fetched_and_its_old_owner_stopped_when_nearly_all_is_here() {
    let mut mover = Mover::new(Gid(2));
    let errands = look(&mut mover, &waiting_for(vec![arriving(0, 1)]));
    let (no, errand) = only(fetches(errands));
    assert_eq!(errand, image(Cursor::Start));
    let (no, errand) = only(mover.heard(NOW, no, Heard::Answer(Answer::Image(rows()))));
    assert_eq!(errand, install(Cursor::Start, &rows()));
    let (no, errand) = only(mover.heard(NOW, no, noted()));
    assert_eq!(errand, freeze());
    let (no, errand) = only(mover.heard(NOW, no, noted()));
    assert_eq!(errand, image(rows().next));
    let items = vec![Item::Clocks(Version(3), Version(0))];
    let last = Piece { items, next: Cursor::End, caught_up: false, ..Piece::default() };
    let (no, errand) = only(mover.heard(NOW, no, Heard::Answer(Answer::Image(last.clone()))));
    assert_eq!(errand, install(rows().next, &last));
    assert!(mover.heard(NOW, no, noted()).is_empty());
    assert_eq!(mover.deadline(), NOW, "there may be more to do");
}

#[test]
fn the_next_piece_is_on_its_way_while_one_is_taken_in() {
    let mut mover = Mover::new(Gid(2));
    let (no, _) = only(fetches(look(&mut mover, &waiting_for(vec![arriving(0, 1)]))));
    let half = Cursor::Row(1, Version(3));
    let first = Piece { next: half, caught_up: false, ..rows() };
    let errands = mover.heard(NOW, no, Heard::Answer(Answer::Image(first.clone())));
    let (numbers, errands): (Vec<_>, Vec<_>) = errands.into_iter().unzip();
    assert_eq!(errands, [install(Cursor::Start, &first), image(half)]);
    let early = mover.heard(NOW, numbers[1], Heard::Answer(Answer::Image(rows())));
    assert!(early.is_empty(), "one after the other: {early:?}");
    let (last, errand) = only(mover.heard(NOW, numbers[0], noted()));
    assert_eq!(errand, install(half, &rows()));
    assert_eq!(only(mover.heard(NOW, last, noted())).1, freeze());
}

#[test]
fn a_piece_of_an_earlier_journey_is_not_taken_for_the_next_one() {
    let mut mover = Mover::new(Gid(2));
    let duties = waiting_for(vec![arriving(0, 1)]);
    let (no, _) = only(fetches(look(&mut mover, &duties)));
    let half = Cursor::Row(1, Version(3));
    let first = Piece { next: half, caught_up: false, ..rows() };
    let under_way = mover.heard(NOW, no, Heard::Answer(Answer::Image(first.clone())));
    assert!(mover.heard(NOW, under_way[0].0, Heard::Response(Response::Refused)).is_empty());
    let (again, errand) = only(fetches(look(&mut mover, &duties)));
    assert_eq!(errand, image(Cursor::Start));
    // What is asked for now begins where the late piece does. Meanwhile a key may have gone from there to
    // a row that the first piece had shown before.
    let now = mover.heard(NOW, again, Heard::Answer(Answer::Image(first.clone())));
    let errands: Vec<_> = now.iter().map(|(_, errand)| errand.clone()).collect();
    assert_eq!(errands, [install(Cursor::Start, &first), image(half)]);
    let late = Piece { items: vec![Item::Gone(b("0b"))], ..rows() };
    assert!(mover.heard(NOW, under_way[1].0, Heard::Answer(Answer::Image(late))).is_empty());
    assert!(mover.heard(NOW, now[0].0, noted()).is_empty(), "the late one is not taken in");
    let (_, errand) = only(mover.heard(NOW, now[1].0, Heard::Answer(Answer::Image(rows()))));
    assert_eq!(errand, install(half, &rows()));
}

#[test]
fn an_old_owner_that_has_nothing_new_is_stopped_at_once() {
    let mut mover = Mover::new(Gid(2));
    let here = Arriving { cursor: rows().next, ..arriving(0, 1) };
    let (no, errand) = only(fetches(look(&mut mover, &waiting_for(vec![here]))));
    assert_eq!(errand, image(rows().next));
    let nothing = Piece { items: Vec::new(), ..rows() };
    let (_, errand) = only(mover.heard(NOW, no, Heard::Answer(Answer::Image(nothing))));
    assert_eq!(errand, freeze());
}

/// Whatever goes wrong, the group knows how far its copy is.
#[test]
fn a_shard_that_was_given_up_is_taken_up_again() {
    for (steps, trouble) in [
        (0, Heard::Answer(Answer::Early)),
        (0, Heard::Answer(Answer::Gone)),
        (1, Heard::Response(Response::Refused)),
        (2, Heard::Response(Response::Early)),
    ] {
        let mut mover = Mover::new(Gid(2));
        let duties = waiting_for(vec![arriving(0, 1)]);
        let (mut at, _) = only(fetches(look(&mut mover, &duties)));
        for good in [Heard::Answer(Answer::Image(rows())), noted()].into_iter().take(steps) {
            (at, _) = only(mover.heard(NOW, at, good));
        }
        assert!(mover.heard(NOW, at, trouble).is_empty());
        assert_eq!(only(fetches(look(&mut mover, &duties))).1, image(Cursor::Start));
    }
}

#[test]
fn a_group_that_does_not_answer_is_looked_for_on_the_newest_map() {
    let mut mover = Mover::new(Gid(2));
    let duties = waiting_for(vec![arriving(0, 1), arriving(1, 1)]);
    let lost = fetches(look(&mut mover, &duties));
    let (newest, errand) = only(mover.heard(NOW, lost[0].0, Heard::Nothing));
    assert_eq!(errand, Errand::Newest);
    assert!(mover.heard(NOW, lost[1].0, Heard::Nothing).is_empty(), "once is enough");
    let moved = Joined { members: members(9), ..Joined::default() };
    let map = ShardMap { groups: BTreeMap::from([(Gid(1), moved)]), ..ShardMap::default() };
    assert!(mover.heard(NOW, newest, Heard::Newest(map)).is_empty());
    let again = fetches(look(&mut mover, &duties));
    let moved = |errand: &Errand| matches!(errand, Errand::AskGroup(_, at, _) if *at == members(9));
    assert!(again.len() == 2 && again.iter().all(|(_, errand)| moved(errand)), "{again:?}");
}

#[test]
fn no_group_is_asked_for_too_much_at_a_time() {
    let mut mover = Mover::new(Gid(2));
    let many = (0..20).map(|shard| arriving(shard, 1));
    let duties = waiting_for(many.chain((20..23).map(|shard| arriving(shard, 3))).collect());
    let errands = fetches(look(&mut mover, &duties));
    let of = |gid| {
        let from = |errand: &Errand| matches!(errand, Errand::AskGroup(it, ..) if *it == Gid(gid));
        errands.iter().filter(|(_, errand)| from(errand)).count()
    };
    assert_eq!([of(1), of(3)], [JOURNEYS, 3], "one that has much does not hold up another");
    assert!(fetches(look(&mut mover, &duties)).is_empty(), "they are under way");
    mover.heard(NOW, errands[0].0, Heard::Answer(Answer::Gone));
    assert_eq!(fetches(look(&mut mover, &duties)).len(), 1);
}

#[test]
fn only_what_others_have_is_dropped() {
    let mut mover = Mover::new(Gid(1));
    let given = [(0, 2, 2), (1, 3, 3)];
    let given = given.map(|(shard, at, to)| (ShardId(shard), ConfigNum(at), Gid(to))).to_vec();
    let errands = look(&mut mover, &Duties { given, ..Duties::default() });
    let have = Errand::Have(vec![(Gid(2), ConfigNum(2)), (Gid(3), ConfigNum(3))]);
    let asked = errands.into_iter().find(|(_, errand)| *errand == have);
    let (no, _) = asked.expect("it asks whether they have it");
    let (_, errand) = only(mover.heard(NOW, no, Heard::Have(vec![false, true])));
    assert_eq!(errand, Errand::Tell(Command::Drop { shard: ShardId(1), at: ConfigNum(3) }));
}

#[test]
fn what_takes_several_steps_is_done_one_at_a_time() {
    let mut mover = Mover::new(Gid(1));
    let (shard, at) = (ShardId(0), ConfigNum(2));
    let duties = Duties { dropped: vec![(shard, at)], ..Duties::default() };
    let chores = |errands: Errands| -> Errands {
        errands.into_iter().filter(|(_, errand)| matches!(errand, Errand::Tell(_))).collect()
    };
    let under_way = chores(look(&mut mover, &duties));
    let sweep = Errand::Tell(Command::Sweep { shard, at });
    let wanted = [sweep.clone()];
    assert!(under_way.iter().map(|(_, errand)| errand).eq(&wanted), "{under_way:?}");
    assert!(chores(look(&mut mover, &duties)).is_empty());
    assert!(mover.heard(NOW, under_way[0].0, noted()).is_empty());
    assert_eq!(only(chores(look(&mut mover, &duties))).1, sweep);
}
