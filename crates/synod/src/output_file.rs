//! The destination of a command that writes to a file that the user names.
//!
//! Only a regular file is ever replaced. It is written under a temporary name, readable by its
//! owner alone, and renamed when it is complete. A symbolic link is followed. A pipe, a device or
//! an open descriptor is written to, and `-` is standard output.

use std::{
    fs::{self, File},
    io::{self, IsTerminal, Write},
    os::{
        fd::AsFd,
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

use crate::error::{CliError, Exit};

/// The longest chain of symbolic links that is followed, as in Linux.
const MAX_LINKS: usize = 40;

/// A destination that has been checked. Open it before the work whose result it takes.
pub(crate) struct OutputFile {
    /// The path as the user gave it.
    name: PathBuf,
    target: Target,
    can_replace: bool,
}

enum Target {
    Stdout,
    Stream(File),
    /// The path of a regular file, which may not exist yet. It is not a symbolic link.
    Regular(PathBuf),
}

impl OutputFile {
    /// Opens `path`, which for a pipe waits for a reader. Refuses to overwrite stored data unless
    /// `can_replace` is set.
    pub(crate) fn open(path: &Path, can_replace: bool) -> Result<Self, CliError> {
        let target = Target::open(path, can_replace).map_err(|error| write_error(path, &error))?;
        Ok(Self { name: path.to_owned(), target, can_replace })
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
        matches!(self.target, Target::Stdout)
    }

    pub(crate) fn is_terminal(&self) -> bool {
        match &self.target {
            Target::Stdout => io::stdout().is_terminal(),
            Target::Stream(file) => file.is_terminal(),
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
            Target::Stdout => Sink::Direct(Box::new(io::stdout())),
            Target::Stream(file) => Sink::Direct(Box::new(file)),
            Target::Regular(path) => {
                let temporary = NamedTempFile::new_in(parent_dir(path));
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
    Direct(Box<dyn Write + 'a>),
    /// A temporary file, and its final path.
    Temporary(NamedTempFile, &'a Path),
}

impl Draft<'_> {
    /// Completes the output. A regular file is synced and gets its name.
    pub(crate) fn finish(self) -> Result<(), CliError> {
        let Self { file, sink } = self;
        let finish = || match sink {
            Sink::Direct(mut output) => output.flush(),
            Sink::Temporary(temporary, path) => {
                temporary.as_file().sync_all()?;
                match file.can_replace {
                    true => temporary.persist(path)?,
                    false => temporary.persist_noclobber(path)?,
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
            return Ok(Self::Stdout);
        }
        let resolved = follow_links(path);
        match fs::metadata(path) {
            Ok(found) if is_stdout(&found) => return Ok(Self::Stdout),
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
        Ok(Self::Regular(resolved))
    }
}

/// Returns whether standard output is this pipe or file. A device such as `/dev/null` can take two
/// outputs at once, and does not count.
fn is_stdout(file: &fs::Metadata) -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|fd| File::from(fd).metadata());
    stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (file.dev(), file.ino()))
        && !file.file_type().is_char_device()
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
