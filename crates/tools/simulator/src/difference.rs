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
    let [found, expected] = [found, expected].map(|text| text.chars().collect::<Vec<_>>());
    let at = found.iter().zip(&expected).take_while(|(a, b)| a == b).count();
    // The open brackets, each with the start of the item that contains the bracket.
    let mut open = Vec::new();
    let mut item = 0;
    let mut chars = found[..at].iter().enumerate();
    let mut is_quoted = false;
    while let Some((index, char)) = chars.next() {
        match char {
            '\\' => _ = chars.next(),
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '{' | '[' => open.push((std::mem::replace(&mut item, index + 1), index)),
            '(' => open.push((item, index)),
            '}' | ']' | ')' => item = open.pop().map_or(item, |(outer, _)| outer),
            // A tuple stays in one piece, because its first part is often a key.
            ',' if open.last().is_none_or(|(_, bracket)| found[*bracket] != '(') => {
                item = index + 1;
            }
            _ => {}
        }
    }
    open.retain(|(_, bracket)| found[*bracket] != '(');
    let mut path: Vec<_> =
        open.iter().map(|(start, end)| clip(&found[*start..*end], BEFORE)).collect();
    path.retain(|field| !field.is_empty());
    let start = item.max(at.saturating_sub(BEFORE));
    path.extend((start > item).then(|| clip(&found[item..at], BEFORE / 2)));
    let place =
        if path.is_empty() { String::new() } else { format!("      in: {}\n", path.join(" > ")) };
    let [found, expected] = [found, expected].map(|text| clip(&text[start..], at - start + AFTER));
    format!("{place}   found: {found}\nexpected: {expected}")
}

fn clip(text: &[char], max_chars: usize) -> String {
    let shown = text.iter().take(max_chars).chain((text.len() > max_chars).then_some(&'…'));
    String::from_iter(shown).trim_matches([' ', ':']).into()
}
