//! The flags of a sharded store: its shardmaster, its groups, and who changes which serves what.

use std::{collections::BTreeSet, path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, Subcommand, ValueEnum, builder::FalseyValueParser};
use shardkv::Gid;

use crate::settings::Addresses;

/// `synod master`
#[derive(Args, Clone, Debug)]
pub struct Master {
    /// This node's number.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// Every replica of the shardmaster and where it listens: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_PEERS")]
    pub peers: Addresses,
    /// This node's directory, made by `synod init`.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// Create the directory first. Refused if it holds a node.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
}

pub(super) const MASTER: &str = "\
Examples:
  synod init --id 1 --data data/master-1
  synod master --id 1 --data data/master-1 --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

It says which group serves which part of the keys. While it is away everything is served as it was, and
nothing can be changed. It runs until SIGTERM or Ctrl-C, or until its disk fails (exit code 7).";

/// Several groups: `1,2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Groups(pub BTreeSet<Gid>);

impl FromStr for Groups {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let highest = paxosrsm::storage::MAX_GROUP.0;
        let group = |part: &str| match part.trim().parse::<u32>() {
            Ok(gid) if (1..=highest).contains(&gid) => Ok(Gid(gid)),
            _ => Err(format!("{part:?} is no group: a number from 1 to {highest}")),
        };
        text.split(',').map(group).collect::<Result<_, _>>().map(Self)
    }
}

/// `synod shard`
#[derive(Args, Clone, Debug)]
pub struct Shard {
    /// This node's number; differs from that of every other node of the store.
    #[arg(long, env = "SYNOD_ID")]
    pub id: u16,
    /// The groups that this node is a replica of: 1,2. They share its log.
    #[arg(long, env = "SYNOD_GROUPS", value_name = "NUMBERS")]
    pub groups: Groups,
    /// Every replica of these groups and where it listens: 11=127.0.0.1:7011,12=...
    #[arg(long, env = "SYNOD_PEERS")]
    pub peers: Addresses,
    /// The store's shardmaster: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    pub master: Addresses,
    /// This node's directory, made by `synod init`.
    #[arg(long, env = "SYNOD_DATA", value_name = "DIR")]
    pub data: PathBuf,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// Create the directory first. Refused if it holds a node.
    #[arg(long, env = "SYNOD_BOOTSTRAP", value_parser = FalseyValueParser::new())]
    pub bootstrap: bool,
    /// Each group takes a snapshot after so many bytes of commands.
    #[arg(long, env = "SYNOD_SNAPSHOT_BYTES", value_name = "BYTES")]
    pub snapshot_bytes: Option<u64>,
}

pub(super) const SHARD: &str = "\
Examples:
  synod init --id 11 --data data/11
  synod shard --id 11 --groups 1 --data data/11 --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 \\
      --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003

A group serves nothing until `synod cluster join` has let it in. It runs until SIGTERM or Ctrl-C, or until
its disk fails (exit code 7).";

/// `synod cluster`: who is there, and who serves what.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub struct Cluster {
    /// What to do.
    #[command(subcommand)]
    pub what: ClusterWhat,
}

/// What can be done about the groups of a store.
#[derive(Clone, Debug, Subcommand)]
pub enum ClusterWhat {
    /// Who is there, how much each group has, and how far it is.
    #[command(after_help = MEMBERS)]
    Members(Site),
    /// Let a group in: it takes its share of the keys.
    #[command(after_help = JOIN)]
    Join(Join),
    /// Send a group away: the others take what it has.
    #[command(after_help = LEAVE)]
    Leave(Leave),
    /// Give one part of the keys to another group.
    #[command(after_help = MOVE)]
    Move(Move),
    /// Who serves what, now or earlier.
    #[command(after_help = CONFIG)]
    Config(Config),
    /// Move work from groups that have much to those that have little.
    #[command(after_help = REBALANCE)]
    Rebalance(Rebalance),
    /// Decide into how many parts the keys are split. Only before the first group joins.
    #[command(after_help = FOUND)]
    Found(Found),
}

/// Where the shardmaster is.
#[derive(Args, Clone, Debug)]
pub struct Site {
    /// The store's shardmaster: 1=127.0.0.1:7001,2=...
    #[arg(long, env = "SYNOD_MASTER")]
    pub master: Addresses,
    /// The number that all nodes of one installation share.
    #[arg(long, env = "SYNOD_CLUSTER", default_value_t = 1)]
    pub cluster: u64,
    /// How long to try, in milliseconds.
    #[arg(long, env = "SYNOD_TIMEOUT", default_value_t = 5000, value_name = "MS")]
    pub timeout: u64,
}

impl Site {
    /// How long to try.
    #[must_use]
    pub fn budget(&self) -> Duration {
        Duration::from_millis(self.timeout)
    }
}

const MEMBERS: &str = "\
Examples:
  synod cluster members --master 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003
  SYNOD_MASTER=1=127.0.0.1:7001 synod cluster members -o json

HAS is the latest configuration of which a group has everything; WORK its operations a second. A group that
has left stays on the list for as long as others need it.";

/// `synod cluster join`
#[derive(Args, Clone, Debug)]
pub struct Join {
    /// The group's number. Several groups come at once if this and --peers are given for each.
    #[arg(long, env = "SYNOD_GROUP", required = true)]
    pub group: Vec<u32>,
    /// Its replicas and where they listen: 11=127.0.0.1:7011,12=...
    #[arg(long, env = "SYNOD_PEERS", required = true)]
    pub peers: Vec<Addresses>,
    /// Return only when it has everything that it is to serve.
    #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
    pub wait: bool,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

const JOIN: &str = "\
Example:
  synod cluster join --group 1 --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013 --wait

A group that cannot be reached is not let in.";

/// `synod cluster leave`
#[derive(Args, Clone, Debug)]
pub struct Leave {
    /// The group's number; may be given again for others that go with it.
    #[arg(long, env = "SYNOD_GROUP", required = true)]
    pub group: Vec<u32>,
    /// Let it go although nobody is left: no key is served then, until a group joins.
    #[arg(long, env = "SYNOD_LAST", value_parser = FalseyValueParser::new())]
    pub last: bool,
    /// Return only when others have everything that it had: then its nodes may be stopped for ever, and must
    /// be before others get their numbers.
    #[arg(long, env = "SYNOD_DRAIN", value_parser = FalseyValueParser::new())]
    pub drain: bool,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

const LEAVE: &str = "\
Example:
  synod cluster leave --group 1 --drain

Without --drain it returns at once, and the group's nodes are still needed for a while. Whoever was
interrupted while it waited may give the same command again; if it says then that there is no such group,
nobody needs it any more.";

/// `synod cluster move`
#[derive(Args, Clone, Debug)]
pub struct Move {
    /// Which part of the keys, by its number.
    #[arg(long, env = "SYNOD_SHARD", conflicts_with = "key", required_unless_present = "key")]
    pub shard: Option<u16>,
    /// The part that this key is in.
    #[arg(long, env = "SYNOD_KEY")]
    pub key: Option<String>,
    /// To which group.
    #[arg(long, env = "SYNOD_GROUP")]
    pub group: u32,
    /// Return only when it is there.
    #[arg(long, env = "SYNOD_WAIT", value_parser = FalseyValueParser::new())]
    pub wait: bool,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

const MOVE: &str = "\
Examples:
  synod cluster move --shard 7 --group 2 --wait
  synod cluster move --key user/ada --group 2

A later join or leave may move it again.";

/// `synod cluster config`
#[derive(Args, Clone, Debug)]
pub struct Config {
    /// Which configuration; the newest, if none is named.
    #[arg(long, env = "SYNOD_NUMBER")]
    pub number: Option<u64>,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

const CONFIG: &str = "\
Examples:
  synod cluster config
  synod cluster config --number 3 -o json";

/// `synod cluster rebalance`
#[derive(Args, Clone, Debug)]
pub struct Rebalance {
    /// Only say what would be moved.
    #[arg(
        long, env = "SYNOD_DRY_RUN", value_parser = FalseyValueParser::new(),
        conflicts_with = "automatic"
    )]
    pub dry_run: bool,
    /// From now on do it without being asked, or no longer.
    #[arg(long, env = "SYNOD_AUTOMATIC", value_name = "WHETHER")]
    pub automatic: Option<Switch>,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// From now on.
    On,
    /// No longer.
    Off,
}

const REBALANCE: &str = "\
Examples:
  synod cluster rebalance --dry-run
  synod cluster rebalance
  synod cluster rebalance --automatic on

At most four parts are moved at a time, only if one group has had more than 1.25 times the average work for
half a minute, at most every half minute, and none back to where it was within five minutes.";

/// `synod cluster found`
#[derive(Args, Clone, Debug)]
pub struct Found {
    /// Into so many parts. More make a finer balance.
    #[arg(
        long, env = "SYNOD_SHARDS", default_value_t = shardmaster::SHARDS,
        value_parser = clap::value_parser!(u16).range(1..=i64::from(shardmaster::MAX_SHARDS))
    )]
    pub shards: u16,
    /// By what a key's part is found.
    #[arg(long, env = "SYNOD_SCHEME", default_value = "tagged")]
    pub scheme: Scheme,
    /// Where.
    #[command(flatten)]
    pub site: Site,
}

/// How keys are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Scheme {
    /// By a checksum of the key, or of its {tag}: keys with one tag stay together.
    Tagged,
    /// By the key's first byte.
    FirstByte,
}

const FOUND: &str = "\
Example:
  synod cluster found --shards 1024

Whoever never says this has 256 parts.";
