//! The flags of `synod cluster`.

use clap::{
    Args, Subcommand, ValueEnum,
    builder::{BoolishValueParser, FalseyValueParser},
};

use super::ClientFlags;
use crate::config::Addresses;

/// `synod cluster`: who is there, and who serves what.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct ClusterFlags {
    /// What to do.
    #[command(subcommand)]
    pub command: ClusterCommand,
    /// The store's shardmaster: 1=127.0.0.1:7001,2=...
    #[arg(long, global = true, env = "SYNOD_MASTER")]
    pub master: Option<Addresses>,
    /// The cluster number and the timeout.
    #[command(flatten)]
    pub client: ClientFlags,
}

/// What can be done about the groups of a store.
#[derive(Clone, Debug, Subcommand)]
pub enum ClusterCommand {
    /// Who is there, how much each group has, and how far it is.
    #[command(after_help = MEMBERS_HELP)]
    Members,
    /// Let a group in: it takes its share of the keys.
    #[command(after_help = JOIN_HELP)]
    Join {
        /// The group's number. Several groups come at once if this and --peers are given for each.
        #[arg(long, env = "SYNOD_GROUP", required = true)]
        group: Vec<u32>,
        /// Its replicas and where they listen: 11=127.0.0.1:7011,12=...
        #[arg(long, env = "SYNOD_PEERS", required = true)]
        peers: Vec<Addresses>,
        /// Return only when it has everything that it is to serve.
        #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
        wait: bool,
    },
    /// Send a group away: the others take what it has.
    #[command(after_help = LEAVE_HELP)]
    Leave {
        /// The group's number; may be given again for others that go with it.
        #[arg(long, env = "SYNOD_GROUP", required = true)]
        group: Vec<u32>,
        /// Let it go although nobody is left: no key is served then, until a group joins.
        #[arg(long, env = "SYNOD_LAST", value_parser = FalseyValueParser::new())]
        allow_empty: bool,
        /// Return only when others have everything that it had: then its nodes may be stopped for ever, and must
        /// be before others get their numbers.
        #[arg(long, env = "SYNOD_DRAIN", value_parser = FalseyValueParser::new())]
        drain: bool,
    },
    /// Give one part of the keys to another group.
    #[command(after_help = MOVE_HELP)]
    Move {
        /// Which part of the keys, by its number.
        #[arg(long, env = "SYNOD_SHARD", conflicts_with = "key", required_unless_present = "key")]
        shard: Option<u16>,
        /// The part that this key is in.
        #[arg(long, env = "SYNOD_KEY")]
        key: Option<String>,
        /// To which group.
        #[arg(long, env = "SYNOD_GROUP")]
        group: u32,
        /// Return only when it is there.
        #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
        wait: bool,
    },
    /// Who serves what, now or earlier.
    #[command(after_help = CONFIG_HELP)]
    Config {
        /// Which configuration; the newest, if none is named.
        #[arg(long, env = "SYNOD_NUMBER")]
        number: Option<u64>,
    },
    /// Move work from groups that have much to those that have little.
    #[command(after_help = REBALANCE_HELP)]
    Rebalance {
        /// Only say what would be moved.
        #[arg(
            long, env = "SYNOD_DRY_RUN", value_parser = FalseyValueParser::new(),
            conflicts_with = "automatic"
        )]
        dry_run: bool,
        /// From now on do it without being asked, or no longer.
        #[arg(long, env = "SYNOD_AUTOMATIC", value_name = "on|off")]
        #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
        automatic: Option<bool>,
    },
    /// Decide into how many parts the keys are split. Only before the first group joins.
    #[command(after_help = INIT_HELP)]
    Init {
        /// Into so many parts. More make a finer balance.
        #[arg(
            long, env = "SYNOD_SHARDS", default_value_t = shardmaster::DEFAULT_SHARDS,
            value_parser = clap::value_parser!(u16).range(1..=i64::from(shardmaster::MAX_SHARDS))
        )]
        shards: u16,
        /// By what a key's part is found.
        #[arg(long, env = "SYNOD_SCHEME", default_value = "tagged")]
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

/// How keys are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scheme {
    /// By a checksum of the key, or of its {tag}: keys with one tag stay together.
    HashTag,
    /// By the key's first byte.
    FirstByte,
}

const INIT_HELP: &str = "\
Example:
  synod cluster found --shards 1024

Whoever never says this has 256 parts.";
