//! Prints results to standard output in the requested format.
//!
//! A closed pipe, as in `synod scan | head`, is not a failure. The print functions then return a
//! silent error with exit code 0, which ends the command.

use std::{
    io::{self, IsTerminal, Write},
    time::SystemTime,
};

use datastore::Timestamp;
use serde_json::Value;

use crate::{
    error::{CliError, Exit},
    flags::Format,
};

/// The last time that RFC 3339 can express: the end of the year 9999.
const MAX_PRINTABLE_TIME: Timestamp = Timestamp(253_402_300_799_999_999);

/// Returns the requested format. The default is a table on a terminal, otherwise plain text.
#[must_use]
pub(crate) fn resolve_format(requested: Option<Format>) -> Format {
    match requested {
        Some(format) => format,
        None if io::stdout().is_terminal() => Format::Table,
        None => Format::Plain,
    }
}

/// Builds a table row from values that can be displayed.
macro_rules! row {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub(crate) use row;

/// Joins items with commas.
pub(crate) fn comma_separated(items: impl Iterator<Item = impl ToString>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats a table cell that may have no value.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}

/// Converts a time for `humantime`, which cannot format one after [`MAX_PRINTABLE_TIME`].
pub(crate) fn printable_time(time: Timestamp) -> SystemTime {
    time.min(MAX_PRINTABLE_TIME).into()
}

/// Formats a time by RFC 3339, in UTC and with microseconds.
pub(crate) fn format_time(time: Timestamp) -> String {
    humantime::format_rfc3339_micros(printable_time(time)).to_string()
}

/// Prints `object`, `plain` or `table`, depending on `format`. An empty string prints no line.
pub(crate) fn print_result(
    format: Format,
    object: &Value,
    plain: &str,
    table: &str,
) -> Result<(), CliError> {
    match format {
        Format::Json => print_json(object),
        Format::Plain if !plain.is_empty() => print_line(plain),
        Format::Table if !table.is_empty() => print_line(table),
        _ => Ok(()),
    }
}

/// Prints `object` if the format is JSON, and nothing otherwise.
pub(crate) fn print_if_json(format: Format, object: &Value) -> Result<(), CliError> {
    if format == Format::Json { print_json(object) } else { Ok(()) }
}

fn stdout_error(error: io::Error) -> CliError {
    match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::silent(Exit::Ok),
        _ => {
            let message = format!(
                "cannot write to standard output: {error}; completed requests remain applied"
            );
            // Not `Environment`, which would invite a script to repeat an applied write.
            CliError::new(Exit::Unknown, message)
        }
    }
}

/// Prints exactly `bytes`.
pub(crate) fn print_bytes(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = io::stdout();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(stdout_error)
}

/// Prints `bytes` and a newline in a single write.
pub(crate) fn print_line(bytes: impl AsRef<[u8]>) -> Result<(), CliError> {
    print_bytes(&[bytes.as_ref(), b"\n"].concat())
}

/// Prints stored data and a newline. On a terminal, escapes control characters other than tabs and
/// newlines, because they could hide or rewrite text.
pub(crate) fn print_data(bytes: &[u8]) -> Result<(), CliError> {
    if io::stdout().is_terminal() {
        print_line(escape_except(bytes, "\t\n"))
    } else {
        print_line(bytes)
    }
}

/// Prints a JSON value on one line.
pub(crate) fn print_json(value: &Value) -> Result<(), CliError> {
    print_line(value.to_string())
}

/// Converts bytes to text, replacing invalid UTF-8.
#[must_use]
pub(crate) fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts bytes to a table cell, escaping control characters.
#[must_use]
pub(crate) fn escape_cell(bytes: &[u8]) -> String {
    escape_except(bytes, "")
}

fn escape_except(bytes: &[u8], allowed: &str) -> String {
    let mut text = String::new();
    for c in String::from_utf8_lossy(bytes).chars() {
        if c.is_control() && !allowed.contains(c) {
            text.extend(c.escape_default());
        } else {
            text.push(c);
        }
    }
    text
}

/// Prints rows in aligned columns under a heading, or as plain tab-separated cells. Prints nothing
/// if the format is JSON.
pub(crate) fn print_table(
    format: Format,
    heading: &[&str],
    rows: &[Vec<String>],
) -> Result<(), CliError> {
    match format {
        Format::Json => Ok(()),
        Format::Plain => {
            for row in rows {
                print_line(row.join("\t"))?;
            }
            Ok(())
        }
        Format::Table => print_aligned(heading, rows),
    }
}

fn print_aligned(heading: &[&str], rows: &[Vec<String>]) -> Result<(), CliError> {
    let mut widths: Vec<usize> = heading.iter().map(|cell| cell.len()).collect();
    for row in rows {
        // A row's last cell needs no padding, and may be a long error in place of several cells.
        for (width, cell) in widths.iter_mut().zip(row).take(row.len().saturating_sub(1)) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let heading: Vec<String> = heading.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&heading).chain(rows) {
        let padded: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        print_line(padded.join("  ").trim_end())?;
    }
    Ok(())
}
