//! `cargo xtask lab`: runs the lab on a copy of the working tree that has all mutants applied.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::{
    Workspace,
    failure::TestRun,
    mutants,
    process::{catch_interrupt, is_interrupted, isolated, run_inherited, run_with_timeout},
};

/// The timeout of a recorded test. Recording is slow, and a livelock has millions of events.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(120);

/// Builds the lab and runs it with `arguments`.
pub(crate) fn run(workspace: &Workspace, arguments: &[String]) -> Result<bool> {
    let (program, mutants) = mutants::build_lab(workspace)?;
    let list = file(workspace, "mutants.json")?;
    fs::write(&list, mutants.to_string())?;
    let mut lab = isolated(&program);
    run_inherited(lab.arg("--root").arg(&workspace.root).arg("--mutants").arg(list).args(arguments))
}

/// Repeats a failing test while it records its events, and opens those in the lab.
pub(crate) fn replay(workspace: &Workspace, test: &TestRun<'_>) -> Result<bool> {
    let recording = file(workspace, "recording.json")?;
    catch_interrupt()?;
    println!("recording {}", test.name);
    record(test, &recording, RECORDING_TIMEOUT)?;
    run(workspace, &["--recording".into(), recording.display().to_string()])
}

fn record(test: &TestRun<'_>, recording: &Path, timeout: Duration) -> Result<()> {
    fs::write(recording, "")?;
    let output = run_with_timeout(test.command().env("SYNOD_RECORDING", recording), timeout)?;

    let test = test.name;
    ensure!(!is_interrupted(), "interrupted");
    ensure!(
        output.status.is_some(),
        "{test} still runs after {timeout:?}, which is too long for the lab; \
         use --trace in place of --lab to print its events"
    );

    print!("{}", output.combined());
    ensure!(!output.succeeded(), "{test} passes, so there is no failure to show");
    ensure!(
        fs::metadata(recording)?.len() > 0,
        "{test} fails outside the simulator, so the lab cannot show it"
    );
    Ok(())
}

fn file(workspace: &Workspace, name: &str) -> Result<PathBuf> {
    let folder = workspace.target.join("lab");
    fs::create_dir_all(&folder)?;
    Ok(folder.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::programs::Program;

    /// Records a shell script in place of a test.
    fn record_script(script: &str, timeout: Duration) -> Result<()> {
        let root = tempfile::tempdir()?;
        fs::write(root.path().join("script"), script)?;
        let program = Program::of_scripts(root.path());
        record(&TestRun::new(&program, "script"), &root.path().join("recording"), timeout)
    }

    #[test]
    fn failure_is_recorded_unless_it_comes_too_late() {
        let fails = r#"echo {} > "$SYNOD_RECORDING"; false"#;
        record_script(fails, RECORDING_TIMEOUT).unwrap();
        let late = record_script(&format!("sleep 60; {fails}"), Duration::from_millis(50));
        assert!(late.unwrap_err().to_string().contains("use --trace"));
    }
}
