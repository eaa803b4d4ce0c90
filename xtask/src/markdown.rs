//! The elements of a Markdown page, each with its place in the page's source.

use std::ops::Range;

use pulldown_cmark::{CodeBlockKind, Event, HeadingLevel, LinkType, Options, Parser, Tag};

/// A page that has been parsed.
pub(crate) struct Page<'a> {
    pub(crate) source: &'a str,
    /// In the order of their starts, so an element precedes those inside it.
    pub(crate) elements: Vec<Element<'a>>,
}

/// A block, or a part of a block's text.
pub(crate) struct Element<'a> {
    /// The start of the element, or the whole of one that contains no others.
    event: Event<'a>,
    /// The element's bytes in the source.
    pub(crate) range: Range<usize>,
    /// Its bytes without the markup around them, such as a heading's `##` or a link's target.
    pub(crate) content: Range<usize>,
    /// Its text without any markup.
    pub(crate) text: String,
}

/// A link or an image.
pub(crate) struct Link<'a> {
    pub(crate) element: &'a Element<'a>,
    pub(crate) target: &'a str,
    pub(crate) title: &'a str,
}

/// A heading of level 2, and all that follows it up to the next one.
pub(crate) struct Section<'a> {
    pub(crate) title: &'a str,
    /// Its bytes in the source, from the title on.
    pub(crate) range: Range<usize>,
}

/// A text that takes the place of some bytes of a page.
pub(crate) struct Edit {
    pub(crate) range: Range<usize>,
    pub(crate) text: String,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(source: &'a str) -> Self {
        let mut elements = Vec::<Element<'_>>::new();
        // The indexes of the elements that have started and not ended.
        let mut open = Vec::<usize>::new();
        for (event, mut range) in Parser::new_ext(source, Options::ENABLE_TABLES).into_offset_iter()
        {
            let text = match &event {
                Event::End(_) => {
                    open.pop();
                    continue;
                }
                Event::Text(text) | Event::Code(text) | Event::Html(text) => text,
                _ => "",
            };

            // The parser's range of a link such as `[name][]` lacks the second pair of brackets.
            if let Event::Start(Tag::Link { link_type, .. } | Tag::Image { link_type, .. }) = event
                && link_type == LinkType::Collapsed
            {
                range.end += "[]".len();
            }

            for &index in &open {
                elements[index].text += text;
            }
            if let Some(&parent) = open.last() {
                let content = &mut elements[parent].content;
                let start = if Range::is_empty(content) { range.start } else { content.start };
                *content = start..range.end;
            }

            if matches!(event, Event::Start(_)) {
                open.push(elements.len());
            }
            let content = range.start..range.start;
            elements.push(Element { text: text.to_owned(), event, range, content });
        }
        Self { source, elements }
    }

    /// Returns the source of an element's content.
    pub(crate) fn content(&self, element: &Element<'_>) -> &'a str {
        &self.source[element.content.clone()]
    }

    /// Returns the elements that start in `range`.
    pub(crate) fn within(&self, range: &Range<usize>) -> impl Iterator<Item = &Element<'a>> {
        self.elements.iter().filter(|element| range.contains(&element.range.start))
    }

    /// Returns the outermost element that follows `element`.
    pub(crate) fn after(&self, element: &Element<'_>) -> Option<&Element<'a>> {
        self.elements.iter().find(|next| next.range.start >= element.range.end)
    }

    pub(crate) fn links(&self) -> impl Iterator<Item = Link<'_>> {
        self.elements.iter().filter_map(Element::link)
    }

    /// Returns the sections. What precedes the first heading is a section without a title.
    pub(crate) fn sections(&self) -> Vec<Section<'_>> {
        let mut sections = Vec::new();
        let mut title = "";
        let mut start = 0;
        for heading in &self.elements {
            if heading.heading_level() == Some(HeadingLevel::H2) {
                sections.push(Section { title, range: start..heading.range.start });
                title = &heading.text;
                start = heading.content.start;
            }
        }
        sections.push(Section { title, range: start..self.source.len() });
        sections
    }

    /// Returns the cells of each row in `range`. The head of a table is a row too.
    pub(crate) fn rows(&self, range: &Range<usize>) -> Vec<Vec<&Element<'a>>> {
        let mut rows = Vec::new();
        for element in self.within(range) {
            match (&element.event, rows.last_mut()) {
                (Event::Start(Tag::TableHead | Tag::TableRow), _) => rows.push(Vec::new()),
                (Event::Start(Tag::TableCell), Some(row)) => row.push(element),
                _ => {}
            }
        }
        rows
    }

    /// Returns the source with these edits. An edit within the bytes of another has no effect.
    pub(crate) fn edited(&self, mut edits: Vec<Edit>) -> String {
        edits.sort_by_key(|edit| edit.range.start);
        let mut edited = String::new();
        let mut end = 0;
        for Edit { range, text } in edits {
            if range.start >= end {
                edited.extend([&self.source[end..range.start], &text]);
                end = range.end;
            }
        }
        edited + &self.source[end..]
    }
}

impl Element<'_> {
    /// Returns the link or the image that this is. An address in angle brackets does not count.
    pub(crate) fn link(&self) -> Option<Link<'_>> {
        match &self.event {
            Event::Start(Tag::Link { link_type: LinkType::Autolink | LinkType::Email, .. }) => None,
            Event::Start(
                Tag::Link { dest_url, title, .. } | Tag::Image { dest_url, title, .. },
            ) => Some(Link { element: self, target: dest_url, title }),
            _ => None,
        }
    }

    pub(crate) fn heading_level(&self) -> Option<HeadingLevel> {
        let Event::Start(Tag::Heading { level, .. }) = self.event else { return None };
        Some(level)
    }

    /// Returns what follows the opening fence of a block of code, such as `rust,ignore`.
    pub(crate) fn language(&self) -> Option<&str> {
        let Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) = &self.event else {
            return None;
        };
        Some(language)
    }

    /// Returns the text of a comment that has lines of its own, without the white space around it.
    pub(crate) fn comment(&self) -> Option<&str> {
        let Event::Start(Tag::HtmlBlock) = self.event else { return None };
        Some(self.text.trim().strip_circumfix("<!--", "-->")?.trim())
    }

    pub(crate) fn is_code_span(&self) -> bool {
        matches!(self.event, Event::Code(_))
    }

    pub(crate) fn is_table(&self) -> bool {
        matches!(self.event, Event::Start(Tag::Table(_)))
    }
}

impl Link<'_> {
    /// Returns the edit that points this link at `target`.
    pub(crate) fn with_target(&self, target: &str) -> Edit {
        let Element { range, content, event, .. } = self.element;
        let opening = if matches!(event, Event::Start(Tag::Image { .. })) { "![" } else { "[" };
        let title =
            if self.title.is_empty() { String::new() } else { format!(" {:?}", self.title) };

        // The text stays, because it may have an image whose target changes too.
        let text_end = content.end.max(range.start + opening.len());
        Edit { range: text_end..range.end, text: format!("](<{target}>{title})") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_of_any_form_gets_a_new_target_and_keeps_its_text_and_title() {
        for (source, expected) in [
            ("[*a* `]`](b \"c\") d", "[*a* `]`](<new> \"c\") d"),
            ("[](b) ![](b)", "[](<new>) ![](<new>)"),
            ("[![a](b)](c)", "[![a](<new>)](<new>)"),
            ("[a][1] [1][] [1]\n\n[1]: b", "[a](<new>) [1](<new>) [1](<new>)\n\n[1]: b"),
            ("<a@b.org> `[a](b)`", "<a@b.org> `[a](b)`"),
        ] {
            let page = Page::parse(source);
            let edits = page.links().map(|link| link.with_target("new")).collect();
            assert_eq!(page.edited(edits), expected);
        }
    }
}
