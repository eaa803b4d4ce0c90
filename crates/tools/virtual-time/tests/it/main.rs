//! Plants each source of chance in a test. The test must then repeat exactly, or be refused.

use std::{
    fs::File,
    hash::{BuildHasher, RandomState},
    io::Read,
    thread,
    time::{Duration, Instant, SystemTime},
};

use net::{MemoryNetwork, Network};
use simulator::panic_message;
use tokio::{io::AsyncWriteExt, time::sleep};
use virtual_time::assert_repeats;

const HOUR: Duration = Duration::from_secs(3600);

/// Returns a number that no seed decides.
fn unseeded() -> u32 {
    let mut bytes = [0; 4];
    File::open("/dev/urandom").unwrap().read_exact(&mut bytes).unwrap();
    u32::from_le_bytes(bytes)
}

fn assert_refused(cause: &str, test: impl Future<Output = ()>) {
    let message = panic_message(cause, || assert_repeats(0, |_| test));
    assert!(message.contains(cause), "{message}");
}

#[virtual_time::test]
async fn system_clocks_follow_virtual_time() {
    let instant = Instant::now();
    let time_of_day = SystemTime::now();
    sleep(HOUR).await;
    assert_eq!(instant.elapsed(), HOUR);
    assert_eq!(time_of_day.elapsed().unwrap(), HOUR);
}

#[test]
fn use_of_the_system_clocks_repeats() {
    assert_repeats(0, async |_| format!("{:?} {:?}", Instant::now(), SystemTime::now()));
}

#[test]
fn use_of_the_system_randomness_repeats() {
    assert_repeats(0, async |_| {
        let mut branches = Vec::new();
        for _ in 0..64 {
            branches.push(tokio::select! { () = async {} => 0, () = async {} => 1 });
        }
        (branches, RandomState::new().hash_one(0))
    });
}

#[test]
fn each_seed_has_other_randomness() {
    let mut numbers = virtual_time::seeds(2, async |_| RandomState::new().hash_one(0));
    let count = numbers.len();
    numbers.dedup();
    assert_eq!(numbers.len(), count);
}

#[test]
fn unseeded_number_in_a_message_is_found() {
    assert_refused("two runs of seed 0 differ", async {
        let network = MemoryNetwork::new();
        let listener = network.listen(&"server:0".into()).await.unwrap();
        network.connect(&listener.addr()).await.unwrap().write_u32(unseeded()).await.unwrap();
    });
}

#[test]
fn unseeded_number_in_a_log_line_is_found() {
    assert_refused("two runs of seed 0 differ", async { tracing::debug!(nonce = unseeded()) });
}

#[test]
fn unseeded_pause_is_found() {
    let pause = async { sleep(Duration::from_millis(unseeded().into())).await };
    assert_refused("two runs of seed 0 differ", pause);
}

#[test]
fn thread_is_refused() {
    assert_refused("has started a thread", async { thread::spawn(|| {}).join().unwrap() });
}

#[test]
fn panic_of_the_run_fails_the_test() {
    assert_refused("the run has failed", async { panic!("planted") });
}

#[test]
fn second_run_of_one_test_is_refused() {
    assert_repeats(0, async |_| ());
    assert_refused("only one run", async {});
}

#[test]
fn test_in_real_time_keeps_the_system_clock_and_randomness() {
    let started = Instant::now();
    thread::sleep(Duration::from_millis(1));
    assert!(started.elapsed() >= Duration::from_millis(1));

    // Each thread asks the system for the keys of its hash maps.
    let draw = || thread::spawn(|| RandomState::new().hash_one(0)).join().unwrap();
    assert_ne!(draw(), draw());
}
