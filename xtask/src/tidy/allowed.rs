//! The table of the documentation that says on which crates each crate may depend.

use std::collections::BTreeMap;

use crate::markdown::{Element, Page};

/// The dependencies that each crate may have, or only `all`.
pub(super) type Allowed = BTreeMap<String, Vec<String>>;

/// Reads the table in `page`. A crate's first row counts.
pub(super) fn read(page: &str) -> Allowed {
    let page = Page::parse(page);
    let names = |cell: &Element<'_>| -> Vec<String> {
        let spans = page.within(&cell.range).filter(|element| element.is_code_span());
        spans.map(|span| span.text.clone()).collect()
    };

    let mut allowed = Allowed::new();
    for table in page.elements.iter().filter(|element| element.is_table()) {
        let rows = page.rows(&table.range);
        if !rows[0].iter().map(|cell| &cell.text).eq(["crate", "may depend on"]) {
            continue;
        }
        for row in &rows[1..] {
            let dependencies =
                if row[1].text == "all" { vec!["all".into()] } else { names(row[1]) };
            for name in names(row[0]) {
                allowed.entry(name).or_insert_with(|| dependencies.clone());
            }
        }
    }
    allowed
}
