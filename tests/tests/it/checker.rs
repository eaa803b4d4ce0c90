//! H-06: the checker of histories, and the picture it makes of one.

use std::{
    mem::discriminant,
    time::{Duration, Instant},
};

use histcheck::{
    Action, Answer, History, Mark, MarkKind, Operation, Outcome, Verdict, check, read, timeline,
};
use protocol::Rng;
use sim::Scenario;
use synod_tests::{day, kv::Kv, scene, shape::Shape};

/// Longer than any of these histories takes.
const LONG: Duration = Duration::from_secs(60);

fn recorded(name: &str, seeds: u64, figure: String) {
    Scenario { seeds, figure, ..Scenario::default() }.write(name);
}

fn saw(text: &str) -> Answer {
    Answer::Value(Some(text.into()))
}

fn op(id: u64, client: u64, call: u64, action: Action) -> Operation {
    Operation::asked(id, client, call, action)
}

/// What happened in a real day of the store, as its clients heard it.
fn of_a_day(seed: u64) -> Vec<Operation> {
    let mut world = Kv::world(Shape::of_seed(seed), day::plan(seed));
    world.run(day::REST).expect("a sound day");
    world.subject.clients.record()
}

/// A hundred keys, each with clients at the same time: one puzzle of all of them would never end,
/// and a lie in one is found whatever the others hold.
#[test]
fn keys_are_judged_one_by_one() {
    let mut history = Vec::new();
    for key in 0..100u64 {
        let name = format!("k{key}");
        for n in 0..12 {
            let (id, call) = (key * 100 + n, 10 * (n / 6));
            let action = match n % 2 {
                0 => scene::append(&name, format!("[{n}]")),
                _ => scene::put(&name, format!("p{n}")),
            };
            history.push(op(id, id, call, action).answered(call + 9, Answer::Done));
        }
        let seen = op(key * 100 + 50, key * 100 + 50, 100, scene::get(&name));
        history.push(seen.answered(110, saw("p11")));
    }
    assert_eq!(check(&history, LONG).verdict, Verdict::Ok);
    let lie = op(77_777, 77_777, 200, scene::get("k42")).answered(210, saw("p0"));
    history.push(lie);
    let report = check(&history, LONG);
    let Verdict::Illegal(violation) = report.verdict else { panic!("{}", report.verdict) };
    assert_eq!((violation.key, violation.culprit.id), (b"k42".to_vec(), 77_777));
    recorded("h_06_keys_are_judged_one_by_one", 1, "100 keys, 1,300 operations".into());
}

/// What was never answered may happen at any time after its call, or never, but only once.
#[test]
fn unanswered_operations_stay_open() {
    let lost = op(1, 1, 10, scene::append("k", "x"));
    let look = |id: u64, call: u64, seen: Option<&str>| {
        let answer = Answer::Value(seen.map(|seen| seen.as_bytes().to_vec()));
        op(id, 2, call, scene::get("k")).answered(call + 5, answer)
    };
    let cases: [(&[Option<&str>], bool); 6] = [
        (&[None, None], true),
        (&[None, Some("x")], true),
        (&[Some("x"), Some("x")], true),
        (&[Some("x"), None], false),
        (&[Some("x"), Some("xx")], false),
        (&[None, Some("y")], false),
    ];
    for (seen, legal) in cases {
        let looks = (0..).zip(seen).map(|(n, seen)| look(2 + n, 1_000_000 * (n + 1), *seen));
        let history: Vec<Operation> = [lost.clone()].into_iter().chain(looks).collect();
        let report = check(&history, LONG);
        assert_eq!(report.verdict == Verdict::Ok, legal, "{seen:?}: {report}");
        assert!(legal || matches!(report.verdict, Verdict::Illegal(_)), "{seen:?}: {report}");
        assert_eq!(report.counts.unknown, 1);
    }
    recorded("h_06_unanswered_operations_stay_open", 1, "6 endings of one append".into());
}

/// As many appends as `size` at the same instant, whose tokens cannot be told apart, and answers
/// that no order of them gives: to be sure, every order must be tried.
fn exponential(size: u64, seed: u64) -> Vec<Operation> {
    let mut rng = Rng::new(seed);
    let mut history: Vec<Operation> = (0..size)
        .map(|id| {
            let mut text = || vec![b'a' + rng.below(5) as u8];
            let (key, expect, value) = (b"k".to_vec(), Some(text()), text());
            let action = Action::Cas { key, expect, value };
            op(id, id, 1, action).answered(1_000, Answer::Swapped(id % 3 != 0))
        })
        .collect();
    history.push(op(500, 500, 1, scene::put("k", "a")).answered(1_000, Answer::Done));
    history.push(op(501, 501, 1_001, scene::get("k")).answered(1_002, saw("z")));
    history
}

#[test]
fn a_hard_deadline_is_kept_and_is_no_violation() {
    let limit = Duration::from_millis(200);
    let (mut unknown, mut slowest) = (0, Duration::ZERO);
    for seed in 0..5 {
        for size in [40, 80, 160] {
            let begun = Instant::now();
            // The last answer is left out: whether the rest has an order is as hard to know, and
            // nobody may call it illegal without having tried everything.
            let mut history = exponential(size, seed);
            history.pop();
            let report = check(&history, limit);
            slowest = slowest.max(begun.elapsed());
            if let Verdict::Unknown(_) = report.verdict {
                assert!(!report.passed(), "no verdict is no pass");
                unknown += 1;
            } else {
                // It was easy after all: then any amount of time must come to the same. Only the
                // story that explains it may be told shorter by who has more time.
                let patient = check(&history, LONG).verdict;
                assert_eq!(discriminant(&patient), discriminant(&report.verdict), "seed {seed}");
            }
        }
    }
    assert!(unknown >= 3, "only {unknown} of 15 were hard");
    // A machine may be busy; a checker that does not look at the clock takes hours.
    assert!(slowest < Duration::from_secs(20), "{slowest:?}");
    let figure = format!("{unknown} of 15 given up; the limit is {} ms", limit.as_millis());
    recorded("h_06_a_hard_deadline_is_kept_and_is_no_violation", 15, figure);
}

/// The data in a page, as a browser would read it.
fn data(page: &str) -> serde_json::Value {
    let (_, rest) =
        page.split_once("<script id=\"data\" type=\"application/json\">").expect("data");
    let (data, _) = rest.split_once("</script>").expect("its end");
    serde_json::from_str(data).expect("JSON")
}

#[test]
fn the_picture_stands_alone_and_points_at_the_contradiction() {
    let marks = vec![
        Mark { mark: "killed replica 2".into(), at: 40, until: None, kind: MarkKind::Kill },
        Mark { mark: "</script><b>".into(), at: 50, until: Some(60), kind: MarkKind::Cut },
    ];
    let operations = vec![
        op(1, 1, 0, scene::put("<key>", "one")).answered(10, Answer::Done),
        op(2, 2, 20, scene::put("<key>", "two")).answered(30, Answer::Done),
        op(3, 3, 35, scene::append("other", "</script>")),
        op(4, 1, 70, scene::get("<key>")).answered(80, saw("one")),
    ];
    let mut history = History { operations, marks, ..History::default() };
    let report = check(&history.operations, LONG);
    let page = timeline(&history, &report);
    for outside in ["http:", "https:", "src=", "href=", "url(", "@import", "import("] {
        assert!(!page.contains(outside), "the page asks for {outside}");
    }
    assert_eq!(page.matches("</script>").count(), 2, "data ended the script it stands in");
    let told = data(&page);
    assert_eq!(told["verdict"]["kind"], "illegal");
    assert!(told["why"].as_str().is_some_and(|why| why.contains("no order explains")), "{told}");
    assert_eq!(told["marks"][0]["mark"], "killed replica 2");
    assert_eq!(told["marks"][1]["until"], 60);
    let bad: Vec<_> =
        told["operations"].as_array().expect("bars").iter().map(|op| &op[7]).collect();
    assert_eq!(bad, [1, 1, 0, 2], "the first put, the second, a bystander, the culprit");
    assert!(told["operations"][2][3].is_null(), "never answered");

    history.operations.pop();
    let report = check(&history.operations, LONG);
    assert_eq!(data(&timeline(&history, &report))["bad"], false);
    recorded(
        "h_06_the_picture_stands_alone_and_points_at_the_contradiction",
        1,
        format!("a page of {} KiB", page.len() >> 10),
    );
}

/// Marks are lines of their own; who does not write them loses nothing.
#[test]
fn marks_survive_the_trip_and_judge_nothing() {
    let operations = of_a_day(3);
    assert!(operations.len() > 50);
    let marks = vec![
        Mark { mark: "killed replica 2".into(), at: 1_234, until: None, kind: MarkKind::Kill },
        Mark { mark: "a note".into(), at: 5, until: Some(9), kind: MarkKind::Note },
    ];
    let mut writer =
        histcheck::Writer::new(Vec::new(), &histcheck::Header::default()).expect("memory");
    for operation in &operations {
        writer.record(operation).expect("memory");
    }
    let without = read(&writer.finish().expect("memory")[..]).expect("just written");
    let mut writer =
        histcheck::Writer::new(Vec::new(), &histcheck::Header::default()).expect("memory");
    writer.mark(&marks[0]).expect("memory");
    for operation in &operations {
        writer.record(operation).expect("memory");
    }
    writer.mark(&marks[1]).expect("memory");
    let text = writer.finish().expect("memory");
    let with = read(&text[..]).expect("just written");
    assert_eq!(with.operations, without.operations);
    assert_eq!((with.marks, without.marks.len()), (marks, 0));
    let plain = read(&br#"{"mark":"killed replica 2","at":1234}"#[..]).expect("a mark in short");
    assert_eq!(plain.marks[0].kind, MarkKind::Note);
    assert!(read(&br#"{"mark":"killed replica 2"}"#[..]).is_err(), "a mark needs its time");
    let ok = operations.iter().filter(|op| matches!(op.outcome, Outcome::Ok(_))).count();
    recorded("h_06_marks_survive_the_trip_and_judge_nothing", 1, format!("beside {ok} answers"));
}
