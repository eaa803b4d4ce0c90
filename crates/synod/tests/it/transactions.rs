//! What the commands report about transactions that they cannot reach or cannot check.

use synod::testbed::processes::Topology;

use crate::harness::{EXIT_CHECK_FAILED, TestCluster, exit_code, json_lines, stdout};

#[test]
fn history_passes_exactly_if_all_of_it_was_checked() {
    let host = TestCluster::unstarted(Topology::Kv);
    let append = r#""op":"txn","ops":[["append","list","1"]]"#;
    let read = r#""op":"txn","ops":[["r","list",["1"]]]"#;
    let put = r#""op":"put","key":"a","value":"x""#;
    let get = r#""op":"get","key":"a","result":"x""#;
    let unwritten_read = r#""op":"txn","ops":[["w","b","1"],["r","c","never written"]]"#;
    let unwritten_get = r#""op":"get","key":"list","result":"never written""#;
    for (operations, verdict, exit) in [
        (&[append, read][..], "pass", 0),
        (&[put, get, unwritten_read], "unknown", EXIT_CHECK_FAILED),
        (&[put, get, append, unwritten_get], "unknown", EXIT_CHECK_FAILED),
    ] {
        let line = |(id, operation)| {
            format!(
                r#"{{"id":{id},"client":1,"call":{id}0,"return":{id}1,"outcome":"ok",{operation}}}"#
            )
        };
        let history = Vec::from_iter((1..).zip(operations).map(line)).join("\n");
        let output = host.run_with_stdin("check history /dev/stdin -o json", &history);
        assert_eq!(exit_code(&output), exit, "{history}");
        assert_eq!(json_lines(&stdout(&output))[0]["verdict"], verdict, "{history}");
    }
}
