//! Finds the doc comments of a source file, also those in the arguments of macros.

use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use syn::{Expr, ExprLit, Lit, MetaNameValue};

/// Doc comments on consecutive lines.
pub(super) struct DocComment {
    /// The number of the first line, from 1.
    pub(super) line: usize,
    /// The lines, without their slashes and the space after those.
    pub(super) lines: Vec<String>,
}

pub(super) fn find(tokens: &TokenStream) -> Vec<DocComment> {
    let mut comments = Vec::new();
    add(tokens.clone(), &mut comments);
    comments
}

fn add(tokens: TokenStream, comments: &mut Vec<DocComment>) {
    for token in tokens {
        let TokenTree::Group(group) = token else { continue };
        let Some(text) = doc_text(&group) else {
            add(group.stream(), comments);
            continue;
        };

        let line = group.span().start().line;
        let text = text.strip_prefix(' ').unwrap_or(&text).to_owned();
        match comments.last_mut() {
            Some(last) if last.line + last.lines.len() == line => last.lines.push(text),
            _ => comments.push(DocComment { line, lines: vec![text] }),
        }
    }
}

/// Returns the text in `[doc = "text"]`, into which the lexer turns each line of a doc comment.
fn doc_text(group: &Group) -> Option<String> {
    if group.delimiter() != Delimiter::Bracket {
        return None;
    }
    let MetaNameValue { path, value, .. } = syn::parse2(group.stream()).ok()?;
    match value {
        Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) if path.is_ident("doc") => {
            Some(text.value())
        }
        _ => None,
    }
}
