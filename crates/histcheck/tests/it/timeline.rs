//! The HTML timeline of a history, and the marks that it shows.

use std::time::Duration;

use histcheck::{
    Action, Answer, Header, History, Mark, MarkKind, Operation, Writer, check, read, timeline,
};

const LONG: Duration = Duration::from_secs(60);

fn put(key: &str, value: &str) -> Action {
    Action::Put { key: key.into(), value: value.into() }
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
        Operation::asked(1, 1, 0, put("<key>", "one")).answered(10, Answer::Done),
        Operation::asked(2, 2, 20, put("<key>", "two")).answered(30, Answer::Done),
        Operation::asked(3, 3, 35, put("other", "</script>")),
        Operation::asked(4, 1, 70, Action::Get { key: "<key>".into() })
            .answered(80, Answer::Value(Some("one".into()))),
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
}

#[test]
fn marks_are_written_and_read() {
    let mark = Mark { mark: "killed".into(), at: 5, until: Some(9), kind: MarkKind::Kill };
    let operation = Operation::asked(1, 1, 0, put("k", "v"));
    let mut writer = Writer::new(Vec::new(), &Header::default()).unwrap();
    writer.mark(&mark).unwrap();
    writer.record(&operation).unwrap();
    let history = read(&writer.finish().unwrap()[..]).unwrap();
    assert_eq!((history.marks, history.operations), (vec![mark], vec![operation]));
    let short = read(&br#"{"mark":"killed","at":1234}"#[..]).unwrap();
    assert_eq!(short.marks[0].kind, MarkKind::Note);
    assert!(read(&br#"{"mark":"killed"}"#[..]).is_err(), "a mark needs its time");
}
