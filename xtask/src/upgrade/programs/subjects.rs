//! Finds the *subjects* of the stage: the programs and sessions of the release that must keep working.

use anyhow::{Context, Result};

use super::{doc_programs, manifest::Manifest};
use crate::{
    markdown::Page,
    project_table::MY_PROJECTS,
    tree::{Tree, text},
};

/// The beginnings of the folders of packages that are written as a user would: solutions and swapped parts.
const USER_PACKAGES: [&str; 3] = [MY_PROJECTS, "tests/projects", "tests/swaps"];

/// The guide whose blocks of Rust are all excerpts, although most do not name their file. Its whole
/// programs are in `tests/swaps`.
const PAGE_OF_EXCERPTS: &str = "docs/guides/swap.md";

/// A program or a session.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    /// What a failure prints, and what the table of breaks lists.
    pub(super) name: String,
    pub(super) kind: Kind,
}

#[derive(Clone, Debug)]
pub(super) enum Kind {
    /// A file in a crate's folder `examples`.
    Example { path: String },
    /// A block of Rust in the page or in the doc comments at `path`, as a whole file.
    DocProgram { path: String, code: String },
    /// A block of a page that says how to depend on a clone.
    DocManifest { manifest: Manifest },
    /// A project's starter, a solution, or the swapped parts.
    Package { folder: String },
    /// A test that runs a session, or several that build on each other.
    Session { test: String },
}

impl Kind {
    pub(super) fn plural(&self) -> &'static str {
        match self {
            Self::Example { .. } => "examples",
            Self::DocProgram { .. } => "programs in docs",
            Self::DocManifest { .. } => "manifests in docs",
            Self::Package { .. } => "packages",
            Self::Session { .. } => "tests of sessions",
        }
    }
}

/// Returns the programs in `tree`, and then a subject for each of the tests of the `sessions`.
pub(super) fn find(tree: &Tree, sessions: &[String]) -> Result<Vec<Subject>> {
    let mut subjects = Vec::new();
    for path in tree.keys() {
        let is_rust_of_crate = path.starts_with("crates/") && path.ends_with(".rs");
        if is_rust_of_crate && path.contains("/examples/") {
            subjects
                .push(Subject { name: path.clone(), kind: Kind::Example { path: path.clone() } });
        } else if is_rust_of_crate && path.contains("/src/") {
            subjects.extend(numbered_programs(path, doc_programs::in_comments(text(tree, path)?)));
        } else if path.ends_with(".md") {
            if path != PAGE_OF_EXCERPTS {
                subjects.extend(numbered_programs(path, doc_programs::in_page(text(tree, path)?)));
            }
            subjects.extend(manifests_in_page(tree, path).context(path.clone())?);
        } else if let Some(folder) = path.strip_suffix("/Cargo.toml")
            && USER_PACKAGES.iter().any(|start| folder.starts_with(start))
        {
            let kind = Kind::Package { folder: folder.to_owned() };
            subjects.push(Subject { name: folder.to_owned(), kind });
        }
    }

    for test in sessions {
        let kind = Kind::Session { test: test.clone() };
        subjects.push(Subject { name: format!("session {test}"), kind });
    }
    Ok(subjects)
}

/// Names the programs of a file by their order, because an upgrade step may move their lines.
fn numbered_programs(path: &str, programs: Vec<String>) -> impl Iterator<Item = Subject> {
    programs.into_iter().zip(1..).map(move |(code, number)| Subject {
        name: format!("{path}, program {number}"),
        kind: Kind::DocProgram { path: path.to_owned(), code },
    })
}

/// Returns the blocks of a page that depend on a crate by its path.
fn manifests_in_page(tree: &Tree, path: &str) -> Result<Vec<Subject>> {
    let mut subjects = Vec::new();
    for block in &Page::parse(text(tree, path)?).elements {
        if block.language() == Some("toml") {
            let manifest = Manifest::parse(&block.text, text(tree, "Cargo.toml")?)?;
            if manifest.dependencies.iter().any(|used| used.folder.is_some()) {
                let name = format!("{path}, manifest {}", subjects.len() + 1);
                subjects.push(Subject { name, kind: Kind::DocManifest { manifest } });
            }
        }
    }
    Ok(subjects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_subject_is_found_and_the_crates_themselves_are_not() -> Result<()> {
        let page = "```toml\nquota = 1\n```\n```toml\n[dependencies]\na.path = 'crates/a'\n```\n\
                    ```rust\nlet a = 1;\n```\n";
        let files = [
            ("Cargo.toml", ""),
            ("README.md", page),
            ("crates/a/Cargo.toml", ""),
            ("crates/a/examples/b.rs", ""),
            ("crates/a/src/lib.rs", "//! ```\n//! a();\n//! ```\n"),
            ("my-projects/c/Cargo.toml", ""),
            ("tests/cross-layer/Cargo.toml", ""),
        ];
        let tree = Tree::from(files.map(|(path, text)| (path.into(), text.into())));

        let names: Vec<_> =
            find(&tree, &["d".into()])?.into_iter().map(|found| found.name).collect();
        let expected = [
            "README.md, program 1",
            "README.md, manifest 1",
            "crates/a/examples/b.rs",
            "crates/a/src/lib.rs, program 1",
            "my-projects/c",
            "session d",
        ];
        assert_eq!(names, expected);
        Ok(())
    }
}
