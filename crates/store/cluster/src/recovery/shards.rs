//! Brings a recovered shardmaster or group in line with the rest of its store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use datastore::Store;
use futures_util::future::join_all;
use net::Addr;
use paxosrsm::{Codec, Service, StateMachine, client::RetryingClient, survivor::Survivor};
use protocol::NodeId;
use shardkv::{
    Command, ConfigNum, Connections, Gid, Group, MigratorCommand, Query, QueryResult, ShardId,
    ShardMap, layer::Phase,
};
use shardmaster::{Overview, ShardMaster};
use txn2pc::layer::ShardTxns;

use super::history;
use crate::{RecoveryError, inspect::group_overview, overview::format_ranges, registry::FIRST_SET};

/// The time for which the other groups must serve the same shards. A shard that moves between two of
/// them is served by neither for a moment.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Takes back the configurations that the groups have adopted and the shardmaster lacks. It would
/// otherwise issue their numbers again, with other contents.
pub(super) async fn prepare_master(master: &mut ShardMaster, store: &Connections) -> String {
    loop {
        let latest = master.latest().clone();
        let mut newer = BTreeMap::new();
        let mut silent = Vec::new();
        for &gid in latest.groups.keys().chain(latest.removed.keys()) {
            if gid == FIRST_SET || latest.is_lost(gid) {
                continue;
            }
            let maps = adopted_maps(store.group(gid, &latest)).await;
            if maps.is_empty() && latest.groups.contains_key(&gid) {
                silent.push(gid.0.to_string());
            }
            for map in maps {
                if map.num > latest.num {
                    newer.insert(map.num, map);
                }
            }
        }

        if !newer.is_empty() {
            // These may list further groups and other addresses, so ask again.
            for map in newer.into_values() {
                history::restore(master, map);
            }
            continue;
        }

        let mut remark = format!("the shardmaster goes on from {}", latest.num);
        if !silent.is_empty() {
            let silent = silent.join(", ");
            remark += &format!("; these groups do not answer and may have a later one: {silent}");
        }
        return remark;
    }
}

/// Returns the configuration of each replica of a group that answers.
pub(super) async fn adopted_maps(group: paxosrsm::client::Connections<Group>) -> Vec<ShardMap> {
    let ask = async |node| {
        let result = group.query_once(node, Query::LocalMap.to_bytes()).await.ok()?;
        match QueryResult::decode(&result)? {
            QueryResult::Map(map) => Some(*map),
            _ => None,
        }
    };
    join_all(group.servers().iter().copied().map(ask)).await.into_iter().flatten().collect()
}

/// The shardmaster from which a group learns what it has missed.
pub(super) enum Master<'a> {
    Running(&'a mut shardmaster::Client),
    /// One that is recovered together with the group. It may have lost the group's reports of what it
    /// has installed.
    Recovered {
        state: &'a ShardMaster,
        /// Connections with the identity of the node that is recovered.
        as_node: &'a paxosrsm::client::Connections<Group>,
    },
}

impl Master<'_> {
    async fn overview(&mut self) -> Result<Overview, RecoveryError> {
        match self {
            Self::Running(client) => client.overview().await.map_err(no_master),
            Self::Recovered { state, .. } => match state.query(shardmaster::Query::Overview) {
                shardmaster::QueryResult::Overview(overview) => Ok(overview),
                _ => unreachable!("the query has one kind of result"),
            },
        }
    }

    async fn map(&mut self, num: ConfigNum) -> Result<ShardMap, RecoveryError> {
        match self {
            Self::Running(client) => client.map(Some(num)).await.map_err(no_master),
            Self::Recovered { state, .. } => {
                Ok(state.map(num).expect("the overview covers it").clone())
            }
        }
    }
}

/// Refuses a recovery whose shardmaster does not answer.
pub(super) fn no_master(cause: impl std::fmt::Display) -> RecoveryError {
    let hint = "a group needs its shardmaster; start or recover that first, or pass --addr";
    RecoveryError::Unreachable(format!("{hint} ({cause})"))
}

/// Repeats the steps of moves that the group has lost and the others have seen.
///
/// The group must not serve a shard that it has handed over. Nor may it wait for one that it has
/// reported as received, because the old owner has dropped that.
pub(super) async fn catch_up(
    survivor: &mut Survivor<Store>,
    mut master: Master<'_>,
    store: &Connections,
    timeout: Duration,
) -> Result<String, RecoveryError> {
    let identity = survivor.membership().group;
    let state = survivor.machine_mut();
    let group = state.group();
    let gid = group.gid();

    let overview = master.overview().await?;
    let is_listed = overview.map.group_info(gid).is_some_and(|info| info.identity == identity);
    if group.map().num > overview.map.num {
        let num = group.map().num;
        return Err(RecoveryError::refused(format!(
            "the shardmaster lacks {num}: recover it while this node runs"
        )));
    }
    if !is_listed || overview.map.is_lost(gid) {
        return Err(RecoveryError::refused(format!(
            "{gid} is not part of the store, and so has no keys to recover: start its nodes with \
             empty directories"
        )));
    }

    // The group may have gone on with members of which this directory has never heard.
    let listed = store.group(gid, &overview.map);
    if let Some(node) = first_running(&listed).await {
        return Err(RecoveryError::MemberIsUp(node));
    }

    // Find out what has happened in the entries that the group has lost.
    let installed = overview.installed.get(&gid).copied().unwrap_or_default();
    let maps = missed_maps(group, &overview, installed, &mut master).await?;
    let elsewhere = served_elsewhere(group, &maps, &overview, store, timeout).await?;

    // End the moves of the group's own configuration, and then those of each missed one.
    state.end_backup();
    let mut emptied = BTreeSet::new();
    let mut maps = maps.into_iter();
    loop {
        emptied.extend(finish_moves(state, &elsewhere, installed));
        if let Master::Recovered { as_node, .. } = &master {
            let dropped = end_dropped_shards(state, &overview.map, as_node, timeout).await;
            emptied.extend(dropped.difference(&elsewhere));
        }
        let Some(map) = maps.next() else { break };
        apply(state, MigratorCommand::Reconfigure(Box::new(map)));
    }

    let num = state.group().map().num;
    let has_duplicate = state
        .group()
        .owned()
        .any(|(shard, owned)| owned.phase.is_serving() && elsewhere.contains(&shard));
    if num < installed || has_duplicate {
        return Err(too_far_behind(gid));
    }

    // The lost entries may have issued versions, which no other write must get again.
    state.skip_versions();

    let mut remark = format!("{gid} goes on from {num}");
    if !emptied.is_empty() {
        let shards = format_ranges(emptied.into_iter().map(|shard| shard.0));
        remark += &format!("; these shards arrived later and LOSE ALL KEYS: {shards}");
    }
    Ok(remark + "; its latest transactions may stay half applied")
}

/// Asks all replicas of `group`, and returns the first in the list that answers.
async fn first_running(group: &paxosrsm::client::Connections<Group>) -> Option<NodeId> {
    let ask = async |node: &NodeId| group.status(*node).await.ok().map(|_| *node);
    join_all(group.servers().iter().map(ask)).await.into_iter().flatten().next()
}

/// Applies a step that the group's migrator would have proposed.
fn apply(state: &mut Store, command: MigratorCommand) {
    state.apply(txn2pc::Command::from(Command::Migrator(command)).into());
}

/// Refuses a survivor of `gid` that cannot catch up.
fn too_far_behind(gid: Gid) -> RecoveryError {
    let last_resort = match gid {
        FIRST_SET => "restore a backup into a new cluster",
        _ => "give the group up with `synod shard leave --lost`",
    };
    RecoveryError::Refused(format!(
        "this directory has shards that {gid} has handed over, and cannot catch up: use another \
         directory, or {last_resort}"
    ))
}

/// Returns the configurations that the group may have adopted in its lost entries. It reports each
/// one as installed when it goes on to the next.
async fn missed_maps(
    group: &Group<ShardTxns>,
    overview: &Overview,
    installed: ConfigNum,
    master: &mut Master<'_>,
) -> Result<Vec<ShardMap>, RecoveryError> {
    let first = group.map().num.next().max(overview.map.since(group.gid()).unwrap_or_default());
    let last = match master {
        Master::Running(_) => installed.next().max(first).min(overview.map.num),
        // The reports that `installed` rests on may be lost too.
        Master::Recovered { .. } => overview.map.num,
    };

    // The shardmaster has discarded the configurations before its oldest, so those are made up.
    let mut maps = Vec::new();
    let oldest = master.map(overview.oldest.max(first).min(last)).await?;
    for num in (first.0..=last.0).map(ConfigNum) {
        maps.push(if num < oldest.num {
            history::interpolate(group.map(), &oldest, num)
        } else {
            master.map(num).await?
        });
    }
    history::add_implied_moves(group.gid(), &mut maps);
    Ok(maps)
}

/// Returns the shards that other groups serve, among those that may have moved to or from `group`.
async fn served_elsewhere(
    group: &Group<ShardTxns>,
    missed: &[ShardMap],
    overview: &Overview,
    store: &Connections,
    timeout: Duration,
) -> Result<BTreeSet<ShardId>, RecoveryError> {
    let gid = group.gid();
    let latest = &overview.map;

    // A shard has not moved if the group serves it, and no later configuration has reassigned it.
    let assigned = missed.iter().flat_map(|map| map.shards_of(gid));
    let mut moved: BTreeSet<_> = group.owned().map(|(shard, _)| shard).chain(assigned).collect();
    for (shard, owned) in group.owned() {
        let is_unchanged =
            latest.assignment(shard).is_some_and(|assignment| assignment.since <= group.map().num);
        if owned.phase == Phase::Serving && is_unchanged {
            moved.remove(&shard);
        }
    }

    // Only the owners and the sources of those shards have to answer, if they still have data.
    let draining = overview.draining_groups();
    let groups_with_copy = |shard: &ShardId| latest.sources(*shard).chain([latest.owner(*shard)]);
    let mut others: BTreeSet<Gid> = moved.iter().flat_map(groups_with_copy).collect();
    others.remove(&gid);
    others.retain(|other| latest.groups.contains_key(other) || draining.contains(other));

    let ask = async || {
        let mut served = BTreeSet::new();
        for &other in &others {
            let Some(overview) = group_overview(store.group(other, latest), timeout).await else {
                return Err(silent_partner(gid, other));
            };
            served.extend(overview.serving.into_iter().map(|(shard, _)| shard));
        }
        served.retain(|shard| moved.contains(shard));
        Ok(served)
    };
    let served = ask().await?;

    // One round could miss a shard that is on its way from one of the others to another.
    if others.len() > 1 {
        tokio::time::sleep(SETTLE_TIME).await;
        if ask().await? != served {
            return Err(RecoveryError::refused(
                "shards are moving between other groups: repeat the command",
            ));
        }
    }
    Ok(served)
}

/// Refuses a survivor of `gid`, because the group `other` does not say which shards it serves.
fn silent_partner(gid: Gid, other: Gid) -> RecoveryError {
    // Recovering a later set and giving it up both need the shardmaster.
    let step = if gid == FIRST_SET {
        "start a majority of its nodes or, if they are lost too, restore a backup into a new cluster"
    } else if other == FIRST_SET {
        "start or recover it first"
    } else {
        "start it, or give it up with `synod shard leave --lost`"
    };
    RecoveryError::refused(format!(
        "{other} does not answer, and may have exchanged shards with {gid}: {step}"
    ))
}

/// Finishes the moves of the group's configuration that are over for the others. Returns the shards
/// that start empty.
fn finish_moves(
    state: &mut Store,
    elsewhere: &BTreeSet<ShardId>,
    installed: ConfigNum,
) -> BTreeSet<ShardId> {
    use MigratorCommand::{Abandon, Drop, Freeze, StartEmpty};

    let mut commands = Vec::new();
    let mut emptied = BTreeSet::new();
    for (shard, owned) in state.group().owned() {
        let is_elsewhere = elsewhere.contains(&shard);
        match owned.phase {
            // The group has handed the shard over in its lost entries.
            Phase::Outgoing { config, .. } if is_elsewhere => {
                commands.extend([Freeze { shard, config }, Drop { shard, config }]);
            }
            // The group has received the shard in its lost entries, so the old owner has dropped
            // its copy. The keys are lost, unless the shard has moved on since.
            Phase::Incoming { config, .. } if config <= installed => {
                if is_elsewhere {
                    commands.push(Abandon { shard, config });
                } else {
                    commands.push(StartEmpty { shard, config });
                    emptied.insert(shard);
                }
            }
            _ => {}
        }
    }

    for command in commands {
        apply(state, command);
    }
    emptied
}

/// Ends the wait for the incoming shards that no old owner has any more. Returns those that start
/// empty, because the group had received them. Only a node may ask for a shard's data.
async fn end_dropped_shards(
    state: &mut Store,
    latest: &ShardMap,
    as_node: &paxosrsm::client::Connections<Group>,
    timeout: Duration,
) -> BTreeSet<ShardId> {
    let phases: Vec<_> =
        state.group().owned().map(|(shard, owned)| (shard, owned.phase.clone())).collect();

    let mut emptied = BTreeSet::new();
    for (shard, phase) in phases {
        let Phase::Incoming { config, cursor, .. } = phase else { continue };
        let query = Query::Chunk { shard, config, from: cursor }.to_bytes();
        let sources: Vec<_> =
            state.group().map().sources(shard).filter(|source| !latest.is_lost(*source)).collect();

        let mut answers = Vec::new();
        for source in sources {
            // An old owner that is no longer listed has handed over all its shards, or is lost.
            let Some(members) = latest.members(source) else { continue };
            let addrs =
                members.iter().map(|(node, addr)| (*node, Addr::from(addr.as_str()))).collect();
            let mut client =
                RetryingClient::new(as_node.to_group(source, &addrs), net::random_nonce());
            // An old owner that does not answer may still have the shard, so the group keeps waiting.
            let Ok(result) = client.query(query.clone(), timeout).await else { return emptied };
            answers.push(QueryResult::decode(&result));
        }

        if answers.contains(&Some(QueryResult::Skipped)) {
            apply(state, MigratorCommand::Abandon { shard, config });
        } else if answers.iter().all(|answer| *answer == Some(QueryResult::NoSuchShard)) {
            apply(state, MigratorCommand::StartEmpty { shard, config });
            emptied.insert(shard);
        }
    }
    emptied
}
