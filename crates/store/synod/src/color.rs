//! Colored text on a terminal.

use std::io::IsTerminal;

/// A terminal color. The colored text must also make sense without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Color {
    /// Success.
    Green,
    /// Failure.
    Red,
}

/// Returns `text` in `color`, or unchanged if `stream` does not support color.
#[must_use]
pub(crate) fn colorize(stream: &impl IsTerminal, color: Color, text: &str) -> String {
    if !supports_color(stream) {
        return text.to_owned();
    }
    let code = match color {
        Color::Green => 32,
        Color::Red => 31,
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// Returns whether `stream` is a terminal and neither `NO_COLOR` nor `TERM` disables color.
#[must_use]
pub(crate) fn supports_color(stream: &impl IsTerminal) -> bool {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
    stream.is_terminal() && !is_disabled && !is_dumb
}
