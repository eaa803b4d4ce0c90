//! Hands a leadership to a node that reaches more of the other groups.
//!
//! Only the leader of a group resolves its transactions, pulls its shards and talks to the shardmaster,
//! and only the registry's leader repairs. A leader that is cut off from another group keeps its
//! majority, so no election would replace it, and keys would stay locked.
//!
//! A group that is down is out of every node's reach, and so causes no handover.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{
    StreamExt,
    future::{join, join_all},
    stream::FuturesUnordered,
};
use paxos::replace::has_caught_up;
use paxosrsm::{Codec, consensus::Role};
use tokio::time::sleep;

use super::host::Host;
use crate::{
    message::{Reply, Request},
    registry::{FIRST_SET, GroupId, Phase, Registry},
};

/// The time between two checks of a leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two handovers of one group by one node.
const HANDOVER_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the two leaders that call other groups: that of the set's shards, and that of the registry.
pub(super) async fn run(host: &Host) -> ! {
    let (never, _) = join(watch(host, GroupId::Shards), watch(host, |_| GroupId::Registry)).await;
    never
}

/// Checks the group that `group_of` names for this node's set, if the set has it.
async fn watch(host: &Host, group_of: fn(protocol::Gid) -> GroupId) -> ! {
    loop {
        sleep(CHECK_INTERVAL).await;

        let book = host.address_book();
        let Some(set) = book.set_of(host.id) else { continue };
        let group = group_of(set);
        let has_other_sets = book.sets.len() > 1;
        if group.set() == set && has_other_sets && hand_over(host, &book, group).await {
            sleep(HANDOVER_INTERVAL).await;
        }
    }
}

/// Begins a handover if this node leads `group`, and a voter reaches all that it does and more.
/// Returns whether a handover has begun.
async fn hand_over(host: &Host, book: &Registry, group: GroupId) -> bool {
    let Some(status) = host.connections.status(book, group, host.id).await else { return false };
    let consensus = status.consensus;
    let Some(membership) = consensus.membership else { return false };
    if consensus.role != Role::Leader {
        return false;
    }
    let unreached_before = unreached(host).await;
    if unreached_before.is_empty() {
        return false;
    }

    // The successor is the first voter to reply that it reaches more.
    let ask =
        |node| async move { (node, host.connections.call(book, node, Request::Unreached).await) };
    let voters =
        consensus.peers.iter().filter(|peer| membership.is_voter(peer.node) && has_caught_up(peer));
    let mut replies: FuturesUnordered<_> = voters.map(|peer| ask(peer.node)).collect();
    let (successor, theirs) = loop {
        let Some((node, reply)) = replies.next().await else { return false };
        if let Ok(Reply::Unreached(theirs)) = reply
            && gained_group(&unreached_before, &theirs).is_some()
        {
            break (node, theirs);
        }
    };

    // The other group may only have been electing a leader, so this node must miss it twice.
    let unreached_twice = &unreached(host).await & &unreached_before;
    let Some(missed) = gained_group(&unreached_twice, &theirs) else { return false };

    tracing::warn!(
        "cannot reach {missed}, so it hands the leadership of {group} to node {}",
        successor.0
    );
    host.connections.group(book, group).transfer_leadership(host.id, successor).await.is_ok()
}

/// Compares the groups that this node and another cannot reach. Returns a group that only the other
/// node reaches, provided that it also reaches each group that this node does.
fn gained_group(own: &BTreeSet<GroupId>, theirs: &BTreeSet<GroupId>) -> Option<GroupId> {
    if !theirs.is_subset(own) {
        return None;
    }
    own.difference(theirs).next().copied()
}

/// Returns the groups of other sets whose leader does not answer this node through any replica.
pub(super) async fn unreached(host: &Host) -> BTreeSet<GroupId> {
    let book = &host.address_book();
    let mut groups = Vec::new();
    for (&gid, set) in &book.sets {
        if set.phase != Phase::Founding && !set.nodes.contains(&host.id) {
            groups.push(GroupId::Shards(gid));
        }
    }
    if book.set_of(host.id) != Some(FIRST_SET) {
        groups.push(GroupId::Shardmaster);
    }

    let results = join_all(groups.iter().map(|group| answers(host, book, *group))).await;
    let unanswered = groups.into_iter().zip(results).filter(|(_, has_answered)| !has_answered);
    unanswered.map(|(group, _)| group).collect()
}

/// Sends a cheap linearizable query to all replicas of `group`. Followers forward it.
async fn answers(host: &Host, book: &Registry, group: GroupId) -> bool {
    let query = match group {
        GroupId::Shardmaster => shardmaster::Query::Installed(Vec::new()).to_bytes(),
        _ => shardkv::Query::TopLayer.to_bytes(),
    };

    let replicas = host.connections.group(book, group);
    let mut calls: FuturesUnordered<_> =
        replicas.servers().iter().map(|node| replicas.query_once(*node, query.clone())).collect();
    while let Some(result) = calls.next().await {
        if result.is_ok() {
            return true;
        }
    }
    false
}
