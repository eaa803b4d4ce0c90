//! Three server processes with a temporary directory. Nodes are numbered from 0.

use std::{env, fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};
use peers::servers::{NODES, Servers, free_ports};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

/// The longest wait for a server.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Running servers. Dropping them ends the processes and removes their files.
pub(crate) struct Group {
    pub(crate) servers: Servers,
    pub(crate) addrs: Vec<String>,
    dir: TempDir,
}

impl Group {
    /// Starts the servers with the flags of this process.
    pub(crate) fn start() -> Result<Self> {
        let addrs = free_ports(NODES)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let mut group = Self { servers: Servers::default(), addrs, dir: TempDir::new()? };
        for node in 0..NODES {
            let mut command = Command::new(env::current_exe()?);
            let log = group.log(node);
            command.args(env::args().skip(1)).arg("--data").arg(log.with_extension("data"));
            command.args(["--node", &node.to_string(), "--addrs", &group.addrs.join(",")]);
            group.servers.start(&mut command, &log)?;
        }
        Ok(group)
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("{node}.log"))
    }

    /// Returns what a server has printed.
    pub(crate) fn output(&self, node: usize) -> String {
        fs::read_to_string(self.log(node)).unwrap_or_default()
    }

    /// Polls until there is a value. After [`TIMEOUT`], fails with each server's last line.
    pub(crate) async fn wait_for<T>(
        &self,
        what: &str,
        poll: impl AsyncFn(&Self) -> Option<T>,
    ) -> Result<T> {
        let polling = async {
            loop {
                match poll(self).await {
                    Some(value) => return value,
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(TIMEOUT, polling).await.with_context(|| {
            let lines =
                (0..NODES).flat_map(|node| self.output(node).lines().last().map(String::from));
            format!("waiting for {what}; the servers printed {:?}", lines.collect::<Vec<_>>())
        })
    }
}
