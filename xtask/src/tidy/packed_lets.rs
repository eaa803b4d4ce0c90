//! Finds statements that give several variables their values through one tuple. Clippy has no such lint.
//!
//! A tuple that a function returns may be taken apart, and two variables may be swapped.

/// Checks the Rust in a source file or a page.
pub(super) fn check(path: &str, text: &str) -> Vec<String> {
    if !path.ends_with(".rs") && !path.ends_with(".md") {
        return Vec::new();
    }

    let mut findings = Vec::new();
    let mut rest = text;
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        // A statement may begin in a doc comment, and may go on in the following lines.
        let statement = rest.trim_start_matches([' ', '/', '!']);
        if is_packed(statement) {
            findings.push(format!("{path}:{number}: write one statement for each variable"));
        }
        rest = &rest[line.len()..];
    }
    findings
}

/// Returns whether `code` begins with a `let` or an assignment that packs variables.
fn is_packed(code: &str) -> bool {
    let code = code.strip_prefix("let ").unwrap_or(code);
    let Some((variables, rest)) = split_tuple(code) else { return false };

    let types = rest.strip_prefix(": ").and_then(split_tuple);
    let rest = types.map_or(rest, |(_, rest)| rest);
    let Some(value) = rest.strip_prefix(" =").map(str::trim_start) else { return false };
    if value.starts_with("Default::default()") || value.starts_with("<_>::default()") {
        return true;
    }

    let Some((values, rest)) = split_tuple(value) else { return false };
    let is_swap = variables.split(", ").eq(values.rsplit(", "));
    rest.starts_with(';') && !is_swap
}

/// If `code` begins with a parenthesis, returns the text inside the pair and the text after it.
fn split_tuple(code: &str) -> Option<(&str, &str)> {
    let code = code.strip_prefix('(')?;
    let mut depth = 0;
    for (index, character) in code.char_indices() {
        match character {
            ')' if depth == 0 => return Some((&code[..index], &code[index + 1..])),
            ')' => depth -= 1,
            '(' => depth += 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_variables_are_found_with_their_line() {
        let packed = [
            "let (a, mut b) = (1, f(2));",
            "let (a, b): (u8, u8) = (1, 2);",
            "let (a, b) =\n        (1, 2);",
            "let (a, b) = Default::default();",
            "(self.a, self.b) = (1, 2);",
            "/// let (a, b) = (1, 2);",
        ];
        for code in packed {
            let findings = check("a.rs", &format!("fn f() {{\n    {code}\n}}\n"));
            assert_eq!(findings, ["a.rs:2: write one statement for each variable"], "{code}");
        }
    }

    #[test]
    fn returned_pairs_patterns_and_swaps_are_allowed() {
        let allowed = [
            "let (sender, receiver) = channel();",
            "let (Some(a), Some(b)) = (x, y) else { return };",
            "let (a, b) = (0..9).partition(is_odd);",
            "let (a, b) = (b, a);",
            "(true, 1) => (1, 2),",
        ];
        for code in allowed {
            assert!(check("a.rs", code).is_empty(), "{code}");
        }
    }
}
