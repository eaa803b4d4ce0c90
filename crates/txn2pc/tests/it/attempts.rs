//! A finished attempt stays finished, whichever of its requests arrives late.

use shardkv::{Command, clerk::Parcel, command::Settle};
use txn2pc::{AckAt, Birth, Body, Cond, Coordinator, Driven, Errand, Op, Outcome, ShardId};

use crate::{
    direct::{each, id},
    stage::Stage,
    town::b,
};

const KEYS: [&str; 2] = ["0a", "1b"];

fn append(text: &str) -> Body {
    each(&KEYS, Op::Append(b(text)))
}

/// Runs an attempt, and delivers `late` before and after each of its requests. Returns its
/// requests and its outcome.
fn attempt(stage: &mut Stage, seq: u64, body: Body, late: &[Parcel]) -> (Vec<Parcel>, Outcome) {
    let mut one = Coordinator::new(id(1, seq), Birth(1), body, stage.master.newest(), AckAt::Votes);
    let (mut errands, mut sent) = (one.begin(&|shards| stage.sorted(shards)), Vec::new());
    loop {
        late.iter().for_each(|parcel| drop(stage.bring(parcel.clone())));
        if one.is_over() {
            return (sent, one.outcome().expect("it has ended").clone());
        }
        let Errand { no, parcel, .. } = errands.remove(0);
        sent.push(parcel.clone());
        let heard = stage.bring(parcel);
        errands.extend(one.heard(no, heard, &|shards| stage.sorted(shards)));
    }
}

fn assert_settled(stage: &Stage, value: &str) {
    assert_eq!(KEYS.map(|key| stage.value(key)), [Some(b(value)), Some(b(value))]);
    assert!(stage.groups.values().all(|group| group.prepared().is_empty()));
}

#[test]
fn what_is_late_from_one_attempt_does_nothing_to_the_next() {
    let mut stage = Stage::new(4, &[1, 2]);
    let refused = Body { conds: vec![(b("0a"), Cond::Exists)], ..append("first") };
    let (late, first) = attempt(&mut stage, 1, refused, &[]);
    let (_, second) = attempt(&mut stage, 2, append("second"), &late);
    assert!(matches!((first, second), (Outcome::Aborted(_), Outcome::Committed(_))));
    assert_settled(&stage, "second");
}

#[test]
fn letting_go_of_an_unknown_attempt_is_harmless() {
    let mut stage = Stage::new(4, &[1, 2]);
    attempt(&mut stage, 5, append("x"), &[]);
    let participants = [ShardId(0), ShardId(1)];
    for id in [id(1, 4), id(1, 5), id(1, 6), id(77, 1)] {
        for shard in participants {
            for done in [false, true] {
                let settle = Settle { id, shard, done, participants: participants.into() };
                stage.bring(Parcel::Tell(vec![shard], Command::Settle(vec![settle])));
                stage.bring(Parcel::Tell(vec![shard], Command::Forget(vec![(id, shard)])));
            }
        }
    }
    assert_settled(&stage, "x");
    attempt(&mut stage, 7, append("y"), &[]);
    assert_settled(&stage, "xy");
}

#[test]
fn a_number_that_was_used_for_something_else_is_answered_as_before() {
    let mut stage = Stage::new(4, &[1, 2]);
    let (_, first) = attempt(&mut stage, 1, append("first"), &[]);
    let (_, again) = attempt(&mut stage, 1, append("again"), &[]);
    assert!(matches!(first, Outcome::Committed(_)) && first == again, "{first:?} {again:?}");
    let (_, alone) = attempt(&mut stage, 1, each(&["0a"], Op::Delete), &[]);
    assert!(matches!(alone, Outcome::Committed(_)), "{alone:?}");
    assert_settled(&stage, "first");
}

#[test]
fn classic_commit_is_acknowledged_once_the_first_participant_has_logged_it() {
    let mut stage = Stage::new(4, &[1, 2]);
    let map = stage.master.newest();
    let mut one = Coordinator::new(id(1, 1), Birth(1), append("x"), map, AckAt::HomeSettled);
    let mut errands = one.begin(&|shards| stage.sorted(shards));
    for (pending, acknowledged) in [(2, false), (1, false), (1, false), (1, true)] {
        assert_eq!((errands.len(), one.outcome().is_some()), (pending, acknowledged));
        let Errand { no, parcel, .. } = errands.remove(0);
        let heard = stage.bring(parcel);
        errands.extend(one.heard(no, heard, &|shards| stage.sorted(shards)));
    }
    assert_settled(&stage, "x");
}

#[test]
fn blocked_read_of_several_keys_asks_to_be_repeated_as_a_transaction() {
    let mut stage = Stage::new(4, &[1, 2]);
    let map = stage.master.newest().clone();
    let mut writer = Coordinator::new(id(1, 1), Birth(1), append("x"), &map, AckAt::Votes);
    for prepare in writer.begin(&|shards| stage.sorted(shards)) {
        stage.bring(prepare.parcel);
    }
    let mut read = txn2pc::Snapshot::new(vec![b("0a"), b("0c")], &map);
    let Errand { no, parcel, .. } = read.begin(&|shards| stage.sorted(shards)).remove(0);
    let heard = stage.bring(parcel);
    read.heard(no, heard, &|shards| stage.sorted(shards));
    assert_eq!(read.look(), Some(&txn2pc::Look::Restless));
}
