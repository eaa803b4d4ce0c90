//! The input is the head of an HTTP request, and optionally a body as its second part.
//!
//! [`WATCH`] stands for the cluster id and the hash with which the position of a watch begins.

#![no_main]

use std::{
    io::{BufRead, BufReader},
    sync::LazyLock,
};

use fuzz::server::{Server, send};

const WATCH: &str = "$WATCH";

static SERVER: LazyLock<Server> = LazyLock::new(Server::start);
/// The position of a watch of all keys, before any write.
static POSITION: LazyLock<String> =
    LazyLock::new(|| exchange(b"GET /v1/watch HTTP/1.1\r\n\r\n").expect("a watch starts"));

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    let parts = fuzz::parts(input);
    let mut request = match str::from_utf8(parts[0]) {
        Ok(head) => head.replace(WATCH, watch_prefix()).into_bytes(),
        Err(_) => parts[0].to_vec(),
    };
    match parts.get(1) {
        Some(body) => {
            request.extend(format!("\r\nContent-Length: {}\r\n\r\n", body.len()).bytes());
            request.extend(*body);
        }
        None => request.extend(b"\r\n\r\n"),
    }
    exchange(&request);
});

/// Reads the reply to its end, or a watch up to its first event, whose position it returns.
fn exchange(request: &[u8]) -> Option<String> {
    let mut lines = BufReader::new(send(SERVER.http, request)).split(b'\n').map_while(Result::ok);
    lines.find_map(|line| String::from_utf8(line.strip_prefix(b"id: ")?.to_vec()).ok())
}

fn watch_prefix() -> &'static str {
    POSITION.rsplitn(3, ':').last().unwrap()
}

fn init() {
    let position = POSITION.replace(watch_prefix(), WATCH);
    let resume = format!("GET /v1/watch HTTP/1.1 | Last-Event-ID: {position}");
    let separator = str::from_utf8(fuzz::SEPARATOR).unwrap();
    let seeds = include_str!("../seeds/http.txt").lines().chain([&*resume]);
    fuzz::seed("http", seeds.map(|line| line.replace(" | ", "\r\n").replace(" -- ", separator)));
}
