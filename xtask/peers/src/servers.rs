//! The processes of a system other than the `synod` binary.

use std::{
    fs::File,
    net::TcpListener,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// The number of servers of each system.
pub const NODES: usize = 3;

/// Child processes that end on drop.
#[derive(Default)]
pub struct Servers(Vec<Child>);

impl Servers {
    /// Starts a server, with its output in the file `log`.
    pub fn start(&mut self, command: &mut Command, log: &Path) -> Result<()> {
        let log = File::create(log)?;
        self.0.push(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    /// Returns the process id of the `index`th of the remaining servers.
    pub fn pid(&self, index: usize) -> u32 {
        self.0[index].id()
    }

    /// Ends the `index`th of the remaining servers with SIGKILL, and waits until it is gone.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        self.0[index].kill()?;
        self.0.remove(index).wait()?;
        Ok(())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // After SIGKILL, PostgreSQL would leave its own children and shared memory behind.
            // An error means that the child has already exited.
            let _ = kill_process(Pid::from_child(child), Signal::QUIT);
            let _ = child.wait();
        }
    }
}

/// Returns loopback ports that were just free.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Runs a program to its end and returns its standard output. Fails if the program fails.
pub fn stdout(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_owned();
    let output = command.output().with_context(|| format!("cannot run {}", program.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} failed: {errors}", program.display());
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the third word of `--version`, as in `etcd Version: 3.4.23`.
pub fn version(mut program: Command) -> Option<String> {
    Some(stdout(program.arg("--version")).ok()?.split_whitespace().nth(2)?.to_owned())
}
