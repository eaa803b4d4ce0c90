//! `synod shard`: shows and changes the configuration of a sharded store.
//!
//! A configuration is a numbered assignment of shards to groups. A group has *installed* it once it
//! has received all its shards. A group that has left is *draining* while others need its data.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::{ArgAction, Args, Subcommand, ValueEnum, builder::BoolishValueParser};
use cluster::{
    health::{check_quorum, out_of_space},
    inspect::{PROBE_TIMEOUT, RETRY_INTERVAL, group_overview, replica_statuses},
    overview::format_ranges,
    recovery::explain_unresolved,
    registry::FIRST_SET,
};
use futures_util::future::join_all;
use net::{Addr, CallError, HostPort, NodeAddrs, limits::FIRST_CALL_TIMEOUT};
use paxosrsm::survivor::check_names;
use protocol::NodeId;
use serde_json::json;
use shardkv::{ConfigNum, Gid, ShardId, ShardMap};
use shardmaster::{Change, Client, JoiningGroup, Refusal};
use tokio::time::{Instant, sleep};

use crate::{
    error::{CliError, Exit, placed_by_cluster},
    features::{layer_of_group, layer_of_store},
    flags::{ClientFlags, Format},
    output::{self, row},
    security,
    store::{Need, StoreAddr},
};

/// The time limit for a store's groups to name their layer, unless `--timeout` is longer. It covers an
/// election.
const LAYER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for `--wait` and `--drain`, unless `--timeout` is longer.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often `--wait` and `--drain` print their progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The arguments of `synod shard`.
#[derive(Args, Clone, Debug)]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct ShardArgs {
    #[command(subcommand)]
    command: ShardCommand,
    #[command(flatten)]
    client: ClientFlags,
}

/// The subcommands of `synod shard`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ShardCommand {
    /// List the groups with their shard counts and installed configuration.
    #[command(after_help = GROUPS_HELP)]
    Groups,
    /// Add a group of `synod serve`, and assign it a share of the shards.
    #[command(after_help = JOIN_HELP)]
    Join {
        /// Add the group with this id. Repeat --group and --peers to add several groups at once.
        #[arg(long, required = true)]
        group: Vec<u32>,
        /// Set the group's replicas: 11=127.0.0.1:7011,12=...
        #[arg(long, required = true)]
        peers: Vec<NodeAddrs>,
        /// Wait until the group has installed all its shards.
        #[arg(long)]
        wait: bool,
        /// Take the group to run the store's layer, even if no other group answers.
        #[arg(long)]
        same_layer: bool,
    },
    /// Remove a group and reassign its shards.
    #[command(after_help = LEAVE_HELP)]
    Leave {
        /// Remove the group with this id. Repeat the flag to remove several groups at once.
        #[arg(long, required = true)]
        group: Vec<u32>,
        /// Allow removing the last group. No key is served, and it cannot drain, until another joins.
        #[arg(long)]
        allow_empty: bool,
        /// Wait until the group's shards have migrated, so that its nodes can be shut down.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
        #[arg(default_value = "true", default_missing_value = "true", action = ArgAction::Set)]
        drain: bool,
        /// Remove a group of which no directory is left. ALL ITS KEYS ARE LOST.
        #[arg(long, conflicts_with = "allow_empty")]
        lost: bool,
        /// Take the machines at these addresses as gone for good, so that their names need not resolve.
        #[arg(long, requires = "lost", value_name = "ADDR,...", value_delimiter = ',')]
        gone: Vec<HostPort>,
    },
    /// Move a shard to another group.
    #[command(after_help = MOVE_HELP)]
    Move {
        /// Move the shard with this number.
        #[arg(long, conflicts_with = "key", required_unless_present = "key")]
        shard: Option<u16>,
        /// Move the shard that contains this key.
        #[arg(long)]
        key: Option<String>,
        /// Move the shard to this group.
        #[arg(long)]
        group: u32,
        /// Wait until the group has installed the shard.
        #[arg(long)]
        wait: bool,
    },
    /// Show the assignment of shards to groups.
    #[command(after_help = CONFIG_HELP)]
    Config {
        /// Show the configuration with this number instead of the latest.
        #[arg(long)]
        number: Option<u64>,
    },
    /// Move shards from heavily loaded groups to lightly loaded ones.
    #[command(after_help = REBALANCE_HELP)]
    Rebalance {
        /// Print the moves without making them.
        #[arg(long, conflicts_with = "automatic")]
        dry_run: bool,
        /// Turn automatic rebalancing on or off.
        #[arg(long, value_name = "on|off")]
        #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
        automatic: Option<bool>,
    },
    /// Set the shard count and the partitioning scheme, before the first group joins a
    /// `synod serve shardmaster`.
    #[command(after_help = INIT_HELP)]
    Init {
        /// Split the keys into this many shards. More shards allow finer balancing.
        #[arg(
            long, default_value_t = shardmaster::DEFAULT_SHARDS,
            value_parser = clap::value_parser!(u16).range(1..=i64::from(shardmaster::limits::MAX_SHARDS))
        )]
        shards: u16,
        /// Select how keys are mapped to shards.
        #[arg(long, default_value = "hash-tag")]
        scheme: Scheme,
    },
}

impl ShardCommand {
    /// Fails if a cluster of `synod start` would undo the command, or cannot do without its group.
    pub(crate) fn check_under_start(&self) -> Result<(), CliError> {
        let reason = match self {
            Self::Join { .. } => {
                return Err(placed_by_cluster(
                    "add the nodes of a group with `synod start --join`",
                ));
            }
            Self::Leave { lost: false, .. } => {
                return Err(placed_by_cluster("use `synod node remove` on a node of the group"));
            }
            Self::Leave { group, .. } if group.contains(&FIRST_SET.0) => {
                "group 1 shares its nodes with the shardmaster: see `synod node recover --help`"
            }
            Self::Init { .. } => {
                "the shards of `synod start` are fixed: for others, use `synod serve shardmaster`"
            }
            _ => return Ok(()),
        };
        Err(CliError::new(Exit::Refused, format!("not applied: {reason}")))
    }
}

/// The partitioning scheme, which maps keys to shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scheme {
    /// Use a hash of the key, or of its {tag}: keys with the same tag share a shard.
    HashTag,
    /// Use the first byte of the key.
    FirstByte,
}

pub(crate) async fn run(flags: ShardArgs, format: Format) -> Result<(), CliError> {
    let seed = u64::from(std::process::id());
    let store_addr = StoreAddr::find(&flags.client, Need::Shardmaster).await?;
    if let StoreAddr::Cluster { .. } = store_addr {
        flags.command.check_under_start()?;
    }

    let store = store_addr.connect_shards(seed);
    let mut master = Client::new(store.master().clone(), seed);
    master.timeout = flags.client.timeout;
    let mut admin = Admin { store, master, format };

    match flags.command {
        ShardCommand::Groups => admin.print_groups().await,
        ShardCommand::Config { number } => admin.print_config(number.map(ConfigNum)).await,
        ShardCommand::Join { group, peers, wait, same_layer } => {
            // Learn the shardmaster's cluster first, so that a group of another cluster is refused.
            let map = admin.master.map(None).await?;
            let joining = admin.prepare_join(group, peers).await?;
            admin.check_one_layer(&map, &joining, same_layer).await?;
            admin.reconfigure(Change::Join(joining), Until::of(wait)).await
        }
        ShardCommand::Leave { group, lost: true, gone, .. } => {
            let gone: Vec<_> = gone.into_iter().map(|addr| addr.0).collect();
            admin.declare_lost(&group, &gone).await
        }
        ShardCommand::Leave { group, allow_empty, drain, lost: false, .. } => {
            let gids = group.into_iter().map(Gid).collect();
            admin.reconfigure(Change::Leave { gids, allow_empty }, Until::of(drain)).await
        }
        ShardCommand::Move { shard, key, group, wait } => {
            let shard = match key {
                Some(key) => {
                    let map = admin.master.map(None).await?;
                    // Until the first join, the key's shard can change before the move is applied.
                    if !map.is_sharding_fixed() {
                        let refusal = Refusal::NoSuchGroup(Gid(group));
                        return Err(shardmaster::Error::from(refusal).into());
                    }
                    map.shard_of(key.as_bytes())
                }
                None => ShardId(shard.unwrap_or_default()),
            };
            admin.check_space(shard, Gid(group)).await?;
            admin.reconfigure(Change::Move(shard, Gid(group)), Until::of(wait)).await
        }
        ShardCommand::Rebalance { automatic: Some(is_enabled), .. } => {
            admin.master.set_auto_rebalance(is_enabled).await?;
            output::print_result(format, &json!({"automatic": is_enabled}), "", "ok")
        }
        ShardCommand::Rebalance { dry_run: true, .. } => {
            let plan = admin.master.overview().await?.rebalance_plan;
            let moves =
                plan.map_err(|reason| shardmaster::Error::from(Refusal::NoRebalance(reason)))?;
            admin.print_moves(moves)
        }
        ShardCommand::Rebalance { .. } => admin.rebalance().await,
        ShardCommand::Init { shards, scheme } => {
            let scheme = match scheme {
                Scheme::HashTag => shardmaster::Scheme::HashTag,
                Scheme::FirstByte => shardmaster::Scheme::FirstByte,
            };
            admin.reconfigure(Change::SetSharding { scheme, shards }, Until::Committed).await
        }
    }
}

/// How long a command waits for its new configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    /// Until the shardmaster has it. The shards move afterwards.
    Committed,
    /// Until every group has installed it.
    Installed,
}

impl Until {
    /// Converts the flag `--wait` or `--drain`.
    fn of(should_wait: bool) -> Self {
        if should_wait { Self::Installed } else { Self::Committed }
    }
}

/// The connections and the output format that the subcommands share.
struct Admin {
    store: shardkv::Connections,
    master: Client,
    format: Format,
}

impl Admin {
    /// Changes the configuration, waits as long as `until` says, and prints the result.
    async fn reconfigure(&mut self, change: Change, until: Until) -> Result<(), CliError> {
        let wait = until == Until::Installed;
        let leaving = match &change {
            Change::Leave { gids, .. } => gids.clone(),
            _ => BTreeSet::new(),
        };

        // The command may be a repetition, whose change the shardmaster has already made. A group that
        // has left must not be reported as unknown while it has the only copy of a shard.
        let num = match self.master.change(change.clone()).await {
            Err(shardmaster::Error::Refused(Refusal::NoSuchGroup(gid))) if !leaving.is_empty() => {
                self.find_leave_config(&leaving, gid).await?
            }
            Err(error @ shardmaster::Error::Refused(_)) if wait => {
                self.find_earlier_change(&change).await?.ok_or(error)?
            }
            result => result?,
        };

        if wait {
            self.wait_until_installed(num).await?;
        }
        if wait && !leaving.is_empty() {
            let overview = self.master.overview().await.map_err(|error| wait_failed(num, error))?;
            let mut needed = overview.map.groups.keys().copied().chain(overview.draining_groups());
            if let Some(gid) = needed.find(|gid| leaving.contains(gid)) {
                let message = format!("{gid} has rejoined in the meantime: keep its nodes running");
                return Err(CliError::new(Exit::Refused, message));
            }
        }
        self.print_changed(num, until)
    }

    /// Refuses to copy `shard` to a group that is out of space. That group would wait for the shard, and
    /// hand over none of its own meanwhile. A move that only takes such a move back needs no space.
    async fn check_space(&mut self, shard: ShardId, gid: Gid) -> Result<(), CliError> {
        let map = self.master.map(None).await?;
        // The shardmaster refuses an unknown group, and a move that was made before.
        if map.members(gid).is_none() || map.shards_of(gid).any(|owned| owned == shard) {
            return Ok(());
        }

        let group = self.store.group(gid, &map);
        let nodes = replica_statuses(&group, self.master.timeout).await;
        let mut statuses = nodes.iter().flat_map(|(_, status)| status);
        let Some(full) = statuses.find(|status| status.replica.is_full) else { return Ok(()) };
        let serving = group_overview(group, self.master.timeout).await.unwrap_or_default().serving;
        if serving.iter().any(|(served, _)| *served == shard) {
            return Ok(());
        }
        let message = format!("not applied: in {gid}, {}", out_of_space(full.replica.me));
        Err(CliError::new(Exit::Refused, message))
    }

    /// Fails if a node of the group `gid` answers, or has a name that neither resolves nor is `gone`.
    async fn check_is_gone(&self, gid: Gid, map: &ShardMap, gone: &[Addr]) -> Result<(), CliError> {
        let group = self.store.group(gid, map);
        let addrs: Vec<_> = group.servers().iter().filter_map(|node| group.addr(*node)).collect();
        check_names(&*security::network(), addrs, gone).await.map_err(|names| {
            CliError::new(Exit::Environment, format!("not applied: {}", explain_unresolved(&names)))
        })?;

        let nodes = replica_statuses(&group, self.master.timeout).await;
        if let Some((node, _)) = nodes.iter().find(|(_, status)| status.is_ok()) {
            let hint = "keep its keys with `synod node recover`, or stop it first";
            let message = format!("not applied: node {} of {gid} is up: {hint}", node.0);
            return Err(CliError::new(Exit::Refused, message));
        }
        Ok(())
    }

    /// Declares groups lost, and waits until the others serve their shards.
    async fn declare_lost(&mut self, groups: &[u32], gone: &[Addr]) -> Result<(), CliError> {
        for gid in groups.iter().copied().map(Gid) {
            let map = self.master.map(None).await?;
            if map.is_lost(gid) {
                continue;
            }
            self.check_is_gone(gid, &map, gone).await?;

            match self.master.change(Change::DeclareLost(gid)).await {
                Err(shardmaster::Error::Refused(Refusal::LastGroup)) => {
                    let message = "not applied: no group would be left: join a new one first";
                    return Err(CliError::new(Exit::Refused, message));
                }
                result => result?,
            };
        }

        let num = self.master.map(None).await?.num;
        self.wait_until_installed(num).await?;
        self.print_changed(num, Until::Installed)
    }

    /// Rebalances, and prints the moves that were made. A plan read earlier could differ from them.
    async fn rebalance(&mut self) -> Result<(), CliError> {
        let num = self.master.change(Change::Rebalance).await?;
        match self.master.map(Some(num)).await {
            Ok(map) => {
                let moved = map.shards().filter(|(_, assignment)| assignment.since == num);
                self.print_moves(moved.map(|(shard, assignment)| (shard, assignment.gid)))?;
            }
            Err(_) => eprintln!("cannot list the moves: see synod shard config --number {}", num.0),
        }
        self.print_changed(num, Until::Committed)
    }

    fn print_moves(&self, moves: impl IntoIterator<Item = (ShardId, Gid)>) -> Result<(), CliError> {
        for (shard, to) in moves {
            let text = format!("{shard} to {to}");
            let object = json!({"shard": shard.0, "to": to.0});
            output::print_result(self.format, &object, &text, &text)?;
        }
        Ok(())
    }

    fn print_changed(&self, num: ConfigNum, until: Until) -> Result<(), CliError> {
        let is_installed = until == Until::Installed;
        let text = format!("ok, {num} is {}installed", if is_installed { "" } else { "being " });
        let object = json!({"config": num.0, "installed": is_installed});
        output::print_result(self.format, &object, &num.0.to_string(), &text)
    }

    /// Waits until every group has installed configuration `num`, and prints the progress.
    async fn wait_until_installed(&mut self, num: ConfigNum) -> Result<(), CliError> {
        let deadline = Instant::now() + self.master.timeout.max(INSTALL_TIMEOUT);
        loop {
            let waited = self.master.wait_until_installed(num, PROGRESS_INTERVAL).await;
            let is_installed = waited.map_err(|error| wait_failed(num, error))?;
            if is_installed {
                return Ok(());
            }

            let progress = self.describe_progress().await;
            if Instant::now() >= deadline {
                return Err(wait_failed(num, progress));
            }
            eprintln!("{progress}");
        }
    }

    /// Counts the shards that have not reached their owner, and names the groups that are behind.
    async fn describe_progress(&mut self) -> String {
        let Ok(overview) = self.master.overview().await else {
            return "the shardmaster does not answer".to_owned();
        };
        let draining = overview.draining_groups();
        let shardmaster::Overview { map, installed, .. } = overview;
        let has_installed = |gid: Gid, num: ConfigNum| {
            installed.get(&gid).is_some_and(|installed| *installed >= num)
        };

        let mut moving = map.shards_of(Gid::NONE).count();
        let mut behind = String::new();
        for &gid in map.groups.keys().chain(&draining) {
            if has_installed(gid, map.num) {
                continue;
            }

            let group = self.store.group(gid, &map);
            let nodes = replica_statuses(&group, FIRST_CALL_TIMEOUT).await;
            let is_full =
                nodes.iter().flat_map(|(_, status)| status).any(|status| status.replica.is_full);
            let overview = group_overview(group, FIRST_CALL_TIMEOUT).await;
            let state = match overview {
                None => "does not answer but is needed",
                Some(_) if is_full => "has a node that is out of space",
                Some(_) => "is not done",
            };
            behind += &format!("; {gid} {state}");

            let serving = overview.unwrap_or_default().serving;
            let missing = map.shards().filter(|(shard, assignment)| {
                assignment.gid == gid
                    && !has_installed(gid, assignment.since)
                    && !serving.iter().any(|(served, _)| served == shard)
            });
            moving += missing.count();
        }
        format!("shards still moving: {moving}{behind}")
    }

    /// Returns the configuration that already made exactly this join or move, so that a repeated
    /// `--wait` can wait for it.
    async fn find_earlier_change(
        &mut self,
        change: &Change,
    ) -> Result<Option<ConfigNum>, CliError> {
        let map = self.master.map(None).await?;
        match change {
            Change::Move(shard, to) if to.is_some() && map.owner(*shard) == *to => {
                Ok(map.assignment(*shard).map(|assignment| assignment.since))
            }
            Change::Join(joining) => {
                let mut last_join = ConfigNum(0);
                for (gid, group) in joining {
                    let Some(joined) = map.groups.get(gid) else { return Ok(None) };
                    if joined.members != group.members || joined.identity != group.identity {
                        return Ok(None);
                    }
                    last_join = last_join.max(joined.joined_at);
                }
                Ok(Some(last_join))
            }
            _ => Ok(None),
        }
    }

    /// Checks that the groups can join, and learns their identities.
    async fn prepare_join(
        &mut self,
        group: Vec<u32>,
        peers: Vec<NodeAddrs>,
    ) -> Result<BTreeMap<Gid, JoiningGroup>, CliError> {
        if group.len() != peers.len() {
            return Err(CliError::usage("each --group needs its own --peers, in the same order"));
        }

        let mut joining = BTreeMap::new();
        for (gid, peers) in group.into_iter().map(Gid).zip(peers) {
            self.check_can_join(gid, &peers).await.map_err(|CliError { exit, message }| {
                CliError::new(exit, format!("not applied: {gid} cannot join: {message}"))
            })?;
            let Ok(group) = self.store.identify(gid, peers.0, self.master.timeout).await else {
                let message = format!("not applied: {gid} does not answer: check its nodes");
                return Err(CliError::new(Exit::Environment, message));
            };
            if joining.insert(gid, group).is_some() {
                return Err(CliError::usage(format!("{gid} is listed twice")));
            }
        }
        Ok(joining)
    }

    /// Fails if the groups would run different layers, between which a shard cannot move.
    async fn check_one_layer(
        &self,
        map: &ShardMap,
        joining: &BTreeMap<Gid, JoiningGroup>,
        is_assured: bool,
    ) -> Result<(), CliError> {
        // A group that returns, or only reports new addresses, was checked when it first joined.
        let is_known = |(gid, group): (&Gid, &JoiningGroup)| {
            map.group_info(*gid).is_some_and(|info| info.identity == group.identity)
        };
        if joining.iter().all(is_known) {
            return Ok(());
        }

        let time_limit = self.master.timeout.max(LAYER_TIMEOUT);
        let mut common = layer_of_store(&self.store, map, time_limit).await.ok();
        let has_evidence = common.is_some() || joining.iter().any(is_known);
        if map.is_sharding_fixed() && !has_evidence && !is_assured {
            return Err(CliError::new(
                Exit::Environment,
                "not applied: no group of the store answers, so its layer is unknown: start one or, \
                 if all are lost and ran the layer of the new group, add --same-layer",
            ));
        }

        for (&gid, group) in joining {
            let addrs = group.members.iter().map(|(node, addr)| (*node, addr.as_str().into()));
            let group = self.store.group_at(gid, addrs.collect());
            let layer = layer_of_group(group, self.master.timeout).await?;
            let common = *common.get_or_insert(layer);
            if layer != common {
                let message = format!(
                    "not applied: {gid} runs {layer}, but the other groups run {common}: start its \
                     nodes with `synod serve {common}` in new directories"
                );
                return Err(CliError::new(Exit::Refused, message));
            }
        }
        Ok(())
    }

    /// Returns the configuration in which the last of `gids` left, so that a repeated `leave`
    /// can wait for it. Fails if one of `gids` is not listed as having left. The error
    /// then names `absent`, the group that the shardmaster did not find.
    async fn find_leave_config(
        &mut self,
        gids: &BTreeSet<Gid>,
        absent: Gid,
    ) -> Result<ConfigNum, CliError> {
        let map = self.master.overview().await?.map;
        let left_at: Option<Vec<ConfigNum>> =
            gids.iter().map(|gid| map.removed.get(gid).map(|group| group.left_at)).collect();
        let has_member = gids.iter().any(|gid| map.groups.contains_key(gid));
        if !has_member
            && let Some(configs) = left_at
            && let Some(last) = configs.into_iter().max()
        {
            return Ok(last);
        }

        let hint = if map.removed.contains_key(&absent) {
            "it has left but may still be needed; drain it separately"
        } else {
            "if it has left, it is no longer needed"
        };
        Err(CliError::new(Exit::NotFound, format!("there is no {absent}: {hint}")))
    }

    /// Checks that a group has a leader, consists of `peers`, and has no newer configuration than
    /// the shardmaster.
    async fn check_can_join(&mut self, gid: Gid, peers: &NodeAddrs) -> Result<(), CliError> {
        let group = self.store.group_at(gid, peers.0.clone());
        let timeout = self.master.timeout;
        let deadline = Instant::now() + timeout;
        let leader = loop {
            check_group_id(&group).await?;
            let nodes = replica_statuses(&group, PROBE_TIMEOUT).await;
            match check_quorum(&nodes) {
                Ok((leader, _)) => break leader.replica.clone(),
                Err(_) if Instant::now() < deadline && !group.is_misconfigured() => {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(problem) => {
                    let error = nodes.iter().find_map(|(_, status)| status.as_ref().err());
                    let error = error.map_or(String::new(), |error| format!(" ({error})"));
                    let hint = "start all its nodes with the same layer of `synod serve`, and this \
                                shardmaster as --master";
                    let message = format!("it has {problem}{error}; {hint}");
                    return Err(CliError::new(Exit::Environment, message));
                }
            }
        };

        let voters: BTreeSet<_> = match &leader.consensus.membership {
            Some(membership) => membership.voters.keys().copied().collect(),
            None => BTreeSet::new(),
        };
        if !voters.iter().eq(peers.0.keys()) {
            let voters = output::comma_separated(voters.iter().map(|node| node.0));
            let message = format!("--peers must list nodes {voters}");
            return Err(CliError::new(Exit::Environment, message));
        }

        let Some(overview) = group_overview(group, timeout).await else {
            return Err(CliError::new(Exit::Environment, "it did not report its configuration"));
        };
        if overview.config > self.master.map(None).await?.num {
            let cause = "the shardmaster may run on an old copy of its data";
            let message =
                format!("it is at {}, which the shardmaster lacks; {cause}", overview.config);
            return Err(CliError::new(Exit::Refused, message));
        }
        Ok(())
    }

    async fn print_groups(&mut self) -> Result<(), CliError> {
        let overview = self.master.overview().await?;
        let map = &overview.map;
        let mut rows = Vec::new();
        for gid in map.groups.keys().copied().chain(overview.draining_groups()) {
            let installed = overview.installed.get(&gid).map_or(0, |num| num.0);
            let ops_per_second = overview.load.get(&gid).copied().unwrap_or_default();
            let members = map.members(gid).into_iter().flatten();
            let members: Vec<_> = members.map(|(id, addr)| format!("{}={addr}", id.0)).collect();
            let nodes = members.join(",");
            let shards = map.shards_of(gid).count();
            let has_left = !map.groups.contains_key(&gid);
            let object = json!({
                "group": gid.0,
                "shards": shards,
                "left": has_left,
                "installed_config": installed,
                "ops_per_second": ops_per_second,
                "nodes": nodes,
            });
            output::print_if_json(self.format, &object)?;
            rows.push(row![gid.0, shards, has_left, installed, ops_per_second, nodes]);
        }

        if self.format != Format::Json {
            return output::print_table(
                self.format,
                &["GROUP", "SHARDS", "LEFT", "INSTALLED", "OPS/S", "NODES"],
                &rows,
            );
        }
        output::print_json(&json!({
            "config": map.num.0, "groups": map.groups.len(), "shards": map.assignments.len(),
            "installed": overview.is_installed(map.num), "automatic": overview.is_auto_rebalance_on,
        }))
    }

    async fn print_config(&mut self, num: Option<ConfigNum>) -> Result<(), CliError> {
        let map = self.master.map(num).await?;
        if let Some(num) = num
            && num > map.num
        {
            let message = format!("{num} does not exist yet: {} is the latest", map.num);
            return Err(CliError::new(Exit::NotFound, message));
        }

        let groups: Vec<_> = map.groups.keys().map(|gid| gid.0).collect();
        let owners: Vec<_> = map.assignments.iter().map(|assignment| assignment.gid.0).collect();
        let object = json!({"config": map.num.0, "groups": groups, "shards": owners});
        let title = format!("{}, {} shards", map.num, owners.len());
        output::print_result(self.format, &object, "", &title)?;

        let mut rows = Vec::new();
        for &gid in map.groups.keys() {
            rows.push(row![gid.0, format_ranges(map.shards_of(gid).map(|shard| shard.0))]);
        }
        output::print_table(self.format, &["GROUP", "SHARDS"], &rows)
    }
}

/// Returns the error for a change that is committed, but not known to be installed.
fn wait_failed(num: ConfigNum, reason: impl std::fmt::Display) -> CliError {
    let advice = "repeat the command to keep waiting";
    let message = format!("{num} is committed, but waiting for it failed ({reason}): {advice}");
    CliError::new(Exit::Unknown, message)
}

/// Fails if nodes of `group` answer, but none of them hosts a group with its id.
async fn check_group_id(
    group: &paxosrsm::client::Connections<shardkv::Group>,
) -> Result<(), CliError> {
    let ask = |node: &NodeId| tokio::time::timeout(PROBE_TIMEOUT, group.status(*node));
    let replies: Vec<_> =
        join_all(group.servers().iter().map(ask)).await.into_iter().flatten().collect();
    let is_foreign = replies.iter().any(|reply| matches!(reply, Err(CallError::UnexpectedReply)));
    if is_foreign && !replies.iter().any(Result::is_ok) {
        let message = "that group has another id: give --group one of its nodes' --groups";
        return Err(CliError::new(Exit::NotFound, message));
    }
    Ok(())
}

const GROUPS_HELP: &str = "\
Examples:
  synod shard groups
  synod shard groups --addr db1:7301 -o json

INSTALLED is the latest configuration for which the group has received all its shards. A group
that has left is listed until its shards have migrated.";

const JOIN_HELP: &str = "\
Example:
  synod shard join --group 1 --wait \\
      --peers 11=127.0.0.1:7011,12=127.0.0.1:7012,13=127.0.0.1:7013

The group must be running and have a leader. --wait gives up after a minute, or after --timeout
if that is longer. Repeat the command to keep waiting.

After a group has restarted on other addresses, repeat its join with the new --peers.";

const LEAVE_HELP: &str = "\
Examples:
  synod shard leave --group 1
  synod shard leave --group 1 --lost

A cluster of `synod start` accepts only --lost: to shrink it, use `synod node remove`.

The command returns once the group's shards have migrated. If it is interrupted, repeat it. If it
then reports that the group does not exist, the nodes are no longer needed.

With --lost, the group's shards start again without keys, and its id cannot be used again. A
transaction that it took part in may stay half applied. If any directory of the group is left, use
`synod node recover` instead.";

const MOVE_HELP: &str = "\
Examples:
  synod shard move --shard 7 --group 2 --wait
  synod shard move --key user/ada --group 2

A later join or leave may move the shard again. An interrupted --wait can be repeated.";

const CONFIG_HELP: &str = "\
Examples:
  synod shard config
  synod shard config --number 3 -o json";

const REBALANCE_HELP: &str = "\
Examples:
  synod shard rebalance --dry-run
  synod shard rebalance
  synod shard rebalance --automatic on

Shards move only after a group's load has exceeded 1.25 times the average for 30 seconds. At
most four shards move every 30 seconds, and none returns to its previous group within five
minutes.";

const INIT_HELP: &str = "\
Example:
  synod shard init --shards 1024

This command is optional: the default is 256 shards.";
