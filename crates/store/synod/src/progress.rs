//! The progress of a long command, on standard error.

use std::{
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use bytesize::ByteSize;
use cluster::backup::Totals;

use crate::logging;

/// The time between two updates of the line on a terminal.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two lines in a file or pipe.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// A line that counts keys. Dropping it erases it from a terminal.
pub(crate) struct Progress {
    action: &'static str,
    expected_keys: u64,
    is_terminal: bool,
    shown_at: Instant,
    /// The width of the line on the terminal, in columns.
    width: usize,
}

impl Progress {
    /// Creates a line that begins with `action`. A command that ends quickly never shows it.
    pub(crate) fn new(action: &'static str, expected_keys: u64) -> Self {
        let is_terminal = io::stderr().is_terminal();
        Self { action, expected_keys, is_terminal, shown_at: Instant::now(), width: 0 }
    }

    pub(crate) fn update(&mut self, Totals { keys, bytes, .. }: Totals) {
        let interval = if self.is_terminal { REDRAW_INTERVAL } else { LOG_INTERVAL };
        if self.shown_at.elapsed() < interval {
            return;
        }
        self.shown_at = Instant::now();

        let action = self.action;
        let expected = self.expected_keys.max(keys);
        let line = format!("{action}: {keys} of {expected} keys, {}", ByteSize(bytes));
        if self.is_terminal {
            self.width = self.width.max(line.len());
            self.draw(&line);
        } else {
            eprintln!("{line}");
        }
    }

    fn draw(&self, line: &str) {
        logging::write_line(format!("{line:<0$}\r", self.width).as_bytes());
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.width > 0 {
            self.draw("");
        }
    }
}
