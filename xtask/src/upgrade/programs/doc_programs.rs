//! Takes the Rust programs out of a page or out of doc comments, as rustdoc does.
//!
//! rustdoc itself would link each program, which takes far longer than checking its types.

use crate::{markdown::Page, quotes};

/// The words after an opening fence with which a block is a program that must compile.
const PROGRAM_TAGS: [&str; 3] = ["rust", "no_run", "should_panic"];

/// Returns the programs of a Markdown page, without the excerpts that name their source file.
pub(super) fn in_page(text: &str) -> Vec<String> {
    let page = Page::parse(text);
    let excerpts = quotes::excerpts(&page).filter(|excerpt| excerpt.path.is_some());
    let starts: Vec<_> = excerpts.map(|excerpt| excerpt.range.start).collect();
    programs(&page, |language, start| !language.is_empty() && !starts.contains(&start))
}

/// Returns the programs in the doc comments of a Rust file. There a block without a language is Rust.
pub(super) fn in_comments(source: &str) -> Vec<String> {
    let mut docs = String::new();
    for line in source.lines().map(str::trim_start) {
        let doc = line.strip_prefix("///").or(line.strip_prefix("//!")).unwrap_or_default();
        docs += doc.strip_prefix(' ').unwrap_or(doc);
        docs.push('\n');
    }
    programs(&Page::parse(&docs), |_, _| true)
}

/// Returns the programs among the blocks that `is_wanted` accepts by their language and offset.
fn programs(page: &Page<'_>, is_wanted: impl Fn(&str, usize) -> bool) -> Vec<String> {
    let mut programs = Vec::new();
    for block in &page.elements {
        if let Some(language) = block.language()
            && is_wanted(language, block.range.start)
            && language.split_terminator(',').all(|tag| PROGRAM_TAGS.contains(&tag))
        {
            let lines_above = page.source[..block.range.start].lines().count();
            programs.push(whole_program(&block.text, lines_above));
        }
    }
    programs
}

/// Returns a file with the code of a block. Each line keeps its number, for the compiler's errors.
fn whole_program(block: &str, lines_above: usize) -> String {
    let mut code = "\n".repeat(lines_above + 1);
    for line in block.lines() {
        // rustdoc hides these lines from the reader, but compiles them.
        let hidden =
            if line.trim() == "#" { Some("") } else { line.trim_start().strip_prefix("# ") };
        code += hidden.unwrap_or(line);
        code.push('\n');
    }

    if code.contains("fn main(") {
        code
    } else {
        // In a closure, the code may end with `Ok::<(), E>(())` and use `?`.
        format!("fn main() {{ let _ = || {{{code}}}; }}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_programs_but_no_excerpts_or_sketches() {
        let page = "A\n\n```rust,no_run\nfn main() {}\n```\n\n```rust\n// src/a.rs\nfn a(\n```\n\n\
                    ```rust,ignore\nb\n```\n\n```\nc\n```\n\n```text\nd\n```\n";
        assert_eq!(in_page(page), ["\n\n\nfn main() {}\n"]);
    }

    #[test]
    fn doc_comment_gets_a_main_with_its_hidden_lines() {
        let source = "mod a {\n    /// ```\n    /// # let a = 1;\n    /// #[b]\n    /// ```\n\
                      /// ```compile_fail\n/// c\n/// ```\n}\n";
        assert_eq!(in_comments(source), ["fn main() { let _ = || {\n\nlet a = 1;\n#[b]\n}; }\n"]);
    }
}
