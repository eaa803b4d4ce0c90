//! `cargo xtask exercise`: removes the bodies of a layer's main functions, for a reader to write.
//!
//! **No file is overwritten before a copy of it is in `.exercises`.** The copies from the start of an
//! exercise are its solution. `tests/exercises.toml` names the functions.

mod handout;
mod source;

use std::{
    collections::BTreeMap,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use source::{Function, Functions};

use crate::{
    LAYERS, Workspace,
    tree::{Tree, read_files, read_tree, text, write_tree},
};

/// The file that defines the exercises.
const MANIFEST: &str = "tests/exercises.toml";

/// The folder of the copies. It is outside `target`, which people delete.
const COPIES: &str = ".exercises";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Set up the exercises of these layers. Without a layer, list all exercises.
    #[arg(value_name = "LAYER", value_parser = LAYERS)]
    layers: Vec<String>,
    /// Print the solution, and change nothing.
    #[arg(long, group = "action", requires = "layers")]
    solution: bool,
    /// Put the solution back, and keep your version in `.exercises`.
    #[arg(long, group = "action", requires = "layers")]
    restore: bool,
    /// Export the repository to this new folder, without the solutions of these layers.
    #[arg(long, value_name = "FOLDER", group = "action", requires = "layers")]
    handout: Option<PathBuf>,
}

/// An entry of [`MANIFEST`], which describes the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Exercise {
    #[serde(skip)]
    layer: &'static str,
    /// The repository.
    #[serde(skip)]
    root: PathBuf,
    title: String,
    #[serde(default)]
    read: Vec<String>,
    write: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    remove: BTreeMap<String, Vec<String>>,
    /// Whether this tree is a handout that lacks the solution.
    #[serde(default)]
    is_handout: bool,
}

/// A source file in which an exercise has functions.
struct ExerciseFile<'a> {
    path: String,
    /// The functions whose bodies the reader writes.
    write: &'a [String],
    /// The helpers that only those bodies call.
    remove: &'a [String],
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let all = load(&workspace.root)?;
    if options.layers.is_empty() {
        list(&all);
        return Ok(());
    }
    if let Some(folder) = &options.handout {
        return handout::export(workspace, &all, &options.layers, folder);
    }

    for exercise in
        all.iter().filter(|exercise| options.layers.iter().any(|name| name == exercise.layer))
    {
        if options.solution {
            print!("{}", exercise.functions(&exercise.solved()?, |function| function.whole)?);
        } else if options.restore {
            println!("The solution is back. Your version is in {}", exercise.restore()?.display());
        } else {
            if !exercise.start()? {
                println!("This exercise is set up already, so no file has changed.\n");
            }
            exercise.print_task();
        }
    }
    Ok(())
}

/// Returns the layers that have a `todo!` in a file of their exercise.
pub(crate) fn unwritten_layers(workspace: &Workspace) -> Result<Vec<&'static str>> {
    let all = load(&workspace.root)?.into_iter();
    Ok(all.filter(Exercise::is_unwritten).map(|exercise| exercise.layer).collect())
}

/// Writes the handout of `layer` below the build folder.
pub(crate) fn build_copy(workspace: &Workspace, layer: &str) -> Result<Workspace> {
    let root = workspace.target.join("exercises").join("tree");
    let target = workspace.target.join("exercises").join("target");
    write_tree(&root, &handout::derive(workspace, &load(&workspace.root)?, &[layer.into()])?)?;
    Ok(Workspace { root, target })
}

/// Finds exercises that no longer apply to the source, and what their handouts would give away.
pub(crate) fn findings(workspace: &Workspace) -> Result<Vec<String>> {
    let all = load(&workspace.root)?;
    let mut findings = handout::leaks(workspace, &all)
        .unwrap_or_else(|error| vec![format!("{MANIFEST}: {error:#}")]);
    let files = all.iter().flat_map(Exercise::files_to_read);
    let missing = files.filter(|path| !workspace.root.join(path).is_file());
    findings.extend(missing.map(|path| format!("{MANIFEST}: there is no {path} to read")));
    Ok(findings)
}

/// Reads the exercises, in the order of study.
fn load(root: &Path) -> Result<Vec<Exercise>> {
    let text = fs::read_to_string(root.join(MANIFEST)).context(MANIFEST)?;
    let mut entries: BTreeMap<String, Exercise> = toml::from_str(&text).context(MANIFEST)?;
    let take = |layer| {
        let entry = entries.remove(layer).with_context(|| format!("{MANIFEST} lacks {layer}"))?;
        Ok(Exercise { layer, root: root.to_owned(), ..entry })
    };
    LAYERS.into_iter().map(take).collect()
}

fn list(all: &[Exercise]) {
    println!("    layer        lines  you write");
    for (number, exercise @ Exercise { layer, title, .. }) in (1..).zip(all) {
        let lines = exercise.removed_lines().map_or(String::new(), |lines| lines.len().to_string());
        let state = if exercise.is_started() { " (set up)" } else { "" };
        println!("{number:2}  {layer:13}{lines:>5}  {title}{state}");
    }
    println!("\nSet one up with `cargo xtask exercise LAYER`. docs/guides/exercises.md says more.");
}

impl Exercise {
    /// Saves the files and removes the bodies. Returns false if that was done before.
    fn start(&self) -> Result<bool> {
        if self.is_started() {
            return Ok(false);
        }

        let blanked = self.blanked()?;
        if self.copies("solution").exists() {
            fs::rename(self.copies("solution"), self.new_copies("earlier"))?;
        }
        write_files(&self.copies("solution"), &self.current())?;
        write_files(&self.root, &blanked)?;
        Ok(true)
    }

    /// Saves the files and puts the solution back. Returns the folder of the saved files.
    fn restore(&self) -> Result<PathBuf> {
        ensure!(
            self.is_started(),
            "the exercise of {} is not set up, so nothing has changed",
            self.layer
        );

        let solved = self.solved()?;
        let folder = self.new_copies("attempt");
        write_files(&folder, &read_files(&self.root, solved.keys().cloned()))?;
        write_files(&self.root, &solved)?;
        fs::remove_dir_all(self.copies("solution"))?;
        Ok(folder)
    }

    /// Returns whether the exercise is set up. It is not if git has put the bodies back.
    fn is_started(&self) -> bool {
        let bodies = |files| self.functions(&files, |function| function.body).ok();
        let saved = self.saved();
        let current = self.current();
        self.is_handout || (saved != current && bodies(saved) != bodies(current))
    }

    fn is_unwritten(&self) -> bool {
        let read = |file: ExerciseFile<'_>| fs::read_to_string(self.root.join(file.path)).ok();
        let has_todo =
            |text: String| text.lines().any(|line| line.trim_start().starts_with("todo!("));
        self.files().filter_map(read).any(has_todo)
    }

    /// Returns the files with the solution.
    fn solved(&self) -> Result<Tree> {
        ensure!(!self.is_handout, "this handout has no solution of {}; ask its author", self.layer);
        Ok(if self.is_started() { self.saved() } else { self.current() })
    }

    /// Returns the files without the solution.
    fn blanked(&self) -> Result<Tree> {
        let mut files = self.solved()?;
        for ExerciseFile { path, write, remove } in self.files() {
            let blanked =
                source::blank(text(&files, &path)?, write, remove).context(path.clone())?;
            files.insert(path, blanked.into_bytes());
        }
        Ok(files)
    }

    /// Returns one `part` of each function of the exercise, with an empty line after it.
    fn functions(&self, files: &Tree, part: fn(Function) -> Range<usize>) -> Result<String> {
        let mut parts = String::new();
        for ExerciseFile { path, write, remove } in self.files() {
            let text = text(files, &path)?;
            let functions = Functions::parse(text).context(path.clone())?;
            for name in write.iter().chain(remove) {
                parts += &format!("{}\n", &text[part(functions.find(name).context(path.clone())?)]);
            }
        }
        Ok(parts)
    }

    /// Returns the lines of code in the bodies of the solution, without their indentation.
    fn removed_lines(&self) -> Result<Vec<String>> {
        let bodies = self.functions(&self.solved()?, |function| function.body)?;
        let lines = bodies
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with("//"));
        Ok(lines.map(str::to_owned).collect())
    }

    fn print_task(&self) {
        let Self { layer, title, .. } = self;
        println!("{layer}: {title}\n\nRead the chapter, and the files whose types you will use:\n");
        println!("  docs/layers/{layer}.md");
        for path in self.files_to_read() {
            println!("  {path}");
        }

        println!("\nThen read these files, and write these functions as their docs say:\n");
        for ExerciseFile { path, write, .. } in self.files() {
            println!("  {path}\n      {}", write.join(", "));
        }

        println!("\nGet a verdict:      cargo xtask test {layer} --only");
        println!("With those above:   cargo xtask test {layer}");
        if !self.is_handout {
            println!("See the solution:   cargo xtask exercise {layer} --solution");
            println!("Put it back:        cargo xtask exercise {layer} --restore");
        }
    }

    fn files_to_read(&self) -> impl Iterator<Item = String> {
        self.read.iter().map(|file| {
            if file.starts_with("crates/") {
                file.clone()
            } else {
                format!("crates/{}/src/{file}", self.layer)
            }
        })
    }

    fn files(&self) -> impl Iterator<Item = ExerciseFile<'_>> {
        self.write.iter().map(|(file, write)| ExerciseFile {
            path: format!("crates/{}/src/{file}", self.layer),
            write,
            remove: self.remove.get(file).map_or(&[], Vec::as_slice),
        })
    }

    fn current(&self) -> Tree {
        read_files(&self.root, self.files().map(|file| file.path))
    }

    /// Returns the files as they were at the start. The manifest may have named others then.
    fn saved(&self) -> Tree {
        let copy = Workspace { root: self.copies("solution"), target: PathBuf::new() };
        self.current().into_iter().chain(read_tree(&copy).unwrap_or_default()).collect()
    }

    /// Returns a folder such as `name-2` that does not exist.
    fn new_copies(&self, name: &str) -> PathBuf {
        let mut folders = (1..).map(|number| self.copies(&format!("{name}-{number}")));
        folders.find(|folder| !folder.exists()).expect("a number is free")
    }

    fn copies(&self, name: &str) -> PathBuf {
        self.root.join(COPIES).join(self.layer).join(name)
    }
}

/// Writes `files` into `folder`, and leaves its other files alone.
fn write_files(folder: &Path, files: &Tree) -> Result<()> {
    for (path, bytes) in files {
        let path = folder.join(path);
        fs::create_dir_all(path.parent().unwrap_or(folder))?;
        fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
