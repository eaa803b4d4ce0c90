//! The flags of `synod cluster`.

use clap::{
    Args, Subcommand, ValueEnum,
    builder::{BoolishValueParser, FalseyValueParser},
};

use super::ClientFlags;
use crate::config::Addresses;

/// The arguments of `synod cluster`.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct ClusterFlags {
    #[command(subcommand)]
    pub command: ClusterCommand,
    /// Connect to these shardmaster replicas: 1=127.0.0.1:7001,2=...
    #[arg(long, global = true, env = "SYNOD_MASTER")]
    pub master: Option<Addresses>,
    #[command(flatten)]
    pub client: ClientFlags,
}

/// The subcommands of `synod cluster`.
#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// List the groups with their shard counts and installed configuration.
    #[command(after_help = MEMBERS_HELP)]
    Members,
    /// Add a group and assign it a share of the shards.
    #[command(after_help = JOIN_HELP)]
    Join {
        /// Add the group with this id. Repeat --group and --peers to add several groups at once.
        #[arg(long, env = "SYNOD_GROUP", required = true)]
        group: Vec<u32>,
        /// List the group's replicas: 11=127.0.0.1:7011,12=...
        #[arg(long, env = "SYNOD_PEERS", required = true)]
        peers: Vec<Addresses>,
        /// Wait until the group has installed all its shards.
        #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
        wait: bool,
    },
    /// Remove a group and reassign its shards.
    #[command(after_help = LEAVE_HELP)]
    Leave {
        /// Remove the group with this id. Repeat the flag to remove several groups at once.
        #[arg(long, env = "SYNOD_GROUP", required = true)]
        group: Vec<u32>,
        /// Allow removing the last group. No key is served until another group joins.
        #[arg(long, env = "SYNOD_ALLOW_EMPTY", value_parser = FalseyValueParser::new())]
        allow_empty: bool,
        /// Wait until the group's shards have migrated. Its nodes can then be shut down, and must
        /// be before their ids are reused.
        #[arg(long, env = "SYNOD_DRAIN", value_parser = FalseyValueParser::new())]
        drain: bool,
    },
    /// Move a shard to another group.
    #[command(after_help = MOVE_HELP)]
    Move {
        /// Move the shard with this number.
        #[arg(long, env = "SYNOD_SHARD", conflicts_with = "key", required_unless_present = "key")]
        shard: Option<u16>,
        /// Move the shard that contains this key.
        #[arg(long, env = "SYNOD_KEY")]
        key: Option<String>,
        /// Move the shard to this group.
        #[arg(long, env = "SYNOD_GROUP")]
        group: u32,
        /// Wait until the group has installed the shard.
        #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
        wait: bool,
    },
    /// Show the assignment of shards to groups.
    #[command(after_help = CONFIG_HELP)]
    Config {
        /// Show the configuration with this number instead of the latest.
        #[arg(long, env = "SYNOD_NUMBER")]
        number: Option<u64>,
    },
    /// Move shards from heavily loaded groups to lightly loaded ones.
    #[command(after_help = REBALANCE_HELP)]
    Rebalance {
        /// Print the moves without making them.
        #[arg(
            long, env = "SYNOD_DRY_RUN", value_parser = FalseyValueParser::new(),
            conflicts_with = "automatic"
        )]
        dry_run: bool,
        /// Turn automatic rebalancing on or off.
        #[arg(long, env = "SYNOD_AUTOMATIC", value_name = "on|off")]
        #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
        automatic: Option<bool>,
    },
    /// Set the shard count and the partitioning scheme, before the first group joins.
    #[command(after_help = INIT_HELP)]
    Init {
        /// Split the keys into this many shards. More shards allow finer balancing.
        #[arg(
            long, env = "SYNOD_SHARDS", default_value_t = shardmaster::DEFAULT_SHARDS,
            value_parser = clap::value_parser!(u16).range(1..=i64::from(shardmaster::MAX_SHARDS))
        )]
        shards: u16,
        /// Select how keys are mapped to shards.
        #[arg(long, env = "SYNOD_SCHEME", default_value = "hash-tag")]
        scheme: Scheme,
    },
}

const MEMBERS_HELP: &str = "\
Examples:
  synod cluster members --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  SYNOD_MASTER=1=127.0.0.1:7001 synod cluster members -o json

HAS is the latest configuration of which a group has everything; WORK its operations a second. A group that
has left stays on the list for as long as others need it.";

const JOIN_HELP: &str = "\
Example:
  synod cluster join --group 1 --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 --wait

A group that cannot be reached is not let in.";

const LEAVE_HELP: &str = "\
Example:
  synod cluster leave --group 1 --drain

Without --drain it returns at once, and the group's nodes are still needed for a while. Whoever was
interrupted while it waited may give the same command again; if it says then that there is no such group,
nobody needs it any more.";

const MOVE_HELP: &str = "\
Examples:
  synod cluster move --shard 7 --group 2 --wait
  synod cluster move --key user/ada --group 2

A later join or leave may move it again.";

const CONFIG_HELP: &str = "\
Examples:
  synod cluster config
  synod cluster config --number 3 -o json";

const REBALANCE_HELP: &str = "\
Examples:
  synod cluster rebalance --dry-run
  synod cluster rebalance
  synod cluster rebalance --automatic on

At most four parts are moved at a time, only if one group has had more than 1.25 times the average work for
half a minute, at most every half minute, and none back to where it was within five minutes.";

/// The partitioning scheme, which maps keys to shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scheme {
    /// Use a hash of the key, or of its {tag}: keys with the same tag share a shard.
    HashTag,
    /// Use the first byte of the key.
    FirstByte,
}

const INIT_HELP: &str = "\
Example:
  synod cluster found --shards 1024

Whoever never says this has 256 parts.";
