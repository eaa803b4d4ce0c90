//! `synod serve`: runs a node of one layer, to study it. The members of its group are fixed.

mod flags;
mod primary_backup;
mod start;

use std::collections::BTreeSet;

use net::DEFAULT_PORT;
use protocol::{Gid, NodeId};
use viewservice::SERVICE_NODE;

use crate::{
    error::CliError,
    flags::Format,
    gateway::{self},
    group_dirs::DAMAGED_REPLICA_HINT,
    parts::{Parts, ReplicatedLayer},
    security,
    service::Service,
};
pub(crate) use flags::Layer;
pub use flags::NodeFlags;
use flags::{LocksFlags, ReplicaFlags, ShardFlags, ViewFlags};
use primary_backup::run_pb;
use start::Role;

/// Runs a node until it fails or receives a signal.
pub(crate) async fn run(layer: &Layer, parts: &Parts, format: Format) -> Result<(), CliError> {
    let result = match layer {
        Layer::Kvpaxos(flags) => run_kv(flags, parts, format).await,
        Layer::Shardmaster(flags) => run_master(flags, parts, format).await,
        Layer::Shardkv(flags) => run_shard(Service::Shardkv, flags, parts, format).await,
        Layer::Txn2pc(flags) => run_shard(Service::Txn2pc, flags, parts, format).await,
        Layer::Datastore(flags) => run_shard(Service::Datastore, flags, parts, format).await,
        Layer::Viewservice(flags) => run_view(flags, parts, format).await,
        Layer::Pbservice(flags) => run_pb(flags, parts, format).await,
        Layer::Lockmgr(flags) => run_locks(flags, parts, format).await,
        Layer::Gateway(flags) => gateway::serve(flags, format).await,
    };

    // The libraries advise what a program can do with them.
    let advice = match layer {
        Layer::Shardkv(_) | Layer::Txn2pc(_) | Layer::Datastore(_) => DAMAGED_REPLICA_HINT,
        _ => "go on without the node (only `synod start` replaces one)",
    };
    result.map_err(|CliError { exit, message }| CliError {
        exit,
        message: message.replace("replace the node", advice),
    })
}

async fn run_kv(flags: &ReplicaFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let (node, builder) = flags.open(Service::Kvpaxos, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Kvpaxos).await?;
    node.run(server, format).await
}

async fn run_master(flags: &ReplicaFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let (node, builder) = flags.open(Service::Shardmaster, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Shardmaster).await?;
    node.run(server, format).await
}

async fn run_shard(
    service: Service,
    flags: &ShardFlags,
    parts: &Parts,
    format: Format,
) -> Result<(), CliError> {
    let ShardFlags { replica, groups, master } = flags;
    if replica.listen.is_none()
        && let Some(own) = replica.peers.0.get(&NodeId(replica.id))
    {
        security::check_reachable(
            own,
            &master.0.values().collect::<Vec<_>>(),
            "add --listen 0.0.0.0:PORT",
        )?;
    }

    let groups = groups.iter().copied().map(Gid).collect();
    let (node, builder) = replica.open(service, groups, parts).await?;

    let master = master.0.clone();
    let layer = match service {
        Service::Shardkv => ReplicatedLayer::Shardkv { master },
        Service::Txn2pc => ReplicatedLayer::Txn2pc { master },
        _ => ReplicatedLayer::Datastore { master },
    };
    let server = parts.open_replica(builder, layer).await?;
    node.run(server, format).await
}

async fn run_locks(flags: &LocksFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let LocksFlags { replica, policy } = flags;
    let (node, builder) = replica.open(Service::Lockmgr, BTreeSet::new(), parts).await?;
    let server = parts.open_replica(builder, ReplicatedLayer::Lockmgr { policy: *policy }).await?;
    node.run(server, format).await
}

async fn run_view(flags: &ViewFlags, parts: &Parts, format: Format) -> Result<(), CliError> {
    let me = SERVICE_NODE;
    let addr = flags.listen.or_port(DEFAULT_PORT);
    let role = Role::single(me, Service::Viewservice);
    let (node, storage) = flags.node.open(role, &addr, parts).await?;
    let options =
        viewservice::server::NodeOptions { network: security::network(), me, addr, storage };
    let server = viewservice::server::open(options).await?;
    node.run(server.with_handle(()), format).await
}
