//! Moving work, and the three dampers.

use paxosrsm::StateMachine;
use protocol::Gid;

use crate::fixture::{changed, joining, report, told};
use shardmaster::{
    Answer, Calm, Change, Command, Master, Question, Refusal, Response, Scheme, ShardId,
};

/// Two groups, of which the first has all the work.
fn busy() -> Master {
    let mut master = Master::new(Scheme::Tagged, 8);
    changed(&mut master, joining(&[1, 2]));
    let mine: Vec<(u16, u32)> = master
        .newest()
        .shards_of(Gid(1))
        .map(|shard| (shard.0, 100 + u32::from(shard.0)))
        .collect();
    report(&mut master, 1, 1, &mine);
    master
}

/// Time passes, and all groups live.
fn pass(master: &mut Master, ticks: u64) {
    for _ in 0..ticks {
        (1..=2).for_each(|gid| report(master, gid, 0, &[]));
        assert_eq!(master.apply(Command::Tick), Response::Noted);
    }
}

fn calm(why: Calm) -> Response {
    Response::Refused(Refusal::Calm(why))
}

#[test]
fn work_moves_when_it_was_uneven_for_long_and_then_rests() {
    let mut master = busy();
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Young));
    pass(&mut master, 3);
    let Answer::Overview(seen) = master.query(Question::Overview) else { panic!("it is asked") };
    let plan = seen.plan.expect("it is time");
    let before = master.newest().clone();
    let after = changed(&mut master, Change::Rebalance);
    let moved: Vec<(ShardId, Gid)> = after
        .shards()
        .filter(|(shard, place)| before.owner(*shard) != place.gid)
        .map(|(shard, place)| (shard, place.gid))
        .collect();
    assert_eq!((moved.len(), plan.len()), (2, 2), "half of it went, as was foretold");
    assert!(plan.iter().all(|one| moved.contains(one)));
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Even));
}

#[test]
fn nothing_goes_back_at_once_and_nothing_is_moved_in_vain() {
    let mut master = busy();
    pass(&mut master, 3);
    let after = changed(&mut master, Change::Rebalance);
    // Now the second group has all the work: with what it was just given.
    let all = |gid| after.shards_of(Gid(gid)).map(|shard| shard.0);
    let given: Vec<u16> =
        all(2).filter(|shard| after.places[usize::from(*shard)].from == Gid(1)).collect();
    let quiet: Vec<(u16, u32)> = all(1).map(|shard| (shard, 0)).collect();
    let loud: Vec<(u16, u32)> = given.iter().map(|shard| (*shard, 500)).collect();
    report(&mut master, 1, 2, &quiet);
    report(&mut master, 2, 2, &loud);
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Young));
    pass(&mut master, 2);
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Young));
    pass(&mut master, 1);
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Helpless), "they would go back");
    pass(&mut master, 30);
    assert!(matches!(told(&mut master, Change::Rebalance), Response::Changed(_)));
    // One shard that has all the work helps nobody by being elsewhere.
    let mut master = busy();
    let mine: Vec<(u16, u32)> =
        master.newest().shards_of(Gid(1)).zip([900, 0, 0, 0]).map(|(s, w)| (s.0, w)).collect();
    report(&mut master, 1, 1, &mine);
    pass(&mut master, 5);
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Helpless));
}

#[test]
fn nothing_is_moved_while_one_may_be_dead() {
    let mut master = busy();
    pass(&mut master, 3);
    for _ in 0..2 {
        report(&mut master, 1, 1, &[]);
        master.apply(Command::Tick);
    }
    assert_eq!(told(&mut master, Change::Rebalance), calm(Calm::Silent(Gid(2))));
    report(&mut master, 2, 1, &[]);
    assert!(matches!(told(&mut master, Change::Rebalance), Response::Changed(_)));
}

#[test]
fn it_moves_by_itself_if_it_is_told_to() {
    let mut master = busy();
    pass(&mut master, 10);
    assert_eq!(master.newest().num.0, 1, "nobody asked");
    assert_eq!(master.apply(Command::Automatic(true)), Response::Noted);
    pass(&mut master, 1);
    assert_eq!(master.newest().num.0, 2);
    pass(&mut master, 20);
    assert_eq!(master.newest().num.0, 2, "once was enough");
}
