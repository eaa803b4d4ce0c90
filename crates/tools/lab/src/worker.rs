//! Executes runs in a child process, which speaks JSON lines.
//!
//! A mutant is enabled for a whole process. And a core that never returns costs only its worker.

use std::{
    io::{BufRead, BufReader, Write},
    panic,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use crossbeam_channel::Receiver;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Run;

/// The variable with which `cargo xtask` enables a mutant in its copy of the tree.
const MUTANT: &str = "XTASK_MUTANT";
/// The time after which a worker that has not replied is killed.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A request to a worker.
#[derive(Serialize, Deserialize)]
enum Job {
    /// Returns the `lines` and `frames` of the run, or only the frames of a further command.
    Execute { run: String, command: Option<String> },
    /// Returns a golden script with its output.
    Record(String),
}

/// Answers the jobs on standard input until it ends.
///
/// # Errors
///
/// If the parent has gone.
pub fn work() -> Result<()> {
    // The page shows each panic.
    panic::set_hook(Box::new(|_| {}));
    let mut latest = Run::default();
    for line in std::io::stdin().lines() {
        let job = serde_json::from_str(&line?)?;

        // A run is unusable after a failure, so the next job then begins with an empty one.
        let mut run = std::mem::take(&mut latest);
        let result = panic::catch_unwind(panic::AssertUnwindSafe(|| answer(job, &mut run)))
            .unwrap_or_else(|panic| Err(anyhow!(simulator::panic_text(&*panic))));
        if result.is_ok() {
            latest = run;
        }

        let reply = result.map_err(|error| format!("{error:#}"));
        writeln!(std::io::stdout(), "{}", serde_json::to_string(&reply)?)?;
    }
    Ok(())
}

fn answer(job: Job, run: &mut Run) -> Result<Value> {
    let frames = match job {
        Job::Record(script) => {
            return Ok(goldenscript::generate(&mut Run::default(), &script)?.into());
        }
        Job::Execute { run: text, command: Some(command) } if run.lines().join("\n") == text => {
            run.execute(&command)?
        }
        Job::Execute { run: text, command } => {
            *run = Run::default();
            let frames = run.execute(&text)?;
            match command {
                Some(command) => run.execute(&command)?,
                None => frames,
            }
        }
    };
    Ok(json!({ "lines": run.lines(), "frames": frames }))
}

/// The parent's handle. It starts the child process when that is needed.
pub struct Worker {
    program: PathBuf,
    process: Option<Process>,
}

struct Process {
    mutant: String,
    child: Child,
    input: ChildStdin,
    replies: Receiver<String>,
}

impl Worker {
    /// Creates a handle. `program` is the lab's executable.
    #[must_use]
    pub fn new(program: PathBuf) -> Self {
        Self { program, process: None }
    }

    /// Executes `run` with its mutant. Returns its `lines` and `frames`; with a further `command`,
    /// only the frames of that.
    ///
    /// # Errors
    ///
    /// If a command fails, or the worker does.
    pub fn execute(&mut self, run: &str, command: Option<String>) -> Result<Value> {
        self.call(mutant_of(run).unwrap_or_default(), &Job::Execute { run: run.into(), command })
    }

    /// Fills in the output of a golden script, without any mutant.
    pub(crate) fn record(&mut self, script: String) -> Result<String> {
        Ok(serde_json::from_value(self.call("", &Job::Record(script))?)?)
    }

    fn call(&mut self, mutant: &str, job: &Job) -> Result<Value> {
        let mut process = match self.process.take().filter(|process| process.mutant == mutant) {
            Some(process) => process,
            None => Process::start(&self.program, mutant).context("cannot start the simulator")?,
        };

        // After an error, the process is dropped here, which kills it.
        writeln!(process.input, "{}", serde_json::to_string(job)?)?;
        let reply = process
            .replies
            .recv_timeout(REPLY_TIMEOUT)
            .context("the simulator hangs or has crashed; go on from an earlier event")?;
        self.process = Some(process);
        serde_json::from_str::<Result<Value, String>>(&reply)?.map_err(|error| anyhow!(error))
    }
}

/// Returns the mutant that the `start` line of a run names.
pub(crate) fn mutant_of(run: &str) -> Option<&str> {
    let start = run.lines().find(|line| line.starts_with("start "))?;
    start.split(' ').find_map(|word| word.strip_prefix("mutant="))
}

impl Process {
    fn start(program: &Path, mutant: &str) -> Result<Self> {
        let mut command = Command::new(program);
        command.arg("--worker").env(MUTANT, mutant).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let input = child.stdin.take().expect("pipes");
        let output = child.stdout.take().expect("pipes");

        // A thread reads the replies, because a read from a pipe has no timeout.
        let (sender, replies) = crossbeam_channel::bounded(1);
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Ok(Self { mutant: mutant.into(), child, input, replies })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
