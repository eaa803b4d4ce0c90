//! Hands a leadership to a node that reaches more of the other groups.
//!
//! Only the leader of a group resolves its transactions, pulls its shards and talks to the shardmaster,
//! and only the registry's leader repairs. A leader that is cut off from another group keeps its
//! majority, so no election would replace it, and keys would stay locked.
//!
//! A group that is down is out of every node's reach, and so causes no handover.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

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

pub(super) async fn run(host: &Host) -> Infallible {
    join(watch(host, GroupId::Shards), watch(host, |_| GroupId::Registry)).await.0
}

/// Checks the group that `group_of` names for this node's set, if the set has it.
async fn watch(host: &Host, group_of: fn(protocol::Gid) -> GroupId) -> Infallible {
    loop {
        sleep(CHECK_INTERVAL).await;
        let book = host.address_book();
        let group = book.set_of(host.id).filter(|set| group_of(*set).set() == *set).map(group_of);
        if let Some(group) = group.filter(|_| book.sets.len() > 1)
            && hand_over(host, &book, group).await.is_some()
        {
            sleep(HANDOVER_INTERVAL).await;
        }
    }
}

/// Begins a handover if this node leads `group`, and a voter reaches all that it does and more.
async fn hand_over(host: &Host, book: &Registry, group: GroupId) -> Option<()> {
    let status = host.connections.status(book, group, host.id).await?.consensus;
    let membership = status.membership.filter(|_| status.role == Role::Leader)?;
    let before = Some(unreached(host).await).filter(|groups| !groups.is_empty())?;
    let is_better =
        |theirs: &BTreeSet<_>, own: &BTreeSet<_>| theirs.is_subset(own) && theirs != own;
    let ask =
        |node| async move { (node, host.connections.call(book, node, Request::Unreached).await) };
    let voters = status.peers.iter().filter(|it| membership.is_voter(it.node) && has_caught_up(it));
    let mut replies: FuturesUnordered<_> = voters.map(|peer| ask(peer.node)).collect();
    let (successor, theirs) = loop {
        match replies.next().await? {
            (node, Ok(Reply::Unreached(theirs))) if is_better(&theirs, &before) => {
                break (node, theirs);
            }
            _ => {}
        }
    };
    // The other group may only have been electing a leader.
    let own = &unreached(host).await & &before;
    let missed = own.difference(&theirs).next().filter(|_| is_better(&theirs, &own))?;
    tracing::warn!(
        "cannot reach {missed}, so it hands the leadership of {group} to node {}",
        successor.0
    );
    host.connections.group(book, group).transfer_leadership(host.id, successor).await.ok()
}

/// Returns the groups of other sets whose leader does not answer this node through any replica.
pub(super) async fn unreached(host: &Host) -> BTreeSet<GroupId> {
    let book = &host.address_book();
    let sets = book
        .sets
        .iter()
        .filter(|(_, set)| set.phase != Phase::Founding && !set.nodes.contains(&host.id));
    let mut groups: Vec<_> = sets.map(|(gid, _)| GroupId::Shards(*gid)).collect();
    groups.extend((book.set_of(host.id) != Some(FIRST_SET)).then_some(GroupId::Shardmaster));
    let answers = join_all(groups.iter().map(|group| answers(host, book, *group))).await;
    groups
        .into_iter()
        .zip(answers)
        .filter(|(_, answers)| !answers)
        .map(|(group, _)| group)
        .collect()
}

/// Sends a cheap linearizable query to all replicas of `group`. Followers forward it.
async fn answers(host: &Host, book: &Registry, group: GroupId) -> bool {
    let query = match group {
        GroupId::Shardmaster => shardmaster::Query::Installed(Vec::new()).to_bytes(),
        _ => shardkv::Query::TopLayer.to_bytes(),
    };
    let replicas = host.connections.group(book, group);
    let calls = replicas.servers().iter().map(|node| replicas.query_once(*node, query.clone()));
    let mut calls = FuturesUnordered::from_iter(calls);
    while let Some(result) = calls.next().await {
        if result.is_ok() {
            return true;
        }
    }
    false
}
