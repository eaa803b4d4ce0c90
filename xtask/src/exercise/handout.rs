//! Derives a handout: the repository without some solutions, and without what quotes them.
//!
//! The author chooses the exercises. The solutions of the projects are in no handout.

use std::{collections::BTreeSet, fs, path::Path, process::Command};

use anyhow::{Result, ensure};

use super::{Exercise, MANIFEST, write_files};
use crate::{
    Workspace,
    markdown::{Edit, Link, Page},
    mutants,
    process::stdout,
    project_table::{PROJECTS, SOLUTIONS},
    quotes,
    tree::{Tree, read_tree, text},
};

/// The length of the shortest line of a solution that gives it away, in bytes.
const MIN_TELLING_BYTES: usize = 30;

pub(super) fn export(
    workspace: &Workspace,
    all: &[Exercise],
    layers: &[String],
    folder: &Path,
) -> Result<()> {
    let name = folder.display();
    ensure!(!folder.exists(), "{name} exists; name a new folder");
    let parent =
        std::path::absolute(folder)?.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    let root = workspace.root.canonicalize()?;
    // The next handout would contain this one, with the solutions of the other layers.
    let is_inside = parent.is_some_and(|parent| parent.starts_with(&root));
    ensure!(
        !is_inside,
        "{name} is inside the repository; name a folder outside, such as ../handout"
    );

    let mut tree = derive(workspace, all, layers)?;
    // An editor's backup file has the solution too.
    if root.join(".git").exists() {
        let tracked = stdout(Command::new("git").current_dir(&root).args(["ls-files", "-z"]))?;
        let tracked: BTreeSet<_> = tracked.split('\0').collect();
        tree.retain(|path, _| tracked.contains(&**path));
    }

    write_files(folder, &tree)?;
    for path in tree.keys() {
        fs::set_permissions(folder.join(path), fs::metadata(root.join(path))?.permissions())?;
    }
    println!(
        "The handout is in {name}. Its reader begins with `cargo xtask exercise {}`.",
        layers[0]
    );
    Ok(())
}

/// Returns the handout for `layers`. The other layers are solved, even if they are set up here.
pub(super) fn derive(workspace: &Workspace, all: &[Exercise], layers: &[String]) -> Result<Tree> {
    let mut tree = read_tree(workspace)?;
    let mut manifest = text(&tree, MANIFEST)?.to_owned();
    for exercise in all {
        if layers.iter().any(|layer| layer == exercise.layer) {
            tree.extend(exercise.blanked()?);
            let header = format!("\n[{}]\n", exercise.layer);
            manifest = manifest.replace(&header, &format!("{header}is_handout = true\n"));
        } else if !exercise.is_handout {
            tree.extend(exercise.solved()?);
        }
    }
    tree.insert(MANIFEST.into(), manifest.into_bytes());

    remove_project_packages(&mut tree)?;

    // What no longer matches the source has quoted a removed line.
    let mutants = mutants::unmatched(&tree)?;
    for project in &PROJECTS {
        tree.remove(&format!("tests/mutants/{}.toml", project.solution_package()));
    }
    for path in tree.keys().cloned().collect::<Vec<_>>() {
        let edited = if path.starts_with("tests/mutants/") {
            without_mutants(text(&tree, &path)?, &mutants)
        } else if path.starts_with("docs/") && path.ends_with(".md") {
            let mut page = without_quotes(text(&tree, &path)?, &tree);
            page = without_links_to_solutions(&page);
            for name in &mutants {
                page = page.replace(
                    &format!("xtask mutants {name}\n"),
                    "xtask mutants NAME # if `mutants --list` has it in this handout\n",
                );
            }
            page
        } else if path.ends_with(".md") {
            without_links_to_solutions(text(&tree, &path)?)
        } else {
            continue;
        };
        tree.insert(path, edited.into_bytes());
    }
    Ok(tree)
}

/// Removes the packages with the solutions of the projects, also from the manifest and the lock file.
fn remove_project_packages(tree: &mut Tree) -> Result<()> {
    let packages = PROJECTS.map(|project| project.solution_package());
    tree.retain(|path, _| !Path::new(path).starts_with(SOLUTIONS));

    // A line may name a package as a member, as a dependency, or in a profile.
    let mut manifest = String::new();
    for line in text(tree, "Cargo.toml")?.split_inclusive('\n') {
        let is_key = packages.iter().any(|package| line.starts_with(&format!("{package} =")));
        if !is_key && !line.contains(SOLUTIONS) {
            manifest += line;
        }
    }
    tree.insert("Cargo.toml".into(), manifest.into_bytes());

    // No other package depends on these, and they use no library that the others do not use.
    let mut lock = String::new();
    for entry in text(tree, "Cargo.lock")?.split_inclusive("\n\n") {
        if !packages.iter().any(|package| entry.contains(&format!("name = {package:?}"))) {
            lock += entry;
        }
    }
    tree.insert("Cargo.lock".into(), lock.into_bytes());
    Ok(())
}

/// Replaces each link to a project's solution, or to its mutants, with the link's text.
fn without_links_to_solutions(page: &str) -> String {
    let page = Page::parse(page);
    let mut edits = Vec::new();
    for Link { element, target, .. } in page.links() {
        if target.contains(SOLUTIONS) || target.contains("tests/mutants/project-") {
            edits.push(Edit { range: element.range.clone(), text: page.content(element).into() });
        }
    }
    page.edited(edits)
}

/// Removes the tables of these mutants.
fn without_mutants(file: &str, names: &[String]) -> String {
    let mut kept = String::new();
    let mut is_removed = false;
    for line in file.split_inclusive('\n') {
        if line.starts_with('[') {
            let name = line.trim_matches(['[', ']', '\n']).trim_end_matches(".also");
            is_removed = names.iter().any(|removed| removed == name);
        }
        if !is_removed {
            kept += line;
        }
    }
    kept
}

/// Replaces the quotes in a page that are not in `tree`, and removes such excerpts with their captions.
fn without_quotes(page: &str, tree: &Tree) -> String {
    let page = Page::parse(page);
    let mut edits = Vec::new();
    for Link { element, target, .. } in quotes::find(&page) {
        let source = text(tree, target.trim_start_matches("../"));
        if source.is_ok_and(|source| !source.contains(&element.text)) {
            edits.push(Edit { range: element.content.clone(), text: "yours to write".into() });
        }
    }

    for excerpt in quotes::excerpts(&page) {
        if let Some(path) = excerpt.path
            && let Ok(source) = text(tree, path)
            && !excerpt.is_in(source)
        {
            // The empty line before the excerpt goes too.
            let start = page.source[..excerpt.range.start].trim_end().len();
            edits.push(Edit { range: start..excerpt.range.end, text: String::new() });
        }
    }
    page.edited(edits)
}

/// Finds the lines of solutions that a handout would still have in its pages and mutants.
pub(super) fn leaks(workspace: &Workspace, all: &[Exercise]) -> Result<Vec<String>> {
    let solved = || all.iter().filter(|exercise| !exercise.is_handout);
    let layers: Vec<_> = solved().map(|exercise| exercise.layer.to_owned()).collect();
    let tree = derive(workspace, all, &layers)?;
    let files = tree.iter().filter(|(path, _)| path.ends_with(".md") || path.ends_with(".toml"));
    let files: Vec<_> = files.map(|(path, bytes)| (path, String::from_utf8_lossy(bytes))).collect();

    let mut findings = Vec::new();
    for exercise in solved() {
        let layer = exercise.layer;
        for line in exercise.removed_lines()?.iter().filter(|line| line.len() >= MIN_TELLING_BYTES)
        {
            for (path, text) in &files {
                if text.contains(line) {
                    findings.push(format!("{path}: `{line}` gives away the exercise of {layer}"));
                }
            }
        }
    }
    Ok(findings)
}
