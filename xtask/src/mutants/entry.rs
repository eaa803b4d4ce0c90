//! The entries of `tests/mutants/CRATE.toml`, and how they change the source.

use std::{collections::BTreeMap, ops::Range};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::{
    crate_folder,
    programs::MUTANT_VARIABLE,
    tree::{Tree, text},
};

/// In a replacement, the boolean expression that is true while the mutant is enabled.
const SWITCH: &str = "MUTANT";

/// The package that runs the public suites on Synod's own parts.
const SUITE_PACKAGE: &str = "cross-layer";

/// The package whose runs show some mutants to a reader.
pub(super) const LAB_PACKAGE: &str = "lab";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    why: String,
    file: String,
    find: String,
    replace: String,
    #[serde(default)]
    also: Vec<Edit>,
    caught_by: String,
    #[serde(rename = "in")]
    package: Option<String>,
    suite: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    file: String,
    find: String,
    replace: String,
}

/// A deliberate bug, and the test that must catch it.
#[derive(Clone, Debug)]
pub(super) struct Mutant {
    pub(super) name: String,
    pub(super) why: String,
    /// The crate that it changes.
    pub(super) layer: String,
    pub(super) caught_by: String,
    /// The package of the test.
    pub(super) package: String,
    /// A test of a public suite in [`SUITE_PACKAGE`], which must catch it too.
    suite: Option<String>,
    edits: Vec<Edit>,
}

/// The place at which an edit matches.
#[derive(Debug)]
pub(super) struct Site<'a> {
    mutant: &'a str,
    edit: &'a Edit,
    range: Range<usize>,
}

/// Reads the mutants of all crates.
pub(super) fn parse(tree: &Tree) -> Result<Vec<Mutant>> {
    let mut mutants = Vec::<Mutant>::new();
    for (path, bytes) in tree {
        let file = path.strip_prefix("tests/mutants/");
        let Some(crate_name) = file.and_then(|file| file.strip_suffix(".toml")) else { continue };

        let entries: BTreeMap<String, Entry> = toml::from_slice(bytes).context(path.clone())?;
        for (name, Entry { why, file, find, replace, also, caught_by, package, suite }) in entries {
            ensure!(mutants.iter().all(|other| other.name != name), "{path}: {name} exists twice");
            let mut edits: Vec<_> =
                [Edit { file, find, replace }].into_iter().chain(also).collect();
            for edit in &mut edits {
                // Without the switch, the bug would be present in the runs of all other mutants.
                ensure!(edit.replace.contains(SWITCH), "{path}: {name} must use {SWITCH}");
                edit.file = format!("{}/{}", crate_folder(crate_name), edit.file);
            }

            let package = package.unwrap_or_else(|| crate_name.to_owned());
            let layer = crate_name.to_owned();
            mutants.push(Mutant { name, why, layer, caught_by, package, suite, edits });
        }
    }
    Ok(mutants)
}

impl Mutant {
    /// Returns this mutant with the test of its suite as the one that must catch it.
    pub(super) fn for_suite(&self) -> Option<Self> {
        Some(Self { caught_by: self.suite.clone()?, package: SUITE_PACKAGE.into(), ..self.clone() })
    }

    /// Returns this mutant with the test of its run in the lab, if it has such a run.
    pub(super) fn for_lab(&self, tree: &Tree) -> Option<Self> {
        let run = format!("{}/runs/broken/{}.txt", crate_folder(LAB_PACKAGE), self.name);
        if !tree.contains_key(&run) {
            return None;
        }
        let caught_by = format!("broken_rules::{}", self.name.replace('-', "_"));
        Some(Self { caught_by, package: LAB_PACKAGE.into(), ..self.clone() })
    }

    /// Finds the place of each edit. Fails unless each matches exactly once.
    pub(super) fn locate(&self, tree: &Tree) -> Result<Vec<Site<'_>>> {
        let mut sites = Vec::new();
        for edit @ Edit { file, find, .. } in &self.edits {
            let found: Vec<_> = text(tree, file)?.match_indices(find).map(|(at, _)| at).collect();
            ensure!(found.len() == 1, "{file} has `{find}` {} times", found.len());
            sites.push(Site { mutant: &self.name, edit, range: found[0]..found[0] + find.len() });
        }
        Ok(sites)
    }

    /// Returns the changed lines, with three lines before and after them.
    pub(super) fn diff(&self, tree: &Tree) -> Result<String> {
        let mut diff = String::new();
        for Site { edit, range, .. } in self.locate(tree)? {
            let source = text(tree, &edit.file)?;
            let mutated = [&source[..range.start], &edit.replace, &source[range.end..]].concat();
            let old = source.lines().collect::<Vec<_>>();
            let new = mutated.lines().collect::<Vec<_>>();

            // Leave out the lines that are the same at the start and at the end.
            let start = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
            let from_end = old[start..].iter().rev().zip(new[start..].iter().rev());
            let same = from_end.take_while(|(old, new)| old == new).count();
            let end = old.len() - same;

            diff += &format!("{}:{}\n", edit.file, start + 1);
            for (mark, lines) in [
                (' ', &old[start.saturating_sub(3)..start]),
                ('-', &old[start..end]),
                ('+', &new[start..new.len() - same]),
                (' ', &old[end..old.len().min(end + 3)]),
            ] {
                diff.extend(lines.iter().map(|line| format!("{mark} {line}\n")));
            }
        }
        Ok(diff + &format!("\n{SWITCH} is true while the bug is enabled.\n"))
    }
}

/// Applies all mutants that match. Each is located in the original text, so their order does not
/// matter, and two may share a line. Fails if two of them overlap.
pub(super) fn apply(mut tree: Tree, mutants: &[Mutant]) -> Result<Tree> {
    let located = mutants.iter().filter_map(|mutant| mutant.locate(&tree).ok());
    let mut sites: Vec<_> = located.flatten().collect();
    sites.sort_by_key(|site| (&site.edit.file, site.range.start));
    for (first, second) in sites.iter().zip(sites.iter().skip(1)) {
        ensure!(
            first.edit.file != second.edit.file || first.range.end <= second.range.start,
            "the `find` texts of {} and {} overlap in {}; shorten one of them",
            first.mutant,
            second.mutant,
            first.edit.file
        );
    }

    // Going backward keeps the ranges of the remaining sites valid.
    for Site { mutant, edit, range } in sites.into_iter().rev() {
        let switch = format!(
            "({{ static ON: ::std::sync::OnceLock<bool> = ::std::sync::OnceLock::new(); \
             *ON.get_or_init(|| ::std::env::var({MUTANT_VARIABLE:?}).is_ok_and(|on| on == {mutant:?})) }})"
        );
        let bytes = tree.get_mut(&edit.file).expect("the edit was located in this file");
        bytes.splice(range, edit.replace.replace(SWITCH, &switch).into_bytes());
    }
    Ok(tree)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "crates/c/src/lib.rs";

    fn entry(name: &str, find: &str, replace: &str) -> String {
        format!(
            "[{name}]\nwhy = 'w'\nfile = 'src/lib.rs'\nfind = '{find}'\nreplace = '{replace}'\n\
             caught_by = 't'\n"
        )
    }

    fn tree(source: &str, entries: &[String]) -> Tree {
        [(FILE.into(), source.into()), ("tests/mutants/c.toml".into(), entries.concat().into())]
            .into()
    }

    fn mutate(source: &str, entries: &[String]) -> Result<String> {
        let tree = tree(source, entries);
        let mutants = parse(&tree)?;
        Ok(text(&apply(tree, &mutants)?, FILE)?.to_owned())
    }

    #[test]
    fn test_is_in_the_mutated_crate_unless_another_is_named() -> Result<()> {
        let entries = [entry("a", "x", "MUTANT"), entry("b", "y", "MUTANT") + "in = 'other'"];
        let mutants = parse(&tree("", &entries))?;
        assert_eq!(
            mutants.iter().map(|mutant| &mutant.package).collect::<Vec<_>>(),
            ["c", "other"]
        );
        Ok(())
    }

    #[test]
    fn entry_without_switch_or_with_unknown_key_is_refused() {
        assert!(parse(&tree("", &[entry("a", "x", "true")])).is_err());
        assert!(parse(&tree("", &[entry("a", "x", "MUTANT") + "inn = 'other'"])).is_err());
    }

    #[test]
    fn mutants_share_a_line_but_may_not_overlap() -> Result<()> {
        // The first replacement contains what the second one finds.
        let entries = [entry("a", "x", "x || y && MUTANT"), entry("b", "y", "MUTANT")];
        let mutated = mutate("if x && y {", &entries)?;
        assert!(mutated.starts_with("if x || y && ({") && mutated.ends_with("\"b\")) }) {"));
        assert!(mutated.contains("\"a\")) }) && ({"), "{mutated}");
        let error = mutate("x y", &[entry("a", "x y", "MUTANT"), entry("b", "y", "MUTANT")]);
        assert!(error.unwrap_err().to_string().contains("a and b overlap"));
        Ok(())
    }

    #[test]
    fn mutant_is_applied_only_if_each_edit_matches_once() -> Result<()> {
        let also = "also = [{ file = 'src/lib.rs', find = 'y', replace = 'MUTANT' }]";
        let entries = [entry("a", "x", "MUTANT") + also];
        for source in ["x", "y", "x x y"] {
            assert_eq!(mutate(source, &entries)?, source);
        }
        assert_eq!(mutate("x y", &entries)?.matches(MUTANT_VARIABLE).count(), 2);
        Ok(())
    }

    #[test]
    fn diff_shows_whole_lines_in_their_context() -> Result<()> {
        let tree = tree("a\nif x {\nb\n", &[entry("a", "x", "x && !MUTANT")]);
        let diff = parse(&tree)?[0].diff(&tree)?;
        assert!(
            diff.starts_with(&format!("{FILE}:2\n  a\n- if x {{\n+ if x && !MUTANT {{\n  b\n"))
        );
        Ok(())
    }
}
