//! Checks of the Markdown pages: their links, what they quote, and the shape of the chapters.

use std::{fs, ops::Range, path::Path};

use super::Files;
use crate::{
    LAYERS,
    markdown::{Link, Page, Section},
    quotes,
};

/// The heading that ends the part of a chapter that every reader needs.
const IN_PRODUCTION: &str = "In production";
/// The maximum number of words in that part, with its code and its answers.
const MAX_CHAPTER_WORDS: usize = 3300;
/// The sections that this part must have. Their words do not count.
const FRAMING_SECTIONS: [&str; 3] = ["Goals", "Run it", "In the field"];

/// The pages that link to all chapters, which they must do in the order of study.
const COURSE_PAGES: [&str; 3] = ["README.md", "crates/README.md", "docs/README.md"];

/// As in the chapters of the layers, each block of Rust in these pages must come from the source.
const OTHER_PAGES_WITH_EXCERPTS: [&str; 2] = ["docs/layers/foundations.md", "docs/guides/swap.md"];

pub(super) fn check(root: &Path, files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    for (page, text) in files.iter().filter(|(path, _)| path.ends_with(".md")) {
        let text = &Page::parse(text);
        let read = |link: &str| fs::read_to_string(root.join(page).with_file_name(link));
        findings.extend(stale_scripts(page, text, files));
        findings.extend(broken_links(root, page, text));
        findings.extend(stale_quotes(page, text, |link| read(link).unwrap_or_default()));

        let is_layer = LAYERS.iter().any(|layer| *page == format!("docs/layers/{layer}.md"));
        if is_layer || OTHER_PAGES_WITH_EXCERPTS.contains(&&**page) {
            findings.extend(stale_excerpts(page, text, files));
        }
        if is_layer {
            let teaching = &teaching_part(text);
            findings.extend(missing_sections(page, teaching));
            findings.extend(long_chapter(page, teaching));
            findings.extend(names_outside_captions(page, teaching));
        }
        if COURSE_PAGES.contains(&&**page) && !is_in_order_of_study(text) {
            findings
                .push(format!("{page}: link to the chapters in the order {}", LAYERS.join(", ")));
        }
    }
    findings
}

/// Returns the part of a chapter that precedes [`IN_PRODUCTION`].
fn teaching_part<'a>(chapter: &Page<'a>) -> Page<'a> {
    let sections = chapter.sections().into_iter();
    let last = sections.take_while(|section| section.title != IN_PRODUCTION).last();
    Page::parse(&chapter.source[..last.map_or(0, |section| section.range.end)])
}

/// Finds relative links to files or headings that do not exist.
fn broken_links(root: &Path, page: &str, text: &Page<'_>) -> Vec<String> {
    let exists = |link: &str| {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let path =
            if file.is_empty() { root.join(page) } else { root.join(page).with_file_name(file) };
        if heading.is_empty() || path.extension().is_none_or(|extension| extension != "md") {
            return path.exists();
        }
        fs::read_to_string(path)
            .is_ok_and(|target| anchors(&Page::parse(&target)).any(|anchor| anchor == heading))
    };

    let links = text.links().map(|link| link.target);
    let broken = links.filter(|link| !link.contains(':') && !exists(link));
    broken.map(|link| format!("{page}: the link to {link} is broken")).collect()
}

/// Returns the names that code hosts and mdBook give to the headings of a page.
fn anchors(text: &Page<'_>) -> impl Iterator<Item = String> {
    let headings = text.elements.iter().filter(|element| element.heading_level().is_some());
    headings.map(|heading| {
        let title = heading.text.to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    })
}

/// Finds blocks of Rust that are not in the file that they name or, if they name none, in any file.
fn stale_excerpts(page: &str, text: &Page<'_>, files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    for excerpt in quotes::excerpts(text) {
        let is_source =
            |path: &str| excerpt.path.map_or(path.ends_with(".rs"), |named| named == path);
        if !files.iter().any(|(path, source)| is_source(path) && excerpt.is_in(source)) {
            let source = excerpt.path.unwrap_or("the source");
            findings.push(format!("{page}: {source} lacks the excerpt {:?}", excerpt.code));
        }
    }
    findings
}

/// Finds blocks marked `<!-- script: NAME -->` that differ from the golden script of that name.
fn stale_scripts(page: &str, text: &Page<'_>, files: &Files) -> Vec<String> {
    let mut findings = Vec::new();
    for marker in &text.elements {
        let Some(name) = marker.comment().and_then(|text| text.strip_prefix("script: ")) else {
            continue;
        };
        let Some(block) = text.after(marker).filter(|next| next.language() == Some("text")) else {
            findings.push(format!("{page}: no text block follows the marker of {name}"));
            continue;
        };

        let shown = block.text.trim_end();
        let mut scripts = files.iter().filter(|(path, _)| path.ends_with(&format!("/{name}.txt")));
        if !scripts.any(|(_, script)| script.contains(shown)) {
            findings.push(format!("{page}: {name}.txt has changed"));
        }
    }
    findings
}

/// Finds links in tables marked `<!-- quotes -->` whose text is not in the linked file exactly once.
fn stale_quotes(page: &str, text: &Page<'_>, read: impl Fn(&str) -> String) -> Vec<String> {
    let mut findings = Vec::new();
    for Link { element, target: link, .. } in quotes::find(text) {
        let quote = &element.text;
        let count = read(link).matches(quote).count();
        if count != 1 {
            findings.push(format!("{page}: {link} has `{quote}` {count} times; update the quote"));
        }
    }
    findings
}

fn missing_sections(page: &str, teaching: &Page<'_>) -> Vec<String> {
    let sections = teaching.sections();
    let is_missing = |title: &&str| sections.iter().all(|section| section.title != *title);
    let missing = FRAMING_SECTIONS.into_iter().filter(is_missing);
    missing.map(|title| format!("{page}: add the section \"{title}\"")).collect()
}

fn long_chapter(page: &str, teaching: &Page<'_>) -> Option<String> {
    let count = |range: &Range<usize>| teaching.source[range.clone()].split_whitespace().count();
    let mut words = 0;
    for Section { title, range } in teaching.sections() {
        if !FRAMING_SECTIONS.contains(&title) {
            // A reader does not see the comments that declare the figures.
            let comments = teaching.within(&range).filter(|element| element.comment().is_some());
            words += count(&range) - comments.map(|comment| count(&comment.range)).sum::<usize>();
        }
    }

    (words > MAX_CHAPTER_WORDS).then(|| {
        format!("{page}: {words} words precede \"In production\", and {MAX_CHAPTER_WORDS} may; move a topic there")
    })
}

/// Finds names such as `last_frame` that the text of a rule takes from the rule's excerpt. A handout may
/// lack that excerpt.
fn names_outside_captions(page: &str, teaching: &Page<'_>) -> Vec<String> {
    let mut findings = Vec::new();
    for excerpt in quotes::excerpts(teaching) {
        // The rule's text reaches from the heading above the excerpt to the heading below it.
        let headings = teaching.elements.iter().filter(|element| element.heading_level().is_some());
        let mut starts = headings.map(|heading| heading.range.start);
        let start = starts.clone().rfind(|start| *start < excerpt.range.start).unwrap_or(0);
        let end = starts.find(|start| *start > excerpt.range.start).unwrap_or(usize::MAX);

        for element in teaching.within(&(start..end)) {
            let name = &element.text;
            if element.is_code_span()
                && !excerpt.range.contains(&element.range.start)
                && name.contains('_')
                && excerpt.code.contains(name)
            {
                findings.push(format!("{page}: name `{name}` only in a paragraph \"In the code\""));
            }
        }
    }
    findings
}

fn is_in_order_of_study(text: &Page<'_>) -> bool {
    let places = LAYERS.map(|layer| {
        text.links().position(|link| link.target.contains(&format!("layers/{layer}.md")))
    });
    places.iter().all(Option::is_some) && places.is_sorted()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_script_is_found() {
        let files = [("a/s.txt".to_owned(), "new\n".to_owned())];
        let findings = |page| stale_scripts("a.md", &Page::parse(page), &files);
        assert!(findings("<!-- script: s -->\n```text\nnew\n```").is_empty());
        assert_eq!(
            findings("<!-- script: s -->\n\n```text\nold\n```"),
            ["a.md: s.txt has changed"]
        );
    }

    #[test]
    fn quote_must_occur_exactly_once() {
        let page = "<!-- quotes -->\n\n| [`f(x)`](a.rs) |\n\n[`no quote`](a.rs)";
        let findings =
            |code: &str| stale_quotes("a.md", &Page::parse(page), |_| code.to_owned()).len();
        assert_eq!(["f(y)", "f(x)", "f(x) f(x)"].map(findings), [1, 0, 1]);
    }

    #[test]
    fn excerpt_needs_its_whole_lines_in_order_in_its_file() {
        let page = "```rust\n// a.rs\na\nb\n// ...\nc\n```";
        let count = |path: &str, code: &str| {
            stale_excerpts("a.md", &Page::parse(page), &[(path.into(), code.into())]).len()
        };
        assert_eq!(["a.rs", "b.rs"].map(|path| count(path, "  a\n  b\nx\nc")), [0, 1]);
        assert_eq!(["a\nx\nb\nc", "c\na\nb", "!a\nb\nc"].map(|code| count("a.rs", code)), [1; 3]);
    }

    #[test]
    fn link_needs_its_file_and_its_heading() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        fs::write(root.path().join("a.md"), "## Why, `b`?\n```\n# c\n```")?;
        let count =
            |link| broken_links(root.path(), "a.md", &Page::parse(&format!("[x]({link})"))).len();
        assert_eq!(["a.md", "#why-b", "a.md#why-b", "a.md#c", "b.md"].map(count), [0, 0, 0, 1, 1]);
        Ok(())
    }

    #[test]
    fn limit_on_words_spares_figures_and_framing_sections() {
        let uncounted = "\n<!-- figure b -->\n## Run it\nc\n## In the field\nd";
        let is_long =
            |words| long_chapter("a.md", &Page::parse(&("a ".repeat(words) + uncounted))).is_some();
        assert_eq!([MAX_CHAPTER_WORDS, MAX_CHAPTER_WORDS + 1].map(is_long), [false, true]);
    }

    #[test]
    fn missing_framing_section_is_found() {
        let findings = missing_sections("a.md", &Page::parse("# A\n## Goals\n## In the field\n"));
        assert_eq!(findings, ["a.md: add the section \"Run it\""]);
    }

    #[test]
    fn name_from_an_excerpt_may_occur_only_in_its_caption() {
        let count = |after: &str| {
            let rule = format!("A rule.\n\n```rust\nif is_new {{\n```\n\n{after}\n");
            names_outside_captions("a.md", &Page::parse(&rule)).len()
        };
        let texts =
            ["In the code, `is_new` is a flag.", "Ignore `is_new`.", "## Exercise\n`is_new`"];
        assert_eq!(texts.map(count), [0, 1, 0]);
    }

    #[test]
    fn missing_or_misplaced_chapter_is_found() {
        let is_in_order = |links: &[String]| is_in_order_of_study(&Page::parse(&links.concat()));
        let mut links = LAYERS.map(|layer| format!("[a](layers/{layer}.md)"));
        assert!(is_in_order(&links) && !is_in_order(&links[1..]));
        links.swap(2, 3);
        assert!(!is_in_order(&links));
    }

    #[test]
    fn code_has_no_links_and_a_reference_is_a_link() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let count = |page| broken_links(root.path(), "a.md", &Page::parse(page)).len();
        let pages = ["`f[0](x)`", "~~~\nf[0](x)\n~~~", "[b][1]\n\n[1]: b.md"];
        assert_eq!(pages.map(count), [0, 0, 1]);
        Ok(())
    }

    #[test]
    fn anchor_has_only_the_visible_text_of_its_heading() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        fs::write(root.path().join("a.md"), "## See [b](b.md)\n")?;
        assert!(broken_links(root.path(), "a.md", &Page::parse("[x](#see-b)")).is_empty());
        Ok(())
    }
}
