//! Servers survive the signals that ask other daemons to reload, and the loss of their terminal.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use rustix::process::Signal;

use crate::harness::{command, signal, tempdir};

#[test]
fn server_survives_reload_signals_and_a_closed_standard_error() {
    for line in [
        "start --listen 127.0.0.1:0 --data data",
        "serve viewservice --listen 127.0.0.1:0 --data data --bootstrap",
        "serve gateway --redis 127.0.0.1:0",
    ] {
        let dir = tempdir();
        let mut server = command(line);
        // The server exits if this test fails, because its standard input is then closed.
        server.current_dir(&dir).env("SYNOD_EXIT_WITH_PARENT", "1").stdin(Stdio::piped());
        let mut server = server.stderr(Stdio::piped()).spawn().unwrap();
        let _input = server.stdin.take();
        let log = BufReader::new(server.stderr.take().unwrap());
        assert!(log.lines().any(|line| line.unwrap().contains("is listening on")), "{line}");
        // The server writes to the closed pipe when it stops.
        for kind in [Signal::HUP, Signal::USR1, Signal::USR2, Signal::PIPE, Signal::TERM] {
            signal(server.id(), kind);
        }
        assert_eq!(server.wait().unwrap().code(), Some(0), "{line}");
    }
}
