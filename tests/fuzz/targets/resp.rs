//! The input is all that a Redis client sends on one connection. Its commands and scripts run.

#![no_main]

use std::{
    io,
    sync::{
        LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use fuzz::server::{Server, send};

/// The number of inputs that share their keys. Deleting all keys takes longer than most inputs.
const INPUTS_PER_FLUSH: u64 = 100;

static INPUTS: AtomicU64 = AtomicU64::new(0);
static SERVER: LazyLock<Server> = LazyLock::new(Server::start);

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    if INPUTS.fetch_add(1, Relaxed).is_multiple_of(INPUTS_PER_FLUSH) {
        assert_eq!(io::read_to_string(send(SERVER.redis, b"FLUSHALL\r\n")).unwrap(), "+OK\r\n");
    }
    _ = io::copy(&mut send(SERVER.redis, input), &mut io::sink());
});

fn init() {
    assert_eq!(io::read_to_string(send(SERVER.redis, b"SET k v\r\n")).unwrap(), "+OK\r\n");
    let seeds = include_str!("../seeds/resp.txt").lines();
    fuzz::seed("resp", seeds.map(|line| line.replace(" | ", "\r\n") + "\r\n"));
}
