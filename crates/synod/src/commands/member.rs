//! `synod member`: lists and changes the members of a Paxos group.
//!
//! This file has the flags, selects the group and prints the result. `changes.rs` does the work.

mod changes;
mod recover;

use std::{str::FromStr, time::Duration};

use clap::{Args, Subcommand};
use net::Addr;
use paxos::Membership;
use protocol::{Gid, NodeId};
use serde_json::json;

pub(crate) use changes::Group;

use crate::{
    addresses::Addresses,
    commands::{
        cluster,
        status::{self, health::GroupStatus},
    },
    endpoints::NodeKind,
    error::{CliError, Exit, placed_by_cluster},
    flags::{ClientFlags, Format, parse_duration},
    output::{self, row},
    security, settings,
    store::{self, Connections, Need, StoreAddr},
};

const COLUMNS: [&str; 7] = ["NODE", "ROLE", "STATE", "COMMITTED", "BEHIND", "CONTACT", "ADDRESS"];

/// The arguments of `synod member`.
#[derive(Args)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
    /// Select this group of a sharded store instead of its shardmaster. If --addr is a node of
    /// the group, call it there and not at the addresses that the shardmaster has.
    #[arg(long, global = true, env = "SYNOD_GROUP")]
    group: Option<u32>,
    #[command(flatten)]
    client: ClientFlags,
}

/// The subcommands of `synod member`.
#[derive(Subcommand)]
enum MemberCommand {
    /// List the members with their health and addresses.
    #[command(after_help = LIST_HELP)]
    List,
    /// Add a node as a learner, which gets the log but does not vote.
    #[command(after_help = ADD_HELP)]
    Add {
        /// Add this node, which was started with --join.
        #[arg(value_name = "ID=ADDR")]
        node: NewNode,
    },
    /// Make a learner a voter.
    #[command(after_help = PROMOTE_HELP)]
    Promote {
        /// Promote the learner with this id.
        node: u16,
        /// Wait up to this long, such as 10m, for the learner to catch up.
        #[arg(long, default_value = "0s", value_parser = parse_duration)]
        #[arg(value_name = "DURATION")]
        wait: Duration,
    },
    /// Remove a member for good.
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// Remove the member with this id.
        node: u16,
        /// Allow leaving fewer than three voters, which survive no failure.
        #[arg(long)]
        yes: bool,
    },
    /// Replace a member, dead or alive, by a new node.
    #[command(after_help = REPLACE_HELP)]
    Replace {
        /// Remove the member with this id.
        old: u16,
        /// Make this node a voter, which was started with --join.
        #[arg(value_name = "ID=ADDR")]
        new: NewNode,
        /// Wait up to this long for the new node to catch up.
        #[arg(long, default_value = "10m", value_parser = parse_duration)]
        #[arg(value_name = "DURATION")]
        wait: Duration,
    },
    /// Set the new addresses of members that have kept their data.
    #[command(after_help = MOVE_HELP)]
    Move {
        /// Use these addresses, at which the members already run.
        #[arg(value_name = "ID=ADDR,...")]
        nodes: Addresses,
    },
    /// Continue with one stopped node after a majority is lost for good. This can lose writes.
    #[command(after_help = recover::HELP)]
    Recover(recover::RecoverFlags),
}

impl MemberCommand {
    /// Returns what to do instead in a cluster of `synod start`, if that refuses the command.
    fn hint_under_start(&self) -> Option<&'static str> {
        Some(match self {
            Self::List | Self::Recover(_) => return None,
            Self::Add { .. } | Self::Promote { .. } => "add a node with `synod start --join`",
            Self::Remove { .. } => "use `synod node remove`",
            Self::Replace { .. } => "run `synod start --join`, and then `synod node remove`",
            Self::Move { .. } => "restart the node with its new --listen or --advertise",
        })
    }
}

/// One node and its address: `4=10.0.0.4:7001`.
#[derive(Clone)]
struct NewNode(NodeId, Addr);

impl FromStr for NewNode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Addresses(mut nodes) = text.parse()?;
        match nodes.pop_first() {
            Some((node, addr)) if nodes.is_empty() => Ok(Self(node, addr)),
            _ => Err("name one node at a time".to_owned()),
        }
    }
}

/// Runs a subcommand of `synod member`.
pub(crate) async fn run(flags: &MemberArgs, format: Format) -> Result<(), CliError> {
    if let MemberCommand::Recover(recover) = &flags.command {
        let (master, timeout) = (flags.client.addr.as_ref(), flags.client.timeout);
        let options = recover::Options { group: flags.group.map(Gid), master, timeout, format };
        return recover::run(recover, options).await;
    }
    let mut group = flags.select_group().await?;
    let membership = match &flags.command {
        MemberCommand::List => return print_members(&group.survey().await?, format),
        MemberCommand::Add { node: NewNode(node, addr) } => group.add(*node, addr).await?,
        MemberCommand::Promote { node, wait } => group.promote(NodeId(*node), *wait).await?,
        MemberCommand::Remove { node, yes } => group.remove(NodeId(*node), *yes).await?,
        MemberCommand::Replace { old, new: NewNode(new, addr), wait } => {
            group.replace(NodeId(*old), *new, addr, *wait).await?
        }
        MemberCommand::Move { nodes } => group.move_members(nodes).await?,
        MemberCommand::Recover(_) => unreachable!("it needs no running group"),
    };
    print_membership(&membership, format)
}

impl MemberArgs {
    /// Connects to the group that the flags name.
    async fn select_group(&self) -> Result<Group, CliError> {
        let (timeout, should_retry) = (self.client.timeout, true);
        let contact = self.client.endpoints().contact(timeout, should_retry).await?;
        if let (NodeKind::Node, Some(hint)) = (contact.kind, self.command.hint_under_start()) {
            return Err(placed_by_cluster(hint));
        }
        match (contact.kind, self.group) {
            (NodeKind::ShardNode, Some(gid)) => {
                let seed = std::process::id().into();
                let store = shardkv::Connections::new(security::network(), [].into(), seed);
                let group = store.group_at(Gid(gid), contact.nodes.0);
                cluster::check_group_id(&group).await?;
                let command = format!("{} --groups {gid} --master ...", settings::SHARD_SERVICE);
                Ok(Group::new(group, command, timeout))
            }
            (NodeKind::ShardNode, None) => Err(CliError::usage(format!(
                "{}: this is a shard node: add --group, or give the shardmaster's address",
                contact.addr
            ))),
            (_, gid) => {
                let need = if gid.is_some() { Need::Shardmaster } else { Need::Any };
                let store_addr = StoreAddr::resolve(contact, need, timeout).await?;
                connect(&store_addr, gid.map_or(Gid::NONE, Gid), timeout).await
            }
        }
    }
}

/// Connects to a group of a service. [`Gid::NONE`] selects the shardmaster of a sharded store.
pub(crate) async fn connect(
    store_addr: &StoreAddr,
    gid: Gid,
    timeout: Duration,
) -> Result<Group, CliError> {
    let seed = std::process::id().into();
    if let StoreAddr::Locks { peers } = store_addr {
        let (network, nodes) = (security::network(), peers.0.clone());
        let locks = paxosrsm::Connections::<lockmgr::LockStateMachine>::new(network, nodes, seed);
        return Ok(Group::new(locks, settings::LOCKS_SERVICE.to_owned(), timeout));
    }
    match store_addr.connect(seed)? {
        Connections::Kv(group) => Ok(Group::new(group, settings::KV_SERVICE.to_owned(), timeout)),
        Connections::Shard(store) if gid.is_some() => {
            let master = store_addr.nodes();
            let mut client = shardmaster::Client::new(store.master().clone(), seed);
            client.timeout = timeout;
            let map = match client.map(None).await {
                Ok(map) => map,
                // A group can change its members while the shardmaster has no majority.
                Err(error) => client.newest_known_map().await.ok_or(error)?,
            };
            if map.members(gid).is_none() {
                let hint = "if it has not joined yet, give one of its nodes as --addr";
                return Err(CliError::new(Exit::NotFound, format!("there is no {gid}: {hint}")));
            }
            let command =
                format!("{} --groups {} --master {master}", settings::SHARD_SERVICE, gid.0);
            let mut group = Group::new(store.group(gid, &map), command, timeout);
            let others = map.groups.keys().chain(map.removed.keys()).filter(|other| **other != gid);
            group.neighbors =
                others.filter_map(|other| map.members(*other).cloned()).flatten().collect();
            Ok(group)
        }
        Connections::Shard(store) => Ok(Group::new(
            store.master().clone(),
            settings::SHARDMASTER_SERVICE.to_owned(),
            timeout,
        )),
        Connections::Pb(_) => Err(store::unsupported_by_pb("member")),
    }
}

fn print_members(group: &GroupStatus, format: Format) -> Result<(), CliError> {
    let membership = group.membership().expect("a survey fails without a membership");
    let mut rows = Vec::new();
    for (node, member) in membership.members() {
        let health = group.member_health(node);
        let role = match membership.is_voter(node) {
            true if group.leader() == Some(node) => "leader",
            true => "voter",
            false => "learner",
        };
        let address = output::escape_cell(member.address.as_bytes());
        let mut object = json!({"node": node.0, "role": role, "address": member.address});
        object["committed"] = json!(health.committed);
        status::add_health(&mut object, &health);
        output::print_if_json(format, &object)?;
        let ([behind, contact], committed) = (health.cells(), output::or_dash(health.committed));
        rows.push(row![node.0, role, health.state.name(), committed, behind, contact, address]);
    }
    output::print_table(format, &COLUMNS, &rows)?;
    if format == Format::Plain { Ok(()) } else { print_membership(membership, format) }
}

/// Prints the voters and learners. The plain format has the voters as `--peers` takes them.
fn print_membership(membership: &Membership, format: Format) -> Result<(), CliError> {
    let Membership { number, voters, learners, .. } = membership;
    let ids = [voters, learners].map(|members| Vec::from_iter(members.keys().map(|node| node.0)));
    let peers = voters.iter().map(|(node, member)| (*node, Addr::from(member.address.as_str())));
    let peers = Addresses(peers.collect()).to_string();
    let object =
        json!({"membership": number, "voters": ids[0], "learners": ids[1], "peers": peers});
    let peers = output::escape_cell(peers.as_bytes());
    let mut table = format!("membership {number}: voters {peers}");
    if !learners.is_empty() {
        table += &format!("; learners {}", output::comma_separated(ids[1].iter()));
    }
    output::print_result(format, &object, &peers, &table)
}

pub(crate) const HELP: &str = "\
--addr selects the group: one of its nodes is enough. In a sharded store, it selects the shardmaster,
and --group N one of the groups.

Each command can be repeated, and continues where it was interrupted. It prints its steps on
standard error, and then the voters as --peers takes them.

Exit codes: 0 done or already so, 3 no such member, 4 refused, 5 unfinished or unknown (repeat the
command), 6 no leader or the new node is unreachable.";

const LIST_HELP: &str = "\
Examples:
  synod member list --addr 127.0.0.1:7001
  synod member list --addr 127.0.0.1:7301 --group 2 -o json

COMMITTED is what the member reports itself. BEHIND is the number of slots that it lacks, and
CONTACT the time since its last reply, both as the leader sees them.";

const ADD_HELP: &str = "\
Example:
  synod serve kvpaxos --bootstrap --join --id 4 --data data/4 \\
      --peers 4=db4:7001,1=db1:7001 &
  synod member add 4=db4:7001 --addr db1:7001
  synod member promote 4 --wait 10m --addr db1:7001

The id must be new to the group, and in a sharded store to the whole store.";

const PROMOTE_HELP: &str = "\
Example:
  synod member promote 4 --wait 10m --addr db1:7001

A learner is refused until it has caught up, because a voter that lags can stall the group.";

const REMOVE_HELP: &str = "\
Example:
  synod member remove 3 --addr db1:7001

A leader hands the leadership over first. The removed node exits with 0 once it has no group left.
Its id can never be used again. A removal is refused unless a majority of the remaining voters is
healthy.";

const REPLACE_HELP: &str = "\
Examples:
  synod serve kvpaxos --bootstrap --join --id 4 --data data/4 \\
      --peers 4=db4:7001,1=db1:7001 &
  synod member replace 3 4=db4:7001 --addr db1:7001
  synod member replace 13 14=db4:7311 --addr db1:7301 --group 1

The new node is added as a learner and catches up. It is then promoted and the old one is removed,
in the order that needs the fewest nodes to stay up. The new node may have the old one's address,
but never its id.";

const MOVE_HELP: &str = "\
Examples:
  synod serve kvpaxos --data data/2 \\
      --peers 1=db1:7001,2=db9:7001,3=db3:7001 &
  synod member move 2=db9:7001 --addr db1:7001

Start each member at its new address first. An address at which it does not answer is refused.";
