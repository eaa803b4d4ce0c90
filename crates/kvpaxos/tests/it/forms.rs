//! Forms in bytes: they lie in logs and snapshots, so they must stay as they are for ever.

use bytes::Bytes;
use kvpaxos::{
    Command, Cursor, Entry, Expect, Found, Page, Question, Response, Show, Store, Version,
};
use paxosrsm::{Coded, StateMachine, suite::a_form_means_one_thing};
use protocol::Rng;

use crate::b;

fn commands() -> Vec<Command> {
    vec![
        Command::Put(b("k"), b("value")),
        Command::Append(b(""), b("v")),
        Command::Delete(b("k")),
        Command::Cas(b("k"), Expect::Absent, b("v")),
        Command::Cas(b("k"), Expect::Value(b("w")), b("v")),
        Command::Cas(b("k"), Expect::Version(Version(0x0102)), b("")),
        Command::PutMany(vec![(b("a"), b("x")), (b("b"), b(""))]),
    ]
}

fn questions() -> Vec<Question> {
    vec![
        Question::Get(b("k")),
        Question::GetMany(vec![b("k"), b("")]),
        Question::Scan { prefix: b("p"), from: Cursor::START, show: Show::Keys },
        Question::Scan { prefix: b(""), from: Cursor(0x0102), show: Show::Values },
    ]
}

fn found() -> Vec<Found> {
    let entry = |value| Entry { key: b("k"), version: Version(3), value };
    vec![
        Found::One(None),
        Found::One(Some((b("v"), Version(3)))),
        Found::Many(vec![None, Some((b("v"), Version(3)))]),
        Found::Page(Page { found: vec![entry(None), entry(Some(b("v")))], next: None }),
        Found::Page(Page { found: vec![], next: Some(Cursor(7)) }),
        Found::TooMuch,
    ]
}

fn responses() -> Vec<Response> {
    vec![
        Response::Written(Version(0x0102)),
        Response::Deleted(false),
        Response::Deleted(true),
        Response::Differs(Some(Version(9))),
        Response::Differs(None),
        Response::TooLarge,
    ]
}

#[test]
fn nothing_a_stranger_sends_is_worse_than_refused() {
    sim::seeds(50_000, |seed| {
        let mut rng = Rng::new(seed);
        let length = rng.below(40);
        // Small bytes, so that kinds and lengths are often in range.
        let noise: Vec<u8> =
            (0..length).map(|_| (rng.next_u64() as u8) >> rng.below(9).min(7)).collect();
        let noise = Bytes::from(noise);
        again::<Command>(&noise);
        again::<Response>(&noise);
        again::<Question>(&noise);
        again::<Found>(&noise);
        // An image is sealed, so this never happens; it must be harmless all the same.
        drop(Store::restore(&noise));
    });
    assert!(Store::restore(&Bytes::from(vec![0xFF; 16])).is_none(), "a count is not believed");
}

/// What is understood is understood in one way only.
fn again<T: Coded>(noise: &Bytes) {
    if let Some(meant) = T::decode(noise) {
        assert_eq!(meant.to_bytes(), noise);
    }
}

/// The encoding of a value, checked against each of its prefixes.
fn coded<T: Coded>(value: &T) -> Vec<u8> {
    a_form_means_one_thing::<T>(&value.to_bytes());
    value.to_bytes().into()
}

fn meant<T: Coded>(bytes: &[u8]) -> T {
    T::decode(&bytes.to_vec().into()).expect("a valid encoding")
}

#[test]
fn golden_bytes_of_every_form() {
    let mut golden = sim::golden::Golden::new(env!("CARGO_MANIFEST_DIR"), "tests/golden/forms.txt");
    golden.about("commands, as they lie in the log inside a session's request");
    let variants = sim::variants!(Command:
        "put" => Command::Put(..),
        "append" => Command::Append(..),
        "delete" => Command::Delete(_),
        "cas absent" => Command::Cas(_, Expect::Absent, _),
        "cas value" => Command::Cas(_, Expect::Value(_), _),
        "cas version" => Command::Cas(_, Expect::Version(_), _),
        "put many" => Command::PutMany(_),
    );
    golden.hold_all(&commands(), variants, coded, meant);
    golden.about("responses, as sessions in snapshots remember them");
    let variants = sim::variants!(Response:
        "written" => Response::Written(_),
        "deleted" => Response::Deleted(_),
        "differs" => Response::Differs(_),
        "too large" => Response::TooLarge,
    );
    golden.hold_all(&responses(), variants, coded, meant);
    golden.about("questions, as clients ask them");
    let variants = sim::variants!(Question:
        "get" => Question::Get(_),
        "get many" => Question::GetMany(_),
        "scan" => Question::Scan { .. },
    );
    golden.hold_all(&questions(), variants, coded, meant);
    golden.about("what they are told");
    let variants = sim::variants!(Found:
        "one" => Found::One(_),
        "many" => Found::Many(_),
        "page" => Found::Page(_),
        "too much" => Found::TooMuch,
    );
    golden.hold_all(&found(), variants, coded, meant);
    golden.about("the image of a store: writes, keys, then each key, its version and its value");
    let mut store = Store::default();
    for command in commands() {
        store.apply(command);
    }
    golden.hold("image", &store.freeze().write());
    golden.end();
}
