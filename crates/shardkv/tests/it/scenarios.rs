//! Acceptance 8.7, what is about one group's machine alone.

use paxosrsm::StateMachine;

use crate::fixture::{Town, b, done, exec, id, value};
use shardkv::{Body, Command, ConfigNum, Gid, Op, Out, Response, ShardId, Version, image::Cursor};

#[test]
fn a_request_is_known_again_where_its_shard_is_now() {
    let mut town = Town::new(1, &[1, 2]);
    let append = || Body::one(b("0k"), Op::Append(b("x")));
    let written = |version| done(&[Out::Written(Version(version))]);
    // Sent to the wrong group first: that leaves no trace, and so it can be done later.
    assert!(matches!(exec(town.group(2), id(1, 1), append()), Response::Elsewhere(_)));
    assert_eq!(exec(town.group(1), id(1, 1), append()), written(1));
    assert_eq!(exec(town.group(1), id(1, 2), append()), written(2));
    // Whoever asked never heard the second answer. Its shard moves twice, and back.
    for to in [2, 1, 2] {
        town.give(0, to);
        town.settle();
        assert_eq!(exec(town.group(to), id(1, 2), append()), written(2));
        assert_eq!(exec(town.group(to), id(1, 1), append()), written(1));
        assert!(matches!(exec(town.group(3 - to), id(1, 3), append()), Response::Elsewhere(_)));
    }
    assert_eq!(exec(town.group(2), id(1, 3), append()), written(3));
    assert_eq!(value(town.group(2), "0k"), Some(b("xxx")));
}

#[test]
fn what_comes_late_or_again_changes_nothing() {
    let mut town = Town::new(2, &[1, 2]);
    exec(town.group(1), id(1, 1), Body::one(b("0k"), Op::Append(b("x"))));
    let old = town.master.newest().clone();
    town.give(0, 2);
    assert!(town.follow(Gid(2)) && town.follow(Gid(1)));
    let (shard, at) = (ShardId(0), ConfigNum(2));
    // Every word of the move is kept, and said once more at the end.
    let mut said = vec![
        (2, Command::Follow(Box::new(old))),
        (2, Command::Follow(Box::new(town.master.newest().clone()))),
        (1, Command::Freeze { shard, at }),
    ];
    while let Some((arriving, piece)) = town.fetch(Gid(2)) {
        let install = Command::Install { shard, at, from: arriving.cursor, piece: piece.clone() };
        said.push((2, install));
        assert!(town.bring(Gid(2)));
        if piece.next == Cursor::End {
            break;
        }
    }
    for command in [Command::Drop { shard, at }, Command::Sweep { shard, at }] {
        said.push((1, command.clone()));
        assert_eq!(town.group(1).apply(command), Response::Noted);
    }
    town.group(1).freed();
    let before = town.groups.clone();
    for (gid, command) in said {
        let told = town.group(gid).apply(command);
        assert!(matches!(told, Response::Noted | Response::Refused), "{told:?}");
        assert_eq!(town.groups, before);
    }
    assert_eq!(value(town.group(2), "0k"), Some(b("x")));
}
