//! The destination of a command that writes a file. Every such command writes through this module.
//!
//! Only a regular file is ever replaced. It is written under a temporary name, synced, and renamed,
//! so a power cut leaves either the old or the new contents. It keeps its owner and permissions, and a
//! new file is readable by its owner alone. A symbolic link is followed. A pipe, a device or an open
//! descriptor is written to, and `-` is standard output.
//!
//! A killed command leaves its temporary file. The next command that writes in that directory deletes
//! it. A running command holds a lock on its temporary file, which tells the two apart.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, IsTerminal, Write},
    os::{
        fd::AsFd,
        unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt, fchown},
    },
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

use crate::error::{CliError, Exit};

/// The end of the name of a temporary file.
const TEMPORARY_SUFFIX: &str = ".synod-partial";
/// The permissions of a file that only its owner can read.
pub(crate) const PRIVATE_MODE: u32 = 0o600;
/// The longest chain of symbolic links that is followed, as in Linux.
const MAX_LINKS: usize = 40;

/// What to do if the destination already holds stored data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfExists {
    Replace,
    Refuse,
}

/// A destination that has been checked. Open it before the work whose result it takes.
pub(crate) struct OutputFile {
    /// The path as the user gave it.
    name: PathBuf,
    target: Target,
    if_exists: IfExists,
    /// The permissions of the file if it is new.
    mode: u32,
}

enum Target {
    Stdout(File),
    Stream(File),
    /// The path of a regular file, which may not exist yet. It is not a symbolic link.
    Regular(PathBuf),
}

impl OutputFile {
    /// Opens `path`, which for a pipe waits for a reader.
    pub(crate) fn open(path: &Path, if_exists: IfExists) -> Result<Self, CliError> {
        let target = Target::open(path, if_exists).map_err(|error| write_error(path, &error))?;
        Ok(Self { name: path.to_owned(), target, if_exists, mode: PRIVATE_MODE })
    }

    /// Sets the permissions of the file if it is new.
    pub(crate) fn with_mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Opens `path` for a command that also prints a verdict, and so refuses standard output.
    pub(crate) fn open_beside_verdict(path: &Path) -> Result<Self, CliError> {
        let file = Self::open(path, IfExists::Replace)?;
        if file.is_stdout() {
            let message = "is standard output, where the verdict goes: name a file or a pipe";
            return Err(CliError::usage(format!("{} {message}", path.display())));
        }
        Ok(file)
    }

    pub(crate) fn is_stdout(&self) -> bool {
        matches!(self.target, Target::Stdout(_))
    }

    pub(crate) fn is_terminal(&self) -> bool {
        match &self.target {
            Target::Stdout(file) | Target::Stream(file) => file.is_terminal(),
            Target::Regular(_) => false,
        }
    }

    /// Writes the whole output. A closed pipe is an error, because the output is then incomplete.
    pub(crate) fn write(
        &self,
        contents: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), CliError> {
        let mut draft = self.begin()?;
        contents(&mut draft).map_err(|error| self.error(&error))?;
        draft.finish()
    }

    /// Begins an output that is written in parts.
    pub(crate) fn begin(&self) -> Result<Draft<'_>, CliError> {
        let sink = match &self.target {
            Target::Stdout(file) | Target::Stream(file) => Sink::Direct(file),
            Target::Regular(path) => {
                let temporary =
                    create_temporary(parent_dir(path)).map_err(|error| self.error(&error))?;
                Sink::Temporary { temporary, final_path: path }
            }
        };
        Ok(Draft { file: self, sink })
    }

    /// Syncs `temporary`, and renames it to `path` so that the new name survives a power cut.
    fn persist(&self, temporary: NamedTempFile, path: &Path) -> io::Result<()> {
        set_access(temporary.as_file(), path, self.mode);
        temporary.as_file().sync_all()?;
        match self.if_exists {
            IfExists::Replace => temporary.persist(path)?,
            IfExists::Refuse => temporary.persist_noclobber(path)?,
        };
        File::open(parent_dir(path))?.sync_all()
    }

    /// Converts the error of a write to a [`Draft`].
    pub(crate) fn error(&self, error: &io::Error) -> CliError {
        write_error(&self.name, error)
    }
}

/// An output that is being written. Dropping it leaves a regular file as it was.
pub(crate) struct Draft<'a> {
    file: &'a OutputFile,
    sink: Sink<'a>,
}

enum Sink<'a> {
    Direct(&'a File),
    Temporary { temporary: NamedTempFile, final_path: &'a Path },
}

impl Draft<'_> {
    /// Completes the output. A regular file is synced and gets its name.
    pub(crate) fn finish(self) -> Result<(), CliError> {
        let result = match self.sink {
            Sink::Direct(output) => sync_if_stored(output),
            Sink::Temporary { temporary, final_path } => self.file.persist(temporary, final_path),
        };
        result.map_err(|error| self.file.error(&error))
    }

    fn output(&mut self) -> &mut dyn Write {
        match &mut self.sink {
            Sink::Direct(output) => output,
            Sink::Temporary { temporary, .. } => temporary.as_file_mut(),
        }
    }
}

impl Write for Draft<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output().flush()
    }
}

impl Target {
    fn open(path: &Path, if_exists: IfExists) -> io::Result<Self> {
        if path == Path::new("-") {
            return stdout().map(Self::Stdout);
        }

        let resolved = follow_links(path);
        match fs::metadata(path) {
            Ok(found) if is_stdout(path, &found) => return stdout().map(Self::Stdout),
            Ok(found) => {
                let kind = found.file_type();
                let is_regular = kind.is_file() && !is_descriptor(&resolved);
                if if_exists == IfExists::Refuse && (is_regular || kind.is_block_device()) {
                    return Err(io::ErrorKind::AlreadyExists.into());
                }
                if !is_regular {
                    let file = File::options().write(true).append(kind.is_file()).open(path);
                    return file.map(Self::Stream);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        // The temporary file comes later, but a directory that cannot take it must fail now.
        rustix::fs::access(parent_dir(&resolved), rustix::fs::Access::WRITE_OK)?;
        remove_abandoned(parent_dir(&resolved));
        Ok(Self::Regular(resolved))
    }
}

/// Creates a directory and its missing parents, so that they survive a power cut. Only their owner can
/// read them.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let parents: Vec<_> = dir.ancestors().take_while(is_missing).map(parent_dir).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for parent in parents {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}

/// Waits for the lock on the file at `path`, which a command holds from reading the file until it has
/// replaced it. Returns `None` if there is no file.
pub(crate) fn lock(path: &Path) -> Result<Option<File>, CliError> {
    loop {
        let file = match File::options().write(true).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(write_error(path, &error)),
        };
        file.lock().map_err(|error| write_error(path, &error))?;
        // The previous holder of the lock may have replaced the file.
        if is_at(&file, path) {
            return Ok(Some(file));
        }
    }
}

/// Makes what the command has printed survive a power cut, if standard output is a file.
pub(crate) fn sync_stdout() -> Result<(), CliError> {
    let synced = stdout().and_then(|file| sync_if_stored(&file));
    synced.map_err(|error| write_error(Path::new("standard output"), &error))
}

/// Syncs a regular file or a disk. A pipe or a terminal cannot be synced.
fn sync_if_stored(file: &File) -> io::Result<()> {
    let kind = file.metadata()?.file_type();
    if kind.is_file() || kind.is_block_device() { file.sync_all() } else { Ok(()) }
}

/// Creates a temporary file, and locks it against [`remove_abandoned`].
fn create_temporary(dir: &Path) -> io::Result<NamedTempFile> {
    loop {
        let file = tempfile::Builder::new().prefix("").suffix(TEMPORARY_SUFFIX).tempfile_in(dir)?;
        // Another command may have deleted the file before it was locked. On a file system without
        // locks, no command deletes it.
        if file.as_file().lock().is_err() || file.path().try_exists()? {
            return Ok(file);
        }
    }
}

/// Deletes the temporary files that killed commands have left in `dir`, as far as this user may.
fn remove_abandoned(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().ends_with(TEMPORARY_SUFFIX.as_bytes())
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = File::options().write(true).open(entry.path())
            && file.try_lock().is_ok()
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Gives `file` the owner and permissions of the file at `path`, or `new_mode` if there is none.
/// Otherwise a node could no longer read its users file after root has added a user.
fn set_access(file: &File, path: &Path, new_mode: u32) {
    let mode = match fs::metadata(path) {
        Ok(old) => {
            // Only root can give a file away.
            let _ = fchown(file, Some(old.uid()), None);
            // The old group's permissions must not go to another group.
            let has_old_group = fchown(file, None, Some(old.gid())).is_ok();
            let mask = if has_old_group { 0o777 } else { 0o707 };
            old.mode() & mask
        }
        Err(_) => new_mode,
    };
    // This fails on a file system without permissions, such as FAT.
    let _ = file.set_permissions(Permissions::from_mode(mode));
}

fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns whether `path` leads to the open `file`.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |found: io::Result<fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
    id(file.metadata()) == id(fs::metadata(path))
}

/// Returns whether standard output is this pipe or file. A device such as `/dev/null` can take two
/// outputs at once, and does not count.
fn is_stdout(path: &Path, found: &fs::Metadata) -> bool {
    stdout().is_ok_and(|stdout| is_at(&stdout, path)) && !found.file_type().is_char_device()
}

/// Returns whether `path` names an open descriptor, whose holder would not see a replaced file.
fn is_descriptor(path: &Path) -> bool {
    path.starts_with("/dev/fd") || (path.starts_with("/proc") && parent_dir(path).ends_with("fd"))
}

/// Returns the end of a chain of symbolic links. Unlike `canonicalize`, it need not exist.
fn follow_links(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        match fs::read_link(&path) {
            Ok(target) if !is_descriptor(&path) => path = parent_dir(&path).join(target),
            _ => break,
        }
    }
    path
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn write_error(path: &Path, error: &io::Error) -> CliError {
    let path = path.display();
    if error.kind() == io::ErrorKind::AlreadyExists {
        let message = format!("{path} already exists: choose another name, or use --force");
        return CliError::new(Exit::Refused, message);
    }
    CliError::new(Exit::Environment, format!("cannot write {path}: {error}"))
}
