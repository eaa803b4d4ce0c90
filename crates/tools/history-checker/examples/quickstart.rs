//! Checks three histories: a linearizable one, one with a stale read, and one without reads.
//!
//! Run with `cargo run -p history-checker --example quickstart`.

use std::time::Duration;

use history_checker::{
    HistoryHeader, Invocation, Linearizability, Operation, ReturnValue, Writer, check, read,
};

/// Time limit of each check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn main() -> Result<(), history_checker::Error> {
    let key = || b"color".to_vec();
    let put = |value: &str| Invocation::Put { key: key(), value: value.into() };
    let get = || Invocation::Get { key: key() };
    let returned = |value: &str| ReturnValue::Value(Some(value.into()));

    // Client 1 writes red. Client 2 writes blue and gets no reply, so its write may take effect at
    // any later time. Client 3 can therefore read red and then blue.
    let valid = vec![
        Operation::invoked(1, 1, 100, put("red")).completed(200, ReturnValue::Done),
        Operation::invoked(2, 2, 150, put("blue")),
        Operation::invoked(3, 3, 300, get()).completed(350, returned("red")),
        Operation::invoked(4, 3, 400, get()).completed(450, returned("blue")),
    ];

    // A history file has one line of JSON per operation.
    let mut writer = Writer::new(Vec::new(), &HistoryHeader::default())?;
    for operation in &valid {
        writer.record(operation)?;
    }
    let file = writer.finish()?;
    println!("{}", String::from_utf8_lossy(&file));
    let valid = read(file.as_slice())?.operations;
    let report = check(&valid, CHECK_TIMEOUT);
    println!("as recorded: {report}\n");
    assert!(report.passed());

    // Reading red again after blue is a stale read.
    let mut invalid = valid.clone();
    invalid.push(Operation::invoked(5, 1, 500, get()).completed(550, returned("red")));
    let report = check(&invalid, CHECK_TIMEOUT);
    println!("with a stale read: {report}\n");
    assert!(matches!(report.linearizability, Linearizability::Illegal(_)));

    // Without reads there is nothing to check, which does not count as a pass.
    let report = check(&valid[..2], CHECK_TIMEOUT);
    println!("without reads: {report}");
    assert!(!report.passed());
    Ok(())
}
