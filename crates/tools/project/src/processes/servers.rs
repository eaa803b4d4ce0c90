//! The processes of the servers, which the shell starts and kills.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail};
use protocol::NodeId;
use tempfile::TempDir;

use super::{ADDRESSES_FILE, Addrs, SERVE};
use crate::{
    encode,
    machine::{Port, name},
};

/// All servers. Dropping this kills their processes, and deletes their data.
pub(super) struct Servers {
    /// `None` for a server that is down.
    processes: BTreeMap<NodeId, Option<Child>>,
    pub(super) addrs: Addrs,
    dir: TempDir,
}

impl Servers {
    /// Starts each of the `servers` with an empty directory.
    pub(super) fn start_all(servers: &[NodeId]) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("synod-project-").tempdir()?;
        let addrs = find_free_ports(servers).context("cannot find free ports")?;
        fs::write(dir.path().join(ADDRESSES_FILE), encode(&addrs))?;

        let processes = servers.iter().map(|&id| (id, None)).collect();
        let mut all = Self { processes, addrs, dir };
        for &id in servers {
            all.start(id)?;
        }
        Ok(all)
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a server that is down, with the data that it has.
    pub(super) fn start(&mut self, id: NodeId) -> Result<()> {
        if self.process(id)?.is_some() {
            bail!("{id} is running: `kill` it first");
        }

        let log = open_log_file(self.dir(), id)?;
        let mut command = Command::new(env::current_exe()?);
        command.args([SERVE, &id.0.to_string()]).arg(self.dir());
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        *self.process(id)? = Some(command.spawn().with_context(|| format!("cannot start {id}"))?);
        Ok(())
    }

    /// Ends a server's process as `kill -9` does.
    pub(super) fn kill(&mut self, id: NodeId) -> Result<()> {
        let mut child =
            self.process(id)?.take().with_context(|| format!("{id} is down already"))?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Returns a sentence for each process that has ended since the last call, other than by [`Self::kill`].
    pub(super) fn take_exits(&mut self) -> Vec<String> {
        let mut exits = Vec::new();
        for (&id, process) in &mut self.processes {
            if let Some(Ok(Some(status))) = process.as_mut().map(Child::try_wait) {
                *process = None;
                let log = log_path(self.dir.path(), id);
                exits.push(format!("{id} has ended ({status}); its log is {}", log.display()));
            }
        }
        exits
    }

    /// Returns a line for each server.
    pub(super) fn describe(&self) -> String {
        let line = |(&id, process): (&NodeId, &Option<Child>)| {
            let state =
                process.as_ref().map_or("down".to_owned(), |child| format!("pid {}", child.id()));
            format!("{:<4} {state:<12} {}", name(id), log_path(self.dir(), id).display())
        };
        self.processes.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn process(&mut self, id: NodeId) -> Result<&mut Option<Child>> {
        let process = self.processes.get_mut(&id);
        process.with_context(|| format!("there is no server {id}: `servers` lists them"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in self.processes.values_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Opens the file to which a machine appends its `tracing` events and its output.
pub(super) fn open_log_file(dir: &Path, id: NodeId) -> Result<File> {
    let path = log_path(dir, id);
    let file = File::options().create(true).append(true).open(&path);
    file.with_context(|| format!("cannot open {}", path.display()))
}

fn log_path(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(format!("{}.log", name(id)))
}

/// Lets the system choose the ports. All are held until the last is chosen, so that they differ.
fn find_free_ports(servers: &[NodeId]) -> Result<Addrs> {
    let mut listeners = Vec::new();
    let mut addrs = Addrs::new();
    for &id in servers {
        for port in Port::ALL {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            addrs.insert((id, port), listener.local_addr()?.to_string().into());
            listeners.push(listener);
        }
    }
    Ok(addrs)
}
