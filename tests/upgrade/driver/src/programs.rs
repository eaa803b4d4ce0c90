//! The binaries of the two releases, and their command lines.

use std::{
    fmt,
    fs::File,
    io::{Read, Seek},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::wait::{Poll, wait_for};

/// The exit code of `synod` for a request that it has refused.
pub(crate) const EXIT_REFUSED: i32 = 4;
/// The exit code of `synod` for a problem in the environment, such as a directory of another release.
pub(crate) const EXIT_ENVIRONMENT: i32 = 6;

/// The last release, or today's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    Old,
    New,
}

impl Release {
    pub(crate) const BOTH: [Self; 2] = [Self::Old, Self::New];

    pub(crate) fn other(self) -> Self {
        match self {
            Self::Old => Self::New,
            Self::New => Self::Old,
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Old => "old",
            Self::New => "new",
        })
    }
}

/// The folders with the programs of each release.
#[derive(Clone)]
pub(crate) struct Programs {
    old: PathBuf,
    new: PathBuf,
}

impl Programs {
    /// Fails if both folders have the same release, with which each check would pass.
    pub(crate) fn new(old: &Path, new: &Path) -> Result<Self> {
        let programs = Self { old: old.to_owned(), new: new.to_owned() };
        let version = programs.version(Release::Old)?;
        ensure!(version != programs.version(Release::New)?, "both binaries are of {version}");
        Ok(programs)
    }

    /// Returns the version that the binary reports, such as `0.1.0`.
    pub(crate) fn version(&self, release: Release) -> Result<String> {
        let output = self.succeed(release, &["version", "--verbose", "-o", "json"])?;
        let report: Value = serde_json::from_str(&output)?;
        Ok(report["version"].as_str().context("`synod version` has no version")?.to_owned())
    }

    pub(crate) fn path(&self, release: Release, program: &str) -> PathBuf {
        match release {
            Release::Old => self.old.join(program),
            Release::New => self.new.join(program),
        }
    }

    /// Starts a command of `synod`.
    pub(crate) fn spawn(&self, release: Release, arguments: &[&str]) -> Result<Running> {
        // Unlike a pipe, a file never blocks the command while nobody reads.
        let stdout = tempfile::tempfile()?;
        let stderr = tempfile::tempfile()?;
        let mut command = Command::new(self.path(release, "synod"));
        command.args(arguments).env_clear();
        // The command exits when this pipe closes, so it cannot outlive this process.
        command.env("SYNOD_EXIT_WITH_PARENT", "1").stdin(Stdio::piped());
        command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);

        let child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
        let name = format!("the {release} `synod {}`", arguments.join(" "));
        Ok(Running { name, child, stdout, stderr })
    }

    /// Runs a command of `synod` to its end.
    pub(crate) fn run(&self, release: Release, arguments: &[&str]) -> Result<Output> {
        let mut running = self.spawn(release, arguments)?;
        wait_for(|| match running.try_finish()? {
            Some(output) => Ok(Poll::Ready(output)),
            None => Ok(Poll::Pending(format!("{} still runs", running.name))),
        })
    }

    /// Runs a command of `synod` that must succeed, and returns its standard output.
    pub(crate) fn succeed(&self, release: Release, arguments: &[&str]) -> Result<String> {
        let output = self.run(release, arguments)?;
        ensure!(output.status.success(), "{output}");
        Ok(output.stdout)
    }
}

/// A running command. Dropping it kills the command with SIGKILL.
pub(crate) struct Running {
    name: String,
    child: Child,
    stdout: File,
    stderr: File,
}

impl Running {
    /// Returns the output if the command has ended.
    pub(crate) fn try_finish(&mut self) -> Result<Option<Output>> {
        let Some(status) = self.child.try_wait()? else { return Ok(None) };
        let stdout = read_from_start(&mut self.stdout)?;
        let stderr = read_from_start(&mut self.stderr)?;
        Ok(Some(Output { name: self.name.clone(), status, stdout, stderr }))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn read_from_start(file: &mut File) -> Result<String> {
    let mut text = String::new();
    file.rewind()?;
    file.read_to_string(&mut text)?;
    Ok(text)
}

/// A command that has ended.
pub(crate) struct Output {
    name: String,
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, status, stdout, stderr } = self;
        write!(f, "{name} has ended with {status}: {}", format!("{stdout}{stderr}").trim_end())
    }
}
