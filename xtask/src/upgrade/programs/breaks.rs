//! The table of deliberate breaks, and the edits with which a user follows their upgrade steps.

use anyhow::{Result, ensure};
use serde::Deserialize;

use crate::tree::{Tree, text};

/// The title of the changelog's sections in which a step must be.
const STEPS_TITLE: &str = "Upgrade steps";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    #[serde(default, rename = "break")]
    breaks: Vec<Break>,
}

/// A change of today's code after which a program or a session of the release fails.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Break {
    /// A quote from the changelog's upgrade step.
    pub(super) step: String,
    /// The names of the programs and sessions that fail without the edits.
    pub(super) fails: Vec<String>,
    #[serde(rename = "edit")]
    pub(super) edits: Vec<Edit>,
}

/// Replaces each occurrence of a text in some of the release's files.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Edit {
    files: Vec<String>,
    find: String,
    replace: String,
}

impl Edit {
    /// Edits one file. Returns false if the tree lacks the file, or the file lacks the text.
    fn apply(&self, tree: &mut Tree, file: &str) -> bool {
        match text(tree, file) {
            Ok(old) if old.contains(&self.find) => {
                let new = old.replace(&self.find, &self.replace);
                tree.insert(file.to_owned(), new.into());
                true
            }
            _ => false,
        }
    }
}

/// Parses the table. Fails if a break quotes no upgrade step of the changelog, or names nothing that fails.
pub(super) fn parse(table: &str, changelog: &str) -> Result<Vec<Break>> {
    let has_steps =
        |section: &&str| section.lines().next().is_some_and(|title| title.ends_with(STEPS_TITLE));
    let sections: Vec<_> = changelog.split("\n#").filter(has_steps).map(in_one_line).collect();

    let mut breaks = toml::from_str::<Table>(table)?.breaks;
    for Break { step, fails, .. } in &mut breaks {
        *step = in_one_line(step);
        ensure!(
            !step.is_empty() && sections.iter().any(|section| section.contains(&*step)),
            "CHANGELOG.md does not have this text under \"{STEPS_TITLE}\": {step}"
        );
        ensure!(!fails.is_empty(), "`fails` names no program or session for this step: {step}");
    }
    Ok(breaks)
}

/// Puts single spaces between the words, so that a quote may wrap its lines elsewhere.
fn in_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the release after the edits of all breaks, in their order. Each edit must find its text.
pub(super) fn apply_all(breaks: &[Break], release: &Tree) -> Result<Tree> {
    let mut tree = release.clone();
    for edit in breaks.iter().flat_map(|listed| &listed.edits) {
        for file in &edit.files {
            ensure!(edit.apply(&mut tree, file), "the release has no {:?} in {file}", edit.find);
        }
    }
    Ok(tree)
}

/// Like [`apply_all`], without the break that has the index `skipped`.
pub(super) fn apply_all_but(breaks: &[Break], skipped: usize, release: &Tree) -> Tree {
    let mut tree = release.clone();
    for edit in
        breaks[..skipped].iter().chain(&breaks[skipped + 1..]).flat_map(|listed| &listed.edits)
    {
        for file in &edit.files {
            // An edit may look for a text that only the skipped break writes.
            edit.apply(&mut tree, file);
        }
    }
    tree
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGELOG: &str = "# Changelog\n\n### Upgrade steps\n\n- Write `b`\n  instead of `a`.\n\
                             - Write `c`.\n\n### Changed\n\n- It is faster.\n";

    fn entry(step: &str, find: &str, replace: &str) -> String {
        format!(
            "[[break]]\nstep = {step:?}\nfails = ['x.rs']\n\
             [[break.edit]]\nfiles = ['x.rs']\nfind = {find:?}\nreplace = {replace:?}\n"
        )
    }

    fn tree(text: &str) -> Tree {
        Tree::from([("x.rs".into(), text.into())])
    }

    #[test]
    fn break_must_quote_an_upgrade_step_and_name_what_fails() {
        let valid = entry("Write `b` instead\nof `a`.", "a", "b");
        assert!(parse(&valid, CHANGELOG).is_ok());
        assert!(parse(&valid.replace("fails = ['x.rs']", "fails = []"), CHANGELOG).is_err());
        for step in ["Write `d`.", "It is faster.", " "] {
            assert!(parse(&entry(step, "a", "b"), CHANGELOG).is_err(), "{step}");
        }
    }

    #[test]
    fn edits_apply_in_order_and_each_must_find_its_text() -> Result<()> {
        let table = entry("Write `b`", "a", "b") + &entry("Write `c`", "b", "c");
        let breaks = parse(&table, CHANGELOG)?;

        assert_eq!(apply_all(&breaks, &tree("a, a"))?, tree("c, c"));
        assert_eq!(apply_all_but(&breaks, 0, &tree("a")), tree("a"));
        assert_eq!(apply_all_but(&breaks, 1, &tree("a")), tree("b"));
        assert!(apply_all(&breaks, &tree("b")).is_err());
        Ok(())
    }
}
