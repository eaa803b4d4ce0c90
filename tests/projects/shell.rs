//! Drives the shell of a design's real processes, for the tests of the packages beside this file.

#![allow(dead_code, reason = "each package uses a part")]

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

/// The time in which an expected line must come, on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);
/// The time between two looks into the log files.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running shell. Its servers end when it does.
pub(crate) struct Shell {
    process: Child,
    lines: Receiver<String>,
    /// The log file of the first server.
    log: PathBuf,
}

impl Shell {
    /// Starts a design of this package's project, and waits until the shell has printed its help.
    pub(crate) fn start(design: &str) -> Self {
        let program = env!("CARGO_PKG_NAME").replace("project-", "node-");
        let mut command = Command::new(simulator::binary_path(&program));
        command.env("DESIGN", design).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("the program starts");

        let output = BufReader::new(process.stdout.take().expect("a pipe"));
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });

        let mut shell = Self { process, lines, log: PathBuf::new() };
        let first_server = shell.await_line(".log");
        shell.log = first_server[first_server.find('/').expect("a path")..].into();
        shell.await_line("quit");
        shell
    }

    /// Types `command`, and requires that a later line has `expected`.
    pub(crate) fn expect(&mut self, command: &str, expected: &str) {
        writeln!(self.process.stdin.as_ref().expect("a pipe"), "{command}")
            .expect("the shell runs");
        self.await_line(expected);
    }

    /// Waits until the log file of one of the `servers` has `expected`, and returns that server.
    pub(crate) fn await_log(&self, servers: &[u16], expected: &str) -> u16 {
        let has_line = |server: &&u16| {
            let log = fs::read_to_string(self.log.with_file_name(format!("n{server}.log")));
            log.is_ok_and(|text| text.contains(expected))
        };

        let deadline = Instant::now() + DEADLINE;
        loop {
            if let Some(&server) = servers.iter().find(has_line) {
                return server;
            }
            assert!(Instant::now() < deadline, "no log has `{expected}`");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Ends the input, and requires that the shell succeeds and deletes the data.
    pub(crate) fn quit(mut self) {
        assert!(self.log.exists());
        drop(self.process.stdin.take());
        assert!(self.process.wait().expect("the shell ends").success());
        assert!(!self.log.exists());
    }

    fn await_line(&self, expected: &str) -> String {
        let deadline = Instant::now() + DEADLINE;
        let mut skipped = Vec::new();
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) if line.contains(expected) => return line,
                Ok(line) => skipped.push(line),
                Err(error) => panic!("no line has `{expected}` ({error}): {skipped:#?}"),
            }
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
