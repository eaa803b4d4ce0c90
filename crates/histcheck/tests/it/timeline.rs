//! The HTML timeline of a history, and the marks (cluster events) that it shows.

use std::time::Duration;

use histcheck::{
    History, HistoryHeader, Invocation, Mark, MarkKind, Operation, ReturnValue, Writer, check,
    read, timeline,
};

const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

// Indexes into the array that encodes an operation in the page.
const RETURN_TIME: usize = 3;
const HIGHLIGHT: usize = 7;

fn put(key: &str, value: &str) -> Invocation {
    Invocation::Put { key: key.into(), value: value.into() }
}

/// Extracts the JSON data from a page.
fn embedded_data(page: &str) -> serde_json::Value {
    let (_, after_tag) = page.split_once("<script id=\"data\" type=\"application/json\">").unwrap();
    let (data, _) = after_tag.split_once("</script>").expect("closing tag");
    serde_json::from_str(data).unwrap()
}

#[test]
fn page_is_self_contained_and_highlights_violation() {
    let marks = vec![
        Mark { mark: "killed replica 2".into(), at: 40, until: None, kind: MarkKind::Kill },
        Mark { mark: "</script><b>".into(), at: 50, until: Some(60), kind: MarkKind::Cut },
    ];
    let operations = vec![
        Operation::invoked(1, 1, 0, put("<key>", "one")).completed(10, ReturnValue::Done),
        Operation::invoked(2, 2, 20, put("<key>", "two")).completed(30, ReturnValue::Done),
        Operation::invoked(3, 3, 35, put("other", "</script>")),
        Operation::invoked(4, 1, 70, Invocation::Get { key: "<key>".into() })
            .completed(80, ReturnValue::Value(Some("one".into()))),
    ];
    let mut history = History { operations, marks, ..History::default() };
    let report = check(&history.operations, CHECK_TIMEOUT);
    let page = timeline(&history, &report);
    for reference in ["http:", "https:", "src=", "href=", "url(", "@import", "import("] {
        assert!(!page.contains(reference), "external reference: {reference}");
    }
    assert_eq!(page.matches("</script>").count(), 2, "the data closed its script element");
    let data = embedded_data(&page);
    assert_eq!(data["verdict"]["kind"], "illegal");
    assert!(
        data["explanation"].as_str().is_some_and(|reason| reason.contains("no order explains")),
        "{data}"
    );
    assert_eq!(data["marks"][0]["mark"], "killed replica 2");
    assert_eq!(data["marks"][1]["until"], 60);
    let highlights: Vec<_> =
        data["operations"].as_array().unwrap().iter().map(|op| &op[HIGHLIGHT]).collect();
    // 0 is unrelated, 1 is in the counterexample, and 2 is the violating read.
    assert_eq!(highlights, [1, 1, 0, 2]);
    assert!(
        data["operations"][2][RETURN_TIME].is_null(),
        "an unknown outcome must have no return time"
    );

    history.operations.pop();
    let report = check(&history.operations, CHECK_TIMEOUT);
    assert_eq!(embedded_data(&timeline(&history, &report))["hasViolation"], false);
}

#[test]
fn marks_round_trip_through_history_file() {
    let mark = Mark { mark: "killed".into(), at: 5, until: Some(9), kind: MarkKind::Kill };
    let operation = Operation::invoked(1, 1, 0, put("k", "v"));
    let mut writer = Writer::new(Vec::new(), &HistoryHeader::default()).unwrap();
    writer.mark(&mark).unwrap();
    writer.record(&operation).unwrap();
    let history = read(&writer.finish().unwrap()[..]).unwrap();
    assert_eq!((history.marks, history.operations), (vec![mark], vec![operation]));
    let short = read(&br#"{"mark":"killed","at":1234}"#[..]).unwrap();
    assert_eq!(short.marks[0].kind, MarkKind::Note);
    assert!(read(&br#"{"mark":"killed"}"#[..]).is_err(), "a mark needs its time");
}

#[test]
fn page_shows_no_pass_if_keys_were_skipped() {
    // The get misses the append, but neither checker sees both operations.
    let lines = r#"
        {"id":1,"client":1,"call":0,"return":1,"op":"txn","ops":[["append","k",1]],"outcome":"ok"}
        {"id":2,"client":1,"call":2,"return":3,"op":"get","key":"k","result":null,"outcome":"ok"}"#;
    let history = read(lines.as_bytes()).unwrap();
    let page = timeline(&history, &check(&history.operations, CHECK_TIMEOUT));
    assert_eq!(embedded_data(&page)["verdict"]["kind"], "unknown");
}
