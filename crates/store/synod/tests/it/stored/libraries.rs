//! The directories of programs on the libraries: the examples `queue` of `paxosrsm` and `counter_tcp` of
//! `paxos`.

#[allow(dead_code, reason = "its `main` would read the arguments of the test")]
#[path = "../../../../../paxos/examples/counter_tcp.rs"]
mod counter;
#[allow(dead_code, reason = "its `main` would read the arguments of the test")]
#[path = "../../../../../paxosrsm/examples/queue.rs"]
mod queue;

use std::{env, fs, net::SocketAddr};

use paxosrsm::{Client, sessions::Sessions};
use protocol::{Gid, NodeId};
use serde_json::json;

use super::{
    answers::Answers,
    groups::{Group, PARTS},
    site::{EXAMPLE, FIRST, QUEUE, Site},
};
use crate::harness::TIMEOUT;
use queue::{Command, Queue};

/// Runs a node of an example if this process was started as one. Returns whether it was.
pub(super) async fn run_example_if_asked() -> bool {
    let Ok(line) = env::var(EXAMPLE) else { return false };
    // The queue starts a runtime of its own.
    let run = move || match line.split(' ').collect::<Vec<_>>()[..] {
        ["queue", ref arguments @ ..] => queue::run(arguments).unwrap(),
        ["counter_tcp", ref arguments @ ..] => counter::run(arguments).unwrap(),
        _ => panic!("no such example: {line}"),
    };
    tokio::task::spawn_blocking(run).await.unwrap();
    true
}

pub(super) fn queue_group(site: &Site) -> Group {
    Group::new::<Sessions<Queue>>(site, "queue", Gid::NONE, QUEUE)
}

fn queue_client(site: &Site) -> Client<Queue> {
    let mut client = Client::new(site.members(&QUEUE));
    client.timeout = TIMEOUT;
    client
}

pub(super) async fn fill_queue(site: &mut Site) {
    site.start(&FIRST);
    let client = queue_client(site);
    client.submit(Command::Push("before the replacement".into())).await.unwrap();
    site.kill(&[3]);
    fs::remove_dir_all(site.path("node-3")).unwrap();
    site.start(&[4]);
    client.replace(NodeId(3), NodeId(4), site.addr(4).as_str()).await.unwrap();

    let group = queue_group(site);
    for part in PARTS {
        for number in 1..=3 {
            client.submit(Command::Push(format!("{part} {number}"))).await.unwrap();
        }
        group.submit_and_keep(site, part, group.in_new_session(Command::Pop).await).await;
        group.snapshot_after(site, part).await;
    }
}

pub(super) async fn read_queue(site: &mut Site, answers: &mut Answers) {
    // This majority needs the node that has joined.
    site.start(&[1, 4]);
    let group = queue_group(site);
    for part in PARTS {
        group.retry(site, part).await;
    }
    let client = queue_client(site);
    answers.add("list", json!(client.query(()).await.unwrap()));
    answers.add("pop", json!(client.submit(Command::Pop).await.unwrap()));
}

fn call_counter(site: &Site, request: &str) -> u64 {
    let addrs: [SocketAddr; 3] = FIRST.map(|node| site.addr(node).as_str().parse().unwrap());
    counter::call(&addrs, request).unwrap()
}

/// Each addition sets another bit of the total, so the total shows which one is lost or repeated.
pub(super) fn fill_counter(site: &mut Site) {
    site.start(&FIRST);
    for bit in 0..50 {
        call_counter(site, &format!("add {}", 1_u64 << bit));
    }
}

pub(super) fn read_counter(site: &mut Site, answers: &mut Answers) {
    for node in FIRST {
        let path = site.path(&format!("node-{node}/snapshot"));
        let snapshot = paxos::SnapshotFile::open(path).unwrap().read().unwrap();
        let (applied, mut file) = snapshot.expect("each node has a snapshot");
        let mut total = [0; 8];
        std::io::Read::read_exact(&mut file, &mut total).unwrap();
        let answer = json!({"applied": applied.index, "total": u64::from_le_bytes(total)});
        answers.add(&format!("the snapshot of node {node}"), answer);
    }

    site.start(&FIRST);
    answers.add("get", json!(call_counter(site, "get")));
    answers.add("add 1", json!(call_counter(site, "add 1")));
}
