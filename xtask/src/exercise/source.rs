//! Finds and removes functions in source that rustfmt has formatted.

use std::ops::Range;

use anyhow::{Result, bail, ensure};

/// The place of a function, as byte offsets of whole lines.
pub(super) struct Function {
    /// From its doc comment to its closing brace.
    pub(super) whole: Range<usize>,
    /// The lines between its braces.
    pub(super) body: Range<usize>,
    indent: usize,
}

/// Finds the only function that is called `name`.
pub(super) fn find(text: &str, name: &str) -> Result<Function> {
    let head = format!("fn {name}");
    let starts = text.match_indices(&head).map(|(at, _)| at);
    let starts: Vec<_> =
        starts.filter(|at| text[at + head.len()..].starts_with(['(', '<'])).collect();
    ensure!(starts.len() == 1, "`{head}` occurs {} times; undo that change first", starts.len());

    // The comments and attributes above the signature belong to the function.
    let start = text[..starts[0]].rfind('\n').map_or(0, |at| at + 1);
    let above = text[..start].split_inclusive('\n').rev();
    let docs = above.take_while(|line| line.trim_start().starts_with(['/', '#']));
    let docs_bytes: usize = docs.map(str::len).sum();

    // The function ends at the first brace that has the indentation of its signature.
    let rest = &text[start..];
    let indent = rest.len() - rest.trim_start().len();
    let closing = format!("\n{:indent$}}}\n", "");
    let (Some(open), Some(close)) = (rest.find("{\n"), rest.find(&closing)) else {
        bail!("`{head}` is not formatted; run `cargo fmt`");
    };

    Ok(Function {
        whole: start - docs_bytes..start + close + closing.len(),
        body: start + open + 2..start + close + 1,
        indent,
    })
}

/// Replaces the bodies of the functions in `write` by `todo!`, and deletes those in `remove`.
pub(super) fn blank(text: &str, write: &[String], remove: &[String]) -> Result<String> {
    let mut text = text.to_owned();
    for name in write {
        let Function { whole, body, indent } = find(&text, name)?;
        let head = &text[whole.start..body.start];
        ensure!(
            head.trim_start().starts_with("///"),
            "`fn {name}` needs docs that say what to write"
        );
        // The compiler cannot infer an iterator from `todo!`.
        let cast = if head.contains("-> impl Iterator") { " as std::iter::Empty<_>" } else { "" };
        text.replace_range(body, &format!("{:indent$}    todo!(\"write `{name}`\"){cast}\n", ""));
    }

    for name in remove {
        let mut whole = find(&text, name)?.whole;
        // The empty line before the function goes too.
        if text[..whole.start].ends_with("\n\n") {
            whole.start -= 1;
        }
        text.replace_range(whole, "");
    }
    Ok(text)
}
