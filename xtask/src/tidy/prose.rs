//! The rules for doc comments that a program can check. `docs/guides/contributing.md` has all rules.

use std::collections::BTreeSet;

use syn::{
    Attribute, Field, ItemEnum, ItemStruct, Path, Token, punctuated::Punctuated, visit::Visit,
};

use super::doc_comments::{self, DocComment};
use crate::rust::Source;

/// The maximum number of words in the first sentence of a doc comment.
const MAX_SUMMARY_WORDS: usize = 25;

/// The verbs that a help text may start with. Add one when you need it.
const HELP_VERBS: &str = "Acquire Add Admit Advertise Allow Append Build Change Check Connect Continue \
    Create Delete Enable Exit Export Format Found Generate Give Grant Host Include Inject Inspect Join Keep \
    Kill List Listen Load Make Measure Move Pass Print Promote Put Read Release Remove Replace Resolve \
    Retry Rewrite Run Save Search Select Serve Set Show Skip Split Start Stop Sync Take Turn Use Verify \
    Wait Write";

/// The traits whose types make up a command line.
const CLAP_TRAITS: [&str; 3] = ["Parser", "Args", "Subcommand"];

/// Returns the findings for one file, each with its path and line number.
pub(super) fn check(path: &str, source: &Source) -> Vec<String> {
    let mut help = HelpLines::default();
    help.visit_file(&source.syntax);

    let mut findings = Vec::new();
    for DocComment { line, lines } in doc_comments::find(&source.tokens) {
        let mut report = |text| findings.push(format!("{path}:{line}: {text}"));
        let summary = lines.split(String::is_empty).next().unwrap_or_default().join(" ");
        if first_sentence_words(&summary) > MAX_SUMMARY_WORDS {
            report(format!("shorten the first sentence to {MAX_SUMMARY_WORDS} words"));
        }
        let first = summary.split([' ', ',', '.', ':']).next().unwrap_or_default();
        if help.0.contains(&line) && !HELP_VERBS.split(' ').any(|verb| verb == first) {
            report(format!("start the help with a verb, or add \"{first}\" to HELP_VERBS"));
        }
    }
    findings
}

/// The lines of the attributes above each command, flag and argument, whose doc comments clap prints.
#[derive(Default)]
struct HelpLines(BTreeSet<usize>);

impl HelpLines {
    fn add(&mut self, attributes: &[Attribute]) {
        self.0.extend(attributes.iter().map(|attribute| attribute.pound_token.span.start().line));
    }

    fn add_fields<'a>(&mut self, fields: impl IntoIterator<Item = &'a Field>) {
        for field in fields {
            // clap does not print the comment of a field that only includes another type.
            if !has_argument(&field.attrs, "command", &["flatten", "subcommand"]) {
                self.add(&field.attrs);
            }
        }
    }
}

impl Visit<'_> for HelpLines {
    fn visit_item_struct(&mut self, item: &ItemStruct) {
        if has_argument(&item.attrs, "derive", &CLAP_TRAITS) {
            self.add_fields(&item.fields);
        }
    }

    fn visit_item_enum(&mut self, item: &ItemEnum) {
        if !has_argument(&item.attrs, "derive", &CLAP_TRAITS) {
            return;
        }
        for variant in &item.variants {
            if !has_argument(&variant.attrs, "command", &["flatten"]) {
                self.add(&variant.attrs);
            }
            self.add_fields(&variant.fields);
        }
    }
}

/// Returns whether the attribute `name` lists one of `wanted`, as `#[derive(clap::Args)]` lists `Args`.
fn has_argument(attributes: &[Attribute], name: &str, wanted: &[&str]) -> bool {
    let attributes = attributes.iter().filter(|attribute| attribute.path().is_ident(name));
    let lists = attributes.filter_map(|attribute| {
        attribute.parse_args_with(Punctuated::<Path, Token![,]>::parse_terminated).ok()
    });
    let mut segments = lists.flatten().flat_map(|path| path.segments);
    segments.any(|segment| wanted.iter().any(|wanted| segment.ident == wanted))
}

fn first_sentence_words(paragraph: &str) -> usize {
    paragraph.split(". ").next().unwrap_or_default().split_whitespace().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(path: &str, text: &str) -> Vec<String> {
        super::check(path, &Source::parse(text).unwrap())
    }

    #[test]
    fn first_sentence_is_counted_across_lines() {
        let code =
            |words: usize| format!("{}/// end. More.\npub fn f() {{}}", "/// a\n".repeat(words));
        assert!(check("a.rs", &code(MAX_SUMMARY_WORDS - 1)).is_empty());
        assert_eq!(check("a.rs", &code(MAX_SUMMARY_WORDS)).len(), 1);
    }

    #[test]
    fn only_help_texts_must_start_with_verb() {
        let code = "#[derive(Args)]\nstruct A {\n/// Use it.\na: u8,\n/// The size.\nb: u8,\n\
                    /// Shared flags.\n#[command(flatten)]\nc: C,\n}\n/// A type.\nstruct C;";
        let findings = check("a.rs", code);
        assert!(findings.len() == 1 && findings[0].starts_with("a.rs:5: "), "{findings:?}");
    }

    #[test]
    fn help_is_found_below_a_derive_of_several_lines() {
        let code = "#[derive(\nDebug,\nclap::Args,\n)]\nstruct A {\n/// The size.\na: u8,\n}";
        assert_eq!(check("a.rs", code).len(), 1);
    }
}
