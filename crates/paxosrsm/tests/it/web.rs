//! Runs the example `web` as real processes.

#[allow(dead_code, reason = "its `main` would read the arguments of the test")]
#[path = "../../examples/web.rs"]
mod example;

use std::{
    env,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
    time::Instant,
};

use paxosrsm::Client;

use super::queue::{ARGUMENTS, Process, TIMEOUT, until};

const TEST: &str = "web::service_grows_streams_and_runs_its_job_on_the_next_leader";

struct Node {
    _process: Process,
    http: String,
    replica: String,
}

/// Starts a node, and waits until it is a voter.
async fn start(dir: &Path, id: u16, others: &str) -> Node {
    let output = dir.join(format!("{id}.out"));
    let mut command = Command::new(env::current_exe().unwrap());
    command.args([TEST, "--exact", "--nocapture"]).current_dir(dir);
    let flag = if others.is_empty() { "\n--found" } else { "" };
    command.env(ARGUMENTS, format!("{id}\n{id}\n127.0.0.1:0\n{id}=127.0.0.1:0{others}{flag}"));
    command.stdout(File::create(&output).unwrap()).stderr(Stdio::null());
    let _process = Process(command.spawn().unwrap());
    let read = async || fs::read_to_string(&output).ok().filter(|text| text.contains("voter"));
    let text = until("a voter", read).await;
    let after = |word| text.split_whitespace().skip_while(|it| *it != word).nth(1).unwrap().into();
    Node { _process, http: after("http"), replica: after("replica") }
}

/// Returns the lines of the response.
fn request(node: &Node, request: &str) -> impl Iterator<Item = String> {
    let mut stream = TcpStream::connect(&node.http).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(stream, "{request} HTTP/1.0\r\n\r\n").unwrap();
    // A stream without changes sends keep-alive lines for ever.
    let deadline = Instant::now() + TIMEOUT;
    BufReader::new(stream)
        .lines()
        .map(Result::unwrap)
        .take_while(move |_| Instant::now() < deadline)
}

#[tokio::main(flavor = "current_thread")]
async fn use_service() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(dir.path(), 1, "").await;
    assert!(request(&first, "POST /hold/12/ann").any(|line| line.contains("ann")));
    assert!(request(&first, "POST /book/12/ann").any(|line| line.contains("ann")));
    let others = format!(",1={}", first.replica);
    let second = start(dir.path(), 2, &others).await;
    let third = start(dir.path(), 3, &others).await;
    assert!(request(&third, "GET /seats").any(|line| line.contains("ann")));
    let mut changes = request(&third, "GET /changes");
    assert!(changes.any(|line| line.contains("ann")));

    drop(first);
    let mut client =
        Client::<example::Seats>::new(format!("2={}", second.replica).parse().unwrap());
    client.timeout = TIMEOUT;
    let overdue = example::Command::Hold { number: 13, guest: "bob".into(), expires: 0 };
    client.submit(overdue).await.unwrap();
    assert!(changes.any(|line| line.contains("bob")));
    assert!(changes.any(|line| line.contains(r#"{"13":null}"#)), "the hold expires");

    drop(second);
    assert!(request(&third, "GET /seats/stale").any(|line| line.contains("ann")));
}

#[test]
fn service_grows_streams_and_runs_its_job_on_the_next_leader() {
    match env::var(ARGUMENTS) {
        Ok(args) => example::run(&args.lines().collect::<Vec<_>>()).unwrap(),
        Err(_) => use_service(),
    }
}
