//! Splits the text of the shell and of a transaction into commands, and each command into words.
//!
//! A word is taken as it was typed, or refused. The rules of a POSIX shell would not do, because they
//! drop quotes and backslashes inside a word: `{"a":1}` would be stored as `{a:1}`.
//!
//! - A word that begins with a quote ends at the closing quote, and may have spaces and line ends.
//!   Between double quotes, `\"` and `\\` stand for `"` and `\`.
//! - Any other word ends at a space, a tab or the end of the line.
//! - A lone `\` at the end of a line continues the command.
//! - A line that begins with `#` is a comment.

use std::mem::take;

/// The characters between two words.
const BLANKS: [char; 2] = [' ', '\t'];
const QUOTES: [char; 2] = ['\'', '"'];

/// The reason why a text has no clear meaning, with the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub(crate) enum SyntaxError {
    #[strum(to_string = "a quote is not closed, or the last line ends with a backslash")]
    Incomplete,
    #[strum(to_string = "text follows a closing quote: add a space, or put the whole word in the \
                         other kind of quotes")]
    TextAfterQuote,
    #[strum(to_string = "between double quotes, only \\\" and \\\\ may have a backslash: double \
                         it, or use single quotes")]
    UnknownEscape,
    #[strum(to_string = "a word ends with a backslash, which escapes nothing: put the whole word \
                         in single quotes")]
    BackslashAtEnd,
    #[strum(to_string = "a lone # follows a command: give a comment its own line, or write '#'")]
    CommentAfterCommand,
    #[strum(to_string = "a quote follows the = of a flag: write a space in place of the =")]
    QuoteInFlag,
}

/// Returns the words of each command in `text`.
pub(crate) fn split_commands(text: &str) -> Result<Vec<Vec<String>>, SyntaxError> {
    let mut splitter = Splitter::default();
    let mut commands = Vec::new();
    let mut is_complete = true;
    for line in text.split_inclusive('\n') {
        is_complete = splitter.add_line(line);
        if is_complete {
            commands.push(take(&mut splitter).into_words());
        }
    }

    // This error goes first, so that the prompt takes the rest of the command before it complains.
    if !is_complete {
        return Err(SyntaxError::Incomplete);
    }
    commands.retain(|command| !command.as_ref().is_ok_and(Vec::is_empty));
    commands.into_iter().collect()
}

/// Returns `word` as it must be typed.
pub(crate) fn quote(word: &str) -> String {
    if split_commands(word).is_ok_and(|commands| commands == [[word]]) {
        return word.to_owned();
    }
    format!("\"{}\"", word.replace('\\', "\\\\").replace('"', "\\\""))
}

/// Reads the lines of one command.
#[derive(Default)]
pub(crate) struct Splitter {
    words: Vec<String>,
    /// The quote that has begun the last word, until it is closed.
    open_quote: Option<char>,
    /// The first error. Reading goes on, or the later lines of a refused value would run as commands.
    error: Option<SyntaxError>,
}

impl Splitter {
    /// Reads a line with its line end, and returns whether the command is complete.
    pub(crate) fn add_line(&mut self, line: &str) -> bool {
        let mut rest = line;
        loop {
            if let Some(quote) = self.open_quote {
                let Some(after) = self.read_quoted(rest, quote) else { return false };
                if !first_word(after).is_empty() {
                    self.refuse(SyntaxError::TextAfterQuote);
                }
                rest = after;
            }

            rest = rest.trim_start_matches(BLANKS);
            let word = first_word(rest);
            if word.is_empty() || (word.starts_with('#') && self.words.is_empty()) {
                return true;
            }
            if word == "\\" && without_line_end(rest) == word {
                return false;
            }

            if word.starts_with(QUOTES) {
                self.open_quote = word.chars().next();
                self.words.push(String::new());
                rest = &rest[1..];
            } else {
                self.add_unquoted(word);
                rest = &rest[word.len()..];
            }
        }
    }

    /// Adds `text` to the last word, up to the closing `quote`. Returns what follows that quote, or
    /// `None` if `text` has none.
    fn read_quoted<'a>(&mut self, text: &'a str, quote: char) -> Option<&'a str> {
        let mut chars = text.chars();
        loop {
            let mut next = chars.next()?;
            if next == quote {
                self.open_quote = None;
                return Some(chars.as_str());
            }
            if next == '\\' && quote == '"' {
                next = chars.next()?;
                if !matches!(next, '"' | '\\') {
                    self.refuse(SyntaxError::UnknownEscape);
                }
            }
            self.words.last_mut().expect("the quote has begun a word").push(next);
        }
    }

    /// Adds a word as it is. Refuses those with which a user of other shells means something else.
    fn add_unquoted(&mut self, word: &str) {
        let flag_value = word.strip_prefix("--").and_then(|flag| flag.split_once('='));
        if word == "#" {
            self.refuse(SyntaxError::CommentAfterCommand);
        } else if word.ends_with('\\') {
            self.refuse(SyntaxError::BackslashAtEnd);
        } else if flag_value.is_some_and(|(_, value)| value.starts_with(QUOTES)) {
            self.refuse(SyntaxError::QuoteInFlag);
        }
        self.words.push(word.to_owned());
    }

    fn refuse(&mut self, error: SyntaxError) {
        self.error.get_or_insert(error);
    }

    fn into_words(self) -> Result<Vec<String>, SyntaxError> {
        match self.error {
            Some(error) => Err(error),
            None => Ok(self.words),
        }
    }
}

/// Returns the start of `line`, up to a blank or the line end.
fn first_word(line: &str) -> &str {
    without_line_end(line).split(BLANKS).next().unwrap_or_default()
}

fn without_line_end(line: &str) -> &str {
    line.strip_suffix("\r\n").or(line.strip_suffix('\n')).unwrap_or(line)
}
