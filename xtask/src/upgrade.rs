//! `cargo xtask upgrade`: checks today's code against the last release, which comes out of git.

mod cluster;
mod programs;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use crate::{Workspace, process::stdout};

/// The version of the last release.
const RELEASE: &str = "0.1.0";
/// The commit of that release. Unlike a tag, a commit cannot move, and each full clone has it.
const RELEASE_COMMIT: &str = "f8063f18643433b743b2db1b4b44a6cd748c46f4";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Run only this stage.
    stage: Option<Stage>,
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
enum Stage {
    /// Upgrade running nodes of the release one at a time, under a checked history.
    Cluster,
    /// Build and run the release's examples and documented sessions against today's code.
    Programs,
}

/// Runs the stages. Returns false if one has failed. A tree without the release's commit passes.
pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<bool> {
    if let Some(reason) = why_release_is_missing(&workspace.root) {
        println!("upgrade: skipped, because {reason}");
        return Ok(true);
    }
    let release = extract_release(workspace)?;
    println!("upgrade: the sources of {RELEASE} are in {}", release.display());

    let mut has_passed = true;
    for stage in [Stage::Cluster, Stage::Programs] {
        if options.stage.is_none_or(|only| only == stage) {
            has_passed &= match stage {
                Stage::Cluster => cluster::run(workspace, &release)?,
                Stage::Programs => programs::run(workspace, &release)?,
            };
        }
    }
    Ok(has_passed)
}

/// Returns a git command for the repository at `root`, and never for a repository around it.
fn git(root: &Path) -> Command {
    let mut git = Command::new("git");
    git.current_dir(root).args(["--git-dir", ".git"]);
    git
}

/// Says why git cannot supply the release, or returns `None` if it can.
fn why_release_is_missing(root: &Path) -> Option<String> {
    let commit = format!("commit {} of {RELEASE}", &RELEASE_COMMIT[..8]);
    if !root.join(".git").exists() {
        return Some(format!("this tree is not a git clone, and so lacks {commit}"));
    }
    match git(root).args(["cat-file", "-e", RELEASE_COMMIT]).output() {
        Ok(output) if output.status.success() => None,
        Ok(_) => Some(format!("this clone lacks {commit}; `git fetch --unshallow` gets it")),
        Err(error) => Some(format!("git is needed for {commit}, and cannot be run: {error}")),
    }
}

/// Returns the root of the release's sources, and takes them out of git the first time.
///
/// Each file has the time of the commit, so cargo never builds the release twice.
fn extract_release(workspace: &Workspace) -> Result<PathBuf> {
    let folder = workspace.target.join("upgrade");
    let release = folder.join(format!("synod-{RELEASE}"));
    if release.exists() {
        return Ok(release);
    }

    // The sources get their name last, so that an interrupted run leaves no half of a release.
    let partial = folder.join("partial");
    let archive = folder.join("partial.tar");
    fs::create_dir_all(&partial).context(format!("cannot create {partial:?}"))?;
    stdout(git(&workspace.root).args(["archive", "--output"]).arg(&archive).arg(RELEASE_COMMIT))?;
    stdout(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&partial))?;
    fs::remove_file(&archive)?;
    fs::rename(&partial, &release)?;
    Ok(release)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_without_the_release_is_skipped_with_the_reason() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let root = folder.path();
        let reason = why_release_is_missing(root).context("a source archive has no release")?;
        assert!(reason.contains("not a git clone"), "{reason}");

        fs::create_dir(root.join(".git"))?;
        let reason = why_release_is_missing(root).context("an empty clone has no release")?;
        assert!(reason.contains("commit f8063f18 of 0.1.0"), "{reason}");

        let workspace = Workspace { root: root.to_owned(), target: root.join("target") };
        assert!(run(&workspace, &Options { stage: None })?);
        assert!(!workspace.target.exists());
        Ok(())
    }
}
