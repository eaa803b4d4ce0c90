//! The queue on `paxosrsm`, with its default settings.

use std::path::Path;

use anyhow::Result;
use paxosrsm::{Client, NodeAddrs, NodeId, Server, Service};

use crate::{
    failover::run_writer,
    group::Group,
    load,
    queue::{Command, Job, Queue},
};

impl Service for Queue {
    type Command = Command;
    type Response = Option<Job>;
    type Query = usize;
    type QueryResult = Vec<Job>;

    fn apply(&mut self, command: Command) -> Option<Job> {
        self.execute(command)
    }

    fn query(&self, count: usize) -> Vec<Job> {
        self.oldest(count)
    }
}

fn members(addrs: &[String]) -> NodeAddrs {
    NodeAddrs((1..).map(NodeId).zip(addrs.iter().cloned().map(Into::into)).collect())
}

pub(crate) async fn serve(
    node: usize,
    addrs: &[String],
    dir: &Path,
    has_writer: bool,
) -> Result<()> {
    let builder = Server::builder(NodeId(node as u16 + 1), members(addrs));
    let server = builder.data(dir).start(Queue::default()).await?;
    let client = server.client();
    let write = async || Ok(client.submit(Command::Push("job".into())).await.is_ok());
    tokio::select! {
        result = server.run() => Ok(result?),
        result = run_writer(write), if has_writer => result,
    }
}

/// Returns the node that reports itself as the leader.
pub(crate) async fn leader(group: &Group) -> Option<usize> {
    let statuses = Client::<Queue>::new(members(&group.addrs)).status().await;
    statuses
        .into_iter()
        .position(|(id, status)| status.is_ok_and(|status| status.consensus.leader == Some(id)))
}

/// Returns a client, once the group has a leader.
pub(crate) async fn connect(group: &Group) -> Result<Client<Queue>> {
    group.wait_for("a leader", leader).await?;
    Ok(Client::new(members(&group.addrs)))
}

impl load::Client for Client<Queue> {
    async fn execute(&self, command: Command) -> Result<Option<Job>> {
        Ok(self.submit(command).await?)
    }

    async fn oldest(&self, count: usize) -> Result<Vec<Job>> {
        Ok(self.query(count).await?)
    }
}
