//! A bare log on `paxos::server`, with its default settings.

use std::path::Path;

use anyhow::{Context, Result};
use paxos::{Applied, Config, Event, FileStorage, NodeId, server};

use crate::failover::run_writer;

/// Runs a node and its writer. It is killed long before it needs a snapshot.
pub(crate) async fn serve(node: usize, addrs: &[String], dir: &Path) -> Result<()> {
    let id = NodeId(node as u16 + 1);
    let members = (1..).map(NodeId).zip(addrs);
    let config = Config::new(id, members.clone().map(|(id, _)| id)).with_addresses(members);
    let (handle, mut events) =
        server::start(config, None, FileStorage::open(dir, id)?, Applied::NOTHING).await?;
    let write = async || {
        handle.propose("job", ())?;
        loop {
            match events.recv().await?.context("the node has stopped")? {
                Event::Committed { client: Some(()), .. } => return Ok(true),
                Event::Failed { .. } => return Ok(false),
                _ => {}
            }
        }
    };
    run_writer(write).await
}
