//! The patterns of `KEYS` and `SCAN`: `*`, `?`, `[a-z]`, `[^a]` and `\x`, over any bytes.

use bytes::Bytes;

use super::reply::{Reply, err};

/// The maximum length of a pattern, in bytes. A match takes up to this many steps per byte of a key.
const MAX_PATTERN_BYTES: usize = 256;

/// A pattern. The default matches everything.
#[derive(Clone)]
pub(super) struct Glob(Bytes);

impl Default for Glob {
    fn default() -> Self {
        Self(Bytes::from_static(b"*"))
    }
}

impl Glob {
    pub(super) fn new(pattern: &Bytes) -> Result<Self, Reply> {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(err(format_args!("a pattern may have at most {MAX_PATTERN_BYTES} bytes")));
        }
        Ok(Self(pattern.clone()))
    }

    /// Returns a prefix that all matches have.
    pub(super) fn prefix(&self) -> Bytes {
        let literal_bytes = self.0.iter().take_while(|byte| !b"*?[\\".contains(byte)).count();
        self.0.slice(..literal_bytes)
    }

    pub(super) fn matches(&self, mut text: &[u8]) -> bool {
        // After a mismatch only the last star takes one more byte, which keeps the time quadratic.
        let mut pattern = &self.0[..];
        // The pattern after the last star, and the text that this star has not taken.
        let mut last_star = None;
        while let [byte, rest @ ..] = text {
            if let [b'*', after_star @ ..] = pattern {
                pattern = after_star;
                last_star = Some((after_star, text));
            } else if let Some(after_byte) = match_byte(pattern, *byte) {
                pattern = after_byte;
                text = rest;
            } else if let Some((after_star, [_, retry @ ..])) = last_star {
                pattern = after_star;
                text = retry;
                last_star = Some((after_star, retry));
            } else {
                return false;
            }
        }

        // The text has ended, and only a star can match an empty text.
        pattern.iter().all(|byte| *byte == b'*')
    }
}

/// Returns the rest of `pattern` if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };

    // The element is a class, such as `[a-cx]`. A single byte counts as a range of one byte. As in
    // Redis, the bounds may come in either order, and the end of the pattern also ends the class.
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [b'\\', literal, rest @ ..] => (*literal, *literal, rest),
            [from, b'-', to, rest @ ..] => (*from, *to, rest),
            [literal, rest @ ..] => (*literal, *literal, rest),
        };
        if (from.min(to)..=from.max(to)).contains(&byte) {
            is_member = true;
        }
        class = rest;
    }
}
