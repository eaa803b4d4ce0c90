//! Splits a connection's bytes into requests: arrays of bulk strings, or lines of words.
//!
//! A general RESP decoder needs a whole frame in memory, and follows nested arrays on the stack.
//! This one checks each length as it arrives, and drops what is too large without storing it.

use std::mem::take;

use bytes::{Buf, Bytes, BytesMut};
use datastore::MAX_VALUE;

use super::reply::{ITEM_OVERHEAD, Reply, err};

/// The maximum size of a request, and of the queued requests of a `MULTI` block, in bytes.
pub(super) const MAX_REQUEST_BYTES: usize = txn2pc::MAX_BYTES;
/// The maximum length of a line, in bytes.
const MAX_LINE_BYTES: usize = 64 << 10;
/// The number of arguments, and their length in bytes, beyond which the connection is closed.
const HARD_LIMITS: (i64, i64) = (i32::MAX as i64, 512 << 20);
/// The same before the client has logged in.
const ANONYMOUS_LIMITS: (i64, i64) = (10, 16 << 10);

/// A command's name and arguments.
#[derive(Clone, Default)]
pub(super) struct Request {
    pub(super) args: Vec<Bytes>,
    /// The bytes that the client has sent for it.
    pub(super) wire_bytes: usize,
    /// Whether arguments were dropped because of their size.
    pub(super) is_too_large: bool,
}

impl Request {
    /// Returns the memory that the request takes, in bytes.
    pub(super) fn size(&self) -> usize {
        self.wire_bytes + ITEM_OVERHEAD * self.args.len()
    }
}

/// The state between the pieces of a request.
#[derive(Default)]
pub(super) struct Decoder {
    request: Request,
    missing_args: usize,
    /// The bytes that are missing of the current argument, including its line end.
    missing_bytes: usize,
    /// The length of the input that is known to hold no line end.
    searched_bytes: usize,
}

impl Decoder {
    /// Takes the next request from `input`, or returns `None` if it is incomplete. After an error,
    /// the connection must be closed.
    pub(super) fn decode(
        &mut self,
        input: &mut BytesMut,
        is_logged_in: bool,
    ) -> Result<Option<Request>, Reply> {
        let limits = if is_logged_in { HARD_LIMITS } else { ANONYMOUS_LIMITS };
        loop {
            if self.missing_bytes > 0 {
                if !self.read_argument(input) {
                    return Ok(None);
                }
            } else if let Some(line) = self.read_line(input)? {
                self.parse_line(&line, limits).map_err(protocol_error)?;
            } else {
                return Ok(None);
            }
            if self.missing_args == 0 {
                let request = take(&mut self.request);
                if !request.args.is_empty() || request.is_too_large {
                    return Ok(Some(request));
                }
            }
        }
    }

    fn read_line(&mut self, input: &mut BytesMut) -> Result<Option<BytesMut>, Reply> {
        let found = input[self.searched_bytes..].iter().position(|byte| *byte == b'\n');
        self.searched_bytes = found.map_or(input.len(), |offset| self.searched_bytes + offset + 1);
        if self.searched_bytes > MAX_LINE_BYTES {
            return Err(protocol_error("too big inline request".into()));
        }
        Ok(found.map(|_| input.split_to(take(&mut self.searched_bytes))))
    }

    fn parse_line(&mut self, line: &[u8], (max_args, max_bytes): (i64, i64)) -> Result<(), String> {
        let length = || integer(line[1..].strip_suffix(b"\r\n")?);
        self.request.wire_bytes += line.len();
        match (line[0], self.missing_args) {
            (b'*', 0) => {
                let count = length().filter(|count| *count <= max_args);
                self.missing_args = count.ok_or("invalid multibulk length")?.max(0) as usize;
            }
            (_, 0) => {
                self.request.args = split_words(line).ok_or("unbalanced quotes in request")?;
            }
            (b'$', _) => {
                let bytes = length().filter(|bytes| (0..=max_bytes).contains(bytes));
                let bytes = bytes.ok_or("invalid bulk length")? as usize;
                self.missing_bytes = bytes + 2;
                self.request.wire_bytes += self.missing_bytes;
                self.request.is_too_large |=
                    bytes > MAX_VALUE || self.request.size() > MAX_REQUEST_BYTES;
            }
            (other, _) => return Err(format!("expected '$', got '{}'", char::from(other))),
        }
        Ok(())
    }

    /// Returns whether the current argument is complete.
    fn read_argument(&mut self, input: &mut BytesMut) -> bool {
        let available = input.len().min(self.missing_bytes);
        if !self.request.is_too_large {
            if available < self.missing_bytes {
                return false;
            }
            // A copy, so that a key that is kept does not keep the whole buffer.
            self.request.args.push(Bytes::copy_from_slice(&input[..available - 2]));
        }
        input.advance(available);
        self.missing_bytes -= available;
        self.missing_args -= usize::from(self.missing_bytes == 0);
        self.missing_bytes == 0
    }
}

/// Splits a line at white space. A word may end in a part in quotes, which may have escapes.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while let rest @ [_, ..] = line.trim_ascii_start() {
        let end = rest.iter().position(|it| it.is_ascii_whitespace() || b"\"'".contains(it));
        let (bare, rest) = rest.split_at(end.unwrap_or(rest.len()));
        let mut word = bare.to_vec();
        line = match rest {
            [quote @ (b'"' | b'\''), rest @ ..] => unquote(*quote, rest, &mut word)?,
            rest => rest,
        };
        line.first().is_none_or(u8::is_ascii_whitespace).then(|| words.push(word.into()))?;
    }
    Some(words)
}

/// Appends `text` up to the closing `quote` to `word`, and returns what follows.
fn unquote<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let byte;
        (byte, text) = match (quote, text) {
            (_, []) => return None,
            (_, [first, rest @ ..]) if *first == quote => return Some(rest),
            (b'"', [b'\\', b'x', a, b, rest @ ..]) if let Ok(byte) = hex::decode([*a, *b]) => {
                (byte[0], rest)
            }
            (b'"', [b'\\', b'n', rest @ ..]) => (b'\n', rest),
            (b'"', [b'\\', b'r', rest @ ..]) => (b'\r', rest),
            (b'"', [b'\\', b't', rest @ ..]) => (b'\t', rest),
            (b'"', [b'\\', byte, rest @ ..]) | (_, [b'\\', byte @ b'\'', rest @ ..]) => {
                (*byte, rest)
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
        };
        word.push(byte);
    }
}

fn protocol_error(cause: String) -> Reply {
    err(format_args!("Protocol error: {cause}"))
}

/// Parses a decimal integer without a plus sign or leading zeros.
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => {
            str::from_utf8(text).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// Parses an argument that must be an integer.
pub(super) fn integer_arg(text: &[u8]) -> Result<i64, Reply> {
    integer(text).ok_or_else(|| err("value is not an integer or out of range"))
}

/// Returns the start of an argument as text, for an error message or to compare it with an option.
pub(super) fn text(arg: &[u8]) -> String {
    /// The length at which the text is cut, in bytes.
    const MAX_BYTES: usize = 128;
    String::from_utf8_lossy(&arg[..arg.len().min(MAX_BYTES)]).into()
}

/// Returns an option in lower case.
pub(super) fn option(arg: &[u8]) -> String {
    text(arg).to_ascii_lowercase()
}
