//! The HTML timeline of a history, and the marks (cluster events) that it shows.

use std::time::Duration;

use history_checker::{
    History, HistoryHeader, Invocation, MAX_DISPLAYED_OPERATIONS, Mark, MarkKind, Operation,
    ReturnValue, Writer, check, read, timeline,
};
use serde_json::{Value, json};

const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

// Indexes into the array that encodes an operation in the page.
const CALL_TIME: usize = 2;
const RETURN_TIME: usize = 3;
const ROW: usize = 4;
const STEPS: usize = 7;

fn put(key: &str, value: &str) -> Invocation {
    Invocation::Put { key: key.into(), value: value.into() }
}

/// Extracts the JSON data from a page.
fn embedded_data(page: &str) -> Value {
    let (_, after_tag) = page.split_once("<script id=\"data\" type=\"application/json\">").unwrap();
    let (data, _) = after_tag.split_once("</script>").expect("closing tag");
    serde_json::from_str(data).unwrap()
}

/// Returns the data in the page of a history file.
fn data_of(lines: &str) -> Value {
    let history = read(lines.as_bytes()).unwrap();
    embedded_data(&timeline(&history, &check(&history.operations, CHECK_TIMEOUT)))
}

/// Returns the line of a committed transaction with a client of its own, as `demo` records it.
fn txn(id: u64, call: u64, end: u64, steps: Value) -> String {
    let line = json!({
        "id": id, "client": id, "call": call, "return": end, "op": "txn", "ops": steps,
        "outcome": "ok",
    });
    format!("{line}\n")
}

fn column(data: &Value, index: usize) -> Vec<&Value> {
    data["operations"].as_array().unwrap().iter().map(|operation| &operation[index]).collect()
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
    let violation = &data["violations"][0];
    assert_eq!(violation["reason"], r#"no order explains these results for key "<key>""#);
    let culprit = "The history was linearizable until this returned.";
    assert_eq!(violation["operations"], json!([["1", ""], ["2", ""], ["4", culprit]]));
    assert_eq!(data["marks"][0]["mark"], "killed replica 2");
    assert_eq!(data["marks"][1]["until"], 60e-9);
    assert!(
        data["operations"][2][RETURN_TIME].is_null(),
        "an unknown outcome must have no return time"
    );

    history.operations.pop();
    let report = check(&history.operations, CHECK_TIMEOUT);
    assert_eq!(embedded_data(&timeline(&history, &report))["violations"], json!([]));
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
    assert_eq!(data_of(lines)["verdict"]["kind"], "unknown");
}

#[test]
fn transactions_share_a_row_unless_they_overlap() {
    // Each transaction overlaps only the one before and the one after it.
    let lines = (0..100).map(|id| txn(id, id * 10, id * 10 + 15, json!([["append", "k", id]])));
    let data = data_of(&lines.collect::<String>());
    assert_eq!(column(&data, ROW), [0, 1].repeat(50));
    assert_eq!(data["rows"], json!(["transactions", "transactions"]));
}

#[test]
fn client_has_one_row_for_all_keys_and_transactions() {
    let line = r#"{"id":1,"client":7,"call":0,"return":1,"op":"delete","key":"a","outcome":"ok"}"#;
    let data = data_of(&(txn(7, 2, 3, json!([["append", "b", 1], ["r", "c", []]])) + line));
    assert_eq!(data["rows"], json!(["client 7"]));
    assert_eq!(data["keys"], json!([r#""a""#, r#""b""#, r#""c""#]));
    assert_eq!(column(&data, STEPS)[1], &json!([["append", 1, "1"], ["read", 2, []]]));
}

#[test]
fn times_are_seconds_since_the_start_of_the_run_as_on_the_console() {
    let mark = r#"{"mark":"killed node 2","at":1930000000,"kind":"kill"}"#;
    let data = data_of(&(txn(1, 1_260_000_000, 2_500_000_000, json!([])) + mark));
    assert_eq!(data["marks"][0]["at"], 1.93);
    assert_eq!(column(&data, CALL_TIME), [1.26]);
    assert_eq!(column(&data, RETURN_TIME), [2.5]);

    let data = data_of(&txn(1, 0, 1, json!([["r", "k", [1]], ["append", "k", 1]])));
    assert_eq!(data["violations"][0]["reason"], r#"#1 read its own later append: ["1"]"#);
}

#[test]
fn checked_transactions_are_not_called_skipped() {
    let append = txn(1, 0, 1, json!([["append", "k", 1]]));
    let data = data_of(&(append + &txn(2, 2, 3, json!([["r", "k", [1]]]))));
    assert!(!data.to_string().contains("skipped"), "{data}");
    assert_eq!(data["checks"], json!(["2 transactions: strictly serializable"]));
}

#[test]
fn transactions_without_a_serial_order_are_marked() {
    let marked = |list: Value| {
        let lines = [
            txn(1, 0, 1, json!([["append", "other", 1]])),
            txn(2, 2, 3, json!([["append", "k", 1]])),
            txn(3, 4, 5, json!([["r", "k", list]])),
        ];
        data_of(&lines.concat())["violations"][0]["operations"].clone()
    };
    assert_eq!(marked(json!([])), json!([["2", "ended before #3"], ["3", "did not see #2"]]));
    assert_eq!(marked(json!([1, 1])), json!([["2", ""], ["3", ""]]));
    assert_eq!(marked(json!([9])), json!([["3", ""]]));
}

#[test]
fn long_history_keeps_its_violation_and_omits_later_marks() {
    let mut lines = txn(0, 0, 1, json!([["r", "k", [9]]]));
    lines.extend((1..=MAX_DISPLAYED_OPERATIONS as u64).map(|id| txn(id, id, id, json!([]))));
    let data = data_of(&(lines + r#"{"mark":"late","at":1000000}"#));
    assert_eq!(column(&data, CALL_TIME).len(), MAX_DISPLAYED_OPERATIONS);
    assert_eq!(data["operations"][0][CALL_TIME], 0.0);
    assert_eq!(data["marks"], json!([]));
}

#[test]
fn page_accepts_the_largest_time() {
    let data = data_of(&txn(1, u64::MAX, u64::MAX, json!([])));
    assert_eq!(column(&data, CALL_TIME), [u64::MAX as f64 / 1e9]);
}
