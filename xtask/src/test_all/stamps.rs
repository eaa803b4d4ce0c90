//! Remembers for `test-all --changed` which test programs have passed.
//!
//! A program's *stamp* is a file whose modification time is that of the last build that passed. It lists
//! the tests that have passed as they would with `--long`.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::SystemTime,
};

use anyhow::Result;

use crate::{Workspace, programs::Program};

fn folder(workspace: &Workspace) -> PathBuf {
    workspace.target.join("test-all")
}

fn stamp(workspace: &Workspace, program: &Program) -> PathBuf {
    folder(workspace).join(program.path.file_name().unwrap_or_default())
}

pub(super) fn write(
    workspace: &Workspace,
    program: &Program,
    built_at: SystemTime,
    complete: &[String],
) -> Result<()> {
    fs::create_dir_all(folder(workspace))?;
    let mut file = File::create(stamp(workspace, program))?;
    file.write_all(complete.join("\n").as_bytes())?;
    Ok(file.set_modified(built_at)?)
}

/// Returns the tests of a program that need no run with `--long`, if the program is unchanged.
pub(super) fn complete_tests(workspace: &Workspace, program: &Program) -> Result<Vec<String>> {
    Ok(fs::read_to_string(stamp(workspace, program))?.lines().map(str::to_owned).collect())
}

/// Returns an unused path, at which one test can create a file.
pub(super) fn new_marker(workspace: &Workspace) -> Result<PathBuf> {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    fs::create_dir_all(folder(workspace))?;
    Ok(folder(workspace).join(format!("marker-{}-{}", process::id(), COUNT.fetch_add(1, Relaxed))))
}

pub(super) fn remove(workspace: &Workspace, program: &Program) {
    let _ = fs::remove_file(stamp(workspace, program));
}

/// Whether the program, its package and the pages that tests read are older than its stamp.
pub(super) fn is_unchanged(workspace: &Workspace, program: &Program) -> Result<bool> {
    let pages = last_modified(&workspace.root.join("README.md"))?
        .max(last_modified(&workspace.root.join("docs"))?);
    let code = last_modified(&program.path)?.max(last_modified(&program.folder)?);
    Ok(code.max(pages) < last_modified(&stamp(workspace, program))?)
}

/// Returns the latest modification time of a file or of anything in a folder.
fn last_modified(path: &Path) -> Result<SystemTime> {
    let mut changed = fs::metadata(path)?.modified()?;
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            changed = changed.max(last_modified(&entry?.path())?);
        }
    }
    Ok(changed)
}
