//! The memory use of sessions and replicas. Each test of resident memory runs in its own process.

use bytes::Bytes;
use kvpaxos::{Command, Store};
use layer_suites::wait_until;
use paxosrsm::{
    ClientId, SeqNum, Service, StateMachine,
    sessions::{self, Sessions},
};

use crate::{b, harness::on_disk};

fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("the process status");
    let mut words = status.split_whitespace().skip_while(|word| *word != "VmRSS:");
    1024 * words.nth(1).and_then(|kib| kib.parse::<u64>().ok()).expect("a size in KiB")
}

#[test]
fn idle_session_costs_little_memory() {
    const CLIENTS: u64 = 100_000;
    if cfg!(not(target_os = "linux")) {
        return simulator::report_skipped("needs the `/proc` of Linux");
    }

    simulator::in_own_process(|| {
        let put = Command::Put(b("k"), Bytes::from(vec![7; 1000]));
        let mut sessions = Sessions::new(Store::default());
        let before = resident_bytes();

        for client in (1..=CLIENTS).map(ClientId::lowest) {
            sessions.apply(sessions::Command::Register { nonce: 0 });
            let command = put.clone();
            sessions.apply(sessions::Command::Execute { client, seq: SeqNum(1), command });
        }

        let in_memory = resident_bytes().saturating_sub(before) / CLIENTS;
        let in_snapshot = sessions.snapshot().into_bytes().len() as u64 / CLIENTS;
        assert_eq!((sessions.len() as u64, sessions.service().table().len()), (CLIENTS, 1));
        // A snapshot has 37 bytes per session: id (16), seq (8), length (4) and response (9).
        let sizes = format!("{in_memory} bytes in memory and {in_snapshot} in a snapshot");
        assert!(in_memory.max(in_snapshot) < 1000, "a session is as large as its command: {sizes}");
        let is_small = in_memory <= 200 && in_snapshot <= 37;
        simulator::assert_choice(is_small, &format!("a session takes less than {sizes}"));
    });
}

#[tokio::test]
async fn replicas_need_at_most_twice_their_data() {
    if cfg!(not(target_os = "linux")) {
        return simulator::report_skipped("needs the `/proc` of Linux");
    }

    // Rerun this test in a child process whose allocator returns large blocks to the system at
    // once, so that resident memory measures the memory in use.
    let variable = "GLIBC_TUNABLES";
    let setting = "glibc.malloc.mmap_threshold=131072:glibc.malloc.arena_max=1";
    if std::env::var_os(variable).is_none() {
        let test = "memory::replicas_need_at_most_twice_their_data";
        let run = simulator::run_test(test, variable, setting);
        return assert!(run.has_passed, "{}", run.printed);
    }

    let cluster = on_disk(1 << 20).await;
    let mut client = cluster.kv_client(1);
    client.put(b("k0"), b("small")).await.expect("put");

    // Twice the data of three replicas, each with ten values of one megabyte.
    let bound = resident_bytes() + 2 * 3 * 10 * 1_000_000;
    for number in 0..20 {
        let key = b(&format!("k{}", number % 10));
        let value = Bytes::from(vec![number; 1_000_000]);
        client.put(key.clone(), value.clone()).await.expect("put");
        assert!(client.get(key).await.expect("get").is_some_and(|(read, _)| read == value));
    }

    // Snapshots may still be in progress, and a due snapshot starts only with the next command.
    wait_until("memory is within the bound", async || {
        client.put(b("s"), b("s")).await.expect("put");
        resident_bytes() <= bound
    })
    .await;
}

/// The replica waits while a snapshot is captured, but not while it is serialized.
#[test]
fn timing_snapshot_does_not_copy_keys() {
    let mut store = Store::default();
    for key in 0..20_000 {
        store.apply(Command::Put(b(&key.to_string()), b("v")));
    }
    let times = [(); 3].map(|()| {
        let started = std::time::Instant::now();
        let snapshot = store.snapshot();
        let captured = started.elapsed();
        assert!(snapshot.into_bytes().len() > store.table().len());
        (captured, started.elapsed())
    });
    assert!(times.iter().any(|(captured, total)| *captured * 20 < *total), "{times:?}");
}
