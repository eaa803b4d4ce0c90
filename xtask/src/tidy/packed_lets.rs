//! Finds statements that give several variables their values through one tuple. Clippy has no such lint.
//!
//! A tuple that a function returns may be taken apart, and two variables may be swapped.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::{Expr, Pat, Stmt, spanned::Spanned};

use super::doc_comments;
use crate::{
    markdown::Page,
    rust::{self, Source},
};

/// Checks a source file, with the examples in its doc comments.
pub(super) fn check(path: &str, source: &Source) -> Vec<String> {
    let mut lines = in_tokens(source.tokens.clone());
    for comment in doc_comments::find(&source.tokens) {
        // For rustdoc, a block without a language is Rust.
        let is_rust = |language: &str| language != "text";
        let found = in_blocks(&comment.lines.join("\n"), is_rust);
        lines.extend(found.iter().map(|line| comment.line + line - 1));
    }
    findings(path, &lines)
}

/// Checks the blocks of Rust in a page.
pub(super) fn check_page(path: &str, text: &str) -> Vec<String> {
    findings(path, &in_blocks(text, |language| language.starts_with("rust")))
}

fn findings(path: &str, lines: &[usize]) -> Vec<String> {
    lines
        .iter()
        .map(|line| format!("{path}:{line}: write one statement for each variable"))
        .collect()
}

/// Returns the lines of the packed statements in Markdown's blocks of code.
fn in_blocks(markdown: &str, is_rust: impl Fn(&str) -> bool) -> Vec<usize> {
    let mut lines = Vec::new();
    for block in Page::parse(markdown).elements {
        // An excerpt may leave a brace open. Its lines are checked in their source file.
        if block.language().is_some_and(&is_rust)
            && let Ok(tokens) = rust::tokens(&block.text)
        {
            let fence = markdown[..block.range.start].matches('\n').count() + 1;
            lines.extend(in_tokens(tokens).iter().map(|line| fence + line));
        }
    }
    lines
}

/// Returns the lines of the packed statements in `tokens`, at any depth.
///
/// A syntax tree would not show the statements in a macro such as `select!`.
fn in_tokens(tokens: TokenStream) -> Vec<usize> {
    let tokens: Vec<_> = tokens.into_iter().collect();
    let is_end = |token: &TokenTree| matches!(token, TokenTree::Punct(end) if end.as_char() == ';');

    let mut lines = Vec::new();
    for part in tokens.split_inclusive(is_end) {
        for (index, token) in part.iter().enumerate() {
            let TokenTree::Group(group) = token else { continue };
            let start = match part[..index].last() {
                Some(TokenTree::Ident(word)) if word == "let" => Some(index - 1),
                None | Some(TokenTree::Group(_)) => Some(index),
                _ => None,
            };

            if group.delimiter() == Delimiter::Parenthesis
                && let Some(start) = start
                && let Ok(statement) = syn::parse2(part[start..].iter().cloned().collect())
                && is_packed(&statement)
            {
                lines.push(group.span().start().line);
            }
            lines.extend(in_tokens(group.stream()));
        }
    }
    lines
}

/// Returns whether `statement` is a `let` or an assignment that packs variables.
fn is_packed(statement: &Stmt) -> bool {
    match statement {
        Stmt::Local(local) => {
            let pattern = if let Pat::Type(typed) = &local.pat { &typed.pat } else { &local.pat };
            let (Pat::Tuple(variables), Some(init)) = (pattern, &local.init) else { return false };
            init.diverge.is_none() && packs(&init.expr, variables.elems.iter().map(text))
        }
        Stmt::Expr(Expr::Assign(assignment), _) => {
            let Expr::Tuple(variables) = &*assignment.left else { return false };
            packs(&assignment.right, variables.elems.iter().map(text))
        }
        _ => false,
    }
}

/// Returns whether `value` is a default, or a tuple that does more than swap the `variables`.
fn packs(value: &Expr, variables: impl Iterator<Item = String>) -> bool {
    match value {
        Expr::Tuple(values) => !variables.eq(values.elems.iter().rev().map(text)),
        _ => ["Default::default()", "<_>::default()"].contains(&&*text(value)),
    }
}

fn text(node: &impl Spanned) -> String {
    node.span().source_text().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(path: &str, text: &str) -> Vec<String> {
        super::check(path, &Source::parse(text).unwrap())
    }

    #[test]
    fn packed_variables_are_found_with_their_line() {
        let packed = [
            "let (a, mut b) = (1, f(2));",
            "let (a, b): (u8, u8) = (1, 2);",
            "let (a, b) =\n        (1, 2);",
            "let (a, b) = Default::default();",
            "(self.a, self.b) = (1, 2);",
            "if c {} (a, b) = (1, 2);",
            "select! { c = d => { let (a, b) = (1, 2); } }",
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
            "match c { (true, 1) => (1, 2), }",
        ];
        for code in allowed {
            assert!(check("a.rs", &format!("fn f() {{ {code} }}")).is_empty(), "{code}");
        }
    }

    #[test]
    fn parenthesis_in_a_string_hides_nothing() {
        assert_eq!(check("a.rs", "fn f() {\n    let (a, b) = (\")\", 2);\n}\n").len(), 1);
    }

    #[test]
    fn examples_in_doc_comments_and_pages_are_checked() {
        let docs = "\n/// Adds.\n/// ```\n/// let (a, b) = (1, 2);\n/// ```\nfn f() {}";
        assert_eq!(check("a.rs", docs), findings("a.rs", &[4]));
        let page = "# A\n```rust,no_run\nlet (a, b) = (1, 2);\n```";
        assert_eq!(check_page("a.md", page), findings("a.md", &[3]));
    }
}
