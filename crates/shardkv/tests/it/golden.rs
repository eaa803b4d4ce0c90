//! The bytes of every form, in a file: they lie in logs and snapshots, and pass between groups.

use bytes::Bytes;
use lockmgr::{Birth, Token};
use paxosrsm::{ClientId, RequestNo, StateMachine, suite};
use sim::golden::Golden;

use shardkv::{
    Answer, Body, Command, Cond, ConfigNum, Failure, Gid, Group, Op, Out, Question, Response, Seen,
    ShardId, Version,
    command::{Arriving, Away, Duties, Overview, Pending, Settle},
    image::{Cursor, Item, Piece},
    plan::Write,
    session::{Record, Told},
    shard::Intent,
    votes::{Standing, Vote},
};

use crate::{
    fixture::{b, duties, exec, expired, id, prepare_command},
    stage::{Stage, members},
};

/// Under the key `k`.
fn keyed<T>(all: Vec<T>) -> Vec<(Bytes, T)> {
    all.into_iter().map(|one| (b("k"), one)).collect()
}

fn conds() -> Vec<Cond> {
    vec![Cond::Version(Version(300)), Cond::Value(b("v")), Cond::Exists, Cond::Absent]
}

fn ops() -> Vec<Op> {
    let add = Op::Add { delta: -3, min: 0, max: 300 };
    vec![Op::Get, Op::Put(b("v")), Op::Append(b("v")), Op::Delete, add, Op::Token(Token(300))]
}

fn seen() -> Vec<Seen> {
    let there = Seen { value: Some(b("v")), version: Version(300) };
    vec![there, Seen { value: None, version: Version(3) }]
}

fn outs() -> Vec<Out> {
    let mut outs: Vec<Out> = seen().into_iter().map(Out::Seen).collect();
    outs.extend([Out::Written(Version(300)), Out::Deleted(true), Out::Sum(-3)]);
    outs
}

fn failures() -> Vec<Failure> {
    vec![
        Failure::Condition(b("k"), Some(Version(300))),
        Failure::Condition(b("k"), None),
        Failure::TooLarge,
        Failure::NoNumber(b("k")),
        Failure::Bounds(b("k")),
        Failure::Late(b("k")),
        Failure::Conflict(id(300, 5)),
        Failure::Stopped,
    ]
}

fn ballot() -> Vec<Vote> {
    let (yes, done) = (Vote::Yes(outs()), Vote::Done(outs()));
    vec![yes, Vote::No(Failure::Stopped), done, Vote::Expired, Vote::Over, Vote::Elsewhere]
}

fn standings() -> Vec<Standing> {
    vec![
        Standing::Absent,
        Standing::Prepared,
        Standing::Done,
        Standing::NotDone,
        Standing::Expired,
        Standing::Over,
        Standing::Elsewhere,
    ]
}

fn cursors() -> Vec<Cursor> {
    vec![
        Cursor::Start,
        Cursor::Row(5, Version(300)),
        Cursor::Changes(Version(300)),
        Cursor::Clients(ClientId(300), RequestNo(5)),
        Cursor::Intents(None),
        Cursor::Intents(Some(id(300, 5))),
        Cursor::End,
    ]
}

fn items() -> Vec<Item> {
    let participants = vec![ShardId(1), ShardId(300)];
    let finished = |told| Record::Finished { told, participants: participants.clone() };
    let client = |record| Item::Client(ClientId(300), RequestNo(2), record);
    let intent = Intent {
        participants: participants.clone(),
        birth: Birth(300),
        writes: keyed(vec![Write::Set(b("v")), Write::Append(b("v")), Write::Delete]),
        reads: vec![b("r")],
        outs: outs(),
    };
    vec![
        Item::Key(b("k"), b("v"), Version(300)),
        Item::Gone(b("k")),
        client(None),
        client(Some((RequestNo(5), Record::Prepared))),
        client(Some((RequestNo(5), finished(Told::Done(outs()))))),
        client(Some((RequestNo(5), finished(Told::Failed(Failure::Stopped))))),
        Item::Intent(id(300, 5), intent),
        Item::Clocks(Version(300), Version(5)),
    ]
}

fn piece() -> Piece {
    Piece {
        items: items(),
        next: Cursor::End,
        as_of: Version(300),
        caught_up: false,
        expired: expired(7),
    }
}

fn commands() -> Vec<Command> {
    let (id, floor, birth) = (id(300, 5), RequestNo(2), Birth(300));
    let (shard, at) = (ShardId(1), ConfigNum(300));
    let participants = vec![shard, ShardId(300)];
    let body = Body { conds: keyed(conds()), ops: keyed(ops()) };
    let settle = Settle { id, shard, done: true, participants: participants.clone() };
    let map = Stage::new(4, &[1, 2]).master.newest().clone();
    vec![
        Command::Exec { id, floor, body: body.clone(), birth },
        Command::Prepare { id, floor, body, participants: participants.clone(), birth },
        Command::Settle(vec![settle]),
        Command::Fence { id, shard, participants },
        Command::Forget(vec![(id, shard)]),
        Command::Follow(Box::new(map)),
        Command::Expire(expired(7)),
        Command::Freeze { shard, at },
        Command::Install { shard, at, from: Cursor::Start, piece: piece() },
        Command::Drop { shard, at },
        Command::Sweep { shard, at },
    ]
}

fn away() -> Away {
    Away { config: ConfigNum(300), still_at: Gid(2) }
}

fn responses() -> Vec<Response> {
    vec![
        Response::Told(Told::Done(outs())),
        Response::Told(Told::Failed(Failure::Stopped)),
        Response::Elsewhere(away()),
        Response::Blocked(id(300, 5)),
        Response::Expired,
        Response::Over,
        Response::Undecided,
        Response::TooMany,
        Response::Votes((1..).map(ShardId).zip(ballot()).collect()),
        Response::Standing(standings()),
        Response::Noted,
        Response::Early,
        Response::Refused,
    ]
}

fn questions() -> Vec<Question> {
    let (shard, at) = (ShardId(1), ConfigNum(300));
    vec![
        Question::Read(vec![b("k"), b("")]),
        Question::Scan(shard, b("p"), None),
        Question::Scan(shard, b("p"), Some(300)),
        Question::Inspect(id(300, 5), shard),
        Question::Image { shard, at, from: Cursor::Start },
        Question::Duties,
        Question::Overview,
        Question::Take(id(300, 5), Birth(300), vec![b("k")]),
        Question::Same(vec![(b("k"), true, Version(300))]),
        Question::Find(id(300, 5)),
        Question::Leftovers,
        Question::Intents,
    ]
}

fn answers() -> Vec<Answer> {
    let (shard, at, from, members) = (ShardId(1), ConfigNum(300), Gid(1), members(1));
    let duties = Duties {
        config: at,
        expired: expired(7),
        free: true,
        arriving: vec![Arriving { shard, at, from, members, cursor: Cursor::Start }],
        given: vec![(shard, at, from)],
        dropped: vec![(shard, at)],
        work: vec![(shard, 300)],
    };
    let overview = Overview { config: at, serving: vec![(shard, 300)] };
    let (id, participants) = (id(300, 5), vec![shard, ShardId(300)]);
    let settle = Settle { id, shard, done: true, participants: participants.clone() };
    let (birth, writes, reads) = (Birth(300), vec![b("k")], vec![b("r")]);
    let waits = vec![id];
    let pending = Pending { id, birth, participants, writes, reads, waits };
    vec![
        Answer::Read(seen()),
        Answer::Page(keyed(seen()), None),
        Answer::Page(keyed(seen()), Some(300)),
        Answer::Elsewhere(away()),
        Answer::Blocked(id),
        Answer::TooMuch,
        Answer::Standing(Standing::Done),
        Answer::Image(piece()),
        Answer::Early,
        Answer::Gone,
        Answer::Duties(Box::new(duties)),
        Answer::Overview(overview),
        Answer::Same,
        Answer::Found(None),
        Answer::Found(Some(vec![shard, ShardId(300)])),
        Answer::Leftovers(vec![settle]),
        Answer::Intents(vec![pending]),
    ]
}

fn hold_what_is_said(golden: &mut Golden) {
    golden.about("commands, as they lie in a group's log");
    let variants = sim::variants!(Command:
        "exec" => Command::Exec { .. }, "prepare" => Command::Prepare { .. },
        "settle" => Command::Settle(_), "fence" => Command::Fence { .. },
        "forget" => Command::Forget(_), "follow" => Command::Follow(_),
        "expire" => Command::Expire(_), "freeze" => Command::Freeze { .. },
        "install" => Command::Install { .. }, "drop" => Command::Drop { .. },
        "sweep" => Command::Sweep { .. },
    );
    golden.hold_messages(&commands(), variants);
    golden.about("what they are answered");
    let variants = sim::variants!(Response:
        "told" => Response::Told(_), "elsewhere" => Response::Elsewhere(_),
        "blocked" => Response::Blocked(_), "expired" => Response::Expired,
        "over" => Response::Over, "undecided" => Response::Undecided,
        "too many" => Response::TooMany, "votes" => Response::Votes(_),
        "standing" => Response::Standing(_), "noted" => Response::Noted,
        "early" => Response::Early, "refused" => Response::Refused,
    );
    golden.hold_messages(&responses(), variants);
    golden.about("questions, of clients and of other groups");
    let variants = sim::variants!(Question:
        "read" => Question::Read(_), "scan" => Question::Scan(..),
        "inspect" => Question::Inspect(..), "image" => Question::Image { .. },
        "duties" => Question::Duties, "overview" => Question::Overview,
        "take" => Question::Take(..), "same" => Question::Same(_), "find" => Question::Find(_),
        "leftovers" => Question::Leftovers, "intents" => Question::Intents,
    );
    golden.hold_messages(&questions(), variants);
    golden.about("what they are told");
    let variants = sim::variants!(Answer:
        "shown keys" => Answer::Read(_), "shown a page" => Answer::Page(..),
        "shown elsewhere" => Answer::Elsewhere(_), "shown blocked" => Answer::Blocked(_),
        "shown too much" => Answer::TooMuch, "shown a standing" => Answer::Standing(_),
        "shown a piece" => Answer::Image(_), "shown early" => Answer::Early,
        "shown gone" => Answer::Gone, "shown duties" => Answer::Duties(_),
        "shown an overview" => Answer::Overview(_), "shown the same" => Answer::Same,
        "shown shards" => Answer::Found(_), "shown leftovers" => Answer::Leftovers(_),
        "shown intents" => Answer::Intents(_),
    );
    golden.hold_messages(&answers(), variants);
}

/// Two groups that have given a shard, and are in the middle of giving another.
fn stage() -> Stage {
    let mut stage = Stage::new(4, &[1, 2]);
    let put = |key: &str| Body::one(b(key), Op::Put(b("v")));
    exec(stage.group(1), id(300, 1), put("0k"));
    exec(stage.group(1), id(300, 2), put("2k"));
    stage.group(1).apply(Command::Expire(expired(7)));
    stage.give(0, 2);
    stage.settle();
    stage.begin_move(2);
    stage.copy_piece();
    exec(stage.group(1), id(300, 3), Body::one(b("2k"), Op::Delete));
    stage.group(1).apply(prepare_command(id(300, 4), put("2l"), &[2]));
    assert_eq!(duties(stage.group(2)).arriving.len(), 1);
    stage
}

#[test]
fn golden_bytes_of_every_form() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/forms.txt");
    hold_what_is_said(&mut golden);
    golden.about("failures and cursors, of which the messages above hold only some");
    let mut nested = Vec::new();
    paxosrsm::machine::write(&(failures(), cursors()), &mut nested);
    golden.hold("nested", &nested);
    golden.about("groups, as snapshots have them: one that gives a shard, and one that gets it");
    for (name, group) in ["giver", "taker"].into_iter().zip(stage().groups.values()) {
        let image = group.freeze().write();
        assert_eq!(Group::restore(&Bytes::from(image.clone())).as_ref(), Some(group));
        golden.hold(name, &image);
    }
    golden.end();
}

#[test]
fn group_passes_the_state_machine_suite() {
    let (shard, at) = (ShardId(2), ConfigNum(3));
    let settle = Settle { id: id(300, 4), shard, done: true, participants: vec![shard] };
    let mut all = commands();
    all.extend([Command::Settle(vec![settle]), Command::Expire(expired(301))]);
    all.extend([
        Command::Freeze { shard, at },
        Command::Drop { shard, at },
        Command::Sweep { shard, at },
    ]);
    let mut queries = questions();
    // Duties count operations since the replica started.
    queries.retain(|question| *question != Question::Duties);
    queries.extend([
        Question::Read(vec![b("2l")]),
        Question::Image { shard, at, from: Cursor::Start },
    ]);
    for group in stage().groups.values() {
        suite::machine(|| group.clone(), &all, &queries);
    }
}
