//! The rules for doc comments that a program can check. `docs/guides/contributing.md` has all rules.

/// The maximum number of words in the first sentence of a doc comment.
const MAX_SUMMARY_WORDS: usize = 25;

/// The verbs that a help text may start with. Add one when you need it.
const HELP_VERBS: &str = "Acquire Add Admit Advertise Allow Append Build Change Check Connect Continue \
    Create Delete Enable Exit Export Format Generate Host Include Inject Inspect Join Keep Kill List \
    Listen Load Make Measure Move Pass Print Promote Put Read Remove Replace Resolve Retry Rewrite Run \
    Save Search Select Serve Set Show Split Start Stop Sync Take Turn Use Verify Wait Write";

/// Returns the findings for one file, each with its path and line number.
pub(super) fn check(path: &str, text: &str) -> Vec<String> {
    if !path.ends_with(".rs") {
        return Vec::new();
    }

    let mut findings = Vec::new();
    let mut report = |index: usize, text| findings.push(format!("{path}:{}: {text}", index + 1));
    let lines: Vec<&str> = text.lines().collect();
    for doc in doc_comments(&lines) {
        if first_sentence_words(&doc.summary) > MAX_SUMMARY_WORDS {
            report(doc.index, format!("shorten the first sentence to {MAX_SUMMARY_WORDS} words"));
        }
        let first = doc.summary.split([' ', ',', '.', ':']).next().unwrap_or_default();
        if doc.is_help && !HELP_VERBS.split(' ').any(|verb| verb == first) {
            report(
                doc.index,
                format!("start the help with a verb, or add \"{first}\" to HELP_VERBS"),
            );
        }
    }
    findings
}

struct DocComment {
    /// The index of the first line.
    index: usize,
    /// The first paragraph.
    summary: String,
    /// Whether clap prints the comment as the help of a command, flag or argument.
    is_help: bool,
}

/// Finds the doc comments in Rust code that rustfmt has formatted.
fn doc_comments(lines: &[&str]) -> Vec<DocComment> {
    let mut docs = Vec::new();
    let mut is_in_clap_type = false;
    for (index, line) in lines.iter().enumerate() {
        // A top-level type extends from its `derive` to the next unindented brace.
        if line.starts_with("#[derive(") || *line == "}" {
            is_in_clap_type =
                ["Parser", "Args", "Subcommand"].iter().any(|name| line.contains(name));
        }

        if doc_text(line).is_none() || (index > 0 && doc_text(lines[index - 1]).is_some()) {
            continue;
        }

        let comment: Vec<_> = lines[index..].iter().map_while(|line| doc_text(line)).collect();
        let summary = comment.split(|line| line.is_empty()).next().unwrap_or_default().join(" ");
        let next = lines.get(index + comment.len()).map_or("", |line| line.trim());
        // clap does not print the comment of a field that only includes another type. `subcommand`
        // can also mark a variant, whose comment is printed; only a field has a colon.
        let is_hidden = next == "#[command(flatten)]"
            || (next == "#[command(subcommand)]"
                && lines.get(index + comment.len() + 1).is_some_and(|item| item.contains(": ")));
        docs.push(DocComment { index, summary, is_help: is_in_clap_type && !is_hidden });
    }
    docs
}

fn doc_text(line: &str) -> Option<&str> {
    let line = line.trim_start();
    line.strip_prefix("///").or_else(|| line.strip_prefix("//!")).map(str::trim)
}

fn first_sentence_words(paragraph: &str) -> usize {
    paragraph.split(". ").next().unwrap_or_default().split_whitespace().count()
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
