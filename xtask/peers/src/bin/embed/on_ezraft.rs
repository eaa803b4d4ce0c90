//! The queue on ezraft, with its default settings and its HTTP server.

use std::{collections::BTreeMap, fmt, io};

use anyhow::Result;
use async_trait::async_trait;
use ezraft::{EzApp, EzConfig, EzEntry, EzMeta, EzRaft, EzSnapshot, EzStorage, Loaded, Persist};
use peers::servers::NODES;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    group::{Group, POLL_INTERVAL, TIMEOUT},
    load,
    queue::{Command, Job, Queue},
};

#[async_trait]
impl EzApp for Queue {
    type Request = Command;
    type Response = Option<Job>;
    type ReadRequest = usize;
    type ReadResponse = Vec<Job>;

    async fn apply(&mut self, command: Command) -> Option<Job> {
        self.execute(command)
    }

    fn read(&self, count: usize) -> Vec<Job> {
        self.oldest(count)
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// Storage without I/O, which bounds what a user could gain by replacing ezraft's files.
#[derive(Default)]
pub(crate) struct Memory {
    meta: EzMeta,
    snapshot: Option<EzSnapshot>,
    log: BTreeMap<u64, EzEntry<Queue>>,
}

#[async_trait]
impl EzStorage<Queue> for Memory {
    async fn load(&mut self) -> io::Result<Loaded> {
        Ok(Loaded { meta: self.meta.clone(), snapshot: self.snapshot.clone() })
    }

    async fn persist(&mut self, change: Persist<Queue>) -> io::Result<()> {
        match change {
            Persist::Meta(meta) => self.meta = meta,
            Persist::Snapshot(snapshot) => self.snapshot = Some(snapshot),
            Persist::LogEntry(entry) => {
                self.log.insert(entry.log_id.1, entry);
            }
            Persist::DeleteLogs { from, to } => self.log.retain(|at, _| !(from..to).contains(at)),
        }
        Ok(())
    }

    async fn read_logs(&mut self, from: u64, to: u64) -> io::Result<Vec<EzEntry<Queue>>> {
        Ok(self.log.range(from..to).map(|(_, entry)| entry.clone()).collect())
    }
}

/// Runs a node. The first creates the group and leads it, and the others join one at a time.
pub(crate) async fn serve(
    node: usize,
    addrs: &[String],
    storage: impl EzStorage<Queue>,
) -> Result<()> {
    let raft = if node == 0 {
        EzRaft::create(&addrs[0], Queue::default(), storage, EzConfig::default()).await?
    } else {
        let first = Client::new(&addrs[0])?;
        while first.voters().await != Some(node) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        EzRaft::join(&addrs[node], &addrs[0], Queue::default(), storage, EzConfig::default())
            .await?
    };
    Ok(raft.serve().await?)
}

/// Returns a client of the leader, once all nodes vote. A follower would add a hop to each write.
pub(crate) async fn connect(group: &Group) -> Result<Client> {
    let client = Client::new(&group.addrs[0])?;
    group
        .wait_for("all voters", async |_| client.voters().await.filter(|voters| *voters == NODES))
        .await?;
    Ok(client)
}

/// A pool of open connections to one node.
#[derive(Clone)]
pub(crate) struct Client {
    http: reqwest::Client,
    api: String,
}

impl Client {
    fn new(addr: &str) -> Result<Self> {
        let builder = reqwest::Client::builder().no_proxy().timeout(TIMEOUT);
        Ok(Self { http: builder.build()?, api: format!("http://{addr}/api") })
    }

    /// Returns the number of voters, if this node leads and has no joint configuration.
    async fn voters(&self) -> Option<usize> {
        let reply = self.http.get(format!("{}/metrics", self.api)).send().await.ok()?;
        let metrics: Value = reply.json().await.ok()?;
        match &metrics["membership_config"]["membership"]["configs"].as_array()?[..] {
            [Value::Array(voters)] if metrics["state"] == "Leader" => Some(voters.len()),
            _ => None,
        }
    }

    async fn post<T: DeserializeOwned>(&self, path: &str, body: impl Serialize) -> Result<T> {
        let reply = self.http.post(format!("{}/{path}", self.api)).json(&body).send().await?;
        Ok(reply.error_for_status()?.json().await?)
    }
}

impl load::Client for Client {
    async fn execute(&self, command: Command) -> Result<Option<Job>> {
        self.post("write", command).await
    }

    async fn oldest(&self, count: usize) -> Result<Vec<Job>> {
        self.post("read", count).await
    }
}
