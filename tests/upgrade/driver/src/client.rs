//! A process of `upgrade-client`, which makes the calls of one release's library.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use upgrade_client::{Outcome, Reply, Request};

use crate::programs::{Programs, Release};

/// A client process. It ends when this value is dropped, or when this process dies.
pub(crate) struct Client {
    child: Child,
    requests: ChildStdin,
    replies: BufReader<ChildStdout>,
}

impl Client {
    /// Starts a client that retries each call for up to `timeout`.
    pub(crate) fn start(
        programs: &Programs,
        release: Release,
        addrs: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let mut command = Command::new(programs.path(release, "upgrade-client"));
        command.arg(addrs).arg(timeout.as_millis().to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
        let requests = child.stdin.take().expect("the input is piped");
        let replies = BufReader::new(child.stdout.take().expect("the output is piped"));
        Ok(Self { child, requests, replies })
    }

    /// Makes a call that may fail.
    pub(crate) fn try_call(&mut self, request: &Request) -> Result<Outcome> {
        let line = serde_json::to_string(request)? + "\n";
        self.requests.write_all(line.as_bytes()).context("the client has exited")?;

        let mut reply = String::new();
        ensure!(self.replies.read_line(&mut reply)? > 0, "the client has exited at {request:?}");
        Ok(serde_json::from_str(&reply)?)
    }

    /// Makes a call that must succeed.
    pub(crate) fn call(&mut self, request: &Request) -> Result<Reply> {
        self.try_call(request)?.map_err(|failure| anyhow!("{request:?}: {}", failure.message))
    }

    pub(crate) fn get(&mut self, key: &str) -> Result<Option<String>> {
        match self.call(&Request::Get { key: key.to_owned() })? {
            Reply::Value(value) => Ok(value),
            other => bail!("a get has returned {other:?}"),
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
