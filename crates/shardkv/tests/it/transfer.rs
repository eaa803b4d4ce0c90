//! Shards that go from one group to another, piece by piece, while they are written.

use bytes::Bytes;
use kvpaxos::{MAX_KEY, MAX_VALUE};
use lockmgr::Birth;
use paxosrsm::{RequestNo, StateMachine};
use protocol::Rng;
use shardmaster::Change;

use shardkv::{
    Answer, Body, Command, ConfigNum, Gid, Group, Op, Question, Response, ShardId, TxnId, Version,
    command::{Arriving, Away, Settle},
    image::{Cursor, Item, PIECE, Piece},
    plan::Write,
    session::Told,
    shard::Intent,
};

use crate::{
    fixture::{
        append, b, body, duties, exec, exec_command, expired, id, prepare_command, value, written,
    },
    stage::{Stage, joining},
};

/// Three clients that write at random, wherever the shard is served.
struct Writers {
    rng: Rng,
    /// The latest request of each.
    seqs: [u64; 3],
    prepared: Vec<TxnId>,
    large: Bytes,
}

impl Writers {
    fn new(seed: u64) -> Self {
        let large = Bytes::from(vec![b'x'; 80_000]);
        Self { rng: Rng::new(seed), seqs: [0; 3], prepared: Vec::new(), large }
    }

    /// A few of the large values fill a piece, so that rows and answers take several.
    fn op(&mut self) -> Op {
        match self.rng.below(8) {
            0 => Op::Get,
            1 | 2 => Op::Delete,
            3 => Op::Append(b("+")),
            4 => Op::Put(b("small")),
            _ => {
                let size = self.rng.range(60_000, 80_000) as usize;
                Op::Put(self.large.slice(..size))
            }
        }
    }

    fn write(&mut self, stage: &mut Stage) {
        let key = b(&format!("0{}", self.rng.below(12)));
        let serving = stage.groups.values_mut().find(|group| group.serving(&key).is_some());
        let Some(group) = serving else { return };
        let client = self.rng.below(3) as usize;
        self.seqs[client] += 1;
        let seq = self.seqs[client];
        let id = id(client as u64 + 1, seq);
        let floor = RequestNo(seq - self.rng.below(seq.min(4)));
        let body = Body::one(key, self.op());
        let participants = vec![ShardId(0)];
        if self.rng.chance(200) {
            let (participants, birth) = (participants.clone(), Birth(seq));
            group.apply(Command::Prepare { id, floor, body, participants, birth });
            self.prepared.push(id);
        } else {
            group.apply(exec_command(id, floor.0, body));
        }
        if self.rng.chance(250)
            && let Some(id) = self.prepared.pop()
        {
            let (shard, done) = (ShardId(0), self.rng.chance(500));
            group.apply(Command::Settle(vec![Settle { id, shard, done, participants }]));
        }
    }
}

/// Gives the second group what was fetched last, or anything that was ever fetched for it. What
/// does not fit changes nothing.
fn install_some(stage: &mut Stage, fetched: &[(Arriving, Piece)], rng: &mut Rng) {
    let any = fetched.get(rng.below(fetched.len() as u64) as usize);
    let chosen = if rng.chance(300) { any } else { fetched.last() };
    let Some((arriving, piece)) = chosen else { return };
    let before = stage.group(2).clone();
    let fits = duties(&before).arriving.iter().any(|now| now.cursor == arriving.cursor);
    let told = stage.install(Gid(2), arriving, piece);
    if fits {
        assert_eq!(told, Response::Noted);
    } else {
        assert!(*stage.group(2) == before, "a late piece was taken");
    }
}

/// A shard goes from the first group to the second while it is written. Several copy it, and none
/// knows of the others: pieces are fetched twice, come late or never, and the old owner may stop at
/// any time. With `snapshots` everybody lives on from an image now and then.
fn wander(seed: u64, snapshots: bool) -> Stage {
    let mut stage = Stage::new(1, &[1, 2]);
    let mut writers = Writers::new(seed);
    (0..40).for_each(|_| writers.write(&mut stage));
    stage.begin_move(0);
    let mut rng = Rng::new(seed).fork(1);
    let mut fetched: Vec<(Arriving, Piece)> = Vec::new();
    for round in 0..5_000 {
        match rng.below(8) {
            0..=2 => writers.write(&mut stage),
            3 | 4 => fetched.extend(stage.fetch(Gid(2))),
            5 | 6 => install_some(&mut stage, &fetched, &mut rng),
            _ if rng.chance(400) => {
                let freeze = Command::Freeze { shard: ShardId(0), at: ConfigNum(2) };
                assert_eq!(stage.group(1).apply(freeze), Response::Noted);
            }
            _ => {}
        }
        if snapshots && round % 5 == 0 {
            for group in stage.groups.values_mut() {
                let image = Bytes::from(group.freeze().write());
                *group = Group::restore(&image).expect("an image is an image");
            }
        }
        if stage.group(2).serving(b"0").is_some() {
            break;
        }
    }
    assert!(stage.group(2).serving(b"0").is_some(), "it never came");
    let (old, new) = stage.both(Gid(2), &fetched[0].0);
    assert!(old.content() == new.content(), "the copy is not what was copied");
    let before = stage.group(2).clone();
    for (arriving, piece) in &fetched {
        assert_eq!(stage.install(Gid(2), arriving, piece), Response::Refused);
    }
    assert!(*stage.group(2) == before, "a piece was taken after the last");
    stage
}

#[test]
fn a_shard_arrives_as_it_was_whatever_happens_on_its_way() {
    sim::seeds(25, |seed| drop(wander(seed, false)));
}

/// A key goes from a row that was not shown yet to one that was, while the first piece is read twice: by the
/// mover of a leader that was deposed, and by that of the next one.
#[test]
fn a_piece_that_was_read_at_another_time_is_another_piece() {
    let mut stage = Stage::new(1, &[1, 2]);
    let large = Bytes::from(vec![b'x'; PIECE / 3 - 1000]);
    let put = |key: &str| Body::one(b(key), Op::Put(large.clone()));
    for (seq, key) in (1..).zip(["0a", "0b", "0c", "0d", "0e", "0f"]) {
        exec(stage.group(1), id(1, seq), put(key));
    }
    stage.begin_move(0);
    let (arriving, early) = stage.fetch(Gid(2)).expect("it may begin");
    // The last key takes the place of the first, which nobody has shown yet, and another one comes.
    exec(stage.group(1), id(1, 7), Body::one(b("0a"), Op::Delete));
    exec(stage.group(1), id(1, 8), put("0g"));
    let (_, late) = stage.fetch(Gid(2)).expect("it may begin");
    assert!(early.next == late.next && early.items != late.items, "{:?}", early.next);
    assert_eq!(stage.install(Gid(2), &arriving, &early), Response::Noted);
    assert_eq!(stage.install(Gid(2), &arriving, &early), Response::Noted, "it may come twice");
    assert_eq!(stage.install(Gid(2), &arriving, &late), Response::Refused);
}

#[test]
fn a_snapshot_in_the_middle_of_a_move_makes_no_difference() {
    let images = |stage: &Stage| -> Vec<Vec<u8>> {
        stage.groups.values().map(|group| group.freeze().write()).collect()
    };
    sim::seeds(3, |seed| assert!(images(&wander(seed, true)) == images(&wander(seed, false))));
}

#[test]
fn a_shard_is_served_by_one_group_at_a_time() {
    let mut stage = Stage::new(1, &[1, 2]);
    let away = |still_at| {
        let away = Away { config: ConfigNum(2), still_at: Gid(still_at) };
        Response::Elsewhere(away)
    };
    stage.give(0, 2);
    assert!(stage.follow(Gid(2)));
    assert!(stage.fetch(Gid(2)).is_none(), "the old owner has not heard of it");
    let early = Command::Freeze { shard: ShardId(0), at: ConfigNum(2) };
    assert_eq!(stage.group(1).apply(early), Response::Early);
    assert!(stage.follow(Gid(1)));
    assert_eq!(exec(stage.group(2), id(1, 1), append("0k", "x")), away(1));
    assert_eq!(exec(stage.group(1), id(1, 1), append("0k", "x")), written(1));
    // One piece has every key; behind it the old owner stops.
    assert!(stage.bring(Gid(2)));
    assert_eq!(exec(stage.group(1), id(1, 2), append("0k", "x")), away(0));
    assert_eq!(exec(stage.group(2), id(1, 2), append("0k", "x")), away(1));
    assert!(stage.bring(Gid(2)) && !stage.bring(Gid(2)));
    assert_eq!(exec(stage.group(2), id(1, 2), append("0k", "x")), written(2));
}

#[test]
fn a_shard_that_comes_back_brings_what_was_done_elsewhere() {
    let mut stage = Stage::new(1, &[1, 2]);
    assert_eq!(exec(stage.group(1), id(1, 1), append("0k", "a")), written(1));
    stage.give(0, 2);
    stage.settle();
    assert_eq!(
        exec(stage.group(2), id(1, 1), append("0k", "a")),
        written(1),
        "that was done before"
    );
    assert_eq!(exec(stage.group(2), id(1, 2), append("0k", "b")), written(2));
    stage.give(0, 1);
    stage.settle();
    assert_eq!(exec(stage.group(1), id(1, 2), append("0k", "b")), written(2), "so was that");
    assert_eq!(value(stage.group(1), "0k"), Some(b("ab")));
    // What it was when it left is kept until somebody says otherwise, and is in nobody's way.
    let left: Vec<ConfigNum> = stage.group(1).left().map(|(_, at, _)| at).collect();
    assert_eq!(left, [ConfigNum(2)]);
    stage.give(0, 2);
    stage.settle();
    assert_eq!(value(stage.group(2), "0k"), Some(b("ab")));
}

#[test]
fn what_the_last_group_left_behind_waits_for_the_next() {
    let mut stage = Stage::new(4, &[1]);
    let put = ["0k", "1k", "2k", "3k"].map(|key| (key, Op::Put(b("v"))));
    assert!(matches!(exec(stage.group(1), id(1, 1), body(&put)), Response::Told(Told::Done(_))));
    // The second time it is another that comes.
    for next in [1, 2] {
        stage.change(Change::Leave([Gid(1)].into()));
        stage.settle();
        assert_eq!((stage.group(1).held().count(), stage.group(1).left().count()), (0, 4));
        stage.change(joining(&[next]));
        stage.settle();
        for (key, _) in &put {
            assert_eq!(value(stage.group(next), key), Some(b("v")));
        }
    }
}

/// A copier that is away while very much is deleted finds its copy worthless, and begins again.
#[test]
fn who_was_away_for_too_long_begins_again() {
    let mut stage = Stage::new(1, &[1, 2]);
    exec(stage.group(1), id(1, 1), body(&[("0old", Op::Put(b("v")))]));
    stage.begin_move(0);
    stage.copy_piece();
    for seq in 2..132 {
        let op = if seq % 2 == 0 { Op::Put(b("x")) } else { Op::Delete };
        let keys = (0..1024).map(|number| b(&format!("0{}/{number}", seq / 2)));
        let body = Body { conds: Vec::new(), ops: keys.map(|key| (key, op.clone())).collect() };
        let (id, floor) = (id(1, seq), RequestNo(seq));
        let told = stage.group(1).apply(exec_command(id, floor.0, body));
        assert!(matches!(told, Response::Told(Told::Done(_))));
    }
    let (arriving, piece) = stage.fetch(Gid(2)).expect("it may go on");
    assert_eq!((piece.items.len(), piece.next), (0, Cursor::Start));
    assert_eq!(stage.install(Gid(2), &arriving, &piece), Response::Noted);
    stage.settle();
    assert_eq!(value(stage.group(2), "0old"), Some(b("v")));
}

#[test]
fn who_is_gone_for_ever_is_gone_wherever_the_shard_goes() {
    let mut stage = Stage::new(1, &[1, 2]);
    exec(stage.group(1), id(1, 1), append("0k", "x"));
    stage.group(1).apply(Command::Expire(expired(2)));
    stage.give(0, 2);
    stage.settle();
    // Nobody remembers that it was done: that its client is gone must keep it from happening again.
    assert_eq!(exec(stage.group(2), id(1, 1), append("0k", "x")), Response::Expired);
    assert_eq!(value(stage.group(2), "0k"), Some(b("x")));
    assert_eq!(duties(stage.group(2)).expired, expired(2));
}

#[test]
fn what_was_dropped_is_freed_a_thousand_keys_at_a_time() {
    let mut stage = Stage::new(1, &[1, 2]);
    for seq in 1..=5 {
        let keys = (0..500).map(|number| b(&format!("0{seq}/{number}")));
        let ops = keys.map(|key| (key, Op::Put(b("x")))).collect();
        exec(stage.group(1), id(1, seq), Body { conds: Vec::new(), ops });
    }
    stage.give(0, 2);
    stage.settle();
    let (shard, at) = (ShardId(0), ConfigNum(2));
    let group = stage.group(1);
    let mut keys = |command| {
        assert_eq!(group.apply(command), Response::Noted);
        let image = Question::Image { shard, at, from: Cursor::Start };
        let gone = group.query(image) == Answer::Gone;
        (group.left().next().map(|(.., left)| left.shard.len()), gone)
    };
    assert_eq!(keys(Command::Sweep { shard, at }), (Some(2500), false), "it may be wanted");
    assert_eq!(keys(Command::Drop { shard, at }), (Some(2500), true));
    let swept = [(); 3].map(|()| keys(Command::Sweep { shard, at }).0);
    assert_eq!(swept, [Some(1500), Some(500), None]);
}

/// A group that waits for the shard 0 of four, and has one key of it: how far the copy is.
fn waiting() -> (Group, Cursor) {
    let mut stage = Stage::new(4, &[1, 2]);
    exec(stage.group(1), id(1, 1), body(&[("0a", Op::Put(b("v")))]));
    stage.begin_move(0);
    let piece = stage.copy_piece();
    (stage.groups.remove(&Gid(2)).expect("it is there"), piece.next)
}

fn install(group: &mut Group, from: Cursor, next: Cursor, items: Vec<Item>) -> Response {
    let piece = Piece { items, next, as_of: Version(3), ..Piece::default() };
    group.apply(Command::Install { shard: ShardId(0), at: ConfigNum(2), from, piece })
}

fn key(key: &str, version: u64) -> Item {
    Item::Key(b(key), b("v"), Version(version))
}

#[test]
fn a_piece_that_cannot_be_true_is_refused_and_changes_nothing() {
    let (mut group, cursor) = waiting();
    let before = group.clone();
    let long = |size| Bytes::from(vec![b'0'; size]);
    let intent = |participants: &[u16], written: &str, read: &str| {
        let participants = participants.iter().copied().map(ShardId).collect();
        let (writes, reads) = (vec![(b(written), Write::Delete)], vec![b(read)]);
        let intent = Intent { participants, birth: Birth(1), writes, reads, outs: Vec::new() };
        Item::Intent(id(1, 2), intent)
    };
    let hostile = [
        key("1a", 2),
        Item::Key(long(MAX_KEY + 1), b("v"), Version(2)),
        Item::Key(b("0b"), long(MAX_VALUE + 1), Version(2)),
        key("0b", 0),
        key("0b", u64::MAX),
        Item::Gone(b("1a")),
        intent(&[], "0b", "0c"),
        intent(&[0], "1b", "0c"),
        intent(&[0], "0b", "1c"),
        Item::Clocks(Version(0), Version(0)),
        // Below the version of a key in the same piece.
        Item::Clocks(Version(1), Version(0)),
        Item::Clocks(Version(3), Version(4)),
        Item::Clocks(Version(u64::MAX), Version(0)),
    ];
    for (at, item) in hostile.into_iter().enumerate() {
        // What stands before it is not taken either.
        let told = install(&mut group, cursor, Cursor::End, vec![key("0b", 2), item]);
        assert_eq!(told, Response::Refused, "number {at}");
        assert!(group == before, "number {at} changed something");
    }
    assert_eq!(install(&mut group, cursor, Cursor::Start, vec![key("1a", 2)]), Response::Refused);
    assert!(group == before, "a refused restart discarded the copy");
    let sound = vec![key("0b", 2), intent(&[0], "0c", "0d"), Item::Clocks(Version(3), Version(3))];
    assert_eq!(install(&mut group, cursor, Cursor::End, sound), Response::Noted);
    assert_eq!(value(&group, "0b"), Some(b("v")));
}

#[test]
fn what_comes_late_or_again_changes_nothing() {
    let mut stage = Stage::new(2, &[1, 2]);
    exec(stage.group(1), id(1, 1), Body::one(b("0k"), Op::Append(b("x"))));
    let old = stage.master.newest().clone();
    stage.begin_move(0);
    let (shard, at) = (ShardId(0), ConfigNum(2));
    // Every word of the move is kept, and said once more at the end.
    let mut said = vec![
        (2, Command::Follow(Box::new(old))),
        (2, Command::Follow(Box::new(stage.master.newest().clone()))),
        (1, Command::Freeze { shard, at }),
    ];
    while let Some((arriving, piece)) = stage.fetch(Gid(2)) {
        let install = Command::Install { shard, at, from: arriving.cursor, piece };
        said.push((2, install));
        assert!(stage.bring(Gid(2)));
    }
    for command in [Command::Drop { shard, at }, Command::Sweep { shard, at }] {
        said.push((1, command.clone()));
        assert_eq!(stage.group(1).apply(command), Response::Noted);
    }
    stage.group(1).freed();
    let before = stage.groups.clone();
    for (gid, command) in said {
        let told = stage.group(gid).apply(command);
        assert!(matches!(told, Response::Noted | Response::Refused), "{told:?}");
        assert_eq!(stage.groups, before);
    }
    assert_eq!(value(stage.group(2), "0k"), Some(b("x")));
}

#[test]
fn movers_finish_a_configuration_and_free_the_old_copies() {
    let mut stage = Stage::new(4, &[1]);
    let keys = ["0k", "1k", "2k", "3k"];
    for key in keys {
        assert_eq!(exec(stage.group(1), id(1, 1), append(key, key)), written(1));
    }
    stage.change(joining(&[2, 3]));
    stage.migrate();
    let map = stage.master.newest();
    for key in keys {
        let owner = map.owner(map.shard_of(key.as_bytes()));
        assert_eq!(value(&stage.groups[&owner], key), Some(b(key)));
    }
    assert!(stage.groups.values().all(|group| group.left().count() == 0));
    let overview = stage.master.query(shardmaster::Question::Overview);
    assert!(matches!(overview, shardmaster::Answer::Overview(it) if it.is_installed(map.num)));
}

#[test]
fn prepared_transaction_survives_the_expiry_of_its_client_and_a_move() {
    let mut stage = Stage::new(2, &[1, 2]);
    stage.master.apply(shardmaster::Command::Register);
    stage.group(1).apply(prepare_command(id(1, 1), append("0k", "x"), &[0, 1]));
    for _ in 0..=shardmaster::roster::LIFETIME_TICKS {
        stage.master.apply(shardmaster::Command::Tick);
    }
    stage.give(0, 2);
    stage.migrate();
    let group = stage.group(2);
    assert_eq!(exec(group, id(1, 2), append("0j", "y")), Response::Expired);
    let participants = vec![ShardId(0), ShardId(1)];
    let settle = Settle { id: id(1, 1), shard: ShardId(0), done: true, participants };
    group.apply(Command::Settle(vec![settle.clone()]));
    assert_eq!(value(group, "0k"), Some(b("x")));
    // The other participant may still ask for the outcome.
    group.apply(Command::Expire(expired(3)));
    assert_eq!(group.query(Question::Leftovers), Answer::Leftovers(vec![settle]));
}
