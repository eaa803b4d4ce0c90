//! Says where two states differ, however large they are.

use std::fmt::Debug;

/// How many characters are shown before the first difference, and for each enclosing field.
const BEFORE: usize = 80;
/// How many characters are shown from the first difference on.
const AFTER: usize = 120;

/// Like [`assert_eq!`] for a found and an expected state, but prints only their [`difference`].
#[macro_export]
macro_rules! assert_same {
    ($found:expr, $expected:expr $(,)?) => {
        $crate::assert_same!($found, $expected, "the states differ")
    };
    ($found:expr, $expected:expr, $($message:tt)+) => {
        match (&$found, &$expected) {
            (found, expected) => assert!(
                *found == *expected,
                "{}\n{}",
                format_args!($($message)+),
                $crate::difference(found, expected)
            ),
        }
    };
}

/// Describes the first difference in the `Debug` output of two states, and the fields that lead to it.
///
/// A diff of lines would show that some `version` differs, but not the shard and key that it belongs to.
#[must_use]
pub fn difference(found: &dyn Debug, expected: &dyn Debug) -> String {
    text_difference(&format!("{found:?}"), &format!("{expected:?}"))
}

/// Like [`difference`], for states that are already formatted with `{:?}`.
#[must_use]
pub fn text_difference(found: &str, expected: &str) -> String {
    if found == expected {
        return "the difference is in a part that `Debug` does not print".into();
    }

    let found: Vec<char> = found.chars().collect();
    let expected: Vec<char> = expected.chars().collect();
    let at = found.iter().zip(&expected).take_while(|(a, b)| a == b).count();
    let Nesting { open, item_start } = nesting_after(&found[..at]);

    let mut path: Vec<String> = open
        .iter()
        .filter(|bracket| !bracket.is_tuple)
        .map(|bracket| clip(&found[bracket.item_start..bracket.index], BEFORE))
        .filter(|field| !field.is_empty())
        .collect();

    // If the item begins too long before the difference, its beginning goes into the path.
    let start = item_start.max(at.saturating_sub(BEFORE));
    if start > item_start {
        path.push(clip(&found[item_start..at], BEFORE / 2));
    }

    let place =
        if path.is_empty() { String::new() } else { format!("      in: {}\n", path.join(" > ")) };
    let shown = |text: &[char]| clip(&text[start..], at - start + AFTER);
    format!("{place}   found: {}\nexpected: {}", shown(&found), shown(&expected))
}

/// A place in a `Debug` text. An *item* is a field of a struct or an element of a collection.
struct Nesting {
    /// The brackets that enclose the place, outermost first.
    open: Vec<Bracket>,
    /// The start of the innermost item.
    item_start: usize,
}

struct Bracket {
    index: usize,
    /// The start of the item that contains the bracket.
    item_start: usize,
    is_tuple: bool,
}

/// Returns the brackets and the item that are still open at the end of `text`.
fn nesting_after(text: &[char]) -> Nesting {
    let mut open: Vec<Bracket> = Vec::new();
    let mut item_start = 0;
    let mut is_quoted = false;

    let mut chars = text.iter().enumerate();
    while let Some((index, char)) = chars.next() {
        match char {
            '\\' => {
                chars.next();
            }
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '{' | '[' => {
                open.push(Bracket { index, item_start, is_tuple: false });
                item_start = index + 1;
            }
            '(' => open.push(Bracket { index, item_start, is_tuple: true }),
            '}' | ']' | ')' => {
                if let Some(bracket) = open.pop() {
                    item_start = bracket.item_start;
                }
            }
            // A tuple stays in one piece, because its first part is often a key.
            ',' if open.last().is_none_or(|bracket| !bracket.is_tuple) => item_start = index + 1,
            _ => {}
        }
    }
    Nesting { open, item_start }
}

fn clip(text: &[char], max_chars: usize) -> String {
    let mut shown: String = text.iter().take(max_chars).collect();
    if text.len() > max_chars {
        shown.push('…');
    }
    shown.trim_matches([' ', ':']).into()
}
