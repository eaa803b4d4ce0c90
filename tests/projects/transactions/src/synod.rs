//! Synod's own layer, `txn2pc`, as a design. Its shardmaster runs on one more server, which never crashes.

use std::{collections::BTreeMap, time::Duration};

use paxosrsm::{Builder, Server};
use project::{
    Client, Host, NodeId, Operation,
    transactions::{Design, GROUPS, Outcome, Transaction, group_of_server},
};
use protocol::Gid;
use shardmaster::{Change, Scheme, ShardMaster};
use txn2pc::{AbortReason, Compare, Connections, Error, MiniTransaction, Op, OpResult};

const MASTER: NodeId = NodeId(10);
/// The id of each of the `GROUPS`. The groups get the three shards in the order of their ids, and the first
/// byte `a` belongs to the second shard.
const GIDS: [Gid; 3] = [Gid(2), Gid(3), Gid(1)];
/// A time limit that no run reaches.
const NO_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The design.
pub struct Txn2pc;

impl Design for Txn2pc {
    type Client = Txn2pcClient;

    const EXTRA_SERVERS: &'static [NodeId] = &[MASTER];

    async fn run_server(host: Host) -> anyhow::Result<()> {
        if host.id() == MASTER {
            return run_shardmaster(&host).await;
        }

        let group = group_of_server(host.id());
        let builder = builder(&host, &GROUPS[group], GIDS[group])?;
        let mut node = txn2pc::server::open(builder, host.group_addrs(&[MASTER]).0).await?;
        Ok(node.wait().await?)
    }
}

/// Starts the shardmaster, and lets all groups join.
async fn run_shardmaster(host: &Host) -> anyhow::Result<()> {
    let initial = ShardMaster::new(Scheme::FirstByte, GROUPS.len() as u16);
    let mut node = shardmaster::server::open(builder(host, &[MASTER], Gid::NONE)?, initial).await?;

    let connections = connect(host);
    let mut groups = BTreeMap::new();
    for (gid, members) in GIDS.into_iter().zip(GROUPS) {
        let addrs = host.group_addrs(&members).0;
        groups.insert(gid, connections.shardkv().identify(gid, addrs, NO_TIMEOUT).await?);
    }

    let mut admin = shardmaster::Client::new(connections.shardkv().master().clone(), host.random());
    admin.timeout = NO_TIMEOUT;
    admin.change(Change::Join(groups)).await?;
    Ok(node.wait().await?)
}

fn builder(host: &Host, members: &[NodeId], gid: Gid) -> anyhow::Result<Builder> {
    let builder = Server::builder(host.id(), host.group_addrs(members));
    Ok(builder.network(host.network()).storage(host.storage("group", gid)?))
}

fn connect(host: &Host) -> Connections {
    Connections::new(host.network(), host.group_addrs(&[MASTER]).0, host.random())
}

/// The client of `txn2pc`, without its time limit.
pub struct Txn2pcClient(txn2pc::Client);

impl Client<Transaction> for Txn2pcClient {
    fn new(host: Host) -> Self {
        Self(txn2pc::Client::new(connect(&host), host.random()).with_timeout(NO_TIMEOUT))
    }

    async fn execute(&mut self, transaction: Transaction) -> Outcome {
        let mut body = MiniTransaction::default();
        for condition in transaction.conditions {
            let compare =
                condition.value.map_or(Compare::Absent, |value| Compare::Value(value.into()));
            body.compares.push((condition.key.into(), compare));
        }
        for operation in transaction.operations {
            body.ops.push(match operation {
                Operation::Get { key } => (key.into(), Op::Get),
                Operation::Put { key, value } => (key.into(), Op::Put(value.into())),
                Operation::Append { key, value } => (key.into(), Op::Append(value.into())),
            });
        }

        match self.0.txn(body).await {
            Ok(results) => Outcome::Committed(results.into_iter().map(value_of).collect()),
            Err(Error::Aborted(AbortReason::CompareFailed { .. })) => Outcome::Refused,
            Err(error) => panic!("a client without a time limit has failed: {error}"),
        }
    }
}

fn value_of(result: OpResult) -> Option<String> {
    let value = result.into_read()?.value?;
    Some(String::from_utf8_lossy(&value).into_owned())
}
