//! Judges a sharded store from its groups and its shards.

use std::cmp::Reverse;

use datastore::RESTORE_UNFINISHED;
use shardkv::ShardId;

use super::{GroupStatus, Health, HealthLevel, ShardView};
use crate::registry::GroupId;

/// Counts of the shards that are unavailable or migrating.
#[derive(Clone, Copy, Default)]
pub struct ShardCounts {
    /// The shards that the configuration assigns to no group.
    pub unassigned: usize,
    /// The shards assigned to a group whose nodes were all created again with empty directories.
    pub lost: usize,
    /// The shards that no group was seen to serve. This happens briefly in every migration.
    pub unserved: usize,
    /// The shards that stayed unserved for longer than a migration needs, with all groups up.
    pub stuck: usize,
    /// The shards that are still migrating to a group in which a node is out of space.
    pub without_space: usize,
    /// One of these shards.
    pub example_without_space: Option<ShardId>,
    /// The shards of the groups that a restore has closed.
    pub closed: usize,
    /// The shards that their new owner has not installed yet, if the shardmaster has replied.
    pub moving: Option<usize>,
}

impl ShardCounts {
    /// Returns the problems of the shards that have a group.
    pub(super) fn findings(self) -> Vec<Health> {
        let mut findings = Vec::new();
        if self.closed > 0 {
            findings.push(Health::new(HealthLevel::Alarm, RESTORE_UNFINISHED.to_owned()));
        }

        if self.stuck > 0 {
            let hint = "check that the groups can reach the shardmaster and each other";
            let text = format!("no group serves {} of the shards: {hint}", self.stuck);
            findings.push(Health::new(HealthLevel::NotServing, text));
        }

        if let Some(ShardId(shard)) = self.example_without_space {
            let command = format!("synod shard move --shard {shard} --group N");
            let hint = format!("add space, or assign them to another group, as with `{command}`");
            let count = self.without_space;
            let text =
                format!("the new owner of {count} of the shards has no space for them: {hint}");
            findings.push(Health::new(HealthLevel::Alarm, text));
        }

        if self.lost > 0 {
            let hint = "start its nodes with their original --data";
            let text = format!("the group of {} shards has lost its data: {hint}", self.lost);
            findings.push(Health::new(HealthLevel::Alarm, text));
        }
        findings
    }
}

/// Judges a sharded store by its worst group. `groups` includes the shardmaster.
#[must_use]
pub fn of_sharded(groups: &[GroupStatus], shards: ShardCounts) -> Health {
    let mut findings: Vec<_> =
        groups.iter().filter_map(|group| group_finding(group, shards)).collect();
    if shards.unassigned > 0 {
        let text = format!("no group has joined, so {} shards have no group", shards.unassigned);
        findings.push(Health::new(HealthLevel::NotServing, text));
    }
    findings.extend(shards.findings());
    if findings.is_empty() {
        let tolerated = groups.iter().map(GroupStatus::tolerated).min().unwrap_or_default();
        let text = format!("in each group {tolerated} more can fail");
        findings.push(Health::new(HealthLevel::Healthy, text));
    }

    // The worst finding comes first, and gives the verdict.
    findings.sort_by_key(|finding| Reverse(finding.level));
    let level = findings[0].level;
    let mut texts: Vec<_> = findings.into_iter().map(|finding| finding.text).collect();
    if let Some(count) = shards.moving {
        texts.push(format!("shards moving: {count}"));
    }
    Health::new(level, texts.join("; "))
}

/// Returns what the condition of one group means for its sharded store, unless it is healthy.
fn group_finding(group: &GroupStatus, shards: ShardCounts) -> Option<Health> {
    let name = if group.gid.is_some() { &group.gid.to_string() } else { "the shardmaster" };
    let Health { level, text } = group.health();
    Some(match level {
        HealthLevel::Healthy => return None,
        // The group has not taken its shards over yet, or has handed them all over.
        HealthLevel::NotServing if group.gid.is_some() && shards.unserved == 0 => Health::new(
            HealthLevel::Degraded,
            format!("{name} has {text}, but other groups serve all shards"),
        ),
        HealthLevel::NotServing => Health::new(level, format!("{name} has {text}")),
        HealthLevel::Degraded | HealthLevel::Alarm => {
            Health::new(level, format!("in {name}, {text}"))
        }
    })
}

/// Says which keys still work, if some `groups` serve theirs and others do not. `groups` includes the
/// shardmaster.
pub(crate) fn describe_working_keys<'a>(
    groups: impl IntoIterator<Item = (GroupId, &'a GroupStatus)>,
    shards: &ShardView,
) -> Option<String> {
    let mut working = Vec::new();
    let mut failing = Vec::new();
    let mut limit = "";
    for (id, group) in groups {
        let is_serving = group.availability().is_serving();
        match id {
            // Without a shardmaster, the owners are unknown.
            GroupId::Shards(gid) if shards.owners.is_empty() || shards.owners.contains(&gid) => {
                let list = if is_serving { &mut working } else { &mut failing };
                list.push(gid.to_string());
            }
            GroupId::Shardmaster if !is_serving => limit = " for clients that are already running",
            _ => {}
        }
    }

    if working.is_empty() || failing.is_empty() {
        return None;
    }
    let working = working.join(" and ");
    let failing = failing.join(" and ");
    Some(format!("the keys of {working} still work{limit}, but not those of {failing}"))
}
