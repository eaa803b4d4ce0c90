//! A copy of the repository in memory, from which mutants and exercises are derived.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};

use crate::Workspace;

/// The contents of each file, by its path in the repository.
pub(crate) type Tree = BTreeMap<String, Vec<u8>>;

pub(crate) fn read_tree(workspace: &Workspace) -> Result<Tree> {
    Ok(read_files(&workspace.root, workspace.files()?))
}

/// Reads those of `paths` that exist in `folder`.
pub(crate) fn read_files(folder: &Path, paths: impl IntoIterator<Item = String>) -> Tree {
    let read = |path: String| Some((path.clone(), fs::read(folder.join(path)).ok()?));
    paths.into_iter().filter_map(read).collect()
}

pub(crate) fn text<'a>(tree: &'a Tree, file: &str) -> Result<&'a str> {
    Ok(str::from_utf8(tree.get(file).with_context(|| format!("there is no file {file}"))?)?)
}

/// Makes `folder` equal to `tree`. Unchanged files are not touched, so cargo does not rebuild them.
pub(crate) fn write_tree(folder: &Path, tree: &Tree) -> Result<()> {
    fs::create_dir_all(folder)?;
    let files: BTreeMap<PathBuf, _> =
        tree.iter().map(|(path, bytes)| (folder.join(path), bytes)).collect();

    // Remove the files that the tree does not have.
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            } else if !files.contains_key(&entry.path()) {
                fs::remove_file(entry.path())?;
            }
        }
    }

    for (path, bytes) in files {
        if fs::read(&path).ok().as_ref() != Some(bytes) {
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            fs::write(path, bytes)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs::File, time::SystemTime};

    use super::*;

    #[test]
    fn second_copy_touches_only_what_changed() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let path = |name| folder.path().join(name);
        let tree = |files: &[(&str, &str)]| {
            files.iter().map(|&(path, text)| (path.into(), text.into())).collect::<Tree>()
        };
        write_tree(folder.path(), &tree(&[("a/same", "1"), ("changed", "1"), ("a/gone", "1")]))?;
        File::open(path("a/same"))?.set_modified(SystemTime::UNIX_EPOCH)?;
        write_tree(folder.path(), &tree(&[("a/same", "1"), ("changed", "2")]))?;
        assert_eq!(fs::metadata(path("a/same"))?.modified()?, SystemTime::UNIX_EPOCH);
        assert_eq!(fs::read_to_string(path("changed"))?, "2");
        assert!(!path("a/gone").exists());
        Ok(())
    }
}
