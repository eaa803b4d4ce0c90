//! Splits a connection's bytes into requests: arrays of bulk strings, or lines of words.
//!
//! A general RESP decoder needs a whole frame in memory, and follows nested arrays on the stack.
//! This one checks each length as it arrives, and drops what is too large without storing it.

use std::mem::take;

use bytes::{Buf, Bytes, BytesMut};
use datastore::MAX_VALUE;

use super::reply::{ITEM_OVERHEAD, Reply, err};

/// The maximum size of a request, and of the queued requests of a `MULTI` block, in bytes.
pub(super) const MAX_REQUEST_BYTES: usize = 2 * txn2pc::MAX_BYTES;
/// The memory of an argument until its command has run, besides its content, in bytes.
pub(super) const ARGUMENT_MEMORY: usize = 160;
const LINE_END: &[u8] = b"\r\n";

struct Limits {
    /// The size beyond which a request's arguments are dropped, in bytes.
    request_bytes: usize,
    /// The length of a line beyond which the connection is closed, in bytes.
    line_bytes: usize,
    /// The announced number of arguments beyond which the connection is closed.
    args: i64,
    /// The announced length of an argument beyond which the connection is closed, in bytes.
    arg_bytes: i64,
}

const LIMITS: Limits = Limits {
    request_bytes: MAX_REQUEST_BYTES,
    line_bytes: 64 << 10,
    args: i32::MAX as i64,
    arg_bytes: 512 << 20,
};
/// The limits before the client has logged in.
const ANONYMOUS_LIMITS: Limits =
    Limits { request_bytes: 2 << 10, line_bytes: 512, args: 10, arg_bytes: 16 << 10 };

/// A command's name and arguments.
#[derive(Clone, Default)]
pub(super) struct Request {
    pub(super) args: Vec<Bytes>,
    /// The bytes that the client has sent for it.
    pub(super) wire_bytes: usize,
    /// The total length of `args`.
    kept_bytes: usize,
    /// Whether arguments were dropped because of their size.
    pub(super) is_too_large: bool,
}

impl Request {
    /// Returns the bytes that count against [`MAX_REQUEST_BYTES`].
    pub(super) fn size(&self) -> usize {
        self.wire_bytes + ITEM_OVERHEAD * self.args.len()
    }

    /// Returns about the memory that the request takes until it has run, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.kept_bytes + ARGUMENT_MEMORY * self.args.len()
    }
}

/// The state between the pieces of a request.
#[derive(Default)]
pub(super) struct Decoder {
    request: Request,
    /// The arguments that the request has announced, and that are not complete yet.
    missing_args: usize,
    /// The bytes that are missing of the current argument, including its line end.
    missing_bytes: usize,
    /// The part of the current line or argument that has arrived.
    partial: Vec<u8>,
}

impl Decoder {
    /// Takes the next request from `input`, or takes all and returns `None` if it is incomplete.
    /// After an error, the connection must be closed.
    pub(super) fn decode(
        &mut self,
        input: &mut BytesMut,
        is_logged_in: bool,
    ) -> Result<Option<Request>, Reply> {
        let limits = if is_logged_in { &LIMITS } else { &ANONYMOUS_LIMITS };
        loop {
            if self.missing_bytes > 0 {
                if !self.read_argument(input) {
                    return Ok(None);
                }
            } else if let Some(line) = self.read_line(input, limits)? {
                self.parse_line(&line, limits).map_err(protocol_error)?;
            } else {
                return Ok(None);
            }

            if self.missing_args == 0 {
                let request = take(&mut self.request);
                // An empty line or an empty array is no request, and gets no reply.
                if !request.args.is_empty() || request.is_too_large {
                    return Ok(Some(request));
                }
            }
        }
    }

    /// Returns the memory of the incomplete request, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.request.memory() + self.partial.capacity()
    }

    /// Returns whether a part of a request has arrived.
    pub(super) fn is_inside_request(&self) -> bool {
        self.missing_args > 0 || !self.partial.is_empty()
    }

    /// Takes the next line with its end. Returns `None` if the end has not arrived.
    fn read_line(
        &mut self,
        input: &mut BytesMut,
        limits: &Limits,
    ) -> Result<Option<Vec<u8>>, Reply> {
        let found = input.iter().position(|byte| *byte == b'\n');
        let length = found.map_or(input.len(), |offset| offset + 1);
        if self.partial.len() + length > limits.line_bytes {
            return Err(protocol_error("too big inline request".into()));
        }

        self.partial.extend_from_slice(&input[..length]);
        input.advance(length);
        Ok(if found.is_some() { Some(take(&mut self.partial)) } else { None })
    }

    /// Parses a line. `GET a` arrives either as these words in one line, or as the lines `*2`,
    /// `$3`, `GET`, `$1` and `a`. Of those, `GET` and `a` are read as arguments, and not as lines.
    fn parse_line(&mut self, line: &[u8], limits: &Limits) -> Result<(), String> {
        self.request.wire_bytes += line.len();
        if self.missing_args > 0 {
            return self.begin_argument(line, limits);
        }

        if line[0] == b'*' {
            let count = announced_length(line).filter(|count| *count <= limits.args);
            self.missing_args = count.ok_or("invalid multibulk length")?.max(0) as usize;
        } else if is_http(line) {
            return Err("this port speaks Redis, not HTTP".into());
        } else {
            self.request.kept_bytes = line.len();
            self.request.args = split_words(line).ok_or("unbalanced quotes in request")?;
        }
        Ok(())
    }

    /// Parses the line that announces the length of an argument, such as `$3`.
    fn begin_argument(&mut self, line: &[u8], limits: &Limits) -> Result<(), String> {
        if line[0] != b'$' {
            return Err(format!("expected '$', got '{}'", char::from(line[0])));
        }
        let length = announced_length(line).filter(|bytes| (0..=limits.arg_bytes).contains(bytes));
        let length = length.ok_or("invalid bulk length")? as usize;

        self.missing_bytes = length + LINE_END.len();
        self.request.wire_bytes += self.missing_bytes;
        if length > MAX_VALUE || self.request.size() > limits.request_bytes {
            self.request.is_too_large = true;
        }
        Ok(())
    }

    /// Takes what has arrived of the current argument. Returns whether the argument is complete.
    fn read_argument(&mut self, input: &mut BytesMut) -> bool {
        let available = input.len().min(self.missing_bytes);
        let is_complete = available == self.missing_bytes;

        if !self.request.is_too_large {
            // The buffer doubles up to the announced length, so that announcing alone takes no
            // memory.
            let length = self.partial.len() + available;
            if length > self.partial.capacity() {
                self.partial.reserve_exact(length.min(self.missing_bytes));
            }
            self.partial.extend_from_slice(&input[..available]);
            if is_complete {
                self.partial.truncate(self.partial.len() - LINE_END.len());
                self.request.kept_bytes += self.partial.len();
                self.request.args.push(take(&mut self.partial).into());
            }
        }

        input.advance(available);
        self.missing_bytes -= available;
        if is_complete {
            self.missing_args -= 1;
        }
        is_complete
    }
}

/// Returns the number in a line such as `*2` or `$3`.
fn announced_length(line: &[u8]) -> Option<i64> {
    integer(line[1..].strip_suffix(LINE_END)?)
}

/// Returns whether `line` begins an HTTP request, or is its `Host` header. A web page can make a
/// browser send one here, with a command as its method and more in its body.
fn is_http(line: &[u8]) -> bool {
    let mut words = line.trim_ascii().split(u8::is_ascii_whitespace);
    let first = option(words.next().unwrap_or_default());
    first == "post"
        || first.starts_with("host:")
        || words.skip(1).last().is_some_and(|version| version.starts_with(b"HTTP/"))
}

/// Splits a line at white space. A word may end in a part in quotes, which may have escapes.
fn split_words(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut words = Vec::new();
    while let rest @ [_, ..] = line.trim_ascii_start() {
        let end = rest.iter().position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte));
        let (bare, rest) = rest.split_at(end.unwrap_or(rest.len()));
        let mut word = bare.to_vec();
        line = match rest {
            [quote @ (b'"' | b'\''), rest @ ..] => unquote(*quote, rest, &mut word)?,
            rest => rest,
        };

        // A closing quote must end its word.
        if line.first().is_some_and(|byte| !byte.is_ascii_whitespace()) {
            return None;
        }
        words.push(word.into());
    }
    Some(words)
}

/// Appends `text` up to the closing `quote` to `word`, and returns what follows. Between double
/// quotes a backslash begins an escape. Between single quotes only `\'` is an escape.
fn unquote<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    loop {
        let (byte, rest) = match (quote, text) {
            (_, []) => return None,
            (_, [first, rest @ ..]) if *first == quote => return Some(rest),
            (b'"', [b'\\', b'x', a, b, rest @ ..]) if let Ok(byte) = hex::decode([*a, *b]) => {
                (byte[0], rest)
            }
            (b'"', [b'\\', b'n', rest @ ..]) => (b'\n', rest),
            (b'"', [b'\\', b'r', rest @ ..]) => (b'\r', rest),
            (b'"', [b'\\', b't', rest @ ..]) => (b'\t', rest),
            (b'"', [b'\\', byte, rest @ ..]) => (*byte, rest),
            (b'\'', [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [byte, rest @ ..]) => (*byte, rest),
        };
        word.push(byte);
        text = rest;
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
