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

/// A destination that has been checked. Open it before the work whose result it takes.
pub(crate) struct OutputFile {
    /// The path as the user gave it.
    name: PathBuf,
    target: Target,
    can_replace: bool,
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
    /// Opens `path`, which for a pipe waits for a reader. Refuses to overwrite stored data unless
    /// `can_replace` is set.
    pub(crate) fn open(path: &Path, can_replace: bool) -> Result<Self, CliError> {
        let target = Target::open(path, can_replace).map_err(|error| write_error(path, &error))?;
        Ok(Self { name: path.to_owned(), target, can_replace, mode: PRIVATE_MODE })
    }

    /// Sets the permissions of the file if it is new.
    pub(crate) fn with_mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Opens `path` for a command that also prints a verdict, and so refuses standard output.
    pub(crate) fn open_beside_verdict(path: &Path) -> Result<Self, CliError> {
        let can_replace = true;
        let file = Self::open(path, can_replace)?;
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
                let temporary = create_temporary(parent_dir(path));
                Sink::Temporary(temporary.map_err(|error| self.error(&error))?, path)
            }
        };
        Ok(Draft { file: self, sink })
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
    /// A temporary file, and its final path.
    Temporary(NamedTempFile, &'a Path),
}

impl Draft<'_> {
    /// Completes the output. A regular file is synced and gets its name.
    pub(crate) fn finish(self) -> Result<(), CliError> {
        let Self { file, sink } = self;
        let finish = || match sink {
            Sink::Direct(output) => sync_if_stored(output),
            Sink::Temporary(temporary, path) => {
                set_access(temporary.as_file(), path, file.mode);
                temporary.as_file().sync_all()?;
                if file.can_replace {
                    temporary.persist(path)?
                } else {
                    temporary.persist_noclobber(path)?
                };
                File::open(parent_dir(path))?.sync_all()
            }
        };
        finish().map_err(|error| file.error(&error))
    }

    fn output(&mut self) -> &mut dyn Write {
        match &mut self.sink {
            Sink::Direct(output) => output,
            Sink::Temporary(temporary, _) => temporary.as_file_mut(),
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
    fn open(path: &Path, can_replace: bool) -> io::Result<Self> {
        if path == Path::new("-") {
            return stdout().map(Self::Stdout);
        }
        let resolved = follow_links(path);
        match fs::metadata(path) {
            Ok(found) if is_stdout(path, &found) => return stdout().map(Self::Stdout),
            Ok(found) => {
                let kind = found.file_type();
                let is_regular = kind.is_file() && !is_descriptor(&resolved);
                if !can_replace && (is_regular || kind.is_block_device()) {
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
        rustix::fs::access(parent_dir(&resolved), rustix::fs::Access::WRITE_OK)?;
        remove_abandoned(parent_dir(&resolved));
        Ok(Self::Regular(resolved))
    }
}

/// Creates a directory and its missing parents, so that they survive a power cut. Only their owner can
/// read them.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    let missing = dir.ancestors().take_while(|it| !it.as_os_str().is_empty() && !it.exists());
    let parents: Vec<_> = missing.map(parent_dir).collect();
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    parents.into_iter().try_for_each(|parent| File::open(parent)?.sync_all())
}

/// Waits for the lock on the file at `path`, which a command holds from reading the file until it has
/// replaced it. Returns `None` if there is no file.
pub(crate) fn lock(path: &Path) -> Result<Option<File>, CliError> {
    let lock = || loop {
        let file = match File::options().write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        file.lock()?;
        // The previous holder of the lock may have replaced the file.
        if is_at(&file, path) {
            return Ok(Some(file));
        }
    };
    lock().map_err(|error| write_error(path, &error))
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
    let mode = fs::metadata(path).map_or(new_mode, |old| {
        // Only root can give a file away. The old group's permissions must not go to another group.
        let _ = fchown(file, Some(old.uid()), None);
        old.mode() & if fchown(file, None, Some(old.gid())).is_ok() { 0o777 } else { 0o707 }
    });
    // This fails on a file system without permissions, such as FAT.
    let _ = file.set_permissions(Permissions::from_mode(mode));
}

fn stdout() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns whether `path` leads to the open `file`.
fn is_at(file: &File, path: &Path) -> bool {
    let id = |found: io::Result<fs::Metadata>| found.ok().map(|it| (it.dev(), it.ino()));
    id(file.metadata()) == id(fs::metadata(path))
}

/// Returns whether standard output is this pipe or file. A device such as `/dev/null` can take two
/// outputs at once, and does not count.
fn is_stdout(path: &Path, found: &fs::Metadata) -> bool {
    stdout().is_ok_and(|stdout| is_at(&stdout, path)) && !found.file_type().is_char_device()
}

/// Returns whether `path` names an open descriptor, whose holder would not see a replaced file.
fn is_descriptor(path: &Path) -> bool {
    path.starts_with("/dev/fd") || path.starts_with("/proc") && parent_dir(path).ends_with("fd")
}

/// Returns the end of a chain of symbolic links. Unlike `canonicalize`, it need not exist.
fn follow_links(path: &Path) -> PathBuf {
    let follow = |link: &PathBuf| {
        let target = fs::read_link(link).ok().filter(|_| !is_descriptor(link))?;
        Some(parent_dir(link).join(target))
    };
    let chain = std::iter::successors(Some(path.to_owned()), follow);
    chain.take(MAX_LINKS + 1).last().expect("the chain starts with `path`")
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
