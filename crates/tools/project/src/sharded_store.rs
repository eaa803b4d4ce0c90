//! The project *a sharded store*: a linearizable key/value store whose shards move between replica groups.
//!
//! The project runs the shardmaster. A design runs on the servers of the three [`GROUPS`], each of which
//! starts its replica with [`Host::group`].

mod shell;

use std::process::ExitCode;

use futures_util::future::BoxFuture;
use protocol::{Gid, NodeId};
use shardmaster::{JoiningGroup, Scheme, ShardId, ShardMaster};

use crate::{Client, Host, Operation, Program, processes};

/// The groups. Their servers always run, but a group owns shards only between its join and its leave.
pub const GROUPS: [Gid; 3] = [Gid(1), Gid(2), Gid(3)];
/// The only server of the shardmaster. No design runs on it.
pub const SHARDMASTER: NodeId = NodeId(10);
/// The number of shards. Their ids begin at 0.
pub const SHARDS: u16 = 8;

/// The servers of each of the [`GROUPS`].
const MEMBERS: [[NodeId; 3]; 3] = [
    [NodeId(1), NodeId(2), NodeId(3)],
    [NodeId(4), NodeId(5), NodeId(6)],
    [NodeId(7), NodeId(8), NodeId(9)],
];
/// With this scheme, a reader of a trace can tell the shard of a key.
const SCHEME: Scheme = Scheme::FirstByte;

/// A sharded store.
pub trait Design: 'static {
    /// The client.
    type Client: Client<Operation>;

    /// Runs a server of one of the [`GROUPS`] for ever; [`group_of`] tells which. After a crash it is called
    /// again, with the same disk. Write it as an `async fn`.
    fn run_server(host: Host) -> impl Future<Output = anyhow::Result<()>> + Send;

    /// Describes a group for its join, on the operator's machine. Keep the default, which has no identity:
    /// [`next_map`](shardmaster::Client::next_map) and reports require that.
    fn describe_group(host: &Host, gid: Gid) -> impl Future<Output = JoiningGroup> + Send {
        std::future::ready(JoiningGroup::new(host.group_addrs(&members(gid)).0))
    }
}

/// Returns the servers of a group: n1 to n3 for group 1, n4 to n6 for group 2, and n7 to n9 for group 3.
///
/// # Panics
///
/// If `gid` is none of the [`GROUPS`]. The owner of each shard is [`Gid::NONE`] until the first join.
#[must_use]
pub fn members(gid: Gid) -> [NodeId; 3] {
    let index = GROUPS.iter().position(|group| *group == gid);
    MEMBERS[index.unwrap_or_else(|| {
        panic!("{gid} has no servers: until the first join, a shard's owner is `Gid::NONE`")
    })]
}

/// Returns the group of a server.
///
/// # Panics
///
/// If `server` is a client or the shardmaster.
#[must_use]
pub fn group_of(server: NodeId) -> Gid {
    let group = GROUPS.into_iter().find(|gid| members(*gid).contains(&server));
    group.unwrap_or_else(|| panic!("{server} is no server of a group"))
}

/// Returns the shard of a key, as [`ShardMap::shard_of`](shardmaster::ShardMap::shard_of) does.
///
/// That is the key's first byte modulo [`SHARDS`], so the key `5a` is in shard 5.
#[must_use]
pub fn shard_of(key: &str) -> ShardId {
    SCHEME.shard(key.as_bytes(), SHARDS)
}

/// Returns a client of the shardmaster, for a server or a client. Keep it: a new one opens a new connection.
#[must_use]
pub fn shardmaster_client(host: &Host) -> shardmaster::Client {
    let addrs = host.group_addrs(&[SHARDMASTER]).0;
    shardmaster::Client::for_node(host.id(), host.network(), addrs, host.random())
}

/// Returns all that runs in this project.
#[must_use]
pub fn program<D: Design>() -> Program<Operation> {
    Program {
        servers: [MEMBERS.as_flattened(), &[SHARDMASTER]].concat(),
        run_server: |host| {
            if host.id() == SHARDMASTER {
                run_shardmaster(host)
            } else {
                Box::pin(D::run_server(host))
            }
        },
        new_client: |host| Box::new(D::Client::new(host)),
    }
}

/// The `main` of a program that runs the design as real processes, with a shell.
pub fn run<D: Design>() -> ExitCode {
    processes::main(&program::<D>(), &shell::commands::<D>())
}

/// The future is boxed, so that the shardmaster is compiled here and not with each edit of a design.
#[inline(never)]
fn run_shardmaster(host: Host) -> BoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let initial = ShardMaster::new(SCHEME, SHARDS);
        let mut node = shardmaster::server::open(host.group(&[SHARDMASTER])?, initial).await?;
        Ok(node.wait().await?)
    })
}
