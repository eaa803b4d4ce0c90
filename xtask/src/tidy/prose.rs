//! The rules for names and prose that a program can check. `docs/contributing.md` has all rules.

/// The maximum number of words in the first sentence of a doc comment.
const MAX_SUMMARY_WORDS: usize = 25;

/// Indefinite actors and metaphors. A `*` matches any ending.
const BANNED_WORDS: &str = "somebody nobody everybody whoever anybody usher* librarian* warden* \
    errand* weather* sky skies storm* desk desks storey* tower mould shelf* parcel* journey* \
    citizen* town market traders farewell* office chase soothsay* witness neighbour neighbours \
    favourite restless nameless boast* hollow rebuff* duty duties stranger* unasked door doors \
    house roof room";

/// The verbs that a help text may start with. Add one when you need it.
const HELP_VERBS: &str = "Acquire Add Advertise Allow Append Build Change Check Connect Continue \
    Create Delete Enable Exit Format Generate Host Include Inject Inspect Keep Kill List Listen \
    Load Make Measure Move Pass Print Read Remove Replace Resolve Retry Rewrite Run Save Search \
    Select Set Show Split Start Sync Take Turn Use Verify Wait Write";

/// Returns the findings for one file, each with its path and line number.
pub(super) fn check(path: &str, text: &str) -> Vec<String> {
    let mut findings = Vec::new();
    let mut report = |index: usize, text| findings.push(format!("{path}:{}: {text}", index + 1));
    if path == file!() || path.ends_with(".lock") || path.starts_with("LICENSE") {
        return Vec::new();
    }
    let lines: Vec<&str> = text.lines().collect();
    let banned: Vec<&str> = BANNED_WORDS.split(' ').collect();
    for (index, line) in lines.iter().enumerate() {
        if let Some(word) = words(line).split(' ').find(|word| is_listed(word, &banned)) {
            report(index, format!("replace \"{word}\" with a term of docs/glossary.md"));
        }
    }
    for doc in doc_comments(&lines).iter().filter(|_| path.ends_with(".rs")) {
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

/// Returns the line in lower case, with spaces between words and between the parts of identifiers.
fn words(line: &str) -> String {
    let (mut words, mut previous) = (String::new(), ' ');
    for letter in line.chars() {
        if previous.is_ascii_lowercase() && letter.is_ascii_uppercase() {
            words.push(' ');
        }
        words.push(if letter.is_ascii_alphabetic() { letter.to_ascii_lowercase() } else { ' ' });
        previous = letter;
    }
    words
}

fn is_listed(word: &str, list: &[&str]) -> bool {
    let matches = |entry: &&str| match entry.as_bytes() {
        [prefix @ .., b'*'] => word.as_bytes().starts_with(prefix),
        _ => word == *entry,
    };
    !word.is_empty() && list.iter().any(matches)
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
    let (mut docs, mut is_in_clap_type) = (Vec::new(), false);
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
    fn banned_words_are_found_in_prose_and_identifiers() {
        assert_eq!(check("a.md", "Nobody\nhas_room\nMyDeskState\nstorms").len(), 4);
        assert!(check("a.md", "The flusher has headroom on a desktop.").is_empty());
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
}
