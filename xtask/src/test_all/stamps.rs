//! Remembers for `test-all --changed` which test programs have passed.
//!
//! A program's *stamp* is a file whose modification time is that of the last build that passed.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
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

pub(super) fn write(workspace: &Workspace, program: &Program, built_at: SystemTime) -> Result<()> {
    fs::create_dir_all(folder(workspace))?;
    Ok(File::create(stamp(workspace, program))?.set_modified(built_at)?)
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
