//! Finds wrong clocks, and groups that have no time because of them.

use std::collections::BTreeMap;

use paxosrsm::{core::MAX_CLOCK_OFFSET, message::ReplicaStatus};
use protocol::NodeId;

use super::GroupStatus;
use crate::{planner::Notice, registry::GroupId};

/// Returns the findings about the clocks of all groups.
pub(super) fn findings(groups: &BTreeMap<GroupId, GroupStatus>) -> Vec<Notice> {
    let mut findings = Vec::new();
    for (&id, group) in groups {
        if let Some(leader) = group.leader_status()
            && let Some(finding) = missing_time(id, leader)
        {
            findings.push(finding);
        }
        findings.extend(group.replicas().filter_map(wrong_clock));
    }
    findings
}

/// Judges a replica's own clock, whose reading no network has delayed. One wrong clock does no harm.
fn wrong_clock(replica: &ReplicaStatus) -> Option<Notice> {
    let clocks = replica.clocks.as_ref().filter(|clocks| clocks.has_time)?;
    let offset = describe(replica.me, *clocks.offset_millis.get(&replica.me)?)?;
    Some(Notice::remark(format!("{offset} its group's time: set it right")))
}

/// Says that a group's leader has no time, and which clocks differ from its own.
fn missing_time(group: GroupId, leader: &ReplicaStatus) -> Option<Notice> {
    let clocks = leader.clocks.as_ref().filter(|clocks| !clocks.has_time)?;
    let effect = format!("{group} has no time, so it serves no key that has a deadline");

    let offset = clocks.offset_millis.iter().find_map(|(node, millis)| describe(*node, *millis));
    Some(match offset {
        Some(offset) => {
            let hint = "set the wrong clock right, or start the group's other nodes";
            Notice::blocked(format!("{effect}: {offset} that of node {}; {hint}", leader.me.0))
        }
        None => Notice::in_progress(format!("{effect}: too few nodes have told it their clocks")),
    })
}

/// Begins a sentence about the offset of a clock, if that is too large.
fn describe(NodeId(id): NodeId, millis: i64) -> Option<String> {
    let seconds = millis.unsigned_abs() as f64 / 1e3;
    if seconds <= MAX_CLOCK_OFFSET.as_secs_f64() {
        return None;
    }
    let side = if millis > 0 { "ahead of" } else { "behind" };
    Some(format!("the clock of node {id} is {seconds:.1} s {side}"))
}
