//! The code that a page quotes: links in tables marked `<!-- quotes -->`, and excerpts.

use std::ops::Range;

use crate::markdown::{Element, Link, Page};

/// Returns the links of `page` whose text is a quote.
pub(crate) fn find<'a>(page: &'a Page<'_>) -> impl Iterator<Item = Link<'a>> {
    let markers = page.elements.iter().filter(|element| element.comment() == Some("quotes"));
    let tables = markers.filter_map(|marker| page.after(marker));
    let links = tables.flat_map(|table| page.within(&table.range).filter_map(Element::link));
    links.filter(|link| page.within(&link.element.content).all(Element::is_code_span))
}

/// The beginning of a paragraph that explains the names in the excerpt above it.
const CAPTION: &str = "In the code";

/// A block of Rust in a page.
pub(crate) struct Excerpt<'a> {
    /// The file that a first line such as `// crates/wal/src/scan.rs` names.
    pub(crate) path: Option<&'a str>,
    /// The other lines. A line `// ...` stands for any number of lines.
    pub(crate) code: &'a str,
    /// The bytes of the block in the page, with the next paragraph if that begins with [`CAPTION`].
    pub(crate) range: Range<usize>,
}

impl Excerpt<'_> {
    /// Returns whether `source` has these lines in this order, with any indentation.
    pub(crate) fn is_in(&self, source: &str) -> bool {
        let unindent =
            |text: &str| text.trim().lines().map(str::trim).collect::<Vec<_>>().join("\n");
        let source = format!("\n{}\n", unindent(source));
        let mut rest = &*source;
        for part in self.code.split("// ...\n").map(unindent).filter(|part| !part.is_empty()) {
            let Some(start) = rest.find(&format!("\n{part}\n")) else { return false };
            rest = &rest[start + 1 + part.len()..];
        }
        true
    }
}

pub(crate) fn excerpts<'a>(page: &'a Page<'_>) -> impl Iterator<Item = Excerpt<'a>> {
    let blocks = page.elements.iter().filter(|element| element.language() == Some("rust"));
    blocks.map(|block| {
        let caption = page.after(block).filter(|next| next.text.starts_with(CAPTION));
        let range = block.range.start..caption.map_or(block.range.end, |next| next.content.end);
        match block.text.strip_prefix("// ").and_then(|rest| rest.split_once('\n')) {
            Some((path, code)) if path.ends_with(".rs") => {
                Excerpt { path: Some(path), code, range }
            }
            _ => Excerpt { path: None, code: &block.text, range },
        }
    })
}
