//! The history file format: round trips and rejection of malformed input.

use history_checker::{
    Completion, Error, HistoryHeader, Invocation, Operation, ReturnValue, StepKind, TxnStep,
    Writer, read,
};

use super::generator::{Rng, Workload, generate_history};

/// A history with every kind of operation and byte encoding.
const GOLDEN: &str = include_str!("../data/golden.jsonl");

fn serialize(header: &HistoryHeader, operations: &[Operation]) -> String {
    let mut writer = Writer::new(Vec::new(), header).unwrap();
    for operation in operations {
        writer.record(operation).unwrap();
    }
    String::from_utf8(writer.finish().unwrap()).expect("JSON is UTF-8")
}

#[test]
fn golden_file_round_trips_byte_for_byte() {
    let history = read(GOLDEN.as_bytes()).expect("the golden file is well formed");
    let header = history.header.clone().expect("the golden file has a header");
    assert_eq!(header.seed, Some(42));
    assert_eq!(serialize(&header, &history.operations), GOLDEN);

    let bytes = |text: &str| text.as_bytes().to_vec();
    let put = Invocation::Put { key: bytes("a"), value: bytes("x") };
    let put = Operation::invoked(17, 3, 1_200_345, put).completed(1_310_200, ReturnValue::Done);
    assert_eq!(history.operations[0], put.with_version(9));
    let append = Invocation::Append { key: bytes("a"), value: vec![0xFF, 0x00] };
    assert_eq!(history.operations[1], Operation::invoked(18, 4, 1_200_400, append));
    let steps = vec![
        TxnStep { kind: StepKind::Append, key: bytes("k1"), value: "7".into() },
        TxnStep { kind: StepKind::Read, key: bytes("k2"), value: vec!["3", "5"].into() },
    ];
    let txn = Operation::invoked(20, 5, 1_500_000, Invocation::Txn { steps });
    assert_eq!(history.operations[3], txn.completed(1_502_000, ReturnValue::Done));
    let missing = &history.operations[4];
    assert_eq!(missing.outcome, Completion::Ok(ReturnValue::Value(None)));
}

#[test]
fn random_histories_round_trip() {
    simulator::seeds(20, |seed| {
        let mut operations =
            generate_history(Workload { has_versions: true, ..Workload::ALL }, seed);
        let mut rng = Rng::new(seed);
        for operation in &mut operations {
            if let Invocation::Put { key, value } = &mut operation.action {
                key.push(rng.next() as u8);
                value.extend_from_slice(&rng.next().to_le_bytes());
            }
        }
        let text = serialize(&HistoryHeader::default(), &operations);
        assert_eq!(read(text.as_bytes()).unwrap().operations, operations);
    });
}

#[test]
fn missing_header_and_blank_lines_are_accepted() {
    let body: String = GOLDEN.lines().skip(1).map(|line| format!("{line}\r\n\n")).collect();
    let history = read(body.trim_end().as_bytes()).unwrap();
    assert_eq!(history.header, None);
    assert_eq!(history.operations, read(GOLDEN.as_bytes()).unwrap().operations);
}

#[test]
fn malformed_line_is_reported_by_number() {
    let good = r#"{"id":1,"client":1,"call":1,"return":2,"op":"delete","key":"k","outcome":"ok"}"#;
    let change = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        good.replace(from, to)
    };

    let bad = [
        ("not JSON", "nonsense".into()),
        ("invalid base64", change("\"k\"", "{\"b64\":\"?\"}")),
        ("a number for a key", change("\"k\"", "7")),
        ("no key", change(",\"key\":\"k\"", "")),
        ("no client", change("\"client\":1,", "")),
        ("negative time", change("\"call\":1", "\"call\":-1")),
        ("return before call", change("\"call\":1", "\"call\":3")),
        ("ok without return time", change("\"return\":2", "\"return\":null")),
        ("invalid outcome", change("\"ok\"", "\"maybe\"")),
        ("invalid operation", change("delete", "destroy")),
        ("a get without result", change("delete", "get")),
        ("a put without value", change("delete", "put")),
        ("a cas without expect", change("\"delete\"", "\"cas\",\"value\":\"x\",\"swapped\":true")),
        ("a cas without result", change("\"delete\"", "\"cas\",\"value\":\"x\",\"expect\":null")),
        ("a transaction without steps", change("delete", "txn")),
        ("a step of two parts", change("\"delete\"", "\"txn\",\"ops\":[[\"r\",\"k\"]]")),
        ("invalid step kind", change("\"delete\"", "\"txn\",\"ops\":[[\"x\",\"k\",1]]")),
        ("a header after line 1", "{\"synod_history\":1}".into()),
    ];

    for (case, line) in bad {
        let text = format!("{good}\n{line}\n{good}\n");
        match read(text.as_bytes()) {
            Err(Error::Line { line: 2, .. }) => {}
            other => panic!("{case}: {other:?}"),
        }
    }

    let newer = read("{\"synod_history\":2}\n".as_bytes()).expect_err("unsupported version");
    assert!(newer.to_string().contains("format 2"), "{newer}");
}

#[test]
fn corrupt_input_never_causes_panic() {
    simulator::seeds(3_000, |seed| {
        let mut rng = Rng::new(seed);
        let mut bytes = GOLDEN.as_bytes().to_vec();
        for _ in 0..=rng.below(4) {
            let index = rng.below(bytes.len());
            match rng.below(3) {
                0 => bytes[index] = rng.next() as u8,
                1 => {
                    bytes.remove(index);
                }
                _ => bytes.truncate(index.max(4)),
            }
        }

        if let Ok(history) = read(bytes.as_slice()) {
            let limit = std::time::Duration::from_secs(60);
            let report = history_checker::check(&history.operations, limit);
            assert!(history.operations.len() >= report.counts.ok);
        }
    });
}
