//! A quickstart of the judge: one honest history, one with a lie, one in which nobody looked.
//!
//! Run it with `cargo run -p histcheck --example quickstart`.

use std::time::Duration;

use histcheck::{Action, Header, OpResult, Operation, Verdict, Writer, check, read};

/// Longer than any of these takes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn main() -> Result<(), histcheck::Error> {
    let key = || b"colour".to_vec();
    let put = |value: &str| Action::Put { key: key(), value: value.into() };
    let get = || Action::Get { key: key() };
    let returned = |value: &str| OpResult::Value(Some(value.into()));

    // Client 1 writes red; client 2 writes blue and never hears whether it arrived; client 3 reads
    // twice. The second write may come as late as it likes, so red and then blue is no lie.
    let valid = vec![
        Operation::invoked(1, 1, 100, put("red")).completed(200, OpResult::Done),
        Operation::invoked(2, 2, 150, put("blue")),
        Operation::invoked(3, 3, 300, get()).completed(350, returned("red")),
        Operation::invoked(4, 3, 400, get()).completed(450, returned("blue")),
    ];

    // A history travels as one line of JSON per operation.
    let mut writer = Writer::new(Vec::new(), &Header::default())?;
    for operation in &valid {
        writer.record(operation)?;
    }
    let file = writer.finish()?;
    println!("{}", String::from_utf8_lossy(&file));
    let valid = read(file.as_slice())?.operations;
    let report = check(&valid, CHECK_TIMEOUT);
    println!("as recorded: {report}\n");
    assert!(report.passed());

    // The same with a fifth answer: red again, after blue had been seen.
    let mut invalid = valid.clone();
    invalid.push(Operation::invoked(5, 1, 500, get()).completed(550, returned("red")));
    let report = check(&invalid, CHECK_TIMEOUT);
    println!("with a lie: {report}\n");
    assert!(matches!(report.verdict, Verdict::Illegal(_)));

    // The same with nobody looking: nothing is wrong, and nothing was checked.
    let report = check(&valid[..2], CHECK_TIMEOUT);
    println!("with nobody looking: {report}");
    assert!(!report.passed());
    Ok(())
}
