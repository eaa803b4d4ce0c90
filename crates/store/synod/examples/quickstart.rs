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
    quickstart(&std::env::current_exe()?)?;
    Ok(ExitCode::SUCCESS)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn quickstart(synod: &Path) -> Result<(), Box<dyn Error>> {
    // Start one group of three replicas, each in a process of its own.
    let dir = tempfile::tempdir()?;
    let groups = 1;
    let replicas = 3;
    let mut nodes = Processes::new(dir.path(), replicas)?.with_program(synod);
    println!("{}", cluster::start(&mut nodes, groups, None).await?);

    // Both clients note each request and its reply in one history.
    let seed = 1;
    let connections = cluster::connect(&nodes, seed);
    let recorder = Recorder::new();
    let mut first = RecordingClient::new(&recorder, &connections, seed);
    let mut second = RecordingClient::new(&recorder, &connections, seed + 1);

    // Two concurrent appends: either may come first.
    let append = |suffix: &str| Invocation::Append { key: b"list".to_vec(), value: suffix.into() };
    let ((a, _), (b, _)) = tokio::join!(first.execute(append("a")), second.execute(append("b")));
    println!("both clients append: {a:?}, {b:?}");

    // The other two replicas are a majority, so they elect a new leader.
    let Connections::Kv(group) = &connections else { return Err("expected one group".into()) };
    let leader = cluster::wait_for_leader(group, None).await?;
    nodes.kill(leader)?;
    let (outcome, _) = first.execute(append("c")).await;
    println!("killed the leader; the first client appends: {outcome:?}");
    let list =
        second.get_with_retries(b"list", cluster::TIMEOUT).await.flatten().unwrap_or_default();
    println!("the second client reads: {}", list.escape_ascii());

    // The history is linearizable if one order of all operations explains every reply.
    let report = check(&recorder.operations(), cluster::TIMEOUT);
    println!("{report}");
    assert!(report.passed());
    Ok(())
}
