//! Acceptance 8.8-9: an attempt is over when it is over, whatever arrives late.

use bytes::Bytes;
use shardkv::{
    Birth, Body, ClientId, Command, Op, RequestNo, ShardId, TxnId, clerk::Parcel, command::Settle,
};
use shardmaster::Expired;
use sim::Scenario;
use txn2pc::{AckAt, Coordinator, Driven, Errand, Outcome, suite::Stage};

fn transfer(sum: i64) -> Body {
    let add = |delta| Op::Add { delta, min: 0, max: 1000 };
    let ops = vec![(Bytes::from("0a"), add(-sum)), (Bytes::from("1b"), add(sum))];
    Body { conds: Vec::new(), ops }
}

/// Everything that an attempt sends, each delivered in order, and how it ends.
fn attempt(stage: &mut Stage, seq: u64, body: Body) -> (Vec<Parcel>, Outcome) {
    let id = TxnId { client: ClientId(1), seq: RequestNo(seq) };
    let mut one = Coordinator::new(id, Birth(1), body, stage.map(), AckAt::Votes);
    let (mut errands, mut sent) = (one.begin(&|shards| stage.sorted(shards)), Vec::new());
    while !errands.is_empty() {
        let Errand { no, parcel, .. } = errands.remove(0);
        sent.push(parcel.clone());
        let heard = stage.bring(parcel);
        errands.extend(one.heard(no, heard, &|shards| stage.sorted(shards)));
    }
    assert!(one.is_over());
    (sent, one.outcome().expect("it has ended").clone())
}

#[test]
fn what_is_late_from_one_attempt_does_nothing_to_the_next() {
    let mut late = 0;
    for between in 0..8 {
        let mut stage = Stage::new(4, &[1, 2]);
        let open = vec![("0a", "10"), ("1b", "10")];
        let open = open.into_iter().map(|(key, sum)| (Bytes::from(key), Op::Put(Bytes::from(sum))));
        attempt(&mut stage, 1, Body { conds: Vec::new(), ops: open.collect() });
        let (first, ended) = attempt(&mut stage, 2, transfer(50));
        assert!(matches!(ended, Outcome::Aborted(_)), "{ended:?}");
        // All that the first attempt sent comes again while the second is at any of its steps.
        let id = TxnId { client: ClientId(1), seq: RequestNo(3) };
        let mut second = Coordinator::new(id, Birth(1), transfer(5), stage.map(), AckAt::Votes);
        let mut errands = second.begin(&|shards| stage.sorted(shards));
        let mut step = 0;
        while !errands.is_empty() {
            if step == between {
                first.iter().for_each(|parcel| drop(stage.bring(parcel.clone())));
                late += first.len();
            }
            step += 1;
            let Errand { no, parcel, .. } = errands.remove(0);
            let heard = stage.bring(parcel);
            errands.extend(second.heard(no, heard, &|shards| stage.sorted(shards)));
        }
        assert!(matches!(second.outcome(), Some(Outcome::Committed(_))));
        first.iter().for_each(|parcel| drop(stage.bring(parcel.clone())));
        assert_eq!(stage.value("0a"), Some(Bytes::from("5")));
        assert_eq!(stage.value("1b"), Some(Bytes::from("15")));
        assert!(stage.is_settled());
    }
    let figure = format!("{late} late messages");
    let name = "s8_8_09_what_is_late_from_one_attempt_does_nothing_to_the_next";
    Scenario { seeds: 8, events: late as u64, acknowledged: 8, figure }.write(name);
}

/// Whoever lets go of an attempt that nobody knows, or knew and forgot, changes nothing.
#[test]
fn letting_go_of_an_unknown_attempt_is_harmless() {
    let mut stage = Stage::new(4, &[1, 2]);
    let ops = ["0a", "1b"].map(|key| (Bytes::from(key), Op::Put(Bytes::from("here"))));
    attempt(&mut stage, 5, Body { conds: Vec::new(), ops: ops.into() });
    let participants = vec![ShardId(0), ShardId(1)];
    let (before, mut said) = (["0a", "1b"].map(|key| stage.value(key)), 0);
    for (client, seq) in [(1, 4), (1, 5), (1, 6), (77, 1)] {
        let id = TxnId { client: ClientId(client), seq: RequestNo(seq) };
        for shard in participants.clone() {
            for done in [false, true] {
                let settle = Settle { id, shard, done, participants: participants.clone() };
                stage.bring(Parcel::Tell(vec![shard], Command::Settle(vec![settle])));
                stage.bring(Parcel::Tell(vec![shard], Command::Forget(vec![(id, shard)])));
                said += 2;
            }
        }
    }
    assert_eq!(["0a", "1b"].map(|key| stage.value(key)), before);
    assert!(stage.is_settled());
    let (_, next) = attempt(&mut stage, 7, transfer(0));
    assert!(matches!(next, Outcome::Aborted(_)), "`here` is no number: {next:?}");
    let name = "s8_10_11_letting_go_of_an_unknown_attempt_is_harmless";
    let figure = format!("{said} releases");
    Scenario { seeds: 1, events: said, acknowledged: 1, figure }.write(name);
}

/// Brings somebody who is under way to his end. How it ended for him.
fn run(stage: &mut Stage, one: &mut Coordinator, mut errands: Vec<Errand>) -> Option<Outcome> {
    for _ in 0..100 {
        if errands.is_empty() {
            assert!(one.is_over());
            return one.outcome().cloned();
        }
        let Errand { no, parcel, .. } = errands.remove(0);
        let heard = stage.bring(parcel);
        errands.extend(one.heard(no, heard, &|shards| stage.sorted(shards)));
    }
    panic!("it goes round and round: {one:?}")
}

/// Two servers were asked for the same, and one of them was slow.
#[test]
fn who_comes_late_to_a_transaction_that_is_over_finds_an_end() {
    let mut stage = Stage::new(4, &[1, 2]);
    let id = TxnId { client: ClientId(1), seq: RequestNo(1) };
    let ops = ["0a", "1b"].map(|key| (Bytes::from(key), Op::Append(Bytes::from("x"))));
    let body = Body { conds: Vec::new(), ops: ops.into() };
    let first = Coordinator::new(id, Birth(1), body.clone(), stage.map(), AckAt::Votes);
    let mut late = Coordinator::of_order(first.order(RequestNo(1)), stage.map());
    let mut errands = late.begin(&|shards| stage.sorted(shards));
    let Errand { no, parcel, .. } = errands.remove(0);
    let heard = stage.bring(parcel);
    errands.extend(late.heard(no, heard, &|shards| stage.sorted(shards)));
    // The other one does all of it, and the client goes on in one of the two groups only.
    assert!(matches!(attempt(&mut stage, 1, body).1, Outcome::Committed(_)));
    attempt(&mut stage, 2, Body::one(Bytes::from("1b"), Op::Append(Bytes::from("y"))));
    let ended = run(&mut stage, &mut late, errands);
    assert!(!matches!(ended, Some(Outcome::Aborted(_) | Outcome::Nameless)), "{ended:?}");
    assert_eq!(stage.value("0a"), Some(Bytes::from("x")));
    assert_eq!(stage.value("1b"), Some(Bytes::from("xy")));
    assert!(stage.is_settled());
}

/// A server did it and died, and its client was struck off before he asked the next one.
#[test]
fn who_was_struck_off_is_not_told_that_nothing_was_done() {
    for tidy in [false, true] {
        let mut stage = Stage::new(4, &[1, 2]);
        let body = Body::one(Bytes::from("0a"), Op::Append(Bytes::from("x")));
        attempt(&mut stage, 1, body.clone());
        let below = ClientId(2);
        let expired = Expired { edition: 1, below, except: Vec::new() };
        stage.tell_all(&Command::Expire(expired));
        if tidy {
            (0..4).for_each(|shard| stage.tell_all(&Command::Tidy(ShardId(shard))));
        }
        let id = TxnId { client: ClientId(1), seq: RequestNo(1) };
        let mut next = Coordinator::new(id, Birth(1), body, stage.map(), AckAt::Votes);
        next.share();
        let errands = next.begin(&|shards| stage.sorted(shards));
        let ended = run(&mut stage, &mut next, errands);
        let fits = match &ended {
            Some(Outcome::Forgotten) => tidy,
            Some(Outcome::Committed(_)) => !tidy,
            _ => false,
        };
        assert!(fits, "tidy: {tidy}: {ended:?}");
        assert_eq!(stage.value("0a"), Some(Bytes::from("x")));
    }
}

/// A number is for one attempt. Whoever uses it for something else hears how the first one ended, and locks
/// nothing.
#[test]
fn a_number_that_was_used_for_something_else_is_answered_as_before() {
    let mut stage = Stage::new(4, &[1, 2]);
    let ops = |value: &'static str| {
        let ops = ["0a", "1b"].map(|key| (Bytes::from(key), Op::Put(Bytes::from(value))));
        Body { conds: Vec::new(), ops: ops.into() }
    };
    let (_, first) = attempt(&mut stage, 1, ops("first"));
    let (_, again) = attempt(&mut stage, 1, ops("again"));
    assert!(matches!(first, Outcome::Committed(_)) && first == again, "{first:?} {again:?}");
    assert_eq!(stage.value("0a"), Some(Bytes::from("first")));
    let (_, alone) = attempt(&mut stage, 1, Body::one(Bytes::from("0a"), Op::Delete));
    assert!(matches!(alone, Outcome::Committed(_)), "{alone:?}");
    assert_eq!(stage.value("0a"), Some(Bytes::from("first")));
    assert!(stage.is_settled());
}
