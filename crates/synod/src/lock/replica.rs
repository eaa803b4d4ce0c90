//! One replica of a lock service, run until told to stop.

use protocol::NodeId;

use crate::{
    cli::{self, Format},
    failure::Failure,
    settings::Addresses,
};

/// Runs a replica until it is told to stop or its disk fails.
pub(super) async fn serve(
    (id, peers): (NodeId, &Addresses),
    flags: &cli::LockServe,
    format: Format,
) -> Result<(), Failure> {
    let cli::LockServe { data, bootstrap, cluster, policy, .. } = flags.clone();
    let node = cli::Node { data: Some(data), bootstrap, cluster };
    let replica = cli::Replica { id: id.0, peers: peers.clone(), node, snapshot_bytes: None };
    let (engine, config, storage, neighbours) = replica.open("lock service")?;
    let rule = policy.unwrap_or(lockmgr::Rule::Detect);
    let mut server = txn2pc::locks::Server::open(engine, config, storage, neighbours, rule).await?;
    eprintln!("node {} serves on {}", id.0, server.addr());
    crate::print::result(format, &serde_json::json!({"event": "serving", "node": id.0}), "", "")?;
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let ended = tokio::select! {
        ended = server.ended() => ended,
        _ = terminate.recv() => server.stop().await,
        _ = tokio::signal::ctrl_c() => server.stop().await,
    };
    ended.map_err(|error| Failure::log(&flags.data, "lock service", "no lock is lost", error))
}
