//! What a client does about old maps, groups that do not serve, leaders that are not, and silence.

use std::time::Duration;

use bytes::Bytes;
use kvpaxos::MAX_VALUE;
use paxosrsm::{ClientId, Coded, Refused, clerk::Heard};
use protocol::NodeId;
use shardmaster::{Scheme, ShardId};

use shardkv::{
    Answer, Birth, Body, Clerk, Command, ConfigNum, Gid, Op, Question, Response, Seen, ShardMap,
    TxnId, Version,
    clerk::{Parcel, Said, Step, Try, Why},
    command::Away,
};

use crate::{
    fixture::{b, body, exec_command, id, written},
    stage::{Stage, members},
};

/// The first configuration: the first group has the shards 0 and 2, the second has 1 and 3.
fn first() -> ShardMap {
    Stage::new(4, &[1, 2]).master.newest().clone()
}

/// The next one: the shard 0 has gone to the second group.
fn second() -> ShardMap {
    let mut stage = Stage::new(4, &[1, 2]);
    stage.give(0, 2);
    stage.master.newest().clone()
}

/// A client that has a map and a name.
fn clerk(map: ShardMap) -> Clerk {
    let mut clerk = Clerk::new(1);
    clerk.learn(map);
    clerk.name(ClientId(7));
    clerk
}

fn put(key: &str) -> Body {
    Body::one(b(key), Op::Put(b("v")))
}

fn sent(step: Step) -> Try {
    match step {
        Step::Send(attempt) => attempt,
        other => panic!("nothing was sent: {other:?}"),
    }
}

/// Under which name and number something was sent, and below what its client asks nothing more.
fn named(attempt: &Try) -> (TxnId, u64) {
    match Command::decode(&attempt.bytes) {
        Some(Command::Exec { id, floor, .. }) => (id, floor.0),
        other => panic!("that is no request of a client: {other:?}"),
    }
}

fn said(response: &Response) -> Heard {
    Heard::Done(response.to_bytes(), None)
}

/// A group has come to this configuration, and does not serve what it was asked for.
fn elsewhere(config: u64, still_at: u32) -> Heard {
    let away = Away { config: ConfigNum(config), still_at: Gid(still_at) };
    said(&Response::Elsewhere(away))
}

#[test]
fn it_asks_for_a_map_first_and_then_for_a_name() {
    let mut clerk = Clerk::new(1);
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    assert_eq!(step, Step::Map(ConfigNum(0), Duration::ZERO));
    clerk.learn(first());
    assert_eq!(clerk.step(&mut job), Step::Name(None));
    clerk.name(ClientId(7));
    let attempt = sent(clerk.step(&mut job));
    assert_eq!((attempt.gid, attempt.after, attempt.changes), (Gid(1), Duration::ZERO, true));
    assert!(members(1).contains_key(&attempt.to));
    assert_eq!(named(&attempt), (id(7, 1), 1));
    let told = clerk.heard(&mut job, said(&written(1)));
    assert_eq!(told, Step::Done(Said::Response(written(1))));
    for map in [second(), first()] {
        clerk.learn(map);
        assert_eq!(clerk.map().map(|map| map.num), Some(ConfigNum(2)), "it never goes back");
    }
}

#[test]
fn whoever_only_looks_needs_no_name() {
    let mut clerk = Clerk::new(1);
    clerk.learn(first());
    let (mut job, step) = clerk.read(vec![b("1a"), b("3a")]);
    let attempt = sent(step);
    assert_eq!((attempt.gid, attempt.changes), (Gid(2), false));
    let question = Question::Read(vec![b("1a"), b("3a")]);
    assert_eq!(Question::decode(&attempt.bytes), Some(question));
    assert_eq!(sent(clerk.heard(&mut job, Heard::Silence)).bytes, attempt.bytes);
    assert!(!job.exposed());
    let seen = vec![Seen { value: None, version: Version(0) }; 2];
    let answer = Heard::Done(Answer::Read(seen.clone()).to_bytes(), None);
    assert_eq!(clerk.heard(&mut job, answer), Step::Done(Said::Answer(Answer::Read(seen))));
}

#[test]
fn a_hint_is_followed_unless_it_leads_nowhere() {
    let mut clerk = clerk(first());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    let attempt = sent(step);
    let leader = members(1).into_keys().find(|node| *node != attempt.to).expect("another");
    let hint = |node| Heard::Refused(Refused::NotLeading(Some(node)));
    let next = sent(clerk.heard(&mut job, hint(leader)));
    assert_eq!((next.to, &next.bytes), (leader, &attempt.bytes));
    let (_, step) = clerk.exec(put("2a"), Birth(1));
    assert_eq!(sent(step).to, leader, "whoever comes next knows it already");
    // A stranger leads nowhere, and neither does one that names itself and refuses.
    let next = sent(clerk.heard(&mut job, hint(NodeId(99)))).to;
    assert!(next != leader && members(1).contains_key(&next));
    assert_ne!(sent(clerk.heard(&mut job, hint(next))).to, next);
    assert!(!job.exposed(), "nobody has done anything");
}

#[test]
fn an_old_map_is_replaced_and_a_group_that_is_behind_is_waited_for() {
    let mut clerk = clerk(first());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    let attempt = sent(step);
    let step = clerk.heard(&mut job, elsewhere(2, 0));
    assert!(matches!(step, Step::Map(ConfigNum(1), _)), "{step:?}");
    clerk.learn(second());
    let next = sent(clerk.step(&mut job));
    assert_eq!((next.gid, &next.bytes), (Gid(2), &attempt.bytes));
    let again = sent(clerk.heard(&mut job, elsewhere(1, 0)));
    assert_eq!((again.gid, &again.bytes), (Gid(2), &attempt.bytes));
    assert!(!again.after.is_zero());
}

#[test]
fn while_a_shard_is_on_its_way_its_old_owner_is_asked() {
    let mut clerk = clerk(second());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    let attempt = sent(step);
    assert_eq!(attempt.gid, Gid(2));
    let detour = sent(clerk.heard(&mut job, elsewhere(2, 1)));
    assert_eq!((detour.gid, detour.after), (Gid(1), Duration::ZERO));
    assert_eq!(detour.bytes, attempt.bytes);
    let (_, step) = clerk.exec(put("0b"), Birth(1));
    assert_eq!(sent(step).gid, Gid(1), "whoever comes next goes there at once");
    // It has stopped: the new owner has nearly all of it.
    assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 0))).gid, Gid(2));
    // To and fro eight times, and then it waits where the shard will be.
    for _ in 1..8 {
        assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 1))).gid, Gid(1));
        assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 0))).gid, Gid(2));
    }
    let wait = sent(clerk.heard(&mut job, elsewhere(2, 1)));
    assert!(wait.gid == Gid(2) && !wait.after.is_zero());
}

/// Somebody says that the old owner still has it, and the old owner has been let go meanwhile.
#[test]
fn an_old_owner_that_is_gone_for_ever_is_not_waited_for() {
    let mut clerk = clerk(second());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    assert_eq!(sent(step).gid, Gid(2));
    for _ in 0..20 {
        assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 9))).gid, Gid(2));
    }
    assert_eq!(clerk.heard(&mut job, said(&written(1))), Step::Done(Said::Response(written(1))));
}

/// One of two keys was on its way once. That it is elsewhere now nobody tells a client who asks nobody.
#[test]
fn what_was_heard_of_one_key_does_not_tear_two_apart_for_ever() {
    let mut clerk = clerk(second());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    assert_eq!(sent(step).gid, Gid(2));
    assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 1))).gid, Gid(1));
    let told = clerk.heard(&mut job, said(&written(1)));
    assert_eq!(told, Step::Done(Said::Response(written(1))));
    let (_, step) = clerk.exec(body(&[("0a", Op::Get), ("1a", Op::Get)]), Birth(1));
    assert_eq!(sent(step).gid, Gid(2), "by the map they are together");
}

/// One shard has come and the other has not, so no group has both. Whoever can ask for each by itself is told
/// so, instead of going to and fro until the copy is done.
#[test]
fn what_is_in_two_places_for_a_while_is_asked_for_one_by_one() {
    let mut clerk = clerk(second());
    let command = exec_command(id(7, 1), 1, body(&[("0a", Op::Get), ("1a", Op::Get)]));
    let both = vec![ShardId(0), ShardId(1)];
    let (mut job, step) = clerk.bring(Parcel::Tell(both, command));
    assert_eq!(sent(step).gid, Gid(2));
    assert_eq!(sent(clerk.heard(&mut job, elsewhere(2, 1))).gid, Gid(1));
    assert_eq!(clerk.heard(&mut job, elsewhere(2, 0)), Step::Refused(Why::Spread));
}

/// A group takes 64 shards at a time.
#[test]
fn what_touches_too_many_shards_is_too_large() {
    let mut clerk = clerk(ShardMap::first(Scheme::Tagged, 1000));
    let keys: Vec<String> = (0..200).map(|number| format!("key/{number}")).collect();
    let all: Vec<(&str, Op)> = keys.iter().map(|key| (&key[..], Op::Get)).collect();
    assert_eq!(clerk.exec(body(&all), Birth(1)).1, Step::Refused(Why::TooLarge));
}

/// Each of its three replicas was tried twice: perhaps they have moved, perhaps they never came.
#[test]
fn when_nobody_of_a_group_answers_the_old_owner_is_asked() {
    let mut clerk = clerk(second());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    let mut tried = vec![sent(step).to];
    for _ in 0..5 {
        tried.push(sent(clerk.heard(&mut job, Heard::Unreachable)).to);
    }
    for node in members(2).into_keys() {
        assert_eq!(tried.iter().filter(|tried| **tried == node).count(), 2, "{tried:?}");
    }
    let step = clerk.heard(&mut job, Heard::Unreachable);
    assert!(matches!(step, Step::Map(ConfigNum(2), _)), "{step:?}");
    assert_eq!(sent(clerk.step(&mut job)).gid, Gid(1));
    assert!(!job.exposed());
}

#[test]
fn who_is_taken_for_dead_takes_a_new_name_unless_something_may_have_happened() {
    let mut clerk = clerk(first());
    let (mut job, _) = clerk.exec(put("0a"), Birth(1));
    let step = clerk.heard(&mut job, said(&Response::Expired));
    assert_eq!(step, Step::Name(Some(ClientId(7))));
    clerk.name(ClientId(8));
    assert_eq!(named(&sent(clerk.step(&mut job))).0, id(8, 2));
    // Now it may have happened, so it keeps the name under which it did.
    let again = sent(clerk.heard(&mut job, Heard::Silence));
    assert!(job.exposed());
    clerk.name(ClientId(9));
    assert_eq!(named(&again), named(&sent(clerk.step(&mut job))));
    assert_eq!(clerk.heard(&mut job, said(&Response::Expired)), Step::Unknown);
    let (_, step) = clerk.exec(put("0a"), Birth(1));
    assert_eq!(named(&sent(step)), (id(9, 3), 3));
}

#[test]
fn the_floor_is_the_lowest_request_that_is_open() {
    let mut clerk = clerk(first());
    let (mut one, _) = clerk.exec(put("0a"), Birth(1));
    let (two, _) = clerk.exec(put("1a"), Birth(1));
    let (mut three, step) = clerk.exec(put("2a"), Birth(1));
    assert_eq!(named(&sent(step)), (id(7, 3), 1));
    let mut again = |clerk: &mut Clerk| {
        let busy = Heard::Refused(Refused::Busy);
        named(&sent(clerk.heard(&mut three, busy)))
    };
    clerk.heard(&mut one, said(&written(1)));
    assert_eq!(again(&mut clerk), (id(7, 3), 2));
    clerk.give_up(&two);
    assert_eq!(again(&mut clerk), (id(7, 3), 3), "nobody waits for the second any more");
}

#[test]
fn what_is_with_several_groups_is_refused_before_it_is_sent() {
    let both = |one, other| body(&[(one, Op::Get), (other, Op::Get)]);
    let mut clerk = clerk(first());
    assert_eq!(clerk.exec(both("0a", "1a"), Birth(1)).1, Step::Refused(Why::Spread));
    assert_eq!(clerk.read(vec![b("0a"), b("1a")]).1, Step::Refused(Why::Spread));
    // These were together when they were sent, and are not any more.
    let (mut quiet, _) = clerk.exec(both("0a", "2a"), Birth(1));
    let (mut lost, step) = clerk.exec(both("0a", "2a"), Birth(1));
    assert_eq!(named(&sent(step)), (id(7, 2), 1), "what was refused holds up nothing");
    clerk.heard(&mut lost, Heard::Silence);
    clerk.learn(second());
    assert_eq!(clerk.step(&mut quiet), Step::Refused(Why::Spread));
    assert_eq!(clerk.step(&mut lost), Step::Unknown, "the first try may have been done");
}

/// That a request was refused says nothing of an earlier try that may have been done.
#[test]
fn a_refusal_after_silence_is_unknown() {
    let mut clerk = clerk(first());
    let large = Body::one(b("0a"), Op::Put(Bytes::from(vec![0; MAX_VALUE + 1])));
    assert_eq!(clerk.exec(large, Birth(1)).1, Step::Refused(Why::TooLarge));
    for (heard, why) in [
        (Heard::Refused(Refused::TooLarge), Why::TooLarge),
        (Heard::Refused(Refused::Malformed), Why::Malformed),
        (said(&Response::Refused), Why::Malformed),
        (Heard::Done(b("nonsense"), None), Why::Malformed),
    ] {
        let (mut job, _) = clerk.exec(put("0a"), Birth(1));
        assert_eq!(clerk.heard(&mut job, heard.clone()), Step::Refused(why));
        for silence in [Heard::Silence, Heard::Refused(Refused::Unknown)] {
            let (mut job, _) = clerk.exec(put("0a"), Birth(1));
            sent(clerk.heard(&mut job, silence));
            assert_eq!(clerk.heard(&mut job, heard.clone()), Step::Unknown);
        }
    }
}

#[test]
fn what_is_in_the_way_is_waited_for() {
    let mut clerk = clerk(first());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    let attempt = sent(step);
    let next = sent(clerk.heard(&mut job, said(&Response::Blocked(id(9, 9)))));
    assert_eq!((next.to, &next.bytes), (attempt.to, &attempt.bytes));
    assert!(!next.after.is_zero());
    // If nothing can be forgotten under this name, it needs another one.
    assert_eq!(clerk.heard(&mut job, said(&Response::TooMany)), Step::Name(Some(ClientId(7))));
}

#[test]
fn open_request_keeps_its_id_when_the_client_renews_its_own() {
    let mut clerk = clerk(first());
    let (mut job, step) = clerk.exec(put("0a"), Birth(1));
    clerk.name(ClientId(8));
    assert_eq!(sent(clerk.heard(&mut job, Heard::Refused(Refused::Busy))).bytes, sent(step).bytes);
}

#[test]
fn blocked_read_is_retried_only_if_it_has_one_key() {
    let (mut clerk, blocked) = (clerk(first()), Answer::Blocked(id(9, 9)));
    let [one, two] = [vec![b("0a")], vec![b("0a"), b("0b")]].map(|keys| {
        let (mut job, _) = clerk.read(keys);
        clerk.heard(&mut job, Heard::Done(blocked.to_bytes(), None))
    });
    sent(one);
    assert_eq!(two, Step::Done(Said::Answer(blocked)));
}
