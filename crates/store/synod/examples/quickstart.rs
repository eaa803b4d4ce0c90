//! Starts three replicas as processes, kills the leader while two clients append, and checks the
//! recorded history for linearizability.
//!
//! ```text
//! cargo run -p synod --example quickstart
//! ```

use std::{error::Error, path::Path, process::ExitCode};

use history_checker::{Invocation, check};
use process_cluster::{Connections, Processes, Recorder, RecordingClient, cluster};

#[cfg_attr(test, allow(dead_code, reason = "the test calls `quickstart`"))]
fn main() -> Result<ExitCode, Box<dyn Error>> {
    // The replicas are copies of this program, started with the arguments of `synod`.
    if std::env::args_os().len() > 1 {
        return Ok(synod::main());
    }
    quickstart(&std::env::current_exe()?).map(|()| ExitCode::SUCCESS)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn quickstart(synod: &Path) -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let groups = 1;
    let replicas = 3;
    let seed = 1;
    let mut nodes = Processes::new(dir.path(), replicas)?.with_program(synod);
    println!("{}", cluster::start(&mut nodes, groups, None).await?);
    let connections = cluster::connect(&nodes, seed);
    let recorder = Recorder::new();
    let [mut first, mut second] =
        [1, 2].map(|seed| RecordingClient::new(&recorder, &connections, seed));

    // Two concurrent appends: either may come first.
    let append = |suffix: &str| Invocation::Append { key: b"list".to_vec(), value: suffix.into() };
    let ((a, _), (b, _)) = tokio::join!(first.execute(append("a")), second.execute(append("b")));
    println!("both clients append: {a:?}, {b:?}");

    let Connections::Kv(group) = &connections else { return Err("expected one group".into()) };
    nodes.kill(cluster::wait_for_leader(group, None).await?)?;
    let (outcome, _) = first.execute(append("c")).await;
    println!("killed the leader; the first client appends: {outcome:?}");
    let list =
        second.get_with_retries(b"list", cluster::TIMEOUT).await.flatten().unwrap_or_default();
    println!("the second client reads: {}", list.escape_ascii());

    let report = check(&recorder.operations(), cluster::TIMEOUT);
    println!("{report}");
    assert!(report.passed());
    Ok(())
}
