//! What a group does by itself: each request once, all of it or nothing, and votes that are kept.

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE};
use paxosrsm::{ClientId, StateMachine};

use shardkv::{
    Answer, Body, Command, Cond, ConfigNum, Failure, Gid, Group, MAX_OPERATIONS, MAX_PARTICIPANTS,
    Op, Out, Question, Response, Seen, ShardId, TxnId, Version,
    command::{Away, Settle},
    session::{MAX_RECORDS, Told},
    votes::{Standing, Vote},
};

use crate::{
    fixture::{
        append, b, body, done, exec, exec_command, expired, id, prepare_command, value, written,
    },
    stage::Stage,
};

/// A group that serves every shard.
fn alone(shards: u16) -> Group {
    Stage::new(shards, &[1]).groups.remove(&Gid(1)).expect("it is there")
}

/// One of two groups: it serves the shards 0 and 2 of four.
fn half() -> Group {
    Stage::new(4, &[1, 2]).groups.remove(&Gid(1)).expect("it is there")
}

fn prepare(group: &mut Group, id: TxnId, ops: &[(&str, Op)], participants: &[u16]) -> Response {
    group.apply(prepare_command(id, body(ops), participants))
}

fn is_done(response: Response) -> bool {
    matches!(response, Response::Told(Told::Done(_)))
}

fn votes(all: &[(u16, Vote)]) -> Response {
    Response::Votes(all.iter().map(|(shard, vote)| (ShardId(*shard), vote.clone())).collect())
}

fn settle(group: &mut Group, id: TxnId, shard: u16, done: bool) -> Standing {
    let participants = match group.query(Question::Find(id)) {
        Answer::Found(Some(participants)) => participants,
        _ => vec![ShardId(0), ShardId(2)],
    };
    let settle = Settle { id, shard: ShardId(shard), done, participants };
    match group.apply(Command::Settle(vec![settle])) {
        Response::Standing(standing) if standing.len() == 1 => standing[0],
        Response::Elsewhere(_) => Standing::Elsewhere,
        other => panic!("one was settled, and it said {other:?}"),
    }
}

fn standing(group: &Group, id: TxnId, shard: u16) -> Standing {
    match group.query(Question::Inspect(id, ShardId(shard))) {
        Answer::Standing(standing) => standing,
        Answer::Elsewhere(_) => Standing::Elsewhere,
        other => panic!("it was asked for a standing, and said {other:?}"),
    }
}

#[test]
fn a_request_that_comes_again_is_answered_again_and_not_done_again() {
    let mut group = alone(4);
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(exec(&mut group, id(1, 2), append("1k", "b")), written(2));
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(value(&group, "1k"), Some(b("ab")));
    // The same number of another client is another request.
    assert_eq!(exec(&mut group, id(2, 1), append("1k", "c")), written(3));
}

#[test]
fn what_lies_below_the_floor_of_its_client_is_refused_for_ever() {
    let mut group = alone(4);
    let mut ask = |seq, floor| group.apply(exec_command(id(1, seq), floor, append("1k", "x")));
    assert!(is_done(ask(1, 1)) && is_done(ask(5, 2)));
    assert_eq!(ask(1, 1), Response::Over, "its answer is forgotten");
    // Several are under way at once, and the lower number may come later.
    assert!(is_done(ask(3, 2)) && is_done(ask(6, 6)));
    assert_eq!(ask(4, 2), Response::Over, "it never came, and now it may not");
    assert_eq!(value(&group, "1k"), Some(b("xxxx")));
}

#[test]
fn expired_client_is_refused_and_forgotten() {
    let mut group = alone(4);
    assert_eq!(exec(&mut group, id(1, 1), append("1k", "a")), written(1));
    assert_eq!(exec(&mut group, id(5, 1), append("1k", "b")), written(2));
    // The second command is outdated and takes nothing back.
    for below in [5, 1] {
        assert_eq!(group.apply(Command::Expire(expired(below))), Response::Noted);
        for client in [1, 4] {
            assert_eq!(exec(&mut group, id(client, 1), append("1k", "a")), Response::Expired);
        }
    }
    assert_eq!(exec(&mut group, id(5, 1), append("1k", "b")), written(2));
    assert_eq!(group.serving(b"1k").expect("served").sessions.behind(ClientId(0)).count(), 1);
}

/// Whoever is sent away asks somebody else, under the same number: it must still be free there, and
/// here if the shard comes back.
#[test]
fn what_is_elsewhere_leaves_no_trace() {
    let away = |config| {
        let away = Away { config: ConfigNum(config), still_at: Gid::NONE };
        Response::Elsewhere(away)
    };
    let mut group = half();
    let before = group.clone();
    for keys in [["1k", "3k"], ["0k", "1k"], ["3k", "2k"]] {
        let ops = keys.map(|key| (key, Op::Put(b("x"))));
        assert_eq!(exec(&mut group, id(1, 1), body(&ops)), away(1), "{keys:?}");
        assert_eq!(group, before, "{keys:?}");
        let keys = keys.map(b).to_vec();
        assert!(matches!(group.query(Question::Read(keys)), Answer::Elsewhere(_)));
    }
    assert_eq!(exec(&mut group, id(1, 1), append("0k", "a")), done(&[Out::Written(Version(1))]));
    let mut newcomer = Group::new(Gid(1));
    assert_eq!(exec(&mut newcomer, id(1, 1), append("0k", "a")), away(0));
}

#[test]
fn a_failure_is_remembered_after_its_reason_is_gone() {
    let mut group = alone(4);
    let late = Body { conds: vec![(b("1k"), Cond::Exists)], ops: vec![(b("1k"), Op::Delete)] };
    let failed = Response::Told(Told::Failed(Failure::Condition(b("1k"), None)));
    assert_eq!(exec(&mut group, id(1, 1), late.clone()), failed);
    exec(&mut group, id(2, 1), append("1k", "a"));
    assert_eq!(exec(&mut group, id(1, 1), late.clone()), failed);
    assert_eq!(value(&group, "1k"), Some(b("a")));
    assert_eq!(exec(&mut group, id(1, 2), late), done(&[Out::Deleted(true)]));
}

#[test]
fn what_touches_several_shards_happens_as_a_whole_and_is_answered_as_one() {
    let mut group = alone(4);
    let add = |delta| Op::Add { delta, min: 0, max: 9 };
    let mixed = body(&[
        ("0a", Op::Put(b("x"))),
        ("1n", add(5)),
        ("0a", Op::Get),
        ("2a", Op::Delete),
        ("1n", add(2)),
        ("3a", Op::Append(b("y"))),
    ]);
    let told = done(&[
        Out::Written(Version(1)),
        Out::Sum(5),
        Out::Seen(Seen { value: Some(b("x")), version: Version(0) }),
        Out::Deleted(false),
        Out::Sum(7),
        Out::Written(Version(1)),
    ]);
    assert_eq!(exec(&mut group, id(1, 1), mixed.clone()), told);
    // Each shard remembers its own part.
    assert_eq!(exec(&mut group, id(1, 1), mixed), told);
    assert_eq!(value(&group, "1n"), Some(b("7")));
    let too_much = body(&[("0a", Op::Put(b("z"))), ("1n", add(5))]);
    let failed = Response::Told(Told::Failed(Failure::Bounds(b("1n"))));
    assert_eq!(exec(&mut group, id(1, 2), too_much.clone()), failed);
    assert_eq!(value(&group, "0a"), Some(b("x")), "nothing of it happened");
    assert_eq!(exec(&mut group, id(1, 3), body(&[("1n", add(-7))])), done(&[Out::Sum(0)]));
    assert_eq!(exec(&mut group, id(1, 2), too_much), failed);
}

#[test]
fn a_client_that_lets_go_of_nothing_must_wait() {
    let mut group = alone(4);
    let many = MAX_RECORDS as u64;
    for seq in 1..=many {
        assert!(is_done(exec(&mut group, id(1, seq), append("1k", "x"))));
    }
    assert_eq!(exec(&mut group, id(1, many + 1), append("1k", "x")), Response::TooMany);
    assert!(is_done(exec(&mut group, id(1, 1), append("1k", "x"))), "that is still known");
    assert!(is_done(exec(&mut group, id(2, 1), append("1k", "x"))), "others need not wait");
    assert!(is_done(group.apply(exec_command(id(1, many + 1), 2, append("1k", "x")))));
    assert_eq!(value(&group, "1k").map(|value| value.len()), Some(MAX_RECORDS + 2));
}

#[test]
fn what_is_beyond_a_limit_is_refused_and_changes_nothing() {
    let mut group = alone(4);
    let before = group.clone();
    let ask = exec_command;
    let get = || Body::one(b("1k"), Op::Get);
    let long = |size| Bytes::from(vec![b'1'; size]);
    let conds = vec![(b("1k"), Cond::Absent); MAX_OPERATIONS];
    let ask_all = |participants: &[u16]| prepare_command(id(1, 1), get(), participants);
    let hostile = [
        ask(id(0, 1), 1, get()),
        ask(id(1, 0), 0, get()),
        ask(id(1, 1), 2, get()),
        ask(id(1, 1), 1, Body::default()),
        ask(id(1, 1), 1, Body { conds, ..get() }),
        ask(id(1, 1), 1, Body::one(long(MAX_KEY + 1), Op::Get)),
        ask(id(1, 1), 1, Body::one(b("1k"), Op::Put(long(MAX_VALUE + 1)))),
        ask_all(&[]),
        ask_all(&[1, 0]),
        ask_all(&[1, 1]),
        // One that does not exist could never be asked for its vote; nor one that was not named.
        ask_all(&[1, 4]),
        ask_all(&[0, 2]),
    ];
    for (at, command) in hostile.into_iter().enumerate() {
        assert_eq!(group.apply(command), Response::Refused, "number {at}");
        assert_eq!(group, before, "number {at}");
    }
    assert!(matches!(group.apply(ask_all(&[0, 1])), Response::Votes(_)));
    let mut group = alone(128);
    let wide = |shards: usize| {
        let keys = (0..=u8::MAX).take(shards).map(|first| Bytes::from(vec![first]));
        Body { conds: Vec::new(), ops: keys.map(|key| (key, Op::Delete)).collect() }
    };
    assert_eq!(exec(&mut group, id(1, 1), wide(MAX_PARTICIPANTS + 1)), Response::Refused);
    let told = exec(&mut group, id(1, 1), wide(MAX_PARTICIPANTS));
    assert_eq!(told, done(&vec![Out::Deleted(false); MAX_PARTICIPANTS]));
}

#[test]
fn each_shard_that_is_here_votes_and_keeps_its_vote() {
    let mut group = half();
    let ops = [("0a", Op::Put(b("x"))), ("1a", Op::Put(b("y"))), ("2a", Op::Get)];
    let nothing = Seen { value: None, version: Version(0) };
    let cast = votes(&[
        (0, Vote::Yes(vec![Out::Written(Version(0))])),
        (1, Vote::Elsewhere),
        (2, Vote::Yes(vec![Out::Seen(nothing)])),
    ]);
    for _ in 0..2 {
        assert_eq!(prepare(&mut group, id(1, 1), &ops, &[0, 1, 2]), cast);
    }
    let stands = [0, 1, 2, 9].map(|shard| standing(&group, id(1, 1), shard));
    let (prepared, elsewhere) = (Standing::Prepared, Standing::Elsewhere);
    assert_eq!(stands, [prepared, elsewhere, prepared, elsewhere]);
    assert_eq!(settle(&mut group, id(1, 1), 1, true), elsewhere);
    assert_eq!(settle(&mut group, id(1, 1), 0, true), Standing::Done);
    assert_eq!(standing(&group, id(1, 1), 2), prepared, "each is settled by itself");
    assert_eq!(value(&group, "0a"), Some(b("x")));
}

#[test]
fn what_is_prepared_keeps_others_away_until_it_is_settled() {
    let mut group = alone(4);
    exec(&mut group, id(2, 1), body(&[("0r", Op::Put(b("r"))), ("0w", Op::Put(b("old")))]));
    let mine = id(1, 1);
    prepare(&mut group, mine, &[("0r", Op::Get), ("0w", Op::Put(b("new")))], &[0]);
    // What will be written nobody else may even look at.
    for op in [Op::Get, Op::Put(b("x"))] {
        assert_eq!(exec(&mut group, id(2, 2), Body::one(b("0w"), op)), Response::Blocked(mine));
    }
    let read = group.query(Question::Read(vec![b("0r"), b("0w")]));
    assert_eq!(read, Answer::Blocked(mine));
    let scan = |group: &Group, prefix| group.query(Question::Scan(ShardId(0), b(prefix), None));
    assert_eq!(scan(&group, "0"), Answer::Blocked(mine));
    assert!(matches!(scan(&group, "0r"), Answer::Page(found, None) if found.len() == 1));
    // What was only read others may read, and not change.
    assert_eq!(value(&group, "0r"), Some(b("r")));
    let seen = Seen { value: Some(b("r")), version: Version(1) };
    let get = exec(&mut group, id(2, 3), Body::one(b("0r"), Op::Get));
    assert_eq!(get, done(&[Out::Seen(seen)]));
    assert_eq!(exec(&mut group, id(2, 4), append("0r", "!")), Response::Blocked(mine));
    assert_eq!(exec(&mut group, mine, append("0r", "!")), Response::Undecided, "it is a part");
    assert_eq!(settle(&mut group, mine, 0, true), Standing::Done);
    assert_eq!(value(&group, "0w"), Some(b("new")));
    // Nothing was done under that number, so it is still free.
    assert_eq!(exec(&mut group, id(2, 4), append("0r", "!")), done(&[Out::Written(Version(4))]));
}

#[test]
fn a_no_is_kept_after_its_reason_is_gone() {
    let mut group = alone(4);
    let put = [("0w", Op::Put(b("x")))];
    let yes = votes(&[(0, Vote::Yes(vec![Out::Written(Version(0))]))]);
    let no = votes(&[(0, Vote::No(Failure::Conflict(id(1, 1))))]);
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0]), yes);
    assert_eq!(prepare(&mut group, id(2, 1), &put, &[0]), no);
    assert_eq!(settle(&mut group, id(1, 1), 0, false), Standing::NotDone);
    assert_eq!(value(&group, "0w"), None);
    assert_eq!(prepare(&mut group, id(2, 1), &put, &[0]), no);
    assert_eq!(settle(&mut group, id(2, 1), 0, true), Standing::NotDone, "that cannot be");
    assert_eq!(prepare(&mut group, id(2, 2), &put, &[0]), yes);
}

#[test]
fn a_fence_makes_a_promise_of_nothing_and_only_the_dead_are_forgotten() {
    let (mut group, it) = (alone(4), id(1, 1));
    assert_eq!(settle(&mut group, it, 0, true), Standing::Absent, "it never voted yes");
    let participants = vec![ShardId(0), ShardId(2)];
    let fence = Command::Fence { id: it, shard: ShardId(0), participants };
    assert_eq!(group.apply(fence), Response::Standing(vec![Standing::NotDone]));
    assert_eq!(standing(&group, it, 2), Standing::Absent);
    let ops = [("0a", Op::Put(b("x"))), ("2a", Op::Put(b("y")))];
    let stopped = || Vote::No(Failure::Stopped);
    let no = votes(&[(0, stopped()), (2, stopped())]);
    assert_eq!(prepare(&mut group, it, &ops, &[0, 2]), no, "one no is enough");
    let forget = || Command::Forget(vec![(it, ShardId(0)), (it, ShardId(2))]);
    assert_eq!(group.apply(forget()), Response::Noted);
    assert_eq!(standing(&group, it, 0), Standing::NotDone, "its client may still ask");
    group.apply(Command::Expire(expired(2)));
    assert_eq!(standing(&group, it, 0), Standing::NotDone, "others may still ask");
    group.apply(forget());
    assert_eq!([0, 2].map(|shard| standing(&group, it, shard)), [Standing::Expired; 2]);
    let gone = votes(&[(0, Vote::Expired), (2, Vote::Expired)]);
    assert_eq!(prepare(&mut group, it, &ops, &[0, 2]), gone);
}

#[test]
fn who_errs_about_the_shards_of_a_transaction_settles_nothing() {
    let mut group = alone(4);
    let put = [("0w", Op::Put(b("x")))];
    prepare(&mut group, id(1, 1), &put, &[0, 2]);
    let short =
        Settle { id: id(1, 1), shard: ShardId(0), done: true, participants: vec![ShardId(0)] };
    let told = group.apply(Command::Settle(vec![short]));
    assert_eq!(told, Response::Standing(vec![Standing::Prepared]), "shard 2 has not voted yet");
    assert_eq!(standing(&group, id(1, 1), 0), Standing::Prepared);
}

#[test]
fn a_client_that_is_remembered_for_too_much_can_still_bring_things_to_their_end() {
    let mut group = alone(4);
    let full = 2 + MAX_RECORDS as u64;
    let later = |seq| exec_command(id(1, seq), 1, Body::one(b("0k"), Op::Get));
    for seq in 3..=full {
        assert!(matches!(group.apply(later(seq)), Response::Told(_)));
    }
    assert_eq!(group.apply(later(full + 1)), Response::TooMany);
    let participants = vec![ShardId(0), ShardId(2)];
    let fence = Command::Fence { id: id(1, 2), shard: ShardId(0), participants };
    assert_eq!(group.apply(fence), Response::Standing(vec![Standing::NotDone]));
    let put = [("0w", Op::Put(b("x")))];
    let yes = votes(&[(0, Vote::Yes(vec![Out::Written(Version(0))]))]);
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0, 2]), yes, "the others wait for the oldest");
    assert_eq!(prepare(&mut group, id(1, 1), &put, &[0, 2]), yes, "and it may ask again");
}
