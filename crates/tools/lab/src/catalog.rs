//! What the page offers: layers, guided runs and mutants.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{LAYERS, worker::mutant_of};

/// The folder of the guided runs, in the working tree.
const RUNS: &str = "crates/tools/lab/runs";

/// A file with a run.
#[derive(Debug, Serialize)]
pub struct Script {
    /// The file's name without its extension.
    pub name: String,
    /// The text of its first line, if that is a comment, or else its name.
    pub title: String,
    /// The stem of its chapter in `docs/layers`, from a second line `# Chapter: STEM`.
    pub chapter: Option<String>,
    /// The name of the guided run to watch next. Only [`read_course`](Self::read_course) sets it.
    pub next: Option<String>,
    /// Its contents.
    pub text: String,
}

impl Script {
    /// Reads a script.
    ///
    /// # Errors
    ///
    /// If the file cannot be read.
    pub fn read(path: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let title = text.lines().next().and_then(|line| line.strip_prefix("# "));
        let chapter = text.lines().nth(1).and_then(|line| line.strip_prefix("# Chapter: "));
        Ok(Self {
            title: title.unwrap_or(&name).to_owned(),
            chapter: chapter.map(String::from),
            next: None,
            name,
            text,
        })
    }

    /// Reads the `.txt` files in a folder, in the order of their names.
    ///
    /// # Errors
    ///
    /// If the folder or a file cannot be read.
    pub fn read_all(folder: &Path) -> Result<Vec<Self>> {
        let entries =
            fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
        paths.sort();
        paths.iter().map(|path| Self::read(path)).collect()
    }

    /// Reads the guided runs and the runs with a broken rule, from the working tree at `root`.
    /// A run with a broken rule is followed by the first guided run of its chapter.
    ///
    /// # Errors
    ///
    /// If a run cannot be read.
    pub fn read_course(root: &Path) -> Result<(Vec<Self>, Vec<Self>)> {
        let mut guided = Self::read_all(&root.join(RUNS))?;
        let mut broken = Self::read_all(&root.join(RUNS).join("broken"))?;

        for index in 1..guided.len() {
            guided[index - 1].next = Some(guided[index].name.clone());
        }
        for script in &mut broken {
            let first = guided.iter().find(|run| run.chapter == script.chapter);
            script.next = first.map(|run| run.name.clone());
        }
        Ok((guided, broken))
    }
}

/// The settings of a running lab.
#[derive(Debug)]
pub struct Catalog {
    /// The working tree, which has the runs, the saved tests and the source files.
    pub root: PathBuf,
    /// The `name`, `layer`, `why` and `diff` of each mutant that this build can enable.
    pub mutants: Vec<Value>,
}

impl Catalog {
    /// Returns the mutant that `run` names, if any.
    ///
    /// # Errors
    ///
    /// If this build cannot enable it.
    pub fn mutant(&self, run: &str) -> Result<Option<&Value>> {
        let Some(name) = mutant_of(run) else { return Ok(None) };
        let mutant = self.mutants.iter().find(|mutant| mutant["name"] == name);
        ensure!(
            mutant.is_some(),
            "this build has no mutant {name}; start it with `cargo xtask lab`, and see `cargo xtask \
             mutants --list`"
        );
        Ok(mutant)
    }

    /// Reads the runs with a broken rule whose mutants this build can enable.
    ///
    /// # Errors
    ///
    /// If a run cannot be read.
    pub fn broken_runs(&self) -> Result<Vec<Script>> {
        let (_, mut scripts) = Script::read_course(&self.root)?;
        scripts.retain(|script| self.mutant(&script.text).is_ok());
        Ok(scripts)
    }

    /// Reads the runs again, so that a reload of the page shows an edited one.
    pub(crate) fn to_json(&self) -> Result<Value> {
        let (guided, _) = Script::read_course(&self.root)?;
        Ok(json!({
            "layers": LAYERS,
            "guided": guided,
            "broken": self.broken_runs()?,
            "mutants": self.mutants,
        }))
    }
}
