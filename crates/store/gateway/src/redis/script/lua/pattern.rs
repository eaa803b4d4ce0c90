//! A backtracking matcher for the patterns of Lua 5.1 that counts its steps. Lua's own cannot be
//! interrupted, and recurses without a bound.

use std::ops::Range;

use super::budget::ScriptBudget;

/// The most repetitions and parentheses that a match passes. The matcher recurses for each.
const MAX_DEPTH: usize = 200;
/// The most captures of a pattern, as in Lua.
const MAX_CAPTURES: usize = 32;
/// The steps between two checks of the limits.
const CHECK_STEPS: usize = 1024;

type Result<T> = std::result::Result<T, &'static str>;

/// The part of the text that a pair of parentheses matches.
#[derive(Clone, Copy)]
pub(super) enum Capture<'a> {
    /// Begins at this offset, and has not ended.
    Open(usize),
    /// The offset of `()`.
    Position(usize),
    Text(&'a [u8]),
}

/// One search in a text.
pub(super) struct Matcher<'a> {
    text: &'a [u8],
    budget: &'a ScriptBudget,
    /// The steps that the budget does not know yet.
    pub(super) uncharged: usize,
    pub(super) captures: Vec<Capture<'a>>,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(text: &'a [u8], budget: &'a ScriptBudget) -> Self {
        Self { text, budget, uncharged: 0, captures: Vec::new() }
    }

    /// Returns the first match from the offset `start` on.
    pub(super) fn search(&mut self, pattern: &[u8], start: usize) -> Result<Option<Range<usize>>> {
        let (pattern, last_start) = match pattern {
            [b'^', rest @ ..] => (rest, start),
            _ => (pattern, self.text.len()),
        };
        for at in start..=last_start {
            if let Some(end) = self.end(pattern, at, 0)? {
                return Ok(Some(at..end));
            }
        }
        Ok(None)
    }

    /// Counts `steps`, and fails if the script has reached a limit.
    fn count(&mut self, steps: usize) -> Result<()> {
        self.uncharged += steps;
        if self.uncharged < CHECK_STEPS {
            return Ok(());
        }
        self.budget.charge(std::mem::take(&mut self.uncharged)).or(Err("stopped"))
    }

    /// Returns where a match that begins at `at` ends.
    ///
    /// The loop takes the elements that can match in only one way. A repetition or a parenthesis
    /// may have to be undone, so its function matches the rest of the pattern by recursion.
    fn end(&mut self, mut pattern: &[u8], mut at: usize, depth: usize) -> Result<Option<usize>> {
        if depth > MAX_DEPTH {
            return Err("pattern too complex");
        }

        loop {
            self.count(1)?;
            // `length` is that of the text which the first element matches, if it matches.
            let (length, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position, rest, at, depth),
                [b'(', rest @ ..] => return self.open(Capture::Open, rest, at, depth),
                [b')', rest @ ..] => return self.close(rest, at, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(*open, *close, at)?, rest),
                [b'%', b'b', ..] => return Err("unbalanced pattern"),
                [b'%', b'f', b'[', ..] => {
                    let (set, rest) = self.split_class(&pattern[2..])?;
                    (self.is_frontier(set, at).then_some(0), rest)
                }
                [b'%', b'f', ..] => return Err("missing '[' after '%f' in pattern"),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(*digit, at)?, rest),
                _ => match self.split_class(pattern)? {
                    (class, [kind @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(class, *kind, rest, at, depth);
                    }
                    (class, rest) => (self.is_at(class, at)?.then_some(1), rest),
                },
            };

            let Some(length) = length else { return Ok(None) };
            pattern = rest;
            at += length;
        }
    }

    /// Matches `class` repeatedly, and then `rest`. The `kind` of the repetition is `?` for at most
    /// once, `*` for any number of times, `+` for at least once, or `-` for as few times as
    /// possible.
    fn repeat(
        &mut self,
        class: &[u8],
        kind: u8,
        rest: &[u8],
        at: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        if kind == b'-' {
            return self.repeat_lazily(class, rest, at, depth);
        }

        // The repetition takes all that it can, and gives bytes back until the rest matches.
        let min_count = if kind == b'+' { 1 } else { 0 };
        let max_count = if kind == b'?' { 1 } else { usize::MAX };
        let mut longest = 0;
        while longest < max_count && self.is_at(class, at + longest)? {
            longest += 1;
        }
        for count in (min_count..=longest).rev() {
            if let Some(end) = self.end(rest, at + count, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Matches `class` only as often as is needed for `rest` to match.
    fn repeat_lazily(
        &mut self,
        class: &[u8],
        rest: &[u8],
        mut at: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            if let Some(end) = self.end(rest, at, depth + 1)? {
                return Ok(Some(end));
            }
            if !self.is_at(class, at)? {
                return Ok(None);
            }
            at += 1;
        }
    }

    /// Begins a capture at `at`, and matches `rest`. If that fails, the capture is removed.
    fn open(
        &mut self,
        capture: fn(usize) -> Capture<'a>,
        rest: &[u8],
        at: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == MAX_CAPTURES {
            return Err("too many captures");
        }
        self.captures.push(capture(at));
        let end = self.end(rest, at, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    /// Ends the innermost open capture at `at`, and matches `rest`. If that fails, it is open
    /// again.
    fn close(&mut self, rest: &[u8], at: usize, depth: usize) -> Result<Option<usize>> {
        for index in (0..self.captures.len()).rev() {
            let Capture::Open(start) = self.captures[index] else { continue };
            self.captures[index] = Capture::Text(&self.text[start..at]);
            let end = self.end(rest, at, depth + 1)?;
            if end.is_none() {
                self.captures[index] = Capture::Open(start);
            }
            return Ok(end);
        }
        Err("invalid pattern capture")
    }

    /// Returns the length of the text from an `open` at `at` to its `close`.
    fn balanced(&mut self, open: u8, close: u8, at: usize) -> Result<Option<usize>> {
        let Some(inner) = self.text[at..].strip_prefix(&[open]) else { return Ok(None) };
        let mut level = 1;
        let inner_length = inner.iter().position(|&byte| {
            if byte == close {
                level -= 1;
            } else if byte == open {
                level += 1;
            }
            level == 0
        });
        self.count(inner_length.unwrap_or(inner.len()))?;
        // The two delimiters belong to the match.
        Ok(inner_length.map(|length| length + 2))
    }

    /// Returns the length of a capture, if the text repeats it at `at`.
    fn back_reference(&mut self, digit: u8, at: usize) -> Result<Option<usize>> {
        // Captures count from `%1`. For `%0` the index wraps around, and finds no capture.
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(&Capture::Text(text)) => {
                self.count(text.len())?;
                Ok(self.text[at..].starts_with(text).then_some(text.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err("invalid capture index"),
        }
    }

    /// Returns whether the byte at `at` is in `set`, and the byte before it is not. As in Lua, a
    /// zero byte is assumed before and after the text.
    fn is_frontier(&self, set: &[u8], at: usize) -> bool {
        let previous = if at == 0 { 0 } else { self.text[at - 1] };
        let current = self.text.get(at).copied().unwrap_or(0);
        contains(set, current) && !contains(set, previous)
    }

    /// Returns whether the text has a byte of `class` at `at`.
    fn is_at(&mut self, class: &[u8], at: usize) -> Result<bool> {
        self.count(class.len())?;
        Ok(self.text.get(at).is_some_and(|&byte| contains(class, byte)))
    }

    /// Splits `pattern` after its first character, escape or set.
    fn split_class<'p>(&mut self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8])> {
        let mut set = match pattern {
            [b'[', b'^', set @ ..] | [b'[', set @ ..] => set,
            [b'%'] => return Err("malformed pattern (ends with '%')"),
            [b'%', ..] => return Ok(pattern.split_at(2)),
            _ => return Ok(pattern.split_at(1)),
        };

        // The first member may be `]`.
        while let [b'%', _, rest @ ..] | [_, rest @ ..] = set {
            self.count(1)?;
            if let [b']', after @ ..] = rest {
                return Ok(pattern.split_at(pattern.len() - after.len()));
            }
            set = rest;
        }
        Err("malformed pattern (missing ']')")
    }
}

/// Returns whether `class`, which is one character, escape or set, contains `byte`.
fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        [b'%', letter] => escape_contains(*letter, byte),
        [b'[', b'^', set @ ..] => !set_contains(set, byte),
        [b'[', set @ ..] => set_contains(set, byte),
        _ => class[0] == b'.' || class[0] == byte,
    }
}

/// Returns whether `set`, which ends with its `]`, contains `byte`.
fn set_contains(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, length) = match *set {
            [] | [_] => return false,
            [b'%', letter, ..] => (escape_contains(letter, byte), 2),
            [low, b'-', high, _, ..] => ((low..=high).contains(&byte), 3),
            [member, ..] => (member == byte, 1),
        };
        if is_member {
            return true;
        }
        set = &set[length..];
    }
}

/// Returns whether the escape with `letter` contains `byte`. `%a` is any letter, `%A` is any other
/// byte, and `%.` is a dot.
fn escape_contains(letter: u8, byte: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}
