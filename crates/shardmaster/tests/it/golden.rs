//! The bytes of every form, in a file: they lie in logs and snapshots, and groups and clients of
//! every age go by them.

use bytes::Bytes;
use paxosrsm::{ClientId, StateMachine, suite};
use protocol::{Gid, NodeId};
use sim::golden::Golden;

use crate::fixture::{changed, joining, leaving, report};
use shardmaster::{
    Answer, Calm, Change, Command, ConfigNum, Expired, Master, Overview, Question, Refusal, Report,
    Response, Scheme, ShardId,
};

fn commands() -> Vec<Command> {
    let change = Command::Change;
    let (gid, reached) = (Gid(1), ConfigNum(300));
    vec![
        change(joining(&[1, 300])),
        change(leaving(&[1, 300])),
        change(Change::Move(ShardId(300), Gid(2))),
        change(Change::Found(Scheme::Tagged, 256)),
        change(Change::Found(Scheme::FirstByte, 10)),
        change(Change::Rebalance),
        Command::Automatic(true),
        Command::Report(Report { gid, reached, work: vec![(ShardId(3), 300)] }),
        Command::Register,
        Command::Tick,
    ]
}

fn responses() -> Vec<Response> {
    let (gid, num) = (Gid(300), ConfigNum(300));
    let refusals = [
        Refusal::Present(gid),
        Refusal::Absent(gid),
        Refusal::NoShard(ShardId(300)),
        Refusal::There(ShardId(300), gid),
        Refusal::Begun,
        Refusal::Unsound(gid),
        Refusal::TooMany,
        Refusal::Namesake(NodeId(3)),
        Refusal::Elsewhere(gid),
        Refusal::Calm(Calm::Silent(gid)),
        Refusal::Full(gid),
        Refusal::Calm(Calm::Even),
        Refusal::Calm(Calm::Young),
        Refusal::Calm(Calm::Settling),
        Refusal::Calm(Calm::Helpless),
    ];
    let mut responses =
        vec![Response::Changed(num), Response::Noted, Response::Registered(ClientId(300))];
    responses.extend(refusals.map(Response::Refused));
    responses
}

fn questions() -> Vec<Question> {
    vec![
        Question::Map(None),
        Question::Map(Some(ConfigNum(300))),
        Question::News { gid: Gid(1), has: ConfigNum(300) },
        Question::Have(vec![(Gid(1), ConfigNum(300)), (Gid(2), ConfigNum(3))]),
        Question::Overview,
    ]
}

/// A shardmaster with something of each kind in it.
fn master() -> Master {
    let mut master = Master::new(Scheme::Tagged, 4);
    changed(&mut master, joining(&[1, 2]));
    for command in [Command::Register, Command::Register, Command::Automatic(true), Command::Tick] {
        master.apply(command);
    }
    report(&mut master, 1, 1, &[(0, 300), (2, 200)]);
    for _ in 0..3 {
        (1..=2).for_each(|gid| report(&mut master, gid, 1, &[]));
        master.apply(Command::Tick);
    }
    assert_eq!(master.newest().num, ConfigNum(2), "a shard was moved");
    changed(&mut master, leaving(&[2]));
    master
}

fn answers() -> Vec<Answer> {
    let master = master();
    let map = master.newest().clone();
    let Answer::Overview(overview) = master.query(Question::Overview) else {
        panic!("it was asked")
    };
    let plan = Ok(vec![(ShardId(1), Gid(2))]);
    let expired = Expired { below: ClientId(300) };
    vec![
        Answer::Map(map.clone()),
        Answer::Gone(ConfigNum(300)),
        Answer::News(None, expired),
        Answer::News(Some(map), expired),
        Answer::Have(vec![true, false]),
        Answer::Overview(Overview { plan, ..overview.clone() }),
        Answer::Overview(Overview { plan: Err(Calm::Even), ..overview }),
    ]
}

#[test]
fn golden_bytes_of_every_form() {
    let mut golden = Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/forms.txt");
    golden.about("commands, as they lie in the log inside a session's request");
    let variants = sim::variants!(Command:
        "join" => Command::Change(Change::Join(_)),
        "leave" => Command::Change(Change::Leave(_)),
        "move" => Command::Change(Change::Move(..)),
        "found" => Command::Change(Change::Found(..)),
        "rebalance" => Command::Change(Change::Rebalance),
        "automatic" => Command::Automatic(_), "report" => Command::Report(_),
        "register" => Command::Register,
        "tick" => Command::Tick,
    );
    golden.hold_messages(&commands(), variants);
    golden.about("responses, as sessions in snapshots remember them");
    let variants = sim::variants!(Response:
        "changed" => Response::Changed(_), "noted" => Response::Noted,
        "registered" => Response::Registered(_),
        "present" => Response::Refused(Refusal::Present(_)),
        "absent" => Response::Refused(Refusal::Absent(_)),
        "no shard" => Response::Refused(Refusal::NoShard(_)),
        "there" => Response::Refused(Refusal::There(..)),
        "begun" => Response::Refused(Refusal::Begun),
        "unsound" => Response::Refused(Refusal::Unsound(_)),
        "too many" => Response::Refused(Refusal::TooMany),
        "full" => Response::Refused(Refusal::Full(_)),
        "even" => Response::Refused(Refusal::Calm(Calm::Even)),
        "young" => Response::Refused(Refusal::Calm(Calm::Young)),
        "settling" => Response::Refused(Refusal::Calm(Calm::Settling)),
        "helpless" => Response::Refused(Refusal::Calm(Calm::Helpless)),
        "silent" => Response::Refused(Refusal::Calm(Calm::Silent(_))),
        "namesake" => Response::Refused(Refusal::Namesake(_)),
        "elsewhere" => Response::Refused(Refusal::Elsewhere(_) | Refusal::Gone(_)),
    );
    golden.hold_messages(&responses(), variants);
    golden.about("questions, of groups and of clients");
    let variants = sim::variants!(Question:
        "map" => Question::Map(_), "news" => Question::News { .. },
        "have" => Question::Have(_), "overview" => Question::Overview,
    );
    golden.hold_messages(&questions(), variants);
    golden.about("what they are told");
    let variants = sim::variants!(Answer:
        "shown map" => Answer::Map(_), "shown gone" => Answer::Gone(_),
        "shown news" => Answer::News(..), "shown have" => Answer::Have(_),
        "shown overview" => Answer::Overview(_),
    );
    golden.hold_messages(&answers(), variants);
    golden.about("a shardmaster, as snapshots have it inside of its sessions");
    let master = master();
    let image = master.freeze().write();
    assert_eq!(Master::restore(&Bytes::from(image.clone())), Some(master));
    for damaged in [&image[1..], &image[..image.len() - 1], &[]] {
        assert_eq!(Master::restore(&Bytes::copy_from_slice(damaged)), None);
    }
    golden.hold("image", &image);
    golden.end();
}

#[test]
fn master_passes_the_state_machine_suite() {
    let mut all = vec![Command::Change(joining(&[3])), Command::Change(leaving(&[1]))];
    all.extend(commands());
    all.extend(vec![Command::Tick; shardmaster::roster::LIFETIME_TICKS as usize]);
    suite::machine(master, &all, &questions());
}
