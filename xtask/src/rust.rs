//! Parses Rust source, and finds the lines of its parts.

use std::ops::Range;

use anyhow::{Result, anyhow};
use proc_macro2::{LexError, Span, TokenStream};

/// A source file that has been parsed.
pub(crate) struct Source {
    pub(crate) syntax: syn::File,
    /// Unlike the syntax, the tokens also show what is in the arguments of macros.
    pub(crate) tokens: TokenStream,
}

impl Source {
    /// Parses a file. An error names the line and the cause.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let tokens = tokens(text)?;
        let syntax = syn::parse2(tokens.clone()).map_err(|error| {
            // An error at the end of the file has no token to point at.
            let span = error.span();
            let line =
                if span.byte_range().is_empty() { text.lines().count() } else { span.start().line };
            anyhow!("syntax error in line {line}: {error}")
        })?;
        Ok(Self { syntax, tokens })
    }
}

/// Splits source into tokens, which need not make up a whole file.
pub(crate) fn tokens(text: &str) -> Result<TokenStream> {
    text.parse().map_err(|error: LexError| {
        anyhow!(
            "syntax error in line {}: a bracket, quote or comment is unmatched, or a token is invalid",
            error.span().start().line
        )
    })
}

/// Returns the bytes of an item in whole lines, with the comments directly above it.
///
/// Other code on the item's first or last line is left out.
pub(crate) fn whole_lines(text: &str, item: Span) -> Range<usize> {
    let Range { mut start, mut end } = item.byte_range();

    let line_start = line_start(text, start);
    if text[line_start..start].trim().is_empty() {
        let above = text[..line_start].split_inclusive('\n').rev();
        let comments = above.take_while(|line| line.trim_start().starts_with("// "));
        start = line_start - comments.map(str::len).sum::<usize>();
    }

    let rest = text[end..].split_inclusive('\n').next().unwrap_or_default();
    if rest.trim().is_empty() {
        end += rest.len();
    }
    start..end
}

/// Returns the offset of the line that has the byte at `offset`.
pub(crate) fn line_start(text: &str, offset: usize) -> usize {
    text[..offset].rfind('\n').map_or(0, |newline| newline + 1)
}
